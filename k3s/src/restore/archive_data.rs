//! The step that moves a server's old etcd data to an archive directory.

use std::path::PathBuf;

use async_trait::async_trait;
use system::{Context as _, Error, Host, Machine, Result, Step, StepState};

use crate::restore::{RestoreMarker, RestoreStage};
use crate::secrets::encryption::SECRETS_KEY;
use crate::{K3sHost, paths};

/// The files and directories in the k3s `server` directory that hold a cluster's identity:
/// certificates, credentials and tokens.
const IDENTITY: [&str; 5] = ["tls", "cred", "token", "node-token", "agent-token"];

/// The step that archives this server's old etcd data so that the server can join the restored
/// cluster. The data is moved, not deleted. With the old data in place, etcd would rejoin the old
/// cluster.
pub struct ArchiveDataStep {
    pub k3s: K3sHost,
    /// If true, the server's certificates, credentials and tokens are also archived, because the
    /// restored cluster has a different identity.
    pub identity: bool,
}

impl ArchiveDataStep {
    /// Returns the archive directory for the restore that started at `started_at`, in seconds since
    /// the Unix epoch.
    pub fn archive_directory(k3s: &K3sHost, started_at: i64) -> PathBuf {
        paths::data(k3s).join(format!("server/before-restore-{started_at}"))
    }

    fn load_marker(machine: &Machine) -> Result<RestoreMarker> {
        RestoreMarker::load(machine)?.ok_or_else(|| {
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
        let marker = Self::load_marker(&self.k3s)?;
        Ok(match marker.stage {
            RestoreStage::Archived | RestoreStage::Rejoined => StepState::InSync,
            _ => StepState::drifted(format!(
                "move {} to {}",
                paths::etcd(&self.k3s).display(),
                Self::archive_directory(&self.k3s, marker.started_at).display()
            )),
        })
    }

    async fn apply(&self, _host: &Host) -> Result<()> {
        let marker = Self::load_marker(&self.k3s)?;
        let directory = Self::archive_directory(&self.k3s, marker.started_at);
        self.k3s
            .fs
            .create_private_dir_all(&directory)
            .context(format!(
                "cannot create the directory {}",
                directory.display()
            ))?;

        let server = paths::data(&self.k3s).join("server");
        let mut archived = vec![paths::etcd(&self.k3s)];
        if self.identity {
            archived.extend(IDENTITY.iter().map(|name| server.join(name)));
        }
        // k3s exits if its Secrets encryption key is newer than the key in the cluster.
        archived.extend(SECRETS_KEY.iter().map(|name| server.join(name)));

        for path in archived {
            let Some(name) = path.file_name() else {
                continue;
            };
            match self.k3s.fs.rename(&path, directory.join(name)) {
                Ok(()) => {}
                // An interrupted run has already moved the path, or the path never existed.
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
                Err(e) => {
                    return Err(e).context(format!(
                        "cannot move {} to {}",
                        path.display(),
                        directory.display()
                    ));
                }
            }
        }

        marker.advance(&self.k3s, RestoreStage::Archived)
    }
}
