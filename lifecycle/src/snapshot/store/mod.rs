//! Stores of snapshots, away from the servers: what lies there, and how it comes and goes.

mod s3_store;
mod ssh_store;
mod stored_name;

use std::path::Path;

use cluster::{SnapshotStore, StoreUrl};
use engine::Result;

use s3_store::S3Store;
use ssh_store::SshStore;
pub use stored_name::StoredName;

/// Snapshot in a store: encrypted, with its token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSnapshot {
    /// Name, which says whose it is, and when it was taken.
    pub name: StoredName,
    /// Size in bytes.
    pub size: u64,
}

/// Store that can be asked.
pub enum OpenStore {
    /// Folder on another host.
    Ssh(SshStore),
    /// Bucket.
    S3(S3Store),
}

impl OpenStore {
    /// Makes ready to ask it; relative paths of keys are meant from `folder`.
    ///
    /// # Errors
    /// Invalid when its key cannot be read or is none.
    pub fn new(store: &SnapshotStore, folder: &Path) -> Result<Self> {
        let key_file = folder.join(&store.key_file);
        match &store.url {
            StoreUrl::Ssh { .. } => SshStore::new(store, key_file).map(Self::Ssh),
            StoreUrl::S3 { .. } => S3Store::new(store, &key_file).map(Self::S3),
        }
    }

    /// All snapshots there, the oldest first; files of others are passed over.
    ///
    /// # Errors
    /// When it does not answer, or refuses.
    pub async fn list(&self) -> Result<Vec<StoredSnapshot>> {
        let files = match self {
            Self::Ssh(store) => store.list_files().await?,
            Self::S3(store) => store.list_objects().await?,
        };
        let mut found: Vec<StoredSnapshot> = files
            .into_iter()
            .filter_map(|(name, size)| {
                let name = name.parse().ok()?;
                Some(StoredSnapshot { name, size })
            })
            .collect();
        found.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(found)
    }

    /// Puts a file there. One that did not arrive whole has not this name.
    ///
    /// # Errors
    /// When it does not answer, refuses, or has no room.
    pub async fn put(&self, name: &StoredName, file: &Path) -> Result<()> {
        match self {
            Self::Ssh(store) => store.put(name, file).await,
            Self::S3(store) => store.put(&name.to_string(), file).await,
        }
    }

    /// Fetches a snapshot into a file.
    ///
    /// # Errors
    /// When it is not there, or the store does not answer.
    pub async fn get(&self, name: &StoredName, file: &Path) -> Result<()> {
        match self {
            Self::Ssh(store) => store.get(&name.to_string(), file).await,
            Self::S3(store) => store.get(&name.to_string(), file).await,
        }
    }

    /// Removes a snapshot.
    ///
    /// # Errors
    /// When the store does not answer, or refuses.
    pub async fn remove(&self, name: &StoredName) -> Result<()> {
        match self {
            Self::Ssh(store) => store.remove(&name.to_string()).await,
            Self::S3(store) => store.remove(&name.to_string()).await,
        }
    }
}
