//! Notices the changes of a host that no transaction has caused.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    Change, Period, PeriodResult, Reason, RollbackTrigger, UpdateFailure, Version,
};

use crate::due::eligibility::transaction_id;
use crate::input::NodeInput;

pub(super) fn unrecorded_change(node: &NodeInput<'_>, now: Timestamp) -> Option<Period> {
    local_rollback(node, now).or_else(|| unplanned_boot(node, now))
}

/// Returns a rollback that an administrator has started on the host, without the API. A node can only
/// name versions that the controller has told that node to install.
fn local_rollback(node: &NodeInput<'_>, now: Timestamp) -> Option<Period> {
    let packages = node
        .status()?
        .rollbacks
        .iter()
        .filter(|record| record.trigger == Some(RollbackTrigger::Local))
        .find_map(|record| {
            let update = node
                .spec()?
                .installed_updates(&[])
                .into_iter()
                .find(|update| update.period.transaction == record.transaction)?;
            let removed: Vec<_> = update
                .packages()
                .filter(|p| record.packages.contains(p))
                .cloned()
                .collect();
            (!removed.is_empty()).then_some(removed)
        })?;

    let id = transaction_id(node, &packages, &[], now);
    Some(Period {
        versions: packages.into_iter().map(Version::Package).collect(),
        boot_id: node.evidence().last()?.boot_id.clone(),
        failure: Some(UpdateFailure {
            reason: Reason::RolledBack,
            check: None,
            message: "an administrator rolled back on the host".into(),
            at: Time(now),
        }),
        ..Period::new(node.name(), &id, Change::ManualRollback, now)
    })
}

/// Returns a boot of an idle node. No check has run, so the boot proves nothing. If the host has not
/// started its new kernel, that kernel has failed, unless the kernel still waits for its trial boot.
fn unplanned_boot(node: &NodeInput<'_>, now: Timestamp) -> Option<Period> {
    let status = node.status()?;
    let known = node.software().known_boot()?;
    if node.transaction().is_some() || status.boot_id.as_ref()? == known {
        return None;
    }

    let id = transaction_id(node, &[], &[], now);
    let mut period = Period {
        booted: true,
        boot_id: status.boot_id.clone(),
        ..Period::new(node.name(), &id, Change::UnplannedBoot, now)
    };

    let deferred: BTreeSet<_> = node.software().unbooted().into_iter().cloned().collect();
    let kernel = deferred.iter().find_map(|version| match version {
        Version::Kernel(release) => Some(release.as_str()),
        _ => None,
    });
    if let Some(message) = status.wrong_kernel(kernel) {
        if status
            .boot
            .as_ref()
            .is_some_and(|boot| boot.no_fallback.is_none())
        {
            period.result = PeriodResult::AwaitsReboot;
            period.owes_boot = true;
        } else {
            period.versions = deferred;
            period.failure = Some(UpdateFailure {
                reason: Reason::RebootFailed,
                check: None,
                message,
                at: Time(now),
            });
        }
    }

    Some(period)
}
