//! Watches `server/manifests`. A file is applied at startup and after each change. Deleting a file
//! deletes nothing in the cluster.

use crate::addons::Addons;
use crate::error;
use crate::layout::{Layout, write};
use crate::options::cluster_config::ClusterConfig;
use crate::options::config::has_extension;
use serde_json::json;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// The interval between scans of the manifest directory. k3s scans every 15 s, but a scan is cheap
/// because it only reads the directory.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The delay before an unchanged manifest file is processed again after a failure. Each attempt
/// runs kubectl.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The RBAC rules for the k3s controller certificate of agents. The kubelet certificate allows
/// reading only the kubelet's own Node.
const ROLE_BINDINGS: &str = include_str!("rolebindings.yaml");

/// The modification time and the size in bytes of a manifest file, which are compared to detect a
/// change.
type Stamp = (SystemTime, u64);

/// The outcome of the last attempt to apply or remove a manifest file.
struct Attempt {
    stamp: Stamp,
    /// The time at which the manifest file is retried after a failure, or `None` after a success.
    retry_at: Option<Instant>,
}

impl Attempt {
    fn is_due(&self, stamp: Stamp) -> bool {
        self.stamp != stamp || self.retry_at.is_some_and(|time| time <= Instant::now())
    }
}

/// Applies the files in the manifest directory at startup and after each change, until the process
/// exits. Deletes the files that `disabled` names, together with their objects.
pub async fn run_controller(
    layout: Layout,
    client: kube::Client,
    node: String,
    cluster: ClusterConfig,
    disabled: Vec<String>,
) {
    let directory = layout.server("manifests");
    let coredns = coredns_manifest(&cluster.dns, &cluster.domain);
    for (name, text) in [
        ("rolebindings.yaml", ROLE_BINDINGS),
        ("coredns.yaml", &coredns),
    ] {
        let path = directory.join(name);
        if !is_disabled(&directory, &path, &disabled)
            && let Err(e) = write(&path, text.as_bytes(), 0o600)
        {
            error!("{e:#}");
        }
    }

    let addons = Box::pin(Addons::start(&layout, client, node)).await;
    // The files that exist at startup are applied once even if their checksums are unchanged.
    let mut forced = scan(&directory);
    let mut attempts: BTreeMap<PathBuf, Attempt> = BTreeMap::new();
    loop {
        let found = scan(&directory);
        attempts.retain(|path, _| found.contains_key(path));
        for (path, stamp) in found {
            if attempts.get(&path).is_some_and(|last| !last.is_due(stamp)) {
                continue;
            }
            let result = if is_disabled(&directory, &path, &disabled) {
                Box::pin(addons.remove(&path)).await
            } else {
                Box::pin(addons.deploy(&path, forced.contains_key(&path))).await
            };
            let retry_at = if let Err(e) = result {
                let shown = path.display();
                error!("Failed to process config: failed to process {shown}: {e:#}");
                Some(Instant::now() + RETRY_DELAY)
            } else {
                forced.remove(&path);
                None
            };
            attempts.insert(path, Attempt { stamp, retry_at });
        }
        tokio::time::sleep(SCAN_INTERVAL).await;
    }
}

/// Returns the manifest of the cluster DNS for `--cluster-dns` and `--cluster-domain`.
fn coredns_manifest(addresses: &[IpAddr], domain: &str) -> String {
    let policy = if addresses.len() > 1 {
        "RequireDualStack"
    } else {
        "SingleStack"
    };
    include_str!("coredns.yaml")
        .replace("$PRIMARY_ADDRESS", &json!(addresses.first()).to_string())
        .replace("$ADDRESSES", &json!(addresses).to_string())
        .replace("$FAMILY_POLICY", policy)
        .replace("$DOMAIN", domain)
}

/// Returns the path, the modification time and the size of each manifest file in `root` and its
/// subdirectories. Omits the files that k3s skips.
fn scan(root: &Path) -> BTreeMap<PathBuf, Stamp> {
    let mut found = BTreeMap::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(&directory)
            .into_iter()
            .flatten()
            .flatten()
        {
            let (path, Ok(meta)) = (entry.path(), std::fs::metadata(entry.path())) else {
                continue;
            };
            if meta.is_dir() {
                directories.push(path);
            } else if has_extension(&path, &["yaml", "yml", "json"])
                && !is_skipped(&path)
                && let Ok(time) = meta.modified()
            {
                found.insert(path, (time, meta.len()));
            }
        }
    }
    found
}

/// Returns whether k3s skips the file. k3s skips hidden files, and `x.yaml` if `x.yaml.skip`
/// exists.
fn is_skipped(path: &Path) -> bool {
    let mut marker = path.as_os_str().to_owned();
    marker.push(".skip");
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with('.') || PathBuf::from(marker).exists()
}

/// Returns whether a `--disable` value matches the file name without its extension, or a
/// subdirectory of `root` that contains the file.
fn is_disabled(root: &Path, path: &Path, disabled: &[String]) -> bool {
    disabled.iter().any(|name| {
        path.file_stem().is_some_and(|stem| stem == name.as_str())
            || path
                .parent()
                .is_some_and(|parent| parent.starts_with(root.join(name)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coredns_uses_the_cluster_settings_and_the_version_that_the_lab_builds() {
        let module = include_str!("../../kubernetes/coredns/go.mod");
        let (_, rest) = module.split_once("coredns/coredns v").unwrap();
        let addresses = ["10.53.0.10", "fd00:43::a"].map(|text| text.parse().unwrap());

        let manifest = coredns_manifest(&addresses, "example.test");
        for expected in [
            r#"clusterIP: "10.53.0.10""#,
            r#"clusterIPs: ["10.53.0.10","fd00:43::a"]"#,
            "RequireDualStack",
            "kubernetes example.test ",
            &format!("coredns:{}\n", rest.lines().next().unwrap()),
        ] {
            assert!(manifest.contains(expected), "{expected}");
        }
    }

    #[test]
    fn scan_returns_only_applicable_manifests() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        for f in [
            "a.yaml",
            "b.YML",
            "c.json",
            "d.txt",
            "e.yaml",
            "e.yaml.skip",
            "sub/f.yaml",
            ".g.yaml",
        ] {
            std::fs::write(dir.path().join(f), "x").unwrap();
        }
        let names: Vec<_> = scan(dir.path())
            .into_keys()
            .map(|p| p.strip_prefix(dir.path()).unwrap().to_owned())
            .collect();
        assert_eq!(
            names,
            ["a.yaml", "b.YML", "c.json", "sub/f.yaml"].map(PathBuf::from)
        );
    }

    #[test]
    fn disable_matches_files_and_directories() {
        let root = Path::new("/m");
        let disabled = |path: &str| is_disabled(root, &root.join(path), &["g".to_owned()]);
        assert!(disabled("g.yaml") && disabled("sub/g.yaml") && disabled("g/a.yaml"));
        assert!(!disabled("g.v1.yaml") && !disabled("go/a.yaml"));
    }
}
