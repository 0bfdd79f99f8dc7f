//! The engine on a host: steps, plan, runner, journal, and the host's own things as typed steps.
//!
//! A [`Step`] has a name and `check → apply → check again`. A [`StepPlan`] is an ordered list of
//! steps; running it twice changes nothing the second time, and a crash anywhere is mended by
//! running it again. Every change is first written to the [`Journal`], so that [`undo`] can take
//! back exactly what was done.

mod addresses;
mod audit_log;
mod checksum;
mod command;
mod drift;
mod error;
mod event;
mod facts;
mod files;
#[cfg(fuzzing)]
pub mod fuzzing;
mod host;
mod host_option;
mod host_root;
mod image_host;
mod install;
mod journal;
mod kernel;
mod listeners;
mod lock;
mod output_tail;
mod overlap;
mod packages;
mod placement;
mod preflight;
mod remove_tree;
mod restore_file;
mod routes;
mod selinux;
mod step;
mod symlink;
mod systemd;
mod transient;
mod undo;
mod undo_timer;
mod unit_command;
mod wait;

pub use addresses::{has_address, has_address_at};
pub use audit_log::{audit_changes, log_run};
pub use checksum::encode_hex;
pub use command::{
    CommandOutput, MAX_OUTPUT, SUDO_PASSWORD_VARIABLE, child_command, run_command, run_hook,
};
pub use drift::{FileDrift, WrittenFile, written_files};
pub use error::{Context, Error, ErrorKind, ErrorReason, Result};
pub use event::{EventReporter, RunEvent, StateChange, StepOutcome};
pub use facts::{HostFacts, NetworkLink, SeLinux};
pub use files::{
    Edit, FileContent, FileStep, folder_entries, read_optional, remove_empty_folder, remove_file,
    replace_file, write_atomically,
};
pub use host::Host;
pub use host_option::{HostOption, setup_command, target_flag, use_cluster_file_syntax};
pub use host_root::resolve_in;
pub use image_host::ImageTool;
pub use install::{has_content, hash, install_file, keep_copy, kept_path, same_content};
pub use journal::{FileState, Journal, JournalEntry, UndoRecord};
pub use kernel::{ModulesStep, SysctlStep, is_built_in, read_sysctl, swap_sysctl_separators};
pub use listeners::{Listener, listeners};
pub use lock::HostLock;
pub use output_tail::OutputTail;
pub use overlap::check_network_overlap;
pub use packages::{PackageInstaller, PackageStep};
pub use preflight::{CheckVerdict, PreflightFinding, PreflightReport, host_checks};
pub use remove_tree::remove_tree;
pub use restore_file::RestoreFileStep;
pub use routes::Route;
pub use step::{RunMode, RunSummary, Step, StepPlan, StepRun, StepState, run_plans};
pub use symlink::SymlinkStep;
pub use systemd::{
    OnChange, ReloadUnitStep, Systemd, UnitState, UnitStep, UnitUptime, last_lines, mark_changed,
};
pub use undo::{UndoOptions, UndoOutcome, UndoneChange, undo_all};
pub use undo_timer::UndoTimer;
pub use unit_command::UnitCommand;
pub use wait::ProbeResult;
