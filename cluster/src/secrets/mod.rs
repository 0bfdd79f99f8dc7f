//! Rotates the tokens, the certificates and the encryption keys of a cluster.

pub mod certificate_renewal;
pub mod join_tokens;
pub mod secrets_encryption;
pub mod token_rotation;
