//! The tokens, certificates and encryption keys of a cluster.

pub(crate) mod bootstrap_token;
pub(crate) mod certificates;
pub(crate) mod encryption;
pub(crate) mod server_api;
pub(crate) mod token_rotation;
