//! Lets a setup survive a power cut. k3s does not sync the files of its first start, so a power cut
//! can leave those files empty. k3s then reuses them instead of creating them again.

use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use config::{JoinToken, Role};
use system::{Context as _, Error, Host, Machine, Result, StateChange, Step, StepState, if_found};

use crate::etcd::local_member::may_stop_here;
use crate::{K3sHost, paths};

const NODE_DIRECTORY: &str = "/etc/rancher/node";
const NODE_PASSWORD: &str = "/etc/rancher/node/password";

/// The directories with credentials, relative to the data directory.
const CREDENTIALS: [&str; 4] = ["agent", "server/tls", "server/tls/etcd", "server/cred"];

/// The empty file with which a certificate rotation requests a new serving certificate.
const ROTATION_MARKER: &str = "dynamic-cert-regenerate";

/// Creates the node password if the host has none. The cluster stores the first password that it
/// receives, and rejects the node if the host then loses that password.
pub(super) fn ensure_node_password(machine: &Machine) -> Result<()> {
    if machine.fs.exists(NODE_PASSWORD)? {
        return Ok(());
    }

    let failure = format!("cannot create {NODE_PASSWORD}");
    let password = JoinToken::generate().map_err(|e| Error::failed(format!("{failure}: {e}")))?;
    machine
        .fs
        .create_dir_all(NODE_DIRECTORY)
        .context(failure.clone())?;
    machine.fs.sync_parent(NODE_DIRECTORY).context(failure)?;

    let line = format!("{}\n", password.expose());
    machine
        .fs
        .write_atomically(NODE_PASSWORD, line.as_bytes(), 0o600)
}

/// The step that stops k3s and removes damaged files that k3s can create again.
pub(crate) struct LostWritesStep {
    pub(crate) k3s: K3sHost,
    pub(crate) unit: String,
    pub(crate) role: Role,
    pub(crate) node_ip: IpAddr,
}

impl LostWritesStep {
    /// Returns the files and directories to remove, in the order of their removal.
    pub(crate) async fn damaged_paths(&self) -> Result<Vec<PathBuf>> {
        let fs = &self.k3s.fs;
        let data = paths::data(&self.k3s);
        let mut damaged = Vec::new();

        // Without the pause binary, no pod can run, although the node becomes Ready. k3s imports
        // the image archives again only if its record of them is gone.
        let containerd = data.join("agent/containerd");
        let layers =
            fs.entries(containerd.join("io.containerd.snapshotter.v1.overlayfs/snapshots"))?;
        let mut has_damaged = false;
        let mut has_intact = false;
        for layer in layers {
            let pause = layer.join("fs/pause");
            has_damaged |= self.is_damaged_pause_layer(&layer.join("fs"))?;
            has_intact |= self.file_size(&pause)?.is_some_and(|size| size > 0);
        }
        if has_damaged && !has_intact {
            damaged = vec![data.join("agent/images/.cache.json"), containerd];
        }

        if self.is_running().await? {
            return Ok(damaged);
        }

        // k3s unpacks its own binaries once per version.
        for version in fs.entries(data.join("data"))? {
            if self.is_empty(&version.join("bin/k3s"))? {
                damaged.push(version);
            }
        }

        let mut files = vec![PathBuf::from(NODE_PASSWORD), data.join("server/token")];
        for directory in CREDENTIALS {
            files.extend(fs.entries(data.join(directory))?);
        }
        for file in files {
            if !file.ends_with(ROTATION_MARKER) && self.is_empty(&file)? {
                damaged.push(file);
            }
        }

        Ok(damaged)
    }

    /// A workload's layer can also consist of an empty `/pause`, for example after `touch`.
    fn is_damaged_pause_layer(&self, layer: &Path) -> Result<bool> {
        let fs = &self.k3s.fs;
        let pause = layer.join("pause");
        if !self.is_empty(&pause)? || fs.entries(layer)?.len() != 1 {
            return Ok(false);
        }

        let metadata = fs
            .symlink_metadata(&pause)
            .context(format!("cannot examine {}", pause.display()))?;
        Ok(metadata.mode() & 0o111 != 0)
    }

    fn is_empty(&self, path: &Path) -> Result<bool> {
        Ok(self.file_size(path)? == Some(0))
    }

    /// Returns `None` unless `path` is a regular file.
    fn file_size(&self, path: &Path) -> Result<Option<u64>> {
        let metadata = if_found(self.k3s.fs.symlink_metadata(path))
            .context(format!("cannot examine {}", path.display()))?;
        Ok(metadata.and_then(|file| file.is_file().then_some(file.len())))
    }

    async fn is_running(&self) -> Result<bool> {
        self.k3s.systemd.is_active(&self.unit).await
    }
}

#[async_trait(?Send)]
impl Step for LostWritesStep {
    fn affected_unit(&self) -> Option<&str> {
        Some(&self.unit)
    }

    fn name(&self) -> String {
        "incomplete k3s files".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let removal = |path: PathBuf| StateChange::new(format!("remove {}", path.display()));
        let changes = self.damaged_paths().await?.into_iter().map(removal);
        Ok(StepState::from_changes(changes.collect()))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        if self.role == Role::Server && self.is_running().await? {
            may_stop_here(&self.k3s, host, self.node_ip).await?;
        }
        if host.systemd.unit_state(&self.unit).await?.exists() {
            host.systemd.stop_unit(&self.unit).await?;
        }

        for path in self.damaged_paths().await? {
            host.fs.remove_tree(path)?;
        }
        Ok(())
    }
}
