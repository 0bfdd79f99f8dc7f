//! Distinguishes a host's own problems from the faults of a package version.

/// Start of the message with which an update agent reports that its systemd unit did not start.
pub const TASK_START_FAILURE: &str = "cannot start the update task";

/// Message with which an update agent reports that its own files are damaged.
pub const DAMAGED_STATE: &str = "the result of the installation is unknown, because the update's \
    state files on the host cannot be parsed";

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
    DAMAGED_STATE,
    TASK_START_FAILURE,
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
    "another package manager process holds the lock",
];

/// Returns true if an error reports that another process was using the package manager.
pub fn is_lock_conflict(error: &str) -> bool {
    LOCK_ERRORS.iter().any(|known| error.contains(known))
}

/// Returns true if the error of an installation names a problem of the host, such as a full disk.
pub fn is_host_problem(error: &str) -> bool {
    is_lock_conflict(error) || HOST_ERRORS.iter().any(|known| error.contains(known))
}
