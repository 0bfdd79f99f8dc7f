//! The paths in the k3s data directory, and helpers that write files.

use std::path::{Path, PathBuf};

/// The directory on lab hosts with the binaries that a real k3s bundles
/// (`integration/recipes/kubernetes.sh`).
pub const KUBERNETES: &str = "/usr/libexec/lab-kubernetes";

/// The paths in the k3s data directory, which is `/var/lib/rancher/k3s` by default.
#[derive(Clone, Debug)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }
    pub fn data(&self, path: &str) -> PathBuf {
        self.root.join("data").join(path)
    }
    pub fn server(&self, path: &str) -> PathBuf {
        self.root.join("server").join(path)
    }
    pub fn tls(&self, path: &str) -> PathBuf {
        self.root.join("server/tls").join(path)
    }
    pub fn cred(&self, path: &str) -> PathBuf {
        self.root.join("server/cred").join(path)
    }
    pub fn agent(&self, path: &str) -> PathBuf {
        self.root.join("agent").join(path)
    }
    pub fn db(&self, path: &str) -> PathBuf {
        self.root.join("server/db").join(path)
    }
    /// Returns whether etcd has run in this data directory before.
    pub fn etcd_initialised(&self) -> bool {
        self.db("etcd/member/wal").is_dir()
    }
}

/// Atomically writes a file with the given mode. Creates missing parent directories with mode 0700.
///
/// # Errors
/// Fails if the directory cannot be created or the file cannot be written.
pub fn write(path: &Path, content: &[u8], mode: u32) -> anyhow::Result<()> {
    use std::io::Write as _;
    use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
    let failed = |e: std::io::Error| anyhow::anyhow!("failed to write to {}: {e}", path.display());
    let directory = path.parent().unwrap_or(Path::new("/"));
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .map_err(failed)?;
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".tmp");
    let temporary = path.with_file_name(name);
    // A leftover temporary file would keep its old mode.
    if temporary.exists() {
        std::fs::remove_file(&temporary).map_err(failed)?;
    }
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temporary)
        .map_err(failed)?;
    file.write_all(content).map_err(failed)?;
    std::fs::rename(&temporary, path).map_err(failed)
}

/// Creates a directory and any missing parents with mode 0700.
///
/// # Errors
/// Fails if a directory cannot be created.
pub fn directory(path: &Path) -> anyhow::Result<()> {
    use std::os::unix::fs::DirBuilderExt as _;
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|e| anyhow::anyhow!("failed to mkdir {}: {e}", path.display()))
}
