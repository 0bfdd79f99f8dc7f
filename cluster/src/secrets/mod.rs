//! Rotates the tokens and the certificates of a cluster.

pub mod certificate_renewal;
pub mod join_tokens;
pub mod token_rotation;
