//! Authenticates the user with keys and passphrases, and obtains root access with sudo.

pub(super) mod login;
pub(super) mod passphrase;
pub(super) mod sudo;
mod sudo_failure;
pub(super) mod sudo_password;
