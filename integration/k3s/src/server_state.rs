//! The state of a running server that the supervisor endpoints read and change.

use crate::datastore::etcd::Etcd;
use crate::layout::Layout;
use crate::security::passwd::Passwords;
use std::sync::{PoisonError, RwLock};

/// The data directory, the credentials and the clients of a running server.
pub struct ServerState {
    /// The paths in the k3s data directory.
    pub layout: Layout,
    pub passwords: RwLock<Passwords>,
    /// The etcd member of this server, or `None` if the server uses SQLite.
    pub etcd: Option<Etcd>,
    pub node: String,
    /// The Kubernetes client for verifying node passwords and bootstrap tokens.
    pub kube: kube::Client,
}

impl ServerState {
    pub fn passwords(&self) -> Passwords {
        self.passwords
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Replaces the token passwords that the supervisor accepts.
    pub fn set_passwords(&self, passwords: Passwords) {
        *self
            .passwords
            .write()
            .unwrap_or_else(PoisonError::into_inner) = passwords;
    }
}
