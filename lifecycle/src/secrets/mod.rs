//! Issues join tokens, and rotates the tokens, certificates and encryption keys of a host.

pub mod certificate_renewal;
pub mod encryption;
pub mod join_token;
pub mod token_rotation;
