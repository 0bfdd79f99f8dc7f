//! Saves and lists the etcd snapshots of k3s on this server.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use config::{Role, TcpPort};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use system::{Context as _, Error, Machine, Result};

use crate::{K3sHost, effective_settings, host_binary, paths};

/// The validated prefix of an etcd snapshot name. k3s appends the node name and the time.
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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdSnapshot {
    pub name: String,
    pub path: PathBuf,
    /// The size of the snapshot file in bytes.
    pub size: u64,
    /// The creation time of the snapshot: the time in the file name, or the modification time of
    /// the file if the name contains no time.
    pub created: Timestamp,
}

impl EtcdSnapshot {
    /// Returns the snapshot at `path`, or `None` if the path does not exist or is not a regular
    /// file.
    ///
    /// # Errors
    /// Fails if the metadata of the file cannot be read.
    pub fn at_path(machine: &Machine, path: &Path) -> Result<Option<Self>> {
        let context = format!("cannot read the metadata of {}", path.display());
        let meta = match machine.fs.metadata(path) {
            Ok(meta) if meta.is_file() => meta,
            Ok(_) => return Ok(None),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e).context(&context),
        };

        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let created = match time_in_name(&name) {
            Some(time) => time,
            None => Timestamp::try_from(meta.modified().context(&context)?).context(&context)?,
        };

        Ok(Some(Self {
            name,
            path: path.to_owned(),
            size: meta.len(),
            created,
        }))
    }

    /// Finds a snapshot by its name in the snapshot directory of k3s. An argument that contains `/`
    /// is treated as a path.
    ///
    /// # Errors
    /// Returns `Invalid` if the snapshot does not exist.
    pub fn find(k3s: &K3sHost, name_or_path: &str) -> Result<Self> {
        let path = if name_or_path.contains('/') {
            PathBuf::from(name_or_path)
        } else {
            snapshot_directory(k3s)?.join(name_or_path)
        };
        Self::at_path(k3s, &path)?.ok_or_else(|| {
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
pub fn snapshot_directory(k3s: &K3sHost) -> Result<PathBuf> {
    Ok(effective_settings(k3s, Role::Server)?
        .value("etcd-snapshot-dir")
        .map_or_else(
            || paths::data(k3s).join("server/db/snapshots"),
            PathBuf::from,
        ))
}

/// Returns the snapshots on this server, oldest first. k3s does not need to be running.
///
/// # Errors
/// Fails if the snapshot directory cannot be read.
pub fn list_snapshots(k3s: &K3sHost) -> Result<Vec<EtcdSnapshot>> {
    let mut found = Vec::new();
    for path in k3s.fs.entries(snapshot_directory(k3s)?)? {
        // A `.part` file is a snapshot that is still being written.
        if path.extension().is_none_or(|e| e != "part") {
            found.extend(EtcdSnapshot::at_path(k3s, &path)?);
        }
    }
    found.sort_by(|a, b| (a.created, &a.name).cmp(&(b.created, &b.name)));
    Ok(found)
}

/// The timeout for saving a snapshot, which allows for a large database on a slow disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs k3s to save a snapshot of the etcd member on this server, and returns the new snapshot.
///
/// # Errors
/// Fails if k3s is not running on this host or cannot save the snapshot.
pub async fn save_snapshot(
    k3s: &K3sHost,
    name: &SnapshotName,
    port: TcpPort,
) -> Result<EtcdSnapshot> {
    let binary = host_binary(k3s)?;
    let binary = binary.to_string_lossy();

    let settings = effective_settings(k3s, Role::Server)?;
    let args = save_arguments(
        name,
        port,
        &paths::data(k3s),
        settings.value("etcd-snapshot-dir"),
    );

    let directory = snapshot_directory(k3s)?;
    let before = list_snapshots(k3s)?;

    let out = k3s.run(&binary, &args, SAVE_TIMEOUT).await?;
    if !out.success() {
        return Err(Error::failed(format!(
            "cannot save an etcd snapshot: {}",
            out.last_lines(3)
        ))
        .hint("check that k3s is running with `smartup status --local` on this server"));
    }

    let new = list_snapshots(k3s)?
        .into_iter()
        .rev()
        .find(|s| !before.contains(s) && s.name.starts_with(name.0.as_str()));
    new.ok_or_else(|| {
        Error::failed(format!(
            "k3s reported success, but {} contains no new snapshot",
            directory.display()
        ))
        .hint(format!(
            "look for the snapshot path in `journalctl -u {}`",
            paths::unit(k3s, Role::Server)
        ))
    })
}

/// Returns the arguments that save an uncompressed local snapshot, whatever the settings of k3s.
fn save_arguments(
    name: &SnapshotName,
    port: TcpPort,
    data_dir: &Path,
    snapshot_dir: Option<&str>,
) -> Vec<String> {
    let mut args = vec![
        "etcd-snapshot".to_owned(),
        "save".to_owned(),
        // The command would otherwise add the keys of the config files to its flags.
        "--config=".to_owned(),
        format!("--data-dir={}", data_dir.display()),
        format!("--name={}", name.0),
        // `K3S_CONFIG_FILE` overrides `--config`, and k3s refuses two spellings of one flag. These
        // flags therefore have the spelling of the config keys.
        "--etcd-s3=false".to_owned(),
        // The server's setting would apply, but a restore rejects compressed snapshots.
        "--etcd-snapshot-compress=false".to_owned(),
        // The long name changed in k3s 1.30.3.
        format!("-s=https://127.0.0.1:{port}"),
    ];
    // A server does not apply its own directory in older releases, or with `etcd-disable-snapshots`.
    args.extend(snapshot_dir.map(|directory| format!("--etcd-snapshot-dir={directory}")));
    args
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn rejects_snapshot_names_that_look_like_paths_or_flags() {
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
            let modified = std::time::UNIX_EPOCH + Duration::from_hours(500_000);
            let file = fs::File::create(&path).unwrap();
            file.set_modified(modified).unwrap();
            let snapshot =
                EtcdSnapshot::at_path(&Machine::at(directory.path()), &Path::new("/").join(name))
                    .unwrap()
                    .unwrap();
            snapshot.created.as_second()
        };
        assert_eq!(created("smartup-node-1-1790000000"), 1_790_000_000);
        assert_eq!(created("etcd-snapshot-h1-1790000000.zip"), 1_790_000_000);
        for name in ["copy", "copy-2", "copy-20261222", "copy-production"] {
            assert_eq!(created(name), 1_800_000_000, "{name}");
        }
    }
}
