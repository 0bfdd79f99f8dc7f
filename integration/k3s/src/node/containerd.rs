//! Configures and starts containerd, and imports image archives.

use crate::layout::{directory, write};
use crate::options::settings::Node;
use crate::process::{self, command, kubernetes, run};
use crate::{error, info};
use anyhow::{Result, bail};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The path of the containerd socket, as in k3s.
pub const SOCKET: &str = "/run/k3s/containerd/containerd.sock";

/// The pod sandbox image, as in k3s 1.36 and 1.37. The image is available only if an archive in
/// `agent/images` contains the image.
const PAUSE: &str = "rancher/mirrored-pause:3.10.2";

/// Starts containerd, waits until containerd responds, and imports the images. Without `flannel`,
/// containerd uses the standard CNI directories.
///
/// # Errors
/// Fails if containerd cannot be started or does not respond within 60 s.
pub async fn start(node: &Node, flannel: bool) -> Result<()> {
    let config = node.layout.agent("etc/containerd/config.toml");
    write(&config, toml(node, flannel).as_bytes(), 0o600)?;
    // Remove the socket of a previous run, which could be mistaken for the new socket.
    if Path::new(SOCKET).exists() {
        std::fs::remove_file(SOCKET)?;
    }
    let root = node.layout.agent("containerd");
    directory(&root)?;
    info!(
        "Logging containerd to {}",
        root.join("containerd.log").display()
    );
    let mut containerd = command(kubernetes("containerd"));
    containerd
        .arg("--config")
        .arg(&config)
        .args([
            "--address",
            SOCKET,
            "--state",
            "/run/k3s/containerd",
            "--root",
        ])
        .arg(&root);
    process::component("containerd", containerd, Some(&root.join("containerd.log")))?;
    for _ in 0..600 {
        if Path::new(SOCKET).exists() && ctr(&["version"]).await.is_ok() {
            info!("Containerd is now running");
            import(node).await?;
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    bail!("containerd is not responding on {SOCKET}")
}

async fn ctr(args: &[&str]) -> Result<String> {
    let mut all = vec!["--address", SOCKET, "--namespace", "k8s.io"];
    all.extend(args);
    run(kubernetes("ctr"), &all).await
}

/// The size in bytes and the modification time of each image archive that was imported into
/// containerd, keyed by path.
type Imported = BTreeMap<PathBuf, (u64, SystemTime)>;

/// Imports the archives in `agent/images`. As in k3s, an invalid archive is only logged. If the
/// directory contains `.cache.json`, skips the archives that are unchanged since the last start.
async fn import(node: &Node) -> Result<()> {
    let directory = node.layout.agent("images");
    let cache = directory.join(".cache.json");
    let known: Imported = std::fs::read(&cache)
        .ok()
        .and_then(|text| serde_json::from_slice(&text).ok())
        .unwrap_or_default();
    let mut imported = Imported::new();
    let Ok(entries) = std::fs::read_dir(&directory) else {
        return Ok(());
    };
    let mut files: Vec<_> = entries.filter_map(|e| Some(e.ok()?.path())).collect();
    files.retain(|p| p.extension().is_some_and(|e| e == "tar"));
    files.sort();
    for file in files {
        let (meta, shown) = (std::fs::metadata(&file)?, file.display().to_string());
        let state = (meta.len(), meta.modified()?);
        if known.get(&file) != Some(&state) {
            match import_and_pin(&shown).await {
                Ok(()) => info!("Imported images from {shown}"),
                Err(e) => {
                    error!("Unable to import {shown}: {e:#}");
                    continue;
                }
            }
        }
        imported.insert(file, state);
    }
    if cache.exists() && imported != known {
        std::fs::write(&cache, serde_json::to_vec(&imported)?)?;
    }
    Ok(())
}

/// Imports an archive. As in k3s, pins the images, so that the kubelet does not delete the images
/// if the disk is full.
async fn import_and_pin(archive: &str) -> Result<()> {
    let output = ctr(&["images", "import", "--local", archive]).await?;
    // ctr prints `unpacking NAME (DIGEST)...done` for each image.
    let names = output
        .lines()
        .filter_map(|line| line.strip_prefix("unpacking ")?.split(' ').next());
    for name in names {
        ctr(&["images", "label", name, "io.cri-containerd.pinned=pinned"]).await?;
    }
    Ok(())
}

/// Renders the containerd configuration in format version 2, which both containerd 1.7 (Debian 13)
/// and 2.x read.
fn toml(node: &Node, flannel: bool) -> String {
    let (bin_dir, cni) = if flannel {
        (kubernetes(""), node.layout.agent("etc/cni/net.d"))
    } else {
        (
            PathBuf::from("/opt/cni/bin"),
            PathBuf::from("/etc/cni/net.d"),
        )
    };
    format!(
        r#"version = 2

[plugins.'io.containerd.internal.v1.opt']
  path = "{opt}"

[plugins.'io.containerd.grpc.v1.cri']
  stream_server_address = "127.0.0.1"
  stream_server_port = "10010"
  enable_selinux = {selinux}
  enable_unprivileged_ports = true
  disable_apparmor = true
  # The lab's hosts have no CAP_SYS_RESOURCE.
  restrict_oom_score_adj = true
  sandbox_image = "{PAUSE}"

[plugins.'io.containerd.grpc.v1.cri'.cni]
  bin_dir = "{bin_dir}"
  conf_dir = "{cni}"

[plugins.'io.containerd.grpc.v1.cri'.containerd]
  snapshotter = "{snapshotter}"

[plugins.'io.containerd.grpc.v1.cri'.containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"

[plugins.'io.containerd.grpc.v1.cri'.containerd.runtimes.runc.options]
  BinaryName = "{runc}"
  SystemdCgroup = false
"#,
        opt = node.layout.agent("containerd").display(),
        selinux = node.selinux,
        bin_dir = bin_dir.display(),
        cni = cni.display(),
        runc = kubernetes("runc").display(),
        snapshotter = node.snapshotter,
    )
}
