//! containerd: its configuration, its start, and the images that come as files.

use crate::layout::{folder, write};
use crate::process::{self, command, kubernetes, run};
use crate::settings::Node;
use crate::{error, info};
use anyhow::{Result, bail};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Where it listens, as in k3s.
pub const SOCKET: &str = "/run/k3s/containerd/containerd.sock";

/// The image of pod sandboxes, as in k3s 1.36 and 1.37. It is there only if an archive in
/// `agent/images` has it.
const PAUSE: &str = "rancher/mirrored-pause:3.10.2";

/// Starts containerd, waits for it, and imports the images. Without `flannel`, containerd uses the
/// standard CNI directories.
///
/// # Errors
/// It cannot be started, or does not answer within 60 s.
pub async fn start(node: &Node, flannel: bool) -> Result<()> {
    let config = node.layout.agent("etc/containerd/config.toml");
    write(&config, toml(node, flannel).as_bytes(), 0o600)?;
    // A socket of an earlier life must not pass for ours.
    if Path::new(SOCKET).exists() {
        std::fs::remove_file(SOCKET)?;
    }
    let root = node.layout.agent("containerd");
    folder(&root)?;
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

/// Size and time of change of the archives that were imported, by path.
type Imported = BTreeMap<PathBuf, (u64, SystemTime)>;

/// Imports the archives in `agent/images`; a broken one is only logged, as in k3s. Where somebody
/// made a file `.cache.json` there, those that have not changed since the last start are left out.
async fn import(node: &Node) -> Result<()> {
    let folder = node.layout.agent("images");
    let cache = folder.join(".cache.json");
    let known: Imported = std::fs::read(&cache)
        .ok()
        .and_then(|text| serde_json::from_slice(&text).ok())
        .unwrap_or_default();
    let mut imported = Imported::new();
    let Ok(entries) = std::fs::read_dir(&folder) else {
        return Ok(());
    };
    let mut files: Vec<_> = entries.filter_map(|e| Some(e.ok()?.path())).collect();
    files.retain(|p| p.extension().is_some_and(|e| e == "tar"));
    files.sort();
    for file in files {
        let (meta, shown) = (std::fs::metadata(&file)?, file.display().to_string());
        let state = (meta.len(), meta.modified()?);
        if known.get(&file) != Some(&state) {
            match ctr(&["images", "import", "--local", &shown]).await {
                Ok(_) => info!("Imported images from {shown}"),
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

/// Renders the configuration in version 2, which both containerd 1.7 (Debian 13) and 2.x read.
fn toml(node: &Node, flannel: bool) -> String {
    let (programs, cni) = if flannel {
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
  disable_apparmor = true
  # The lab's hosts have no CAP_SYS_RESOURCE.
  restrict_oom_score_adj = true
  sandbox_image = "{PAUSE}"

[plugins.'io.containerd.grpc.v1.cri'.cni]
  bin_dir = "{programs}"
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
        programs = programs.display(),
        cni = cni.display(),
        runc = kubernetes("runc").display(),
        snapshotter = node.snapshotter,
    )
}
