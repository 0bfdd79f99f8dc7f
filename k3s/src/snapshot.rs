//! k3s's snapshots of etcd on this server: how one is taken, and which there are.

use std::fs;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use cluster::{Role, TcpPort};
use engine::{Context as _, Error, Result, run_command};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{effective_settings, host_binary, paths};

/// Prefix of a snapshot's name; k3s adds the node and the time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SnapshotName(String);

impl FromStr for SnapshotName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.chars().next() {
            Some(first)
                if first.is_ascii_alphanumeric()
                    && text.chars().all(is_name_char)
                    && text.len() <= 64 =>
            {
                Ok(Self(text.to_owned()))
            }
            _ => Err(
                "must start with a letter or digit, contain only letters, digits, '.', '_' and \
                 '-', and have at most 64 characters"
                    .into(),
            ),
        }
    }
}

/// True if a snapshot's name may have this character.
fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "._-".contains(c)
}

impl TryFrom<String> for SnapshotName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<SnapshotName> for String {
    fn from(name: SnapshotName) -> Self {
        name.0
    }
}

/// A file in the folder of the snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdSnapshot {
    /// Name.
    pub name: String,
    /// Path of the file.
    pub path: PathBuf,
    /// Size in bytes.
    pub size: u64,
    /// The time in the name, or the modification time if the name contains no time.
    pub created: Timestamp,
}

impl EtcdSnapshot {
    /// The one at a path; None where there is no file.
    ///
    /// # Errors
    /// When it cannot be looked at.
    pub fn at_path(path: &Path) -> Result<Option<Self>> {
        let what = format!("cannot read the metadata of {}", path.display());
        let meta = match fs::metadata(path) {
            Ok(meta) if meta.is_file() => meta,
            Ok(_) => return Ok(None),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e).context(&what),
        };
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let created = match time_in_name(&name) {
            Some(time) => time,
            None => Timestamp::try_from(meta.modified().context(&what)?).context(&what)?,
        };
        Ok(Some(Self {
            name,
            path: path.to_owned(),
            size: meta.len(),
            created,
        }))
    }

    /// The one that is called so: a name in k3s's folder, or a path.
    ///
    /// # Errors
    /// Invalid when there is none.
    pub fn find(called: &str) -> Result<Self> {
        let path = if called.contains('/') {
            PathBuf::from(called)
        } else {
            snapshot_folder()?.join(called)
        };
        Self::at_path(&path)?.ok_or_else(|| {
            Error::invalid(format!(
                "snapshot {} not found on this host",
                path.display()
            ))
            .hint("list the available snapshots with `smartup snapshot list`")
        })
    }
}

/// Returns the Unix time that k3s appends to a snapshot's name. Unlike the modification time, the
/// name survives a copy. Ten digits cover the years 2001 to 2286.
fn time_in_name(name: &str) -> Option<Timestamp> {
    let (_, digits) = name.strip_suffix(".zip").unwrap_or(name).rsplit_once('-')?;
    if digits.len() != 10 {
        return None;
    }
    Timestamp::from_second(digits.parse().ok()?).ok()
}

/// Returns the directory of this server's snapshots: the k3s setting `etcd-snapshot-dir`, or
/// `server/db/snapshots` in the data directory.
///
/// # Errors
/// Fails if the k3s settings cannot be read.
pub fn snapshot_folder() -> Result<PathBuf> {
    Ok(effective_settings(Role::Server)?
        .value("etcd-snapshot-dir")
        .map_or_else(|| paths::data().join("server/db/snapshots"), PathBuf::from))
}

/// The snapshots on this server, the oldest first. Needs no k3s that runs.
///
/// # Errors
/// When the folder cannot be read.
pub fn list_snapshots() -> Result<Vec<EtcdSnapshot>> {
    let folder = snapshot_folder()?;
    let entries = match fs::read_dir(&folder) {
        Ok(entries) => entries,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(e).context(format!("cannot read {}", folder.display())),
    };
    let mut found = Vec::new();
    for entry in entries {
        let path = entry
            .context(format!("cannot read {}", folder.display()))?
            .path();
        // one that is being written
        if path.extension().is_none_or(|e| e != "part") {
            found.extend(EtcdSnapshot::at_path(&path)?);
        }
    }
    found.sort_by(|a, b| (a.created, &a.name).cmp(&(b.created, &b.name)));
    Ok(found)
}

/// Time limit: as long as a big database on a slow disk takes.
const LIMIT: Duration = Duration::from_secs(600);

/// Has k3s take a snapshot of this server's etcd.
///
/// # Errors
/// When k3s does not run here, or cannot do it.
pub async fn save_snapshot(name: &SnapshotName, port: TcpPort) -> Result<EtcdSnapshot> {
    let binary = host_binary()?;
    let binary = binary.to_string_lossy();
    let help = run_command(
        &binary,
        &["etcd-snapshot", "save", "--help"],
        Duration::from_secs(20),
    )
    .await?;
    let mut args = save_arguments(&format!("{}{}", help.stdout, help.stderr), name, port);
    args.extend(location_arguments(&paths::data(), &paths::config_file()));
    let folder = snapshot_folder()?;
    let before = list_snapshots()?;
    let out = run_command(&binary, &args, LIMIT).await?;
    if !out.success() {
        return Err(Error::failed(format!(
            "cannot save an etcd snapshot: {}",
            out.last_lines(3)
        ))
        .hint("check that k3s is running with `smartup status --local` on this server"));
    }
    let new = list_snapshots()?
        .into_iter()
        .rev()
        .find(|s| !before.contains(s) && s.name.starts_with(name.0.as_str()));
    new.ok_or_else(|| {
        Error::failed(format!(
            "k3s reported success, but {} contains no new snapshot",
            folder.display()
        ))
        .hint(format!(
            "look for the snapshot path in `journalctl -u {}`",
            paths::unit(Role::Server)
        ))
    })
}

/// Returns the flags that point a k3s subcommand to this host's installation. A subcommand does not
/// inherit the environment or the command line of the unit.
fn location_arguments(data_dir: &Path, config_file: &Path) -> Vec<String> {
    let mut args = vec![format!("--data-dir={}", data_dir.display())];
    if config_file != Path::new(paths::DEFAULT_CONFIG) {
        args.push(format!("--config={}", config_file.display()));
    }
    args
}

/// k3s's words for it. Its help tells which: the oldest releases (1.20) know no `save`, and the
/// newer ones (from 1.28) ask the server itself, which they look for at port 6443.
fn save_arguments(help: &str, name: &SnapshotName, port: TcpPort) -> Vec<String> {
    let mut args = vec!["etcd-snapshot".to_owned()];
    if !help.contains("does not take any arguments") {
        args.push("save".into());
    }
    args.push(format!("--name={}", name.0));
    if help.contains("--snapshot-compress") {
        // the server's flags may ask for it, and a restore takes none that is compressed
        args.push("--snapshot-compress=false".into());
    }
    if help.contains("--etcd-server") {
        args.push(format!("--etcd-server=https://127.0.0.1:{port}"));
    }
    args
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_no_paths_and_no_flags() {
        for bad in ["", "-x", ".x", "a/b", "a b", "ä", &"x".repeat(65)] {
            assert!(bad.parse::<SnapshotName>().is_err(), "{bad}");
        }
        assert!(serde_json::from_str::<SnapshotName>("\"../x\"").is_err());
        assert_eq!(
            String::from("before-1.30_x".parse::<SnapshotName>().unwrap()),
            "before-1.30_x"
        );
    }

    #[test]
    fn the_time_comes_from_the_name_if_possible() {
        let directory = tempfile::tempdir().unwrap();
        let created = |name: &str| {
            let path = directory.path().join(name);
            let modified = std::time::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
            let file = fs::File::create(&path).unwrap();
            file.set_modified(modified).unwrap();
            let snapshot = EtcdSnapshot::at_path(&path).unwrap().unwrap();
            snapshot.created.as_second()
        };
        assert_eq!(created("smartup-node-1-1790000000"), 1_790_000_000);
        assert_eq!(created("etcd-snapshot-h1-1790000000.zip"), 1_790_000_000);
        for name in ["copy", "copy-2", "copy-20261222", "copy-production"] {
            assert_eq!(created(name), 1_800_000_000, "{name}");
        }
    }

    #[test]
    fn only_a_custom_config_file_is_passed() {
        let args = |config: &str| location_arguments(Path::new("/srv/k3s"), Path::new(config));
        assert_eq!(args(paths::DEFAULT_CONFIG), ["--data-dir=/srv/k3s"]);
        assert_eq!(
            args("/etc/k3s.yaml"),
            ["--data-dir=/srv/k3s", "--config=/etc/k3s.yaml"]
        );
    }

    #[test]
    fn each_release_is_asked_in_its_own_words() {
        let name = "n".parse().unwrap();
        let args = |help: &str| save_arguments(help, &name, TcpPort::API).join(" ");
        assert_eq!(
            args("level=fatal msg=\"this command does not take any arguments\""),
            "etcd-snapshot --name=n"
        );
        assert_eq!(
            args("OPTIONS:\n --name value"),
            "etcd-snapshot save --name=n"
        );
        assert_eq!(
            args("--etcd-server value, -s value"),
            "etcd-snapshot save --name=n --etcd-server=https://127.0.0.1:9443"
        );
    }
}
