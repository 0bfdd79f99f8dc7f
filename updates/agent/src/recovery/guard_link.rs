//! The files through which the update agent controls the host guard.

use std::path::Path;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use kube::api::{Api, ApiResource, DynamicObject};
use serde::{Deserialize, Serialize};
use system::{ActiveState, Context as _, Error, Host, Machine, Result};
use templates::operator::GuardService;
use updates_api::api::{
    Change, HostLimits, HostRules, NodeUpdate, Outcome, Phase, Reboots, Rollbacks, Step,
    TrialBootState, UpdateManager, UpdateTransaction, Work,
};
use updates_api::{StoredSpec, TransactionId, names};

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
    /// The updates whose interrupted rollback the guard resumes, newest first.
    pub updates: Vec<TransactionId>,
    /// The updates that the guard undoes if the host cannot reach the API in a boot without `updates`.
    #[serde(default)]
    pub earlier: Vec<TransactionId>,
    /// The updates after which the guard restores the rules and routes of k3s. Unlike `updates`,
    /// this field permits no rollback.
    #[serde(default)]
    pub watched: Vec<TransactionId>,
    /// True if the guard rolls `updates` back when the controller's heartbeats stop.
    #[serde(default)]
    pub is_unverified: bool,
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
    pub(crate) fn of_node(object: &NodeUpdate, trial_boot: Option<TrialBootState>) -> Option<Self> {
        let t = object.spec.transaction.as_ref()?;
        let rules = &object.spec.host;

        // The guard also completes a rollback that the controller has decided on.
        let awaits_verdict = t.last_rollback().is_none_or(|period| {
            period.change == Change::Rollback && t.has_step(Phase::RollingBack)
        }) && t.work != Work::Rollback
            && !t.is_broken()
            && (t.phase().disrupts() || t.step == Step::Verifying);
        let is_unverified = awaits_verdict && rules.rollback == Rollbacks::Automatic;

        let has_installed =
            t.host_modified() && t.packages.iter().any(|package| !package.is_k3s_update());
        let updates_if = |applies: bool| match &t.step {
            Step::RollingBack { updates } => updates.clone(),
            _ if applies && has_installed => vec![t.id.clone()],
            _ => Vec::new(),
        };
        let (updates, watched) = (updates_if(is_unverified), updates_if(awaits_verdict));
        let earlier = if is_unverified {
            object.spec.earlier_candidates(t)
        } else {
            Vec::new()
        };

        let has_trial_boot = matches!(
            trial_boot,
            Some(TrialBootState::Armed | TrialBootState::Running)
        ) || (t.phase() == Phase::Rebooting && t.kernel.is_some());
        let may_roll_back = !updates.is_empty() || !earlier.is_empty();
        if !may_roll_back && watched.is_empty() && !has_trial_boot {
            return None;
        }

        let progress = object.status.as_ref().and_then(|s| s.progress.as_ref());
        let is_done = progress.is_some_and(|p| p.is_current(t) && p.outcome == Outcome::Done);
        let stays_cordoned = match t.phase() {
            Phase::Installing | Phase::Rebooting => true,
            Phase::Verifying => !is_done,
            // `RollingBack` can follow an incomplete drain.
            _ => false,
        };

        Some(Self {
            node: object.name_any(),
            updates,
            earlier,
            watched,
            is_unverified,
            may_reboot: may_roll_back
                && stays_cordoned
                && t.is_drained()
                && (t.reboot != Reboots::Never || t.is_for_reboot()),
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
    /// The uptime of the controller's last heartbeat. `None` without a heartbeat in this boot.
    pub heartbeat: Option<SignedDuration>,
    /// The last known `renewTime` of the controller's leader Lease.
    pub renewed: Option<Timestamp>,
    /// True if the API has last shown the emergency stop.
    #[serde(default)]
    pub is_stopped: bool,
}

impl Contact {
    pub(super) fn read(state_dir: &StateDir) -> Result<Option<Self>> {
        state_dir.read_volatile(CONTACT_FILE)
    }

    /// Returns the contact of a host that has read the emergency stop at `uptime`. The stop replaces the controller,
    /// so that only a host without the API rolls back.
    fn during_stop(uptime: SignedDuration) -> Self {
        Self {
            api: uptime,
            heartbeat: Some(uptime),
            renewed: None,
            is_stopped: true,
        }
    }

    /// Returns the contact of a host that has reached the API at `uptime`, or `None` if there is no emergency stop.
    /// An unknown stop postpones a rollback, but leaves the timer of a trial boot running.
    pub(super) fn of_stop(is_stopped: Option<bool>, uptime: SignedDuration) -> Option<Self> {
        (is_stopped != Some(false)).then(|| Self {
            is_stopped: is_stopped.is_some(),
            ..Self::during_stop(uptime)
        })
    }

    /// Adds the emergency stop, which is `None` after a failed query.
    fn with_stop(self, is_stopped: Option<bool>) -> Self {
        match Self::of_stop(is_stopped, self.api) {
            Some(held) => Self {
                renewed: self.renewed,
                ..held
            },
            None => self,
        }
    }

    /// Returns the contact after a response of the API at `uptime`. Only a change of `renewed` is a
    /// heartbeat, because the time itself comes from the clock of another host.
    fn after(before: Option<&Self>, renewed: Option<Timestamp>, uptime: SignedDuration) -> Self {
        let known = before.and_then(|before| before.renewed);
        let has_changed = known.zip(renewed).is_some_and(|(old, new)| old != new);

        Self {
            api: uptime,
            heartbeat: has_changed
                .then_some(uptime)
                .or(before.and_then(|before| before.heartbeat)),
            renewed: renewed.or(known),
            is_stopped: false,
        }
    }
}

/// Returns true during the emergency stop.
pub(crate) async fn read_stop(client: kube::Client) -> kube::Result<bool> {
    let resource = ApiResource::erase::<UpdateManager>(&());
    let api = Api::<DynamicObject>::namespaced_with(client, names::NAMESPACE, &resource);
    let manager = api.get_opt(names::INSTANCE).await?;
    Ok(manager.as_ref().is_some_and(StoredSpec::is_stopped))
}

/// Returns true unless the host is known to have no guard.
pub(crate) fn is_armed(machine: &Machine) -> bool {
    !matches!(GuardOrders::read(&StateDir::of(machine)), Ok(None))
}

/// Returns true if a reboot or a rollback is approaching, because the timer of a trial boot runs or the
/// controller has missed a heartbeat. Only then is the large `UpdateManager` worth reading.
pub(crate) fn may_act(machine: &Machine, current: &NodeUpdate, renewed: Option<Timestamp>) -> bool {
    let boot = current.status.as_ref().and_then(|s| s.boot.as_ref());
    let trial_boot = boot.and_then(|boot| boot.trial_boot.as_ref());
    let has_heartbeat = matches!(
        Contact::read(&StateDir::of(machine)),
        Ok(Some(before)) if renewed.is_some() && before.renewed != renewed
    );
    !has_heartbeat || trial_boot.is_some_and(|trial| trial.state == TrialBootState::Running)
}

/// Records that the API has just returned `current`. `renewed` is the `renewTime` of the
/// controller's leader Lease. `renewed` and `is_stopped` are `None` if they are unknown.
pub(crate) fn record_contact(
    machine: &Machine,
    current: &NodeUpdate,
    renewed: Option<Timestamp>,
    is_stopped: Option<bool>,
) -> Result<()> {
    if current.spec.transaction.is_none() {
        return remove_guard(machine);
    }

    let state_dir = StateDir::of(machine);
    let before = Contact::read(&state_dir)?;
    let contact = Contact::after(before.as_ref(), renewed, host_uptime(machine));
    state_dir.write_volatile(CONTACT_FILE, &contact.with_stop(is_stopped))
}

/// Starts, updates or removes the host guard, as the transaction requires.
///
/// # Errors
/// Fails if the guard cannot be installed or started, or is waiting for a restart after a failure.
pub(crate) async fn sync_guard(
    machine: &Machine,
    object: &NodeUpdate,
    trial_boot: Option<TrialBootState>,
) -> Result<()> {
    let state_dir = StateDir::of(machine);
    let Some(orders) = GuardOrders::of_node(object, trial_boot) else {
        return remove_guard(machine);
    };

    let before = GuardOrders::read(&state_dir)?;
    if before
        .as_ref()
        .is_none_or(|before| before.updates != orders.updates)
    {
        // New orders come from a working controller.
        let uptime = host_uptime(machine);
        let contact = Contact {
            api: uptime,
            heartbeat: Some(uptime),
            renewed: None,
            is_stopped: false,
        };
        state_dir.write_volatile(CONTACT_FILE, &contact)?;
    }
    if before.is_none() {
        write_unit(machine, &install_binary(machine)?)?;
    }
    if before.as_ref() != Some(&orders) {
        state_dir.write_json(ORDERS_FILE, &orders)?;
    }

    let systemd = &machine.systemd;
    match systemd.active_states(&[UNIT]).await?[..] {
        // A unit of the type `simple` has this state only between a failure and its restart.
        [ActiveState::Activating] => {
            return Err(Error::failed(format!("{UNIT} has failed"))
                .hint(format!("run `journalctl -u {UNIT}` on the node")));
        }
        [ActiveState::Inactive | ActiveState::Failed] if !systemd.is_stopping().await? => {}
        _ => return Ok(()),
    }

    // systemd normally loads a new unit on demand, which is much faster than a reload.
    if systemd.start_unit(UNIT).await.is_err() {
        systemd.daemon_reload().await?;
        systemd.start_unit(UNIT).await?;
    }
    Ok(())
}

/// Returns the guard's error for the status after [`sync_guard`] has failed. During a shutdown, the state of the
/// guard is unknown, so the last report stands.
pub(crate) fn error_to_report(
    object: &NodeUpdate,
    error: &Error,
    is_stopping: Option<bool>,
) -> Option<String> {
    let phase = object
        .spec
        .transaction
        .as_ref()
        .map(UpdateTransaction::phase);
    if is_shutdown(phase, is_stopping) {
        return object.status.as_ref()?.guard_error.clone();
    }
    Some(error.chain_with_hint())
}

/// Returns true if a shutdown explains an error of [`sync_guard`]. `is_stopping` is `None` if systemd does not
/// respond, which is normal only during a reboot.
fn is_shutdown(phase: Option<Phase>, is_stopping: Option<bool>) -> bool {
    is_stopping.unwrap_or(phase == Some(Phase::Rebooting))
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
    fn only_a_renewal_of_the_lease_is_a_heartbeat() {
        let mut contact = None;
        let mut heartbeat = |uptime, renewed: Option<i64>| {
            let renewed = renewed.map(|second| Timestamp::from_second(second).unwrap());
            let after =
                Contact::after(contact.as_ref(), renewed, SignedDuration::from_secs(uptime));
            contact.insert(after).heartbeat.map(|at| at.as_secs())
        };

        assert_eq!(
            heartbeat(1, Some(100)),
            None,
            "the controller may have stopped long ago"
        );
        assert_eq!(heartbeat(2, Some(105)), Some(2));
        assert_eq!(heartbeat(3, None), Some(2));
        assert_eq!(heartbeat(4, Some(105)), Some(2));
        assert_eq!(
            heartbeat(5, Some(50)),
            Some(5),
            "the next leader has another clock"
        );
    }

    #[test]
    fn a_failed_query_for_the_stop_postpones_a_rollback() {
        let uptime = SignedDuration::from_mins(30);
        let contact = |is_stopped| {
            let renewed = Some(Timestamp::UNIX_EPOCH);
            let contact = Contact::after(None, renewed, uptime).with_stop(is_stopped);
            assert_eq!((contact.api, contact.renewed), (uptime, renewed));
            (contact.heartbeat, contact.is_stopped)
        };

        assert_eq!(contact(Some(false)), (None, false));
        assert_eq!(contact(Some(true)), (Some(uptime), true));
        assert_eq!(contact(None), (Some(uptime), false));
    }

    #[test]
    fn only_a_shutdown_excuses_an_error_of_the_guard() {
        assert!(is_shutdown(Some(Phase::Rebooting), None));
        assert!(is_shutdown(Some(Phase::Installing), Some(true)));
        assert!(!is_shutdown(Some(Phase::Rebooting), Some(false)));
        assert!(!is_shutdown(Some(Phase::Installing), None));
    }

    #[test]
    fn a_shutdown_neither_adds_nor_clears_an_error_of_the_guard() {
        let error = Error::failed("no reply");
        for earlier in [None, Some("the unit is masked")] {
            let object = serde_json::from_value(serde_json::json!({
                "metadata": {},
                "spec": { "stage": "fast", "requestedStage": "fast", "check": "a" },
                "status": {
                    "agentVersion": "1", "reportedAt": "2026-11-21T12:00:00Z", "kernel": "6.1", "check": "a",
                    "guardError": earlier,
                },
            }))
            .unwrap();

            let report = |is_stopping| error_to_report(&object, &error, is_stopping);
            assert_eq!(report(Some(true)).as_deref(), earlier);
            assert_eq!(report(Some(false)).as_deref(), Some("no reply"));
            assert_eq!(report(None).as_deref(), Some("no reply"));
        }
    }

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

    #[test]
    fn the_stored_orders_load_whole() {
        for sample in integration_formats::samples("guard") {
            let root = sample.on_host("/var/lib/smartup/updates/guard.json");
            let state_dir = StateDir::of(&Machine::at(root.path()));
            sample.assert_whole(&GuardOrders::read(&state_dir).unwrap());
        }
    }

    #[test]
    fn each_stored_contact_loads_whole() {
        for sample in integration_formats::samples("contact") {
            let root = sample.on_host("/run/smartup/contact.json");
            let state_dir = StateDir::of(&Machine::at(root.path()));
            sample.assert_whole(&Contact::read(&state_dir).unwrap());
        }
    }
}
