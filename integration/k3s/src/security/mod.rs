//! Certificates, tokens and passwords.

pub(crate) mod identity;
pub(crate) mod kubeconfig;
pub(crate) mod node_password;
pub(crate) mod passwd;
pub(crate) mod pki;
pub(crate) mod serving;
pub(crate) mod token;
