//! Lists, uploads, downloads and deletes snapshots in backup targets (SSH or S3).

#[cfg(test)]
mod external;
#[cfg(test)]
pub(super) mod fake_s3;
mod s3_listing;
mod s3_retry;
mod s3_store;
mod ssh_store;
mod stored_name;

use std::path::Path;

use config::{BackupTarget, BackupUrl};
use kubernetes::http_client::HttpProxy;
use s3_store::S3Store;
use sha2::{Digest as _, Sha256};
use ssh_store::SshStore;
use system::{Context as _, Error, Machine, Result};
use tempfile::NamedTempFile;
use tokio::io::AsyncWrite;
use tokio_util::io::InspectWriter;

use super::sealed_archive::{OpenedSnapshot, open_snapshot};
use crate::age::AgeIdentity;
pub use stored_name::StoredName;

/// An encrypted archive of a snapshot and its server token in a backup target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSnapshot {
    /// The name of the archive, which identifies the cluster, the node and the time of the
    /// snapshot.
    pub name: StoredName,
    /// The size of the encrypted snapshot archive in the backup target, in bytes.
    pub size: u64,
}

pub enum OpenStore {
    /// The client for a backup target that is a directory on an SSH host.
    Ssh(SshStore),
    /// The client for a backup target that is an S3 bucket.
    S3(S3Store),
}

impl OpenStore {
    /// Creates the client for a backup target. A relative key file path is resolved against
    /// `directory`. `proxy` applies only to S3.
    ///
    /// # Errors
    /// Returns `Invalid` if the key file cannot be read or does not contain valid credentials.
    pub fn new(
        machine: &Machine,
        store: &BackupTarget,
        directory: &Path,
        proxy: &HttpProxy,
    ) -> Result<Self> {
        let key_file = directory.join(&store.key_file);
        match &store.url {
            BackupUrl::Ssh { .. } => SshStore::new(store, key_file).map(Self::Ssh),
            BackupUrl::S3 { .. } => S3Store::new(machine, store, &key_file, proxy).map(Self::S3),
        }
    }

    /// Returns all snapshots in the backup target, sorted by name, so the snapshots of each cluster
    /// are listed oldest first. Other files are ignored.
    ///
    /// # Errors
    /// Fails if the backup target is unreachable or rejects the request.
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

    /// Uploads a snapshot archive to the backup target, reads the copy back, and compares the
    /// SHA-256 checksums.
    ///
    /// # Errors
    /// Fails if the upload or the verification fails. A corrupt copy is deleted. A copy that cannot
    /// be read back is kept, because the copy is probably intact.
    pub async fn put(&self, machine: &Machine, name: &StoredName, file: &Path) -> Result<()> {
        let context = format!("cannot read {}", file.display());
        let expected = machine.fs.hash(file).context(&context)?;
        let open = || machine.fs.open(file).context(&context);
        let size = open()?.metadata().context(&context)?.len();
        match self {
            Self::Ssh(store) => store.put(name, open()?.into(), size).await?,
            Self::S3(store) => store.put(&name.to_string(), open, size).await?,
        }

        let mut hash = Sha256::new();
        let mut sink = InspectWriter::new(tokio::io::sink(), |bytes: &[u8]| hash.update(bytes));
        self.get(name, &mut sink)
            .await
            .map_err(|e| e.within(format!("cannot verify the upload of {name}")))?;
        if system::encode_hex(&hash.finalize()) == expected {
            return Ok(());
        }
        let description = format!("the copy of {name} in {} has a wrong checksum", self.url());
        Err(match self.remove(name).await {
            Ok(()) => Error::failed(format!("{description} and was deleted"))
                .hint("check the storage of the backup target"),
            Err(e) => Error::failed(format!("{description} and cannot be deleted"))
                .because(e)
                .hint("delete the corrupt copy, and check the storage of the backup target"),
        })
    }

    fn url(&self) -> &BackupUrl {
        match self {
            Self::Ssh(store) => &store.url,
            Self::S3(store) => &store.url,
        }
    }

    async fn get(&self, name: &StoredName, target: &mut (impl AsyncWrite + Unpin)) -> Result<()> {
        match self {
            Self::Ssh(store) => store.get(&name.to_string(), target).await,
            Self::S3(store) => store.get(&name.to_string(), target).await,
        }
    }

    /// Downloads a snapshot from this backup target, and decrypts the snapshot.
    async fn fetch(&self, name: &StoredName, identities: &[AgeIdentity]) -> Result<OpenedSnapshot> {
        let context = "cannot create a temporary file for the download";
        let sealed = NamedTempFile::new().context(context)?;
        let mut target = tokio::fs::File::from_std(sealed.reopen().context(context)?);
        self.get(name, &mut target).await?;
        open_snapshot(sealed.path(), identities).map_err(|e| e.within(self.url().to_string()))
    }

    /// Deletes a snapshot from the backup target.
    ///
    /// # Errors
    /// Fails if the backup target is unreachable or rejects the request.
    pub async fn remove(&self, name: &StoredName) -> Result<()> {
        match self {
            Self::Ssh(store) => store.remove(&name.to_string()).await,
            Self::S3(store) => store.remove(&name.to_string()).await,
        }
    }
}

/// Downloads and decrypts a snapshot from the first backup location that has an intact copy.
/// `report` receives a line for each attempt and for each failure that another attempt follows.
///
/// # Errors
/// Returns `Invalid`, with the reason for each location, if no copy can be decrypted.
pub async fn fetch_snapshot(
    stores: &[OpenStore],
    name: &StoredName,
    identities: &[AgeIdentity],
    report: impl Fn(&str),
) -> Result<OpenedSnapshot> {
    let mut reasons: Vec<String> = Vec::new();
    for store in stores {
        if let Some(reason) = reasons.last() {
            report(reason);
        }
        report(&format!("fetching {name} from {}", store.url()));
        match store.fetch(name, identities).await {
            Ok(opened) => return Ok(opened),
            Err(e) => reasons.push(e.chain()),
        }
    }

    if reasons.is_empty() {
        reasons.push("cluster.yaml has no backup target (snapshots.targets)".into());
    }
    let reasons = reasons.join("\n  ");
    Err(Error::invalid(format!("cannot fetch {name}: {reasons}")).hint(
        "check --identity, or choose another snapshot from `smartup snapshot list -f cluster.yaml \
         --all`",
    ))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use super::fake_s3::{FakeS3, Fault};
    use super::*;
    use crate::age::tests::IDENTITY;
    use crate::snapshot::sealed_archive::tests::sealed;

    const NAME: &str = "3f9a0c1b7d2e4a60-20261222T183342Z-h1";

    #[tokio::test]
    async fn every_request_is_repeated_after_a_temporary_failure() {
        let name: StoredName = NAME.parse().unwrap();
        let archive = sealed(b"data");
        let bucket = FakeS3::start();
        let store = bucket.open();

        bucket.inject(&[Fault::SlowDown, Fault::Disconnect]);
        store
            .put(&Machine::at("/"), &name, archive.path())
            .await
            .unwrap();
        bucket.inject(&[Fault::SlowDown]);
        assert_eq!(store.list().await.unwrap()[0].name, name);
        bucket.inject(&[Fault::SlowDown]);
        store.get(&name, &mut tokio::io::sink()).await.unwrap();
        bucket.inject(&[Fault::Disconnect]);
        store.remove(&name).await.unwrap();
        assert!(bucket.names().is_empty());

        bucket.inject(&[Fault::SlowDown; 4]);
        let error = store.list().await.unwrap_err().chain();
        assert!(error.contains("SlowDown"), "{error}");
    }

    #[tokio::test]
    async fn an_endless_listing_is_refused() {
        let bucket = FakeS3::start();
        bucket.inject(&[Fault::NextPage; s3_store::MAX_PAGES]);

        let error = bucket.open().list().await.unwrap_err().chain();
        assert!(error.contains("limit of 100 pages"), "{error}");
    }

    #[tokio::test]
    async fn every_request_to_a_silent_endpoint_times_out() {
        let name: StoredName = NAME.parse().unwrap();
        let archive = sealed(b"data");
        let bucket = FakeS3::start();
        let mut store = bucket.open();
        if let OpenStore::S3(store) = &mut store {
            store.stall_timeout = Duration::from_millis(250);
        }
        let check = |result: Result<()>| {
            let error = result.unwrap_err().chain();
            assert!(error.contains("timed out"), "{error}");
        };

        bucket.inject(&[Fault::Silence; 4]);
        check(store.list().await.map(drop));
        check(store.put(&Machine::at("/"), &name, archive.path()).await);
        check(store.get(&name, &mut tokio::io::sink()).await);
        check(store.remove(&name).await);

        bucket.inject(&[Fault::StalledBody; 2]);
        check(store.list().await.map(drop));
        check(store.get(&name, &mut tokio::io::sink()).await);
    }

    #[tokio::test]
    async fn a_corrupt_or_missing_copy_falls_back_to_the_next_location() {
        let name: StoredName = NAME.parse().unwrap();
        let archive = fs::read(sealed(b"data").path()).unwrap();
        let buckets = [FakeS3::start(), FakeS3::start(), FakeS3::start()];
        buckets[0].insert(&name, &archive[..archive.len() - 1]);
        buckets[2].insert(&name, &archive);
        let stores: Vec<OpenStore> = buckets.iter().map(FakeS3::open).collect();
        let identities = AgeIdentity::parse_all(IDENTITY).unwrap();

        let opened = fetch_snapshot(&stores, &name, &identities, |_| {})
            .await
            .unwrap();
        assert_eq!(fs::read(&opened.path).unwrap(), b"data");

        let reasons = fetch_snapshot(&stores[..2], &name, &identities, |_| {})
            .await
            .unwrap_err()
            .message;
        assert!(reasons.contains("cannot unpack"), "{reasons}");
        assert!(reasons.contains("404 Not Found"), "{reasons}");
    }
}
