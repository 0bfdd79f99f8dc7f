//! Authenticates the user with keys and passphrases.

pub(super) mod login;
pub(super) mod passphrase;
