//! Certificates, tokens, passwords and encryption keys.

pub(crate) mod bootstrap;
pub(crate) mod encryption;
pub(crate) mod identity;
pub(crate) mod kubeconfig;
pub(crate) mod node_password;
pub(crate) mod passwd;
pub(crate) mod pki;
pub(crate) mod serving;
pub(crate) mod token;
pub(crate) mod tokens;
