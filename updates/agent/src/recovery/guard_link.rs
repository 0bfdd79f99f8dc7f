//! The files through which the update agent controls the host guard.

use std::path::Path;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use serde::{Deserialize, Serialize};
use system::{ActiveState, Context as _, Host, Machine, Result};
use templates::operator::GuardService;
use updates_api::TransactionId;
use updates_api::api::{
    HostLimits, HostRules, NodeUpdate, Outcome, Phase, Reboots, Rollbacks, TrialState,
    UpdateTransaction,
};

use crate::host::install_binary;
use crate::state_dir::StateDir;
use crate::task::host_uptime;

const UNIT: &str = "smartup-guard.service";
pub(super) const UNIT_FILE: &str = "/etc/systemd/system/smartup-guard.service";
const WANTS_DIRECTORY: &str = "/etc/systemd/system/multi-user.target.wants";
const ORDERS_FILE: &str = "guard.json";
const CONTACT_FILE: &str = "contact.json";

/// The interval between two checks of the connection. The shortest `timeouts.verify` is a minute.
pub(crate) const CONTACT_INTERVAL: Duration = Duration::from_secs(5);

/// The instructions for the host guard. The guard exits when the file no longer exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GuardOrders {
    pub node: String,
    /// The update to roll back after a loss of contact. `None` if the guard only watches a trial.
    pub update: Option<TransactionId>,
    /// True if the node is drained, and the controller cannot uncordon the node without a report.
    pub may_reboot: bool,
    pub limits: HostLimits,
    pub rules: HostRules,
}

impl GuardOrders {
    pub(super) fn read(state_dir: &StateDir) -> Result<Option<Self>> {
        state_dir.read_or_quarantine(ORDERS_FILE)
    }

    /// Returns the orders for the current phase, or `None` if the host needs no guard.
    pub(crate) fn of_node(object: &NodeUpdate, trial: Option<TrialState>) -> Option<Self> {
        let t = object.spec.transaction.as_ref()?;
        let rules = &object.spec.host;

        let has_installed = (t.host_modified || t.phase == Phase::Installing)
            && t.packages.iter().any(|package| !package.is_k3s_update());
        let rolls_back = match t.phase {
            Phase::RollingBack => true,
            // The update agent has received the verdict, so a later outage has another cause.
            Phase::Broken | Phase::Finalizing => false,
            _ => has_installed && rules.rollback == Rollbacks::Automatic,
        };
        let has_trial = matches!(trial, Some(TrialState::Armed | TrialState::Running))
            || (t.phase == Phase::Rebooting && t.kernel.is_some());
        if !rolls_back && !has_trial {
            return None;
        }

        let progress = object.status.as_ref().and_then(|s| s.progress.as_ref());
        let is_done = progress.is_some_and(|p| {
            p.transaction == t.id && p.phase == t.phase && p.outcome == Outcome::Done
        });
        let is_drained = match t.phase {
            Phase::Installing => t.drain_first,
            Phase::Rebooting => true,
            Phase::Verifying => (t.drain_first || t.rebooted) && t.rollback.is_none() && !is_done,
            // `RollingBack` can follow an incomplete drain.
            _ => false,
        };

        Some(Self {
            node: object.name_any(),
            update: rolls_back.then(|| t.rollback_target().transaction),
            may_reboot: is_drained && t.remaining_pods.is_none() && t.reboot != Reboots::Never,
            limits: t.limits?,
            rules: rules.clone(),
        })
    }
}

/// The last signs of life from the cluster. All durations are uptimes of the host, because an
/// update can change the clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Contact {
    /// The uptime at which the update agent last reached the API.
    pub api: SignedDuration,
    /// The uptime by which a working controller ends the phase. `None` without a deadline.
    pub controller_due: Option<SignedDuration>,
    /// The deadline from which `controller_due` is derived.
    pub deadline: Option<Timestamp>,
}

impl Contact {
    pub(super) fn read(state_dir: &StateDir) -> Result<Option<Self>> {
        state_dir.read_volatile(CONTACT_FILE)
    }

    /// Returns the contact after the API has returned `transaction` at `uptime`.
    pub(crate) fn renewed(
        before: Option<Self>,
        transaction: &UpdateTransaction,
        uptime: SignedDuration,
    ) -> Self {
        let deadline = transaction.deadline.as_ref().map(|at| at.0);
        let controller_due = match before {
            Some(before) if before.deadline == deadline => before.controller_due,
            _ => deadline.map(|at| uptime.saturating_add(at.duration_since(transaction.since.0))),
        };

        Self {
            api: uptime,
            controller_due,
            deadline,
        }
    }

    /// Returns the last uptime at which both the API and the controller appeared to work.
    pub(crate) fn last_complete(&self) -> SignedDuration {
        self.controller_due
            .map_or(self.api, |due| due.min(self.api))
    }
}

/// Returns true unless the host is known to have no guard.
pub(crate) fn is_armed(machine: &Machine) -> bool {
    !matches!(GuardOrders::read(&StateDir::of(machine)), Ok(None))
}

/// Records that the API has just returned `current`.
pub(crate) fn record_contact(machine: &Machine, current: &NodeUpdate) -> Result<()> {
    let Some(transaction) = &current.spec.transaction else {
        return remove_guard(machine);
    };

    let state_dir = StateDir::of(machine);
    let contact = Contact::renewed(
        Contact::read(&state_dir)?,
        transaction,
        host_uptime(machine),
    );
    state_dir.write_volatile(CONTACT_FILE, &contact)
}

/// Starts, updates or removes the host guard, as the transaction requires.
pub(crate) async fn sync_guard(
    machine: &Machine,
    object: &NodeUpdate,
    trial: Option<TrialState>,
) -> Result<()> {
    let state_dir = StateDir::of(machine);
    let Some(orders) = GuardOrders::of_node(object, trial) else {
        return remove_guard(machine);
    };

    let before = GuardOrders::read(&state_dir)?;
    if before
        .as_ref()
        .is_none_or(|before| before.update != orders.update)
    {
        // New orders come from a working controller.
        record_contact(machine, object)?;
    }
    if before.is_none() {
        write_unit(machine, &install_binary(machine)?)?;
    }
    if before.as_ref() != Some(&orders) {
        state_dir.write_json(ORDERS_FILE, &orders)?;
    }

    let systemd = &machine.systemd;
    if systemd.active_states(&[UNIT]).await? != [ActiveState::Inactive]
        || systemd.is_stopping().await?
    {
        return Ok(());
    }

    // systemd normally loads a new unit on demand, which is much faster than a reload.
    if systemd.start_unit(UNIT).await.is_err() {
        systemd.daemon_reload().await?;
        systemd.start_unit(UNIT).await?;
    }
    Ok(())
}

/// Writes and enables the unit. Unlike `systemctl enable`, this function syncs the link to disk.
fn write_unit(machine: &Machine, binary: &str) -> Result<()> {
    let files = &machine.fs;
    let link = Path::new(WANTS_DIRECTORY).join(UNIT);
    let context = format!("cannot install {UNIT}");

    let unit = GuardService { binary }.render().context(&context)?;
    files.create_dir_all(WANTS_DIRECTORY).context(&context)?;
    files.write_atomically(UNIT_FILE, unit.as_bytes(), 0o644)?;

    files.remove_file(&link)?;
    files.symlink(UNIT_FILE, &link).context(&context)?;
    files.sync_parent(&link).context(&context)
}

/// Removes the host guard, if the host has one. A running guard completes any rollback that is in
/// progress, and then exits.
///
/// # Errors
/// Fails if a file cannot be removed.
pub(super) fn remove_guard(machine: &Machine) -> Result<()> {
    let orders = Path::new(Host::STATE).join(Host::UPDATES).join(ORDERS_FILE);
    if machine.fs.exists(&orders)? {
        machine.fs.remove_file(orders)?;
    }

    if machine.fs.exists(UNIT_FILE)? {
        machine
            .fs
            .remove_file(Path::new(WANTS_DIRECTORY).join(UNIT))?;
        machine.fs.remove_file(UNIT_FILE)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_can_be_installed_and_removed_repeatedly() {
        let root = tempfile::tempdir().unwrap();
        let machine = Machine::at(root.path());

        for _ in 0..2 {
            write_unit(&machine, "/opt/smartup").unwrap();
        }
        let unit = machine
            .fs
            .read_to_string(Path::new(WANTS_DIRECTORY).join(UNIT));
        assert!(
            unit.unwrap()
                .contains("/opt/smartup --verbose operator guard")
        );

        for _ in 0..2 {
            remove_guard(&machine).unwrap();
        }
        assert!(machine.fs.entries(WANTS_DIRECTORY).unwrap().is_empty());
        assert!(!machine.fs.exists(UNIT_FILE).unwrap() && !is_armed(&machine));
    }
}
