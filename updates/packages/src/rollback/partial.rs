//! Finds the part of a rollback that is possible while some packages stay installed.

use std::collections::{BTreeMap, BTreeSet};

use system::{ErrorKind, Machine, Result};
use updates_api::PackageId;

use super::rules::names;
use crate::{Downgrader, PackageManager, PackageTransaction};

/// The packages that a rollback cannot or must not restore.
pub(super) struct Obstacles {
    /// The previous builds whose files the host lacks.
    pub missing: BTreeSet<PackageId>,
    /// The installed builds that may have migrated data.
    pub migrated: BTreeSet<PackageId>,
    /// The packages of a running kernel that smartup cannot leave.
    pub kernel: BTreeSet<PackageId>,
    /// The boot loaders that have booted with Secure Boot.
    pub boot_loaders: BTreeSet<PackageId>,
    pub previous_kernel: String,
}

impl Obstacles {
    /// Returns `rollback` without the obstacles. An administrator may downgrade migrated data.
    pub(super) fn omit_from(
        &self,
        rollback: &PackageTransaction,
        is_manual: bool,
    ) -> PackageTransaction {
        let is_allowed = |build: &PackageId| {
            !self.kernel.contains(build)
                && !self.boot_loaders.contains(build)
                && (is_manual || !self.migrated.contains(build))
        };
        let mut rest = rollback.clone();
        rest.removed.retain(is_allowed);
        rest.changes
            .retain(|c| !self.missing.contains(&c.to) && c.from.as_ref().is_none_or(is_allowed));
        rest.wanted = rest.packages().cloned().collect();
        rest
    }

    /// Returns one sentence for each kind of obstacle.
    pub(super) fn describe(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        if !self.missing.is_empty() {
            let builds: Vec<_> = self.missing.iter().map(ToString::to_string).collect();
            reasons.push(format!(
                "the host has no package file for {}",
                builds.join(", ")
            ));
        }
        if !self.kernel.is_empty() {
            reasons.push(format!(
                "cannot roll back the running kernel, because smartup cannot control the host's boot \
                 loader; boot kernel {} manually, and remove the new kernel", self.previous_kernel));
        }
        if !self.boot_loaders.is_empty() {
            reasons.push(format!(
                "cannot roll back {} after a boot, because Secure Boot may refuse the previous boot loader",
                names(&self.boot_loaders).join(", ")
            ));
        }
        if !self.migrated.is_empty() {
            reasons.push(format!(
                "{} may have migrated data; back up the data, and run `smartup updates rollback NODE`",
                names(&self.migrated).join(", ")
            ));
        }
        reasons
    }
}

/// Returns the largest part of `rollback` that breaks no dependency, and that is within `possible`.
/// The packages of one source package stay together.
pub(super) async fn consistent_part(
    host: &Machine,
    manager: &dyn PackageManager,
    downgrader: &dyn Downgrader,
    rollback: &PackageTransaction,
    possible: &PackageTransaction,
) -> Result<PackageTransaction> {
    let mut rejected = by_source(rollback, &manager.source_names(host).await?);
    rejected.retain(|part| {
        part.changes.is_subset(&possible.changes) && part.removed.is_subset(&possible.removed)
    });
    let mut accepted = Vec::new();

    // A package may be restorable only after the packages that depend on its new version.
    loop {
        let count = accepted.len();
        let mut batches = vec![std::mem::take(&mut rejected)];
        while let Some(mut batch) = batches.pop().filter(|batch| !batch.is_empty()) {
            let changes = combined(accepted.iter().chain(&batch));
            match downgrader.check(host, &changes).await {
                Ok(()) => accepted.append(&mut batch),
                Err(e) if e.kind != ErrorKind::Refused => return Err(e),
                Err(_) if batch.len() == 1 => rejected.append(&mut batch),
                Err(_) => batches.extend([batch.split_off(batch.len() / 2), batch]),
            }
        }

        if accepted.len() == count {
            return Ok(combined(&accepted));
        }
    }
}

fn by_source(
    rollback: &PackageTransaction,
    sources: &BTreeMap<String, String>,
) -> Vec<PackageTransaction> {
    let source = |build: &PackageId| {
        sources
            .get(build.name())
            .map_or(build.name(), String::as_str)
            .to_owned()
    };

    let mut parts = BTreeMap::<_, PackageTransaction>::new();
    for change in &rollback.changes {
        let part = parts.entry(source(&change.to)).or_default();
        part.changes.insert(change.clone());
    }
    for build in &rollback.removed {
        let part = parts.entry(source(build)).or_default();
        part.removed.insert(build.clone());
    }
    parts.into_values().collect()
}

fn combined<'a>(parts: impl IntoIterator<Item = &'a PackageTransaction>) -> PackageTransaction {
    let mut all = PackageTransaction::default();
    for part in parts {
        all.changes.extend(part.changes.iter().cloned());
        all.removed.extend(part.removed.iter().cloned());
    }
    all.wanted = all.packages().cloned().collect();
    all
}
