//! Reads the processes of a host from `/proc`. A process can exit at any time, so its facts are optional.

use std::path::PathBuf;

use system::{Machine, Result};
use updates_api::ServiceName;

use crate::processes::process_ids;

#[derive(Debug, Clone)]
pub(super) struct Process {
    pub id: u32,
    /// The first 15 bytes of the name of the binary.
    pub name: String,
}

impl Process {
    /// Returns the processes in the host's network namespace, which includes the static pods of the
    /// control plane. Excludes ordinary pods and nested clusters, which can run the same binaries.
    pub(super) fn on_host_network(host: &Machine) -> Result<Vec<Self>> {
        let network = namespace(host, 1, "net");
        let mut ids: Vec<_> = process_ids(host)?.collect();
        ids.sort_unstable();
        Ok(ids
            .into_iter()
            .filter(|id| namespace(host, *id, "net") == network)
            .filter_map(|id| Self::with_id(host, id))
            .collect())
    }

    fn with_id(host: &Machine, id: u32) -> Option<Self> {
        let name = read(host, id, "comm")?.trim_end().to_owned();
        Some(Self { id, name })
    }

    pub(super) fn is_in_container(&self, host: &Machine) -> bool {
        namespace(host, self.id, "pid") != namespace(host, 1, "pid")
    }

    /// Returns the command line without the binary. Returns `None` for a process that has exited.
    pub(super) fn arguments(&self, host: &Machine) -> Option<Vec<String>> {
        let line = read(host, self.id, "cmdline").filter(|line| !line.is_empty())?;
        let words = line.split_terminator('\0');
        Some(words.skip(1).map(str::to_owned).collect())
    }

    /// Returns the environment variable that etcd reads instead of the flag `option`.
    pub(super) fn etcd_variable(&self, host: &Machine, option: &str) -> Option<String> {
        let prefix = format!("ETCD_{}=", option.to_uppercase().replace('-', "_"));
        read(host, self.id, "environ")?
            .split('\0')
            .find_map(|entry| entry.strip_prefix(prefix.as_str()))
            .filter(|value| !value.is_empty())
            .map(str::to_owned)
    }

    /// Returns the path of the binary, which an update may have replaced.
    pub(super) fn binary(&self, host: &Machine) -> Option<String> {
        let path = host.fs.read_link(format!("/proc/{}/exe", self.id)).ok()?;
        // dpkg and rpm give a replaced file a suffix before they delete it.
        let path = path.to_str()?.trim_end_matches(" (deleted)");
        updates_packages::packaged_paths(path)
            .next()
            .map(str::to_owned)
    }

    /// Returns true if the binary has been deleted or replaced since the start of the process.
    pub(super) fn is_replaced(&self, host: &Machine) -> bool {
        let path = host.fs.read_link(format!("/proc/{}/exe", self.id));
        path.is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)"))
    }

    /// Returns the ancestor that systemd has started, or else the process itself.
    pub(super) fn first_ancestor(&self, host: &Machine) -> Self {
        std::iter::successors(self.parent(host), |process| process.parent(host))
            .last()
            .unwrap_or_else(|| self.clone())
    }

    fn parent(&self, host: &Machine) -> Option<Self> {
        let status = read(host, self.id, "status")?;
        let line = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
        Self::with_id(host, line.trim().parse().ok().filter(|id| *id > 1)?)
    }

    /// # Errors
    /// Fails if systemd does not respond.
    pub(super) async fn service(&self, host: &Machine) -> Result<Option<ServiceName>> {
        let unit = host.systemd.unit_of_process(self.id).await?;
        Ok(unit.and_then(|unit| unit.parse().ok()))
    }
}

/// Returns the value of the last flag with this name. Accepts `--name=value` and `--name value`.
pub fn flag<'a>(arguments: &'a [String], name: &str) -> Option<&'a str> {
    let mut value = None;
    for (index, argument) in arguments.iter().enumerate() {
        let Some(flag) = argument.strip_prefix('-') else {
            continue;
        };
        match flag.trim_start_matches('-').strip_prefix(name) {
            Some("") => value = arguments.get(index + 1).map(String::as_str),
            Some(rest) => value = rest.strip_prefix('=').or(value),
            None => {}
        }
    }
    value.filter(|value| !value.is_empty())
}

fn read(host: &Machine, id: u32, file: &str) -> Option<String> {
    let bytes = host.fs.read(format!("/proc/{id}/{file}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn namespace(host: &Machine, id: u32, kind: &str) -> Option<PathBuf> {
    host.fs.read_link(format!("/proc/{id}/ns/{kind}")).ok()
}
