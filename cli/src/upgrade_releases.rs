//! The releases of k3s that an upgrade can go through, and where each of them comes from.

use std::collections::BTreeMap;
use std::path::Path;

use cluster::{K3sSource, K3sVersion};
use engine::{Context as _, Error, Result};
use fleet::upload::{FileKind, LocalFile};
use k3s::{ComparableVersion, ReleaseChannels, RunningNode, UpgradeLeg, plan_upgrade_path};

use crate::remote::sent_k3s;

/// The k3s that shall run.
pub enum NewK3s {
    Release(K3sVersion, ComparableVersion, Option<String>),
    Binary(ComparableVersion, LocalFile),
}

impl NewK3s {
    /// A binary is asked for its version.
    pub async fn of(text: &str, mirror: Option<String>) -> Result<Self> {
        if let Ok(release) = text.parse::<K3sVersion>() {
            let version = release.release().parse()?;
            return Ok(Self::Release(release, version, mirror));
        }
        let path = Path::new(text);
        if !path.is_file() {
            return Err(Error::invalid(format!(
                "--k3s {text}: there is no such file, and it is no release"
            ))
            .hint("write a release as v1.31.2+k3s1"));
        }
        if mirror.is_some() {
            return Err(
                Error::invalid("--k3s-mirror is for a release, and --k3s is a file")
                    .hint("leave out --k3s-mirror, or give a release: --k3s v1.31.2+k3s1"),
            );
        }
        // a name without a slash would be looked for in PATH
        let path = std::path::absolute(path)
            .map_err(|e| Error::invalid(format!("--k3s {text}")).because(e))?;
        let version = k3s::version_of(&path).await.ok_or_else(|| {
            Error::invalid(format!(
                "--k3s {text}: it cannot be run here to ask for its version"
            ))
            .hint(
                "it must be executable, and for this machine's processor; for hosts of \
                     another one give a release (--k3s VERSION)",
            )
        })?;
        Ok(Self::Binary(
            version.parse()?,
            LocalFile::read(&path, FileKind::K3s)?,
        ))
    }

    pub fn version(&self) -> &ComparableVersion {
        match self {
            Self::Release(_, version, _) | Self::Binary(version, _) => version,
        }
    }

    pub fn k3s_source(self) -> K3sSource {
        match self {
            Self::Release(release, _, mirror) => K3sSource::Release {
                version: release,
                mirror,
            },
            Self::Binary(_, file) => K3sSource::File(file.path),
        }
    }

    pub fn to_wire(&self) -> K3sSource {
        match self {
            Self::Release(release, _, mirror) => K3sSource::Release {
                version: release.clone(),
                mirror: mirror.clone(),
            },
            Self::Binary(_, file) => sent_k3s(file),
        }
    }
}

/// Releases to choose from, and the one that is wanted in the end.
pub struct OfferedReleases {
    /// Release at the end of the way.
    pub target: ComparableVersion,
    /// Text that names each of them alone, as [`NewK3s::of`] reads it.
    named: BTreeMap<ComparableVersion, String>,
    /// The target, where it was read already: a program is large.
    read: Option<NewK3s>,
    mirror: Option<String>,
    kind: ReleaseKind,
}

/// Kind of thing that `--k3s` names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReleaseKind {
    /// This very program, whatever the nodes run.
    Binary,
    /// All that there is.
    Several,
    /// A release; k3s's channels may have those before it.
    Release,
}

impl OfferedReleases {
    /// Releases that `--k3s` offers: a binary, a release, a channel of k3s's, or the binaries in a
    /// folder, the newest of which is the target.
    ///
    /// # Errors
    /// When it is none of these, nobody can tell what the channel has, or there is no k3s in the
    /// folder.
    pub async fn of(text: &str, mirror: Option<String>) -> Result<Self> {
        if Path::new(text).is_dir() {
            let named = binaries_in(Path::new(text)).await?;
            let newest = named.last_key_value().ok_or_else(|| {
                Error::invalid(format!("--k3s {text}: there is no k3s in that folder"))
                    .hint("each release is a file there that can be run here, whatever its name")
            })?;
            let target = newest.0.clone();
            return Ok(Self {
                target,
                named,
                read: None,
                mirror: None,
                kind: ReleaseKind::Several,
            });
        }
        if !is_channel(text) {
            let alone = NewK3s::of(text, mirror.clone()).await?;
            let target = alone.version().clone();
            return Ok(Self {
                named: BTreeMap::from([(target.clone(), text.to_owned())]),
                target,
                mirror,
                kind: match alone {
                    NewK3s::Release(..) => ReleaseKind::Release,
                    NewK3s::Binary(..) => ReleaseKind::Binary,
                },
                read: Some(alone),
            });
        }
        let channels = ReleaseChannels::of_mirror(mirror.as_deref()).await?;
        let newest = channels.newest(text).ok_or_else(|| {
            Error::invalid(format!("--k3s {text}: k3s has no release in that channel")).hint(
                "give stable, latest, a minor version that has been released (v1.31), or a \
                 release (v1.31.2+k3s1)",
            )
        })?;
        let mut offered = Self {
            target: newest.release().parse()?,
            named: BTreeMap::new(),
            read: None,
            mirror,
            kind: ReleaseKind::Several,
        };
        offered.add(&channels.releases())?;
        offered.add(&[newest])?;
        Ok(offered)
    }

    fn add(&mut self, releases: &[K3sVersion]) -> Result<()> {
        for release in releases {
            let version = release.release().parse()?;
            // one that was named with its checksum stays so
            let named = self.named.entry(version);
            named.or_insert_with(|| release.to_string());
        }
        Ok(())
    }

    /// Plans the way there from what the nodes run; k3s's channels are asked where a release is
    /// missing. Where the nodes are not known, it is the target alone: each host looks at the rules
    /// anyway.
    ///
    /// # Errors
    /// Refused when a release is missing on the way.
    pub async fn plan(&mut self, nodes: Option<&[RunningNode]>) -> Result<Vec<UpgradeLeg>> {
        let Some(nodes) = nodes.filter(|_| self.kind != ReleaseKind::Binary) else {
            return Ok(vec![UpgradeLeg {
                version: self.target.clone(),
                agents: true,
            }]);
        };
        let refused = match self.plan_with_known(nodes) {
            Err(e) if self.kind == ReleaseKind::Release => e,
            path => return path,
        };
        match ReleaseChannels::of_mirror(self.mirror.as_deref()).await {
            Ok(channels) => self.add(&channels.releases())?,
            Err(e) => return Err(refused.because(e)),
        }
        self.plan_with_known(nodes)
    }

    fn plan_with_known(&self, nodes: &[RunningNode]) -> Result<Vec<UpgradeLeg>> {
        let known: Vec<ComparableVersion> = self.named.keys().cloned().collect();
        plan_upgrade_path(nodes, &self.target, &known)
    }

    /// The k3s of one of them.
    ///
    /// # Errors
    /// When it cannot be read.
    pub async fn k3s(&mut self, version: &ComparableVersion) -> Result<NewK3s> {
        if let Some(read) = self.read.take_if(|read| read.version() == version) {
            return Ok(read);
        }
        let named = self.named.get(version).ok_or_else(|| {
            Error::invalid(format!(
                "there is no k3s {version} among those to choose from"
            ))
        })?;
        NewK3s::of(named, self.mirror.clone()).await
    }
}

/// True for the name of a channel: `stable`, `latest`, or a minor version as in `v1.37`.
fn is_channel(text: &str) -> bool {
    let minor = text.strip_prefix("v1.").unwrap_or_default();
    !Path::new(text).exists()
        && (["stable", "latest", "testing"].contains(&text)
            || (!minor.is_empty() && minor.bytes().all(|b| b.is_ascii_digit())))
}

/// The releases in a folder: what can be run there and says that it is k3s.
async fn binaries_in(folder: &Path) -> Result<BTreeMap<ComparableVersion, String>> {
    let what = format!("cannot read {}", folder.display());
    let folder = std::path::absolute(folder).context(&what)?;
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(&folder).context(&what)? {
        let path = entry.context(&what)?.path();
        let version = if path.is_file() {
            k3s::version_of(&path).await
        } else {
            None
        };
        if let (Some(version), Some(path)) = (version, path.to_str()) {
            found.insert(version.parse()?, path.to_owned());
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use cluster::Role;

    use super::*;

    #[test]
    fn channels_are_known_by_their_names() {
        for channel in ["stable", "latest", "testing", "v1.37"] {
            assert!(is_channel(channel), "{channel}");
        }
        for other in ["v1.37.1+k3s1", "v1.", "v1.x", "./k3s", "stable.sh", ""] {
            assert!(!is_channel(other), "{other}");
        }
    }

    /// A program that says that it is this release.
    fn program(folder: &Path, name: &str, version: &str) {
        let path = folder.join(name);
        let script = format!("#!/bin/sh\necho 'k3s version {version} (00000000)'\n");
        std::fs::write(&path, script).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }

    #[tokio::test]
    async fn a_folder_has_the_way_and_one_program_is_only_itself() {
        let folder = tempfile::tempdir().unwrap();
        program(folder.path(), "a", "v1.37.1+k3s1");
        program(folder.path(), "b", "v1.36.5+k3s1");
        std::fs::write(folder.path().join("sha256sum.txt"), "").unwrap();
        let nodes = [RunningNode {
            name: "h1".into(),
            role: Role::Server,
            version: "v1.35.6+k3s1".parse().unwrap(),
        }];
        let way = async |text: &Path| {
            let mut offered = OfferedReleases::of(text.to_str().unwrap(), None)
                .await
                .unwrap();
            let path = offered.plan(Some(&nodes)).await.unwrap();
            let versions = path.iter().map(|leg| leg.version.to_string());
            versions.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(way(folder.path()).await, "v1.36.5+k3s1 v1.37.1+k3s1");
        assert_eq!(way(&folder.path().join("a")).await, "v1.37.1+k3s1");

        let empty = tempfile::tempdir().unwrap();
        let refused = OfferedReleases::of(empty.path().to_str().unwrap(), None).await;
        assert!(refused.err().unwrap().what.contains("there is no k3s"));
    }
}
