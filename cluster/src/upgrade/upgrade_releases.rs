//! The releases of k3s that an upgrade can go through, and where each of them comes from.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use config::{K3sSource, K3sVersion, ReleaseReference};
use k3s::{ReleaseChannels, RunningNode, UpgradeLeg, plan_upgrade_path};
use system::{Context as _, Error, Machine, Result};

use crate::hosts::remote::RemoteHosts;

/// The target k3s version of an upgrade, and the intermediate releases that are available.
pub struct OfferedReleases {
    /// The version that all hosts run after the upgrade.
    pub target: K3sVersion,
    /// The source of the k3s binary for each version. `None` stands for the `k3s` key of each host
    /// in cluster.yaml.
    sources: BTreeMap<K3sVersion, Option<K3sSource>>,
    mirror: Option<String>,
    intermediates: Intermediates,
}

/// The origin of the releases between the running version and the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Intermediates {
    /// The upgrade goes directly to the target k3s version, without intermediate releases.
    None,
    /// All available intermediate releases are already known, so no further query of the release
    /// channels is needed.
    Known,
    /// The release channels of k3s are queried if the upgrade needs intermediate releases.
    FromChannels,
    /// The target is pinned to a checksum. The mirror is not trusted to select intermediate
    /// releases or to supply their checksums.
    Forbidden,
}

impl Intermediates {
    fn of_release(is_pinned: bool) -> Self {
        if is_pinned {
            Self::Forbidden
        } else {
            Self::FromChannels
        }
    }
}

impl OfferedReleases {
    fn single(
        target: K3sVersion,
        source: Option<K3sSource>,
        mirror: Option<String>,
        intermediates: Intermediates,
    ) -> Self {
        Self {
            sources: BTreeMap::from([(target.clone(), source)]),
            target,
            mirror,
            intermediates,
        }
    }

    /// Returns the k3s releases that an upgrade can use for `--to`, which is a version or a release
    /// channel.
    ///
    /// # Errors
    /// Fails if the value is invalid, or if the channel cannot be resolved.
    pub async fn of_version(text: &str, mirror: Option<String>) -> Result<Self> {
        let invalid = |reason: &str| {
            Error::invalid(format!("invalid value '{text}' for --to: {reason}")).hint(
                "pass a version such as v1.36.3+k3s1 or a channel such as stable, latest or \
                 v1.36, or use `--k3s-binary PATH` for a local binary",
            )
        };

        let (version, others, intermediates) = if is_channel(text) {
            let channels = ReleaseChannels::of_mirror(mirror.as_deref()).await?;
            let newest = channels
                .newest(text)
                .ok_or_else(|| invalid("the channel has no release"))?;
            (newest, channels.upgrade_steps(), Intermediates::Known)
        } else {
            let version = text
                .parse::<ReleaseReference>()
                .map_err(|_| invalid("not a k3s version or channel"))?;
            let intermediates = Intermediates::of_release(version.sha256().is_some());
            (version, Vec::new(), intermediates)
        };

        let target = version.version().clone();
        let source = K3sSource::Release {
            version,
            mirror: mirror.clone(),
        };
        let mut offered = Self::single(target, Some(source), mirror, intermediates);
        offered.add(others);
        Ok(offered)
    }

    /// Returns the releases for `--k3s-binary`, which is a binary or a directory of binaries. In a
    /// directory, the newest binary is the target.
    ///
    /// # Errors
    /// Fails if `path` contains no k3s binary that runs on this machine.
    pub async fn of_path(machine: &Machine, path: &Path) -> Result<Self> {
        let name = path.display();
        // A name without a slash would be searched in $PATH.
        let path = std::path::absolute(path).context(format!("cannot resolve {name}"))?;
        if !path.is_dir() {
            let target = binary_version(machine, &path).await?;
            let source = Some(K3sSource::File(path));
            return Ok(Self::single(target, source, None, Intermediates::None));
        }

        let mut sources = BTreeMap::new();
        let unreadable = format!("cannot read {name}");
        for entry in std::fs::read_dir(&path).context(&unreadable)? {
            let file = entry.context(&unreadable)?.path();
            if let Ok(version) = binary_version(machine, &file).await {
                sources.insert(version, Some(K3sSource::File(file)));
            }
        }

        let target: Option<K3sVersion> = sources.keys().next_back().cloned();
        let target = target.ok_or_else(|| {
            Error::invalid(format!("no k3s binary found in {name}"))
                .hint("make sure that the binaries are executable on this machine")
        })?;
        Ok(Self {
            target,
            sources,
            mirror: None,
            intermediates: Intermediates::Known,
        })
    }

    /// Returns the releases for an upgrade to the version that the `k3s` key in cluster.yaml
    /// specifies. A local binary is run to get its version.
    ///
    /// # Errors
    /// Fails unless the config specifies the same version for every host.
    pub async fn of_config(remote: &RemoteHosts) -> Result<Self> {
        let mut versions = BTreeSet::new();
        let mut binaries = BTreeSet::new();
        let mut first_mirror = None;
        let mut is_pinned = false;

        for host in &remote.cluster.hosts {
            match &host.k3s {
                K3sSource::Release { version, mirror } => {
                    versions.insert(version.version().clone());
                    is_pinned |= version.sha256().is_some();
                    first_mirror = first_mirror.or_else(|| mirror.clone());
                }
                K3sSource::File(path) => {
                    binaries.insert(remote.local_path(path));
                }
                K3sSource::Host | K3sSource::Sent { .. } => {
                    let host = &host.host;
                    return Err(Error::invalid(format!(
                        "the cluster config specifies no k3s version for {host}"
                    ))
                    .hint("set `k3s.version` in the config, or pass `--to VERSION`"));
                }
            }
        }

        for binary in &binaries {
            versions.insert(binary_version(&remote.workstation, binary).await?);
        }
        let intermediates = if binaries.is_empty() {
            Intermediates::of_release(is_pinned)
        } else {
            Intermediates::None
        };

        let target = common_version(versions)?;
        Ok(Self::single(target, None, first_mirror, intermediates))
    }

    /// Adds releases to download. A version that is already known keeps its source, which can be
    /// pinned to a checksum.
    fn add(&mut self, releases: Vec<ReleaseReference>) {
        for version in releases {
            let entry = self.sources.entry(version.version().clone());
            let mirror = self.mirror.clone();
            entry.or_insert(Some(K3sSource::Release { version, mirror }));
        }
    }

    /// Returns the upgrade path for `nodes`. If the nodes are unknown, the path contains only the
    /// target. Each host checks the version skew in any case.
    ///
    /// # Errors
    /// Refuses if an intermediate release is missing.
    pub async fn plan(&mut self, nodes: Option<&[RunningNode]>) -> Result<Vec<UpgradeLeg>> {
        let nodes = match nodes {
            Some(nodes) if self.intermediates != Intermediates::None => nodes,
            _ => {
                return Ok(vec![UpgradeLeg {
                    version: self.target.clone(),
                    agents: true,
                    skipped_nodes: Vec::new(),
                }]);
            }
        };

        let refused = match self.plan_with_known(nodes) {
            Err(e) if self.intermediates == Intermediates::FromChannels => e,
            Err(e) if self.intermediates == Intermediates::Forbidden => {
                return Err(e.hint(format!(
                    "k3s {} is pinned to a checksum, so smartup downloads no unpinned release. \
                     First upgrade to the missing release with `smartup upgrade --to \
                     VERSION@sha256:CHECKSUM`",
                    self.target
                )));
            }
            path => return path,
        };

        match ReleaseChannels::of_mirror(self.mirror.as_deref()).await {
            Ok(channels) => self.add(channels.upgrade_steps()),
            Err(e) => return Err(refused.because(e)),
        }
        self.plan_with_known(nodes)
    }

    fn plan_with_known(&self, nodes: &[RunningNode]) -> Result<Vec<UpgradeLeg>> {
        let known: Vec<K3sVersion> = self.sources.keys().cloned().collect();
        plan_upgrade_path(nodes, &self.target, &known)
    }

    /// Returns the source of `version`, or `None` if each host uses its `k3s` key.
    ///
    /// # Errors
    /// Fails if the version is not available.
    pub fn source(&self, version: &K3sVersion) -> Result<Option<K3sSource>> {
        self.sources
            .get(version)
            .cloned()
            .ok_or_else(|| Error::invalid(format!("k3s {version} is not available")))
    }
}

/// Returns the only version in `versions`. A single target ensures that no agent node becomes newer
/// than the servers.
fn common_version(mut versions: BTreeSet<K3sVersion>) -> Result<K3sVersion> {
    if versions.len() == 1
        && let Some(version) = versions.pop_first()
    {
        return Ok(version);
    }

    let names: Vec<String> = versions.iter().map(ToString::to_string).collect();
    Err(Error::invalid(format!(
        "the cluster config specifies different k3s versions: {}",
        names.join(", ")
    ))
    .hint("specify the same k3s version for all hosts"))
}

/// Runs a k3s binary on the workstation to get its version. Fails if the binary cannot run, or if the
/// binary prints no valid k3s version.
async fn binary_version(machine: &Machine, path: &Path) -> Result<K3sVersion> {
    let name = path.display();
    if !path.is_file() {
        return Err(Error::invalid(format!("no such file: {name}")));
    }
    let absolute = std::path::absolute(path).context(format!("cannot resolve {name}"))?;
    k3s::version_of(machine, &absolute).await.ok_or_else(|| {
        Error::invalid(format!("cannot run {name} to get its k3s version")).hint(
            "make the file executable. If this machine and the hosts have different CPU \
             architectures, use `--to VERSION` or `k3s.version` instead",
        )
    })
}

/// Returns true for the name of a release channel: `stable`, `latest`, `testing`, or a minor
/// version such as `v1.36`.
fn is_channel(text: &str) -> bool {
    let minor = text.strip_prefix("v1.").unwrap_or_default();
    ["stable", "latest", "testing"].contains(&text)
        || (!minor.is_empty() && minor.bytes().all(|b| b.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use config::Role;
    use system::{ErrorKind, FileSystem};

    use super::*;

    #[test]
    fn recognizes_channel_names() {
        for channel in ["stable", "latest", "testing", "v1.37"] {
            assert!(is_channel(channel), "{channel}");
        }
        for other in ["v1.37.1+k3s1", "v1.", "v1.x", "./k3s", "stable.sh", ""] {
            assert!(!is_channel(other), "{other}");
        }
    }

    fn write_fake_k3s(directory: &Path, name: &str, version: &str) {
        let path = directory.join(name);
        let script = format!("#!/bin/sh\necho 'k3s version {version} (00000000)'\n");
        FileSystem::local()
            .write_atomically(path, script.as_bytes(), 0o755)
            .unwrap();
    }

    #[tokio::test]
    async fn a_directory_offers_intermediate_releases_but_a_single_binary_does_not() {
        let directory = tempfile::tempdir().unwrap();
        write_fake_k3s(directory.path(), "a", "v1.37.1+k3s1");
        write_fake_k3s(directory.path(), "b", "v1.36.5+k3s1");
        std::fs::write(directory.path().join("sha256sum.txt"), "").unwrap();
        let nodes = [RunningNode {
            name: "h1".into(),
            role: Role::Server,
            version: "v1.35.6+k3s1".parse().unwrap(),
        }];
        let upgrade_path = async |location: &Path| {
            let mut offered = OfferedReleases::of_path(&Machine::local(), location)
                .await
                .unwrap();
            let path = offered.plan(Some(&nodes)).await.unwrap();
            path.iter()
                .map(|leg| leg.version.to_string())
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            upgrade_path(directory.path()).await,
            "v1.36.5+k3s1 v1.37.1+k3s1"
        );
        assert_eq!(
            upgrade_path(&directory.path().join("a")).await,
            "v1.37.1+k3s1"
        );

        let empty = tempfile::tempdir().unwrap();
        let refused = OfferedReleases::of_path(&Machine::local(), empty.path()).await;
        assert_eq!(refused.err().unwrap().kind, ErrorKind::Invalid);
    }

    #[tokio::test]
    async fn a_pinned_target_uses_no_unpinned_intermediate_release() {
        let pinned = format!("v1.36.3+k3s1@sha256:{}", "a".repeat(64));
        let plan_from = async |version: &str| {
            let nodes = [RunningNode {
                name: "h1".into(),
                role: Role::Server,
                version: version.parse().unwrap(),
            }];
            let mirror = Some("http://mirror.example".into());
            let mut offered = OfferedReleases::of_version(&pinned, mirror).await.unwrap();
            offered.plan(Some(&nodes)).await
        };

        assert_eq!(plan_from("v1.35.6+k3s1").await.unwrap().len(), 1);

        let refused = plan_from("v1.34.6+k3s1").await.unwrap_err();
        assert_eq!(refused.kind, ErrorKind::Refused);
        assert!(!refused.chain().contains("channels"), "{refused}");
        assert!(refused.hint.unwrap().contains("no unpinned release"));
    }

    #[test]
    fn all_hosts_of_a_config_must_have_the_same_version() {
        let of = |versions: &[&str]| {
            common_version(versions.iter().map(|v| v.parse().unwrap()).collect())
        };
        let (old, new) = ("v1.36.3+k3s1", "v1.36.4+k3s1");
        assert_eq!(of(&[new, new]).unwrap().as_str(), new);
        assert_eq!(of(&[old, new]).unwrap_err().kind, ErrorKind::Invalid);
    }
}
