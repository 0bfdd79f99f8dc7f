//! Issues join tokens, and prepares the encryption key of a host.

pub mod encryption;
pub mod join_token;
