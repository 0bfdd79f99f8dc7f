//! Tasks that the agent gives the host: orders, which are written down before they begin, and what
//! came of them.
//!
//! An order is carried out by a unit of the host's own systemd, so that it outlives the agent and
//! its pod. The program in it writes to the journal that it begins before it changes anything, and
//! how it ended. So there is always one answer to where an order stands, whoever was killed at
//! which moment.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use updates::HostCommand;
use updates::api::{Answer, HostRules, Part, Phase, RebootNeed, SecurityFix};
use updates::{BootId, K3sUpdate, PackageName, PatchName, TransactionId};

use super::outdated_services::OutdatedServices;

/// Unit that carries tasks out: one at a time each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskUnit {
    /// Changes the host.
    Update,
    /// Only asks.
    Check,
}

impl TaskUnit {
    /// Both of them.
    pub(super) const ALL: [Self; 2] = [Self::Update, Self::Check];

    /// Word for the unit in names of files and on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Update => "update",
            Self::Check => "check",
        }
    }

    /// Name of the unit on the host.
    pub(super) const fn unit_name(self) -> &'static str {
        match self {
            Self::Update => "smartup-update.service",
            Self::Check => "smartup-check.service",
        }
    }
}

/// Kind of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "kind")]
pub(super) enum TaskKind {
    /// Find out what could be installed, if `listing`, and whether the host needs a reboot.
    Check {
        listing: bool,
        rules: Box<HostRules>,
    },
    /// Ask whether the node may take pods again.
    Gate { command: HostCommand },
    /// Run a command that somebody has asked for.
    Command { command: HostCommand },
    /// Fetch these packages.
    Download { packages: BTreeSet<PackageName> },
    /// Install these items and nothing else.
    Install {
        items: InstallItems,
        rules: Box<HostRules>,
    },
    /// Mend what an installation that ended in the middle has left behind.
    Recover {
        interrupted: Option<packages::PackageTransaction>,
        /// Update of k3s that was under way.
        #[serde(default)]
        k3s: Option<K3sUpdate>,
    },
    /// Reboot the host, with this command or by systemd; into the system before the last update, if
    /// it is to go back.
    Reboot {
        command: Option<HostCommand>,
        #[serde(default)]
        rolls_back: bool,
    },
}

impl TaskKind {
    /// Name of the kind.
    pub(super) fn kind_name(&self) -> &'static str {
        match self {
            Self::Check { .. } => "check",
            Self::Gate { .. } => "run a hook command",
            Self::Command { .. } => "run a host command",
            Self::Download { .. } => "download",
            Self::Install { .. } => "install",
            Self::Recover { .. } => "repair",
            Self::Reboot { .. } => "reboot",
        }
    }
}

/// Items that are installed in one go.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum InstallItems {
    Patches(BTreeSet<PatchName>),
    Packages(BTreeSet<PackageName>),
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

/// Uptime of the host, by the clock that nobody sets (`CLOCK_MONOTONIC`): within one boot, what
/// tells how long something takes. The time of day may jump, above all while what keeps it right is
/// being updated.
pub(super) fn host_uptime() -> SignedDuration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    SignedDuration::new(now.tv_sec, i32::try_from(now.tv_nsec).unwrap_or(0))
}

/// Something to do. For an installation, this is the intent: on the disk before anything is
/// changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct HostTask {
    /// Time at which it was given; tells it from every other.
    pub at: Timestamp,
    /// The boot in which it was given.
    pub boot: BootId,
    /// Uptime of the host then.
    pub uptime: SignedDuration,
    /// ID of the transaction or of the download request that the task belongs to.
    pub transaction: Option<TransactionId>,
    /// Phase of the transaction. `None` for a download ahead of an update.
    pub phase: Option<Phase>,
    /// After so long without a sign of progress, it hangs. None: it may be silent for ever.
    pub progress_timeout: Option<SignedDuration>,
    /// Kind of the task.
    pub action: TaskKind,
}

/// Progress of the task that was created at `task`. Written by the task runner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TaskLog {
    /// Creation time of the task, which identifies it.
    pub task: Timestamp,
    /// The exact transaction that was begun.
    pub transaction: Option<packages::PackageTransaction>,
    /// Result of the task; None: it has only begun.
    pub result: Option<TaskResult>,
}

/// Result of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum TaskResult {
    /// Well.
    Done(TaskOutput),
    /// Badly; why.
    Failed(String),
    /// The task was not done, why, and nothing was changed. Applies to installations, and to
    /// reboots that are blocked.
    Refused(String),
}

/// Output of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "kind")]
pub(super) enum TaskOutput {
    /// Of a look.
    Checked(CheckResult),
    /// Of a download.
    Downloaded {
        /// Packages that are not installed, since they need more than was asked for.
        left_out: Vec<PackageName>,
        /// True if it stops what runs the pods.
        drain_first: bool,
    },
    /// Of an installation: the host may need a reboot now.
    Installed { reboot: RebootNeed },
    /// All else.
    Nothing {},
}

/// Findings of a check for updates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CheckResult {
    /// None: not looked for, or the host has nothing that installs any; else what there is, or why
    /// that is unknown.
    pub packages: Option<Result<Vec<FoundUpdate<PackageName>>, String>>,
    /// Repositories that could not be asked for packages, each with the reason.
    #[serde(default)]
    pub unreachable: Vec<String>,
    /// The same.
    pub patches: Option<Result<BTreeSet<PatchName>, String>>,
    /// Renewal of k3s's certificates, where it is due.
    #[serde(default)]
    pub certificates: Option<FoundUpdate<PackageName>>,
    /// True if the host needs a reboot.
    pub reboot: RebootNeed,
}

impl CheckResult {
    /// Result of a check that failed as a whole.
    pub(super) fn from_failure(why: &str) -> Self {
        Self {
            packages: Some(Err(why.to_owned())),
            unreachable: Vec::new(),
            patches: None,
            certificates: None,
            reboot: RebootNeed::default(),
        }
    }
}

/// An update that a check has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FoundUpdate<T> {
    /// Name of the build or patch.
    pub name: T,
    /// Time of its publication, where the repository says so.
    pub published: Option<Timestamp>,
    /// Security fixes that it brings, where the distribution marks them.
    pub security: Option<SecurityFix>,
}

impl<T> From<T> for FoundUpdate<T> {
    fn from(name: T) -> Self {
        Self {
            name,
            published: None,
            security: None,
        }
    }
}

/// Need of the host for a reboot, as the API has it, and why.
pub(super) fn reboot_need(
    reboot: packages::RebootStatus,
    outdated: &OutdatedServices,
    blocker: Option<String>,
) -> RebootNeed {
    let (needed, because) = match reboot {
        packages::RebootStatus::Yes(why) => (Answer::Yes, Some(why)),
        packages::RebootStatus::No => (Answer::No, None),
        packages::RebootStatus::Unknown(why) => (Answer::Unknown, Some(why)),
    };
    RebootNeed {
        needed,
        message: because.map(|why| shorten_text(&why)),
        outdated_services: outdated.names(),
        blocked_by: blocker.map(|why| shorten_text(&why)),
    }
}

/// Shortens a text to what the API takes.
pub(super) fn shorten_text(text: &str) -> String {
    const LONGEST: usize = 1024;
    text.chars().take(LONGEST).collect()
}
