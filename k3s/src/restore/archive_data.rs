//! The step that sets a server's old data aside.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use async_trait::async_trait;
use engine::{Context as _, Error, Host, Result, Step, StepState};

use crate::paths;
use crate::restore::{RestoreMarker, RestoreStage};
use crate::secrets_encryption::SECRETS_KEY;

/// Files of a cluster's identity, which a server has and the restored cluster has not.
const IDENTITY: [&str; 5] = ["tls", "cred", "token", "node-token", "agent-token"];

/// This server's copy of the old data is moved away, not deleted, so that it can join the restored
/// cluster. etcd would go on with the old cluster otherwise.
pub struct ArchiveDataStep {
    /// True if its keys go too: the restored cluster has others.
    pub identity: bool,
}

impl ArchiveDataStep {
    /// Folder for the data that a restore found which began then.
    pub fn archive_folder(at: i64) -> PathBuf {
        paths::data().join(format!("server/before-restore-{at}"))
    }

    fn load_marker() -> Result<RestoreMarker> {
        RestoreMarker::load()?.ok_or_else(|| {
            Error::failed("no snapshot restore is in progress on this host").hint(
                "if you restored a snapshot on another server, first run `smartup snapshot stop` \
                 on this host",
            )
        })
    }
}

#[async_trait(?Send)]
impl Step for ArchiveDataStep {
    fn name(&self) -> String {
        "archive of the old etcd data".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let mark = Self::load_marker()?;
        Ok(match mark.stage {
            RestoreStage::Archived | RestoreStage::Rejoined => StepState::InSync,
            _ => StepState::drifted(format!(
                "move {} to {}",
                paths::etcd().display(),
                Self::archive_folder(mark.started_at).display()
            )),
        })
    }

    async fn apply(&self, _host: &Host) -> Result<()> {
        let mark = Self::load_marker()?;
        let folder = Self::archive_folder(mark.started_at);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&folder)
            .context(format!("cannot create the directory {}", folder.display()))?;
        let server = paths::data().join("server");
        let identity = IDENTITY
            .iter()
            .filter(|_| self.identity)
            .map(|name| server.join(name));
        // k3s ends where it has a newer one than the cluster
        let secrets_key = SECRETS_KEY.iter().map(|name| server.join(name));
        let etcd = std::iter::once(paths::etcd());
        for path in etcd.chain(identity).chain(secrets_key) {
            let Some(name) = path.file_name() else {
                continue;
            };
            match fs::rename(&path, folder.join(name)) {
                Ok(()) => {}
                // a run that was cut off has moved it, or it never was there
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
                Err(e) => {
                    return Err(e).context(format!(
                        "cannot move {} to {}",
                        path.display(),
                        folder.display()
                    ));
                }
            }
        }
        mark.advance(RestoreStage::Archived)
    }
}
