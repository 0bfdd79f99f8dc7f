//! Snapshots of a host's files, systemd units and firewall, for comparing the host at two points in
//! time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::io::Read as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use sha2::{Digest as _, Sha256};

use crate::host::Host;
use crate::sandbox::disk;
use crate::util::random::in_hex;

/// The paths that [`Host::tree_snapshot`] excludes recursively. The list covers virtual file
/// systems, data that is lost on reboot, and files that change on an idle host.
pub const EXCLUDED: [&str; 13] = [
    "/proc",
    "/sys",
    "/dev",
    "/run",
    "/tmp",
    "/var/tmp",
    "/var/log",
    "/var/cache",
    "/var/lib/systemd",
    "/var/lib/apt/lists",
    "/var/lib/sudo",
    "/root/.ssh/known_hosts",
    "/etc/.pwd.lock",
];

/// A map from the name of a file, unit or firewall object to a description of its state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot(BTreeMap<String, String>);

impl Snapshot {
    /// Returns the state of the entry `name`, or `None` if the snapshot has no such entry.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the name and state of each entry, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .map(|(name, state)| (name.as_str(), state.as_str()))
    }

    /// Retains only the entries for whose name `keep` returns `true`.
    #[must_use]
    pub fn filter(mut self, keep: impl Fn(&str) -> bool) -> Self {
        self.0.retain(|name, _| keep(name));
        self
    }

    /// Removes the process IDs from a snapshot of units, because a reboot changes them.
    #[must_use]
    pub fn without_pids(mut self) -> Self {
        for state in self.0.values_mut() {
            let parts: Vec<_> = state
                .split(", ")
                .filter(|part| !part.starts_with("pid "))
                .collect();
            *state = parts.join(", ");
        }
        self
    }

    /// Returns the differences between this snapshot and a `later` snapshot.
    pub fn diff(&self, later: &Snapshot) -> Diff {
        let names: BTreeSet<&String> = self.0.keys().chain(later.0.keys()).collect();
        let change = |name: &String| {
            let (before, after) = (self.0.get(name).cloned(), later.0.get(name).cloned());
            (before != after).then(|| Change {
                name: name.clone(),
                before,
                after,
            })
        };
        Diff(names.into_iter().filter_map(change).collect())
    }
}

/// A file, systemd unit or firewall object whose state differs between two snapshots of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The path, unit or firewall zone that changed.
    pub name: String,
    /// The state of the entry in the earlier snapshot, or `None` if the entry was added.
    pub before: Option<String>,
    /// The state of the entry in the later snapshot, or `None` if the entry was removed.
    pub after: Option<String>,
}

/// All differences between two snapshots. `Display` prints a line per change, prefixed with `+`,
/// `-` or `~`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diff(Vec<Change>);

impl Diff {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the entries that differ between the two snapshots, sorted by name.
    pub fn changes(&self) -> &[Change] {
        &self.0
    }
}

impl fmt::Display for Diff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Change {
            name,
            before,
            after,
        } in &self.0
        {
            match (before, after) {
                (None, Some(after)) => writeln!(f, "+ {name}: {after}")?,
                (Some(before), None) => writeln!(f, "- {name}: {before}")?,
                (before, after) => {
                    writeln!(
                        f,
                        "~ {name}: {} -> {}",
                        before.as_deref().unwrap_or(""),
                        after.as_deref().unwrap_or("")
                    )?;
                }
            }
        }
        Ok(())
    }
}

impl Host {
    /// Returns a snapshot of every path on the host except [`EXCLUDED`]. The host can be up or
    /// down. An entry contains the type, mode, owner, and the link target or file hash, but no
    /// timestamps.
    ///
    /// A file that is identical to the file in the shared base layers shows `base` instead of a
    /// hash.
    pub fn tree_snapshot(&self) -> Result<Snapshot> {
        let (layout, plan) = self.disk();
        disk::mount(layout, plan)?;
        let walk = Walk {
            upper: disk::upper(layout, self.name()),
            layers: &plan.layers,
            found: BTreeMap::new(),
        };
        let found = walk.all(
            &disk::root(layout, self.name()),
            &disk::DIRECT.map(|name| (name, disk::direct(layout, self.name(), name))),
        );
        Ok(Snapshot(found.with_context(|| {
            format!("cannot take a snapshot of {}'s files", self.name())
        })?))
    }

    /// Returns a snapshot of the host's systemd units, excluding scopes, slices, devices and
    /// mounts. An entry contains the enablement state, the active state, the main PID and the
    /// restart count. Services that only D-Bus activates (polkit, hostnamed) count as inactive,
    /// because such services start and stop on demand.
    pub fn unit_snapshot(&self) -> Result<Snapshot> {
        let files = self.run([
            "systemctl",
            "list-unit-files",
            "--no-legend",
            "--no-pager",
            "--full",
        ])?;
        let properties = "--property=Id,Type,ActiveState,SubState,MainPID,NRestarts";
        let shown = self.run(["systemctl", "show", "--all", "--no-pager", properties, "*"])?;
        Ok(Snapshot(units(&files, &shown)))
    }

    /// Returns the configuration of firewalld, and the rules of ufw if ufw is installed.
    pub fn firewall_snapshot(&self) -> Result<Snapshot> {
        let mut snapshot = self.firewalld_snapshot()?;
        let rules = self.sh("if command -v ufw > /dev/null; then ufw show added; fi")?;
        if !rules.is_empty() {
            snapshot.0.insert("ufw".to_owned(), rules);
        }
        Ok(snapshot)
    }

    /// Returns firewalld's default zone, and the runtime and permanent zones, policies and direct
    /// rules. Returns only the unit's `state` if firewalld is not active.
    fn firewalld_snapshot(&self) -> Result<Snapshot> {
        let state = self
            .exec(["systemctl", "is-active", "firewalld"])?
            .stdout
            .trim()
            .to_owned();
        if state != "active" {
            return Ok(Snapshot(BTreeMap::from([("state".to_owned(), state)])));
        }
        let text = self
            .exec_with(["python3", "-"], include_bytes!("firewall.py"))?
            .checked()
            .with_context(|| format!("cannot query firewalld on {}", self.name()))?;
        Ok(Snapshot(
            serde_json::from_str(&text).context("cannot parse the firewalld configuration")?,
        ))
    }
}

/// The state suffix of a unit that systemd has not loaded.
const INACTIVE_SUFFIX: &str = ", inactive (dead)";

fn units(files: &str, shown: &str) -> BTreeMap<String, String> {
    let is_transient = |name: &str| {
        let kinds = ["scope", "slice", "device", "mount", "automount", "swap"];
        // Template instances and transient units appear and disappear with logins.
        name.rsplit_once('.')
            .is_none_or(|(_, kind)| kinds.contains(&kind))
            || name.starts_with("user")
            || name.starts_with("run-")
    };
    let mut units = BTreeMap::new();
    for line in files.lines() {
        let mut words = line.split_whitespace();
        if let (Some(name), Some(state)) = (words.next(), words.next())
            && !is_transient(name)
        {
            units.insert(name.to_owned(), format!("{state}{INACTIVE_SUFFIX}"));
        }
    }
    for block in shown.split("\n\n") {
        let property = |name: &str| {
            block
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
        };
        let Some(name) = property("Id").filter(|name| !is_transient(name)) else {
            continue;
        };
        // Ignore units without a unit file. systemd loads and unloads inactive units at any time,
        // including units that are only referenced.
        let Some(state) = units.get_mut(name) else {
            continue;
        };
        if state.starts_with("static") && property("Type") == Some("dbus") {
            continue;
        }
        let value = |name: &str| property(name).filter(|value| *value != "0");
        state.truncate(state.len() - INACTIVE_SUFFIX.len());
        state.extend([
            ", ",
            property("ActiveState").unwrap_or("?"),
            " (",
            property("SubState").unwrap_or("?"),
            ")",
        ]);
        for (label, value) in [("pid", value("MainPID")), ("restarts", value("NRestarts"))] {
            if let Some(value) = value {
                state.extend([", ", label, " ", value]);
            }
        }
    }
    units
}

struct Walk<'a> {
    upper: PathBuf,
    layers: &'a [PathBuf],
    found: BTreeMap<String, String>,
}

impl Walk<'_> {
    fn all(mut self, root: &Path, direct: &[(&str, PathBuf)]) -> Result<BTreeMap<String, String>> {
        self.directory(root, Path::new("/"))?;
        for (name, directory) in direct {
            self.directory(directory, &Path::new("/var/lib").join(name))?;
        }
        Ok(self.found)
    }

    /// Recursively records the entries of `directory`, which is located at `path` on the host.
    fn directory(&mut self, directory: &Path, path: &Path) -> Result<()> {
        let entries = match fs::read_dir(directory) {
            Ok(entries) => entries,
            Err(error) if is_not_found(&error) => return Ok(()),
            Err(error) => {
                return Err(error).with_context(|| format!("cannot list {}", path.display()));
            }
        };
        for entry in entries {
            let entry = entry?;
            let path = path.join(entry.file_name());
            if EXCLUDED.iter().any(|excluded| path == Path::new(excluded)) {
                continue;
            }
            match self.entry(&entry.path(), &path) {
                Err(error) if error.downcast_ref().is_some_and(is_not_found) => {}
                result => result.with_context(|| format!("cannot read {}", path.display()))?,
            }
        }
        Ok(())
    }

    fn entry(&mut self, file: &Path, path: &Path) -> Result<()> {
        let meta = fs::symlink_metadata(file)?;
        let kind = meta.file_type();
        let state = if kind.is_dir() {
            self.directory(file, path)?;
            "directory".to_owned()
        } else if kind.is_symlink() {
            format!("link to {}", fs::read_link(file)?.display())
        } else if kind.is_file() {
            format!(
                "file {} bytes {}",
                meta.len(),
                self.content(file, path, meta.len())?
            )
        } else if kind.is_fifo() {
            "fifo".to_owned()
        } else if kind.is_socket() {
            "socket".to_owned()
        } else {
            format!("device {:x}", meta.rdev())
        };
        let owner = format!(
            "mode {:o} owner {}:{}",
            meta.mode() & 0o7777,
            meta.uid(),
            meta.gid()
        );
        self.found
            .insert(path.display().to_string(), format!("{state} {owner}"));
        Ok(())
    }

    /// Returns the hash of a file, or `base` if the file equals the file in the lower layers. Reads
    /// only the files that the host has written.
    fn content(&self, file: &Path, path: &Path, len: u64) -> Result<String> {
        let relative = path.strip_prefix("/")?;
        let lower = || {
            self.layers
                .iter()
                .map(|layer| layer.join(relative))
                .find(|lower| lower.symlink_metadata().is_ok())
        };
        let written = self.upper.join(relative).symlink_metadata().is_ok();
        let lower = lower().filter(|lower| {
            lower
                .metadata()
                .is_ok_and(|meta| meta.is_file() && meta.len() == len)
        });
        match lower {
            Some(_) if !written => Ok("base".to_owned()),
            Some(lower) if hash(&lower)? == hash(file)? => Ok("base".to_owned()),
            _ => hash(file),
        }
    }
}

/// Returns whether an error means that a file is missing. A running host can delete a file during
/// the walk.
fn is_not_found(error: &std::io::Error) -> bool {
    error.kind() == std::io::ErrorKind::NotFound
}

fn hash(file: &Path) -> Result<String> {
    let mut content = fs::File::open(file)?;
    let mut hash = Sha256::new();
    let mut block = vec![0; 1 << 16];
    loop {
        let read = content.read(&mut block)?;
        let read = block
            .get(..read)
            .ok_or_else(|| anyhow!("the read exceeded the buffer size"))?;
        if read.is_empty() {
            return Ok(in_hex(&hash.finalize()));
        }
        hash.update(read);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(parts: &[(&str, &str)]) -> Snapshot {
        Snapshot(
            parts
                .iter()
                .map(|(name, state)| ((*name).to_owned(), (*state).to_owned()))
                .collect(),
        )
    }

    #[test]
    fn a_diff_lists_added_removed_and_changed_entries() {
        let before = snapshot(&[("/a", "1"), ("/b", "1"), ("/c", "1")]);
        let after = snapshot(&[("/b", "2"), ("/c", "1"), ("/d", "1")]);
        assert_eq!(
            before.diff(&after).to_string(),
            "- /a: 1\n~ /b: 1 -> 2\n+ /d: 1\n"
        );
        assert!(before.diff(&before).is_empty());
    }

    #[test]
    fn units_include_the_enablement_and_active_state() {
        let files = "ssh.service enabled enabled\nkeepalived.service disabled enabled\nsession-1.scope transient -\n\
                     polkit.service static -\nsystemd-logind.service static -\n";
        let shown = "Id=ssh.service\nActiveState=active\nSubState=running\nMainPID=7\nNRestarts=0\n\nId=init.scope\nActiveState=active\n\n\
                     Type=dbus\nId=polkit.service\nActiveState=active\nSubState=running\nMainPID=8\n\n\
                     Type=notify\nId=systemd-logind.service\nActiveState=active\nSubState=running\nMainPID=9\n";
        let units = units(files, shown);
        assert_eq!(units["ssh.service"], "enabled, active (running), pid 7");
        assert_eq!(units["keepalived.service"], "disabled, inactive (dead)");
        assert_eq!(units["polkit.service"], "static, inactive (dead)");
        assert_eq!(
            units["systemd-logind.service"],
            "static, active (running), pid 9"
        );
        assert_eq!(units.len(), 4);
    }
}
