//! The engine that configures a host: steps, plans, the runner, the journal, and typed steps for
//! files, packages, units and kernel settings.
//!
//! A [`Step`] has a name and runs as `check → apply → check again`. A [`StepPlan`] is an ordered
//! list of steps. Plans are idempotent, so running a plan again recovers from a crash at any point.
//! Every change is first recorded in the [`Journal`], so that [`undo_all`] can revert exactly the
//! recorded changes.

mod binary;
mod clock;
mod command;
mod console;
mod drift;
mod error;
mod event;
mod fs;
#[cfg(fuzzing)]
pub mod fuzzing;
mod history;
mod host;
mod host_checks;
mod host_option;
mod lock;
mod machine;
mod network;
mod os;
pub mod platform;
mod preflight;
mod redactor;
mod retry;
mod selinux;
mod step;
mod steps;
mod systemd;
mod undo;
mod wait;

pub use binary::local_files::{BinarySet, FileKind, LocalFile};
pub use binary::version;
pub use clock::Clock;
pub use command::log::{log_command, redact_script};
pub use command::login_proxy::LoginProxy;
pub use command::output_tail::OutputTail;
pub use command::progress::{CommandProgress, ProgressMark};
pub use command::{
    CommandOutput, Commands, MAX_OUTPUT, PACKAGE_ENVIRONMENT, SUDO_PASSWORD_VARIABLE, child_command,
};
pub use console::BasicConsole;
pub use drift::{FileDrift, WrittenFile, written_files};
pub use error::{Context, Error, ErrorKind, ErrorReason, Result, Snippet};
pub use event::{ChangeKind, EventReporter, RunEvent, StateChange, StepOutcome};
pub use fs::checksum::{encode_hex, sha256_hex};
pub use fs::file_state::FileState;
pub use fs::file_system::{Access, FileSystem, Interceptor};
pub use fs::files::if_found;

pub use fs::mount_escapes::unescape_mount_field;
pub use fs::mounts::Mount;
pub use fs::user_input;
pub use history::audit_log::{audit_changes, log_run};
pub use history::checkpoint::Checkpoint;
pub use history::journal::{Journal, JournalEntry, UndoRecord};
pub use history::undo_timer::UndoTimer;
pub use history::undone_change::{UndoOutcome, UndoneChange};
pub use host::Host;
pub use host_checks::host_checks;
pub use host_option::{HostOption, OptionSyntax};
pub use lock::HostLock;
pub use machine::Machine;
pub use machine::change_marker::mark_changed;
pub use machine::dry_run::DryRun;
pub use machine::file_cache::{CacheMode, FileCache};
pub use machine::os::Os;
pub use machine::port_test::PortServer;
pub use machine::unit_log::last_lines;
pub use network::addresses::{has_address, has_address_at};
pub use network::listeners::{Listener, listeners};
pub use network::overlap::check_network_overlap;
pub use os::facts::{HostFacts, NetworkLink, SeLinux, run_ip};
pub use os::image_host::ImageTool;
pub use os::packages::{OS_RELEASE_PATHS, PackageInstaller, os_release_field};
pub use os::routes::Route;
pub use preflight::{PreflightFinding, PreflightOutcome, PreflightReport};
pub use redactor::Redactor;
pub use retry::{RetryPolicy, exponential_delay};
pub use step::{RunMode, RunSummary, Step, StepPlan, StepRun, StepState, run_plans};
pub use steps::file::{Edit, FileContent, FileStep};
pub use steps::install::{backup_path, install_binary, install_file};
pub use steps::kernel::{
    ModulesStep, SysctlStep, is_built_in, read_sysctl, swap_sysctl_separators,
};
pub use steps::package::PackageStep;
pub use steps::restore_file::{RestoreFileStep, restore_checkpoint};
pub use steps::symlink::SymlinkStep;
pub use steps::unit::{LoadDropInsStep, OnChange, ReloadUnitStep, UnitStep};
pub use systemd::manager::{ServiceManager, UnitAction};
pub use systemd::state::{ActiveState, LoadState, UnitFileState};
pub use systemd::unit_command::UnitCommand;
pub use systemd::{Systemd, UnitState, UnitUptime};
pub use undo::{UndoOptions, undo_all};
pub use wait::{ProbeResult, Waiter};
