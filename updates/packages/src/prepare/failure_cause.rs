//! Distinguishes a host's own problems from the faults of a package version.

use std::collections::BTreeSet;
use std::{error, fmt};

use system::Error;
use updates_api::api::FailureCause;

/// Errors that no package version is responsible for. Package managers run in the C locale.
const HOST_ERRORS: &[&str] = &[
    // strerror(3) for ENOSPC, EDQUOT and EROFS.
    "No space left on device",
    "Disk quota exceeded",
    "Read-only file system",
    // The checks of apt, rpm and pacman before an installation.
    "You don't have enough free space",
    "more space on the",
    "not enough free disk space",
    // An earlier installation was not completed.
    "dpkg was interrupted",
    // A hook with `AbortOnFail` has stopped pacman before the transaction (alpm-hooks(5)).
    "failed to run transaction hooks",
];

/// Locks of apt, dpkg, rpm, dnf, zypper and pacman. Without `E:`, apt is only waiting.
const LOCK_ERRORS: &[&str] = &[
    "E: Could not get lock",
    "E: Unable to lock",
    "E: Unable to acquire the dpkg frontend lock",
    "locked by another process",
    "can't create transaction lock",
    "Failed to obtain rpm transaction lock",
    "System management is locked",
    "unable to lock database",
];

/// The source of an error for which smartup itself has found the lock file with this path in use.
#[derive(Debug)]
pub(crate) struct LockHeld(pub String);

impl fmt::Display for LockHeld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "another package manager process holds the lock {}",
            self.0
        )
    }
}

impl error::Error for LockHeld {}

/// The source of an error that occurred before the package manager processed any package. Contains
/// the tool's own message.
#[derive(Debug, derive_more::Display)]
pub(crate) struct HostFault(pub String);

impl error::Error for HostFault {}

/// The source of an error for which the package manager has named packages.
#[derive(Debug, derive_more::Display)]
#[display("{cause}")]
pub(crate) struct FailedPackages {
    pub names: BTreeSet<String>,
    pub cause: String,
}

impl error::Error for FailedPackages {}

impl FailedPackages {
    pub(crate) fn of(error: &Error) -> Option<&BTreeSet<String>> {
        let failed: &Self = error::Error::source(error)?.downcast_ref()?;
        Some(&failed.names).filter(|names| !names.is_empty())
    }
}

/// Returns the cause of a failed operation, or `None` if a package version may be at fault.
/// Package managers have no exit codes for locks and full disks, so their output is also evidence.
pub fn failure_cause(error: &Error) -> Option<FailureCause> {
    if has_source::<LockHeld>(error) {
        return Some(FailureCause::Locked);
    }
    cause_in_output(&error.chain())
        .or_else(|| has_source::<HostFault>(error).then_some(FailureCause::HostProblem))
}

fn has_source<T: error::Error + 'static>(error: &Error) -> bool {
    std::iter::successors(error::Error::source(error), |e| e.source())
        .any(<dyn error::Error>::is::<T>)
}

pub(crate) fn cause_in_output(output: &str) -> Option<FailureCause> {
    let mentions = |errors: &[&str]| errors.iter().any(|known| output.contains(known));
    if mentions(LOCK_ERRORS) {
        Some(FailureCause::Locked)
    } else {
        mentions(HOST_ERRORS).then_some(FailureCause::HostProblem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_locks_and_problems_of_the_host_have_a_cause() {
        use FailureCause::{HostProblem, Locked};

        for (output, expected) in [
            (
                "E: Could not get lock /var/lib/dpkg/lock-frontend",
                Some(Locked),
            ),
            (
                "error: can't create transaction lock on .rpm.lock",
                Some(Locked),
            ),
            ("E: dpkg was interrupted", Some(HostProblem)),
            (
                "failed to write (No space left on device)",
                Some(HostProblem),
            ),
            ("Waiting for cache lock: Could not get lock", None),
            (
                "error: failed to commit transaction (failed to run transaction hooks)",
                Some(HostProblem),
            ),
            ("a package script failed", None),
        ] {
            let error = Error::failed(output).within("cannot install");
            assert_eq!(failure_cause(&error), expected, "{output}");
        }
    }
}
