//! Tasks that the update agent runs on the host, and the results of the tasks.
//!
//! The update agent writes each task to disk and then starts a systemd unit on the host, so that
//! the task outlives the update agent's pod. The task runner in the unit records the start in the
//! task log before changing the host, and records the result afterwards. The state of a task is
//! therefore unambiguous, regardless of when a process is killed.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use system::Machine;
use updates_api::HostCommand;
use updates_api::api::{
    Coverage, FailureCause, FixBuilds, FixLookup, FixRequest, HostRules, NodeUpdateSpec, Part,
    Phase, RebootNeed, RollbackForecast, RollbackTarget, Tristate, WithheldKernels,
};
use updates_api::{
    BootId, FoundUpdate, K3sUpdate, PackageId, PatchName, ServiceName, TransactionId,
};

/// A systemd unit on the host that runs tasks of the update agent. Each unit runs one task at a
/// time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskUnit {
    /// The systemd unit for downloads and for tasks that change the host: installations, repairs,
    /// reboots and requested commands.
    Update,
    /// The systemd unit for update checks and hook commands.
    Check,
}

impl TaskUnit {
    /// Both systemd units that run host tasks: the update unit, then the check unit.
    pub(super) const ALL: [Self; 2] = [Self::Update, Self::Check];

    /// Returns the short name of the task unit, `update` or `check`, which is used in file names
    /// and on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Update => "update",
            Self::Check => "check",
        }
    }

    /// Returns the full systemd name of the task unit on the host, such as
    /// `smartup-update.service`.
    pub(super) const fn unit_name(self) -> &'static str {
        match self {
            Self::Update => "smartup-update.service",
            Self::Check => "smartup-check.service",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "kind")]
pub(super) enum TaskKind {
    /// A task that checks whether the host needs a reboot. The task also lists the available
    /// updates if `listing` is true. `withheld` is `None` during a transaction, whose kernel the
    /// controller has not judged yet.
    Check {
        listing: bool,
        fix: Option<FixTask>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lookup: Option<Box<FixTask>>,
        withheld: Option<WithheldKernels>,
    },
    /// A task that runs a hook command, such as the health check that must pass before the node is
    /// uncordoned.
    Gate {
        command: HostCommand,
    },
    Command {
        command: HostCommand,
    },
    Download {
        packages: BTreeSet<PackageId>,
    },
    /// A task that installs only the given live patches, packages or k3s update.
    Install {
        items: InstallItems,
    },
    /// A task that repairs the host after an interrupted installation.
    Recover {
        interrupted: Option<updates_packages::PackageTransaction>,
        /// The k3s update that was in progress during the interruption, if any.
        #[serde(default)]
        k3s: Option<K3sUpdate>,
    },
    /// A task that reboots the host with `command`, or through systemd if `command` is `None`.
    Reboot {
        command: Option<HostCommand>,
        target: BootTarget,
        /// True if the reboot bypasses the kubelet's graceful shutdown, so that the kubelet restarts
        /// the same pods after the boot. Has no effect on `command`.
        #[serde(default)]
        keeps_pods: bool,
    },
    /// A task that checks whether the host needs a reboot, and whether the host can boot.
    CheckReboot,
    /// A task that restores the packages from before an update. Packages that migrate data are
    /// downgraded only if `is_manual` is true.
    RollBack {
        /// The updates to undo, newest first.
        updates: Vec<TransactionId>,
        /// The target that an administrator has requested. `None` for an automatic rollback.
        requested: Option<RollbackTarget>,
    },
    /// A task that selects the default kernel at the end of an update.
    SettleBoot,
    /// A task that restores the host's own boot configuration, because no trial will follow.
    RestoreBoot,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum BootTarget {
    Default,
    /// A new kernel, which boots on trial if the host supports a trial.
    New {
        kernel: String,
        trial_boot_seconds: u32,
    },
    /// The kernel from before a failed update. Such a reboot cannot be deferred.
    Previous,
}

impl TaskKind {
    pub(super) fn kind_name(&self) -> &'static str {
        match self {
            Self::Check { .. } => "check",
            Self::Gate { .. } => "run a hook command",
            Self::Command { .. } => "run a host command",
            Self::Download { .. } => "download",
            Self::Install { .. } => "install",
            Self::Recover { .. } => "repair",
            Self::Reboot { .. } => "reboot",
            Self::CheckReboot => "check the reboot",
            Self::RollBack { .. } => "roll back",
            Self::SettleBoot | Self::RestoreBoot => "select the default kernel",
        }
    }
}

/// The work of an update check for the request in `spec.fix` or `spec.lookup`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum FixTask {
    LookUp(FixRequest),
    /// Looks up all targets after a request has joined, and keeps the builds of the earlier lookup.
    Repeat(Box<FixRequest>, FixLookup),
    /// Checks which builds of an earlier lookup are installed.
    Confirm(FixLookup),
}

impl FixTask {
    /// Returns the work for `spec.fix` in the next listing, given the `last` lookup. A lookup can take
    /// minutes, and would delay the health checks of an update in progress.
    pub(super) fn next(spec: &NodeUpdateSpec, last: Option<&FixLookup>) -> Option<Self> {
        let request = spec.fix.as_ref()?;
        let is_updating = spec.transaction.is_some();
        match last {
            Some(last) if last.answers(request) => Some(Self::Confirm(last.clone())),
            Some(last) if request.continues(last) => Some(if is_updating {
                Self::Confirm(last.clone())
            } else {
                Self::Repeat(Box::new(request.clone()), last.clone())
            }),
            _ if is_updating => None,
            _ => Some(Self::LookUp(request.clone())),
        }
    }

    /// Returns the work for `spec.lookup`. The work for `fix` goes first, because two searches can exceed
    /// the timeout of a check.
    pub(super) fn next_lookup(
        spec: &NodeUpdateSpec,
        last: Option<&FixLookup>,
        fix: Option<&Self>,
    ) -> Option<Self> {
        let request = spec.lookup.as_deref()?;
        match last {
            Some(last) if last.answers(request) => Some(Self::Confirm(last.clone())),
            _ if spec.transaction.is_some() || fix.is_some_and(Self::searches) => None,
            _ => Some(Self::LookUp(request.clone())),
        }
    }

    /// Returns true if a command waits for the result, so that a check is due.
    pub(super) fn searches(&self) -> bool {
        !matches!(self, Self::Confirm(_))
    }

    pub(super) fn failed(&self, error: &str) -> FixLookup {
        let empty = |request: &FixRequest| FixLookup {
            request: request.at.clone(),
            targets: request.targets().map(FixBuilds::new).collect(),
        };
        let mut lookup = match self {
            Self::Confirm(lookup) => lookup.clone(),
            Self::LookUp(request) => empty(request),
            Self::Repeat(request, earlier) => {
                let mut lookup = empty(request);
                lookup.keep_builds(earlier);
                lookup
            }
        };
        for builds in &mut lookup.targets {
            builds.record_error(error);
        }
        lookup
    }
}

/// The items that a single host task installs: live patches, packages or a k3s update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum InstallItems {
    Patches(BTreeSet<PatchName>),
    Packages(BTreeSet<PackageId>),
    K3s(K3sUpdate),
}

impl InstallItems {
    pub(super) fn part_kind(&self) -> Part {
        match self {
            Self::Patches(_) => Part::Patches,
            Self::Packages(_) => Part::Packages,
            Self::K3s(_) => Part::K3s,
        }
    }
}

/// Returns the uptime of the host, for measuring durations within one boot. The wall clock can jump,
/// especially while the time synchronization service is being updated.
pub(super) fn host_uptime(host: &Machine) -> SignedDuration {
    host.uptime().try_into().unwrap_or(SignedDuration::MAX)
}

/// A task for the task runner. For an installation, the task is the intent record, which is written
/// to disk before the host is changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct HostTask {
    /// The creation time of the host task, which uniquely identifies the task.
    pub at: Timestamp,
    /// The ID of the boot during which the task was created.
    pub boot: BootId,
    /// The uptime of the host when the task was created.
    pub uptime: SignedDuration,
    /// The ID of the transaction or of the download request that the task belongs to. `None` for an
    /// update check.
    pub transaction: Option<TransactionId>,
    /// The phase of the transaction in which the task was created. `None` if the node was idle.
    pub phase: Option<Phase>,
    /// The start of that phase, which distinguishes the repetitions of a phase after a rollback.
    pub phase_since: Option<Timestamp>,
    /// The settings of the update agent when the task was created.
    #[serde(default)]
    pub rules: HostRules,
    /// The builds that the task downloads and installs even if it cannot prepare their rollback.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub rollback_optional: BTreeSet<PackageId>,
    /// The time without progress after which the task counts as hung. `None` means no timeout.
    pub progress_timeout: Option<SignedDuration>,
    /// The action that the host task performs, such as an update check, an installation or a
    /// reboot.
    pub action: TaskKind,
}

/// The record in which the task runner stores that a host task has started and, later, the result
/// of the task. The field `task` identifies the task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TaskLog {
    /// The creation time of the host task that this log belongs to. The time serves as the task ID.
    pub task: Timestamp,
    /// The exact package transaction that the task started to install or repair, or `None` if the
    /// task has no package transaction.
    pub transaction: Option<updates_packages::PackageTransaction>,
    /// The result of the task. `None` if the task has started but not finished.
    pub result: Option<TaskResult>,
}

/// The result of a finished host task: done, failed or refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum TaskResult {
    Done(TaskOutput),
    /// The host task failed. `cause` is `None` if a package version may be at fault.
    Failed {
        reason: String,
        cause: Option<FailureCause>,
    },
    /// The task was refused for the given reason, and the host is unchanged. Applies to
    /// installations and to blocked reboots.
    Refused(String),
}

impl TaskResult {
    /// Returns a failure without a known cause.
    pub(super) fn failed(reason: impl Into<String>) -> Self {
        Self::Failed {
            reason: reason.into(),
            cause: None,
        }
    }

    pub(super) fn has_skipped_packages(&self) -> bool {
        matches!(self, Self::Done(TaskOutput::Downloaded { left_out, .. }) if !left_out.is_empty())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "kind")]
pub(super) enum TaskOutput {
    Checked(Box<CheckResult>),
    Downloaded {
        /// The requested packages that the download skipped, for example because of dependencies
        /// that were not requested.
        left_out: Vec<PackageId>,
        /// The reasons why packages were skipped.
        message: Option<String>,
        /// True if the installation of the downloaded updates disrupts the services that run the
        /// pods, so the node must be drained first.
        drain_first: bool,
        /// The result of the reboot check. `None` for a download ahead of an update.
        reboot: Option<RebootNeed>,
    },
    /// The output of an installation, a rollback or a reboot check.
    RebootChecked {
        reboot: RebootNeed,
    },
    /// The output of a reboot task that did not reboot the host because of an inhibitor lock.
    RebootInhibited {
        reason: String,
    },
    Nothing {},
}

/// The findings of an update check on a host: the available updates, and whether the host needs a
/// reboot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CheckResult {
    /// The available package updates, or the error from the package manager. `None` if the check
    /// did not list updates, or if the host has no supported package manager.
    pub packages: Option<Result<Vec<FoundUpdate<PackageId>>, String>>,
    /// The unreachable package repositories, each with the error message.
    #[serde(default)]
    pub unreachable: Vec<String>,
    /// The description of the automatic updater that smartup has replaced, if any.
    pub replaced_updater: Option<String>,
    /// True if the package manager does not mark security fixes.
    #[serde(default)]
    pub unclassified: bool,
    /// The listed packages that belong to the tool that upgrades Kubernetes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kubernetes_packages: Vec<String>,
    #[serde(default, skip_serializing_if = "Coverage::is_empty")]
    pub coverage: Coverage,
    /// The reason why the host must install no package, although the check has run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// True if the listing of the packages failed because another process held a lock.
    #[serde(default)]
    pub is_busy: bool,
    /// The available live patches, or the error from ReadyKernel. `None` if the check did not list
    /// updates, or if ReadyKernel is not installed.
    pub patches: Option<Result<BTreeSet<PatchName>, String>>,
    /// The renewal of the k3s certificates, if a renewal is due.
    #[serde(default)]
    pub certificates: Option<FoundUpdate<PackageId>>,
    /// The result of the [`FixTask`], if the check had such a task.
    pub fix: Option<FixLookup>,
    /// The result of the task for `spec.lookup`, if the check had such a task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lookup: Option<Box<FixLookup>>,
    /// The host's means of recovery from a bad update. `None` if the check did not list updates.
    pub recovery: Option<RecoveryOutlook>,
    pub reboot: RebootNeed,
}

/// The means by which a host could recover from its available updates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RecoveryOutlook {
    /// The reason why a new kernel would boot without a trial.
    pub no_fallback: Option<String>,
    /// Whether the packages could be rolled back. `None` if the answer is unknown.
    pub forecast: Option<RollbackForecast>,
}

impl CheckResult {
    pub(super) fn from_failure(reason: &str) -> Self {
        Self {
            packages: Some(Err(reason.to_owned())),
            unreachable: Vec::new(),
            replaced_updater: None,
            unclassified: false,
            kubernetes_packages: Vec::new(),
            coverage: Coverage::default(),
            refusal: None,
            is_busy: false,
            patches: None,
            certificates: None,
            fix: None,
            lookup: None,
            recovery: None,
            reboot: RebootNeed::default(),
        }
    }
}

/// The reasons why a host must not reboot.
#[derive(Debug, Default)]
pub(super) struct RebootBlockers {
    /// The reason why the host might not boot.
    pub host: Option<String>,
    /// The reason why Kubernetes would not start after the boot.
    pub kubernetes: Option<String>,
}

impl RebootBlockers {
    /// Returns all reasons as a text for the API, or `None` if a reboot is safe.
    pub(super) fn message(self) -> Option<String> {
        let reasons: Vec<_> = self.host.into_iter().chain(self.kubernetes).collect();
        (!reasons.is_empty()).then(|| shorten_text(&reasons.join("; ")))
    }
}

/// Converts the host's reboot status, outdated services and reboot blocker to the API type.
pub(super) fn reboot_need(
    reboot: updates_packages::RebootStatus,
    outdated_services: Vec<ServiceName>,
    blockers: RebootBlockers,
    kernel: Option<String>,
) -> RebootNeed {
    let (needed, message) = match reboot {
        updates_packages::RebootStatus::Yes(reason) => (Tristate::Yes, Some(reason)),
        updates_packages::RebootStatus::No => (Tristate::No, None),
        updates_packages::RebootStatus::Unknown(reason) => (Tristate::Unknown, Some(reason)),
    };
    RebootNeed {
        needed,
        message: message.map(|reason| shorten_text(&reason)),
        kernel,
        outdated_services,
        allows_rollback: blockers.host.is_none() && blockers.kubernetes.is_some(),
        blocked_by: blockers.message(),
    }
}

/// Prepares a text for the API: removes the users, passwords and queries of URLs, and truncates the
/// text to 1024 characters, the maximum length that the API accepts.
pub(super) fn shorten_text(text: &str) -> String {
    const MAX_CHARS: usize = 1024;
    cut_urls(text, &['?']).chars().take(MAX_CHARS).collect()
}

/// Removes the user and the password from each URL in `text`, and ends the URL before the first of
/// the characters `ends`. Repository URLs can contain credentials in all these places.
pub(super) fn cut_urls(text: &str, ends: &[char]) -> String {
    let cut = |word: &str| {
        let Some((scheme, rest)) = word.split_once("://") else {
            return word.to_owned();
        };

        let (address, space) = rest.split_at(rest.trim_end().len());
        let start = address.rfind('@').map_or(0, |at| at + 1);
        let (end, mark) = address
            .find(ends)
            .map_or((address.len(), ""), |end| (end, "…"));
        let shown = address.get(start..end).unwrap_or_default();
        format!("{scheme}://{shown}{mark}{space}")
    };
    text.split_inclusive(char::is_whitespace).map(cut).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_has_no_repository_credentials() {
        for (text, shown) in [
            (
                "get https://me:s3cret@repo/a\nnow",
                "get https://repo/a\nnow",
            ),
            ("https://repo/a?s3cret failed", "https://repo/a… failed"),
            ("https://me:s3?cret@repo/a", "https://…"),
            ("ask root@host? no", "ask root@host? no"),
        ] {
            assert_eq!(shorten_text(text), shown);
        }
    }
}
