//! Finds the host services that provide the API address, such as a load balancer or a local proxy.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use system::{Machine, Result};

use super::kubeconfig::server;
use super::process::Process;

/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";
const HTTPS_PORT: u16 = 443;

/// Returns the `processes` that listen on the port of the server in `kubeconfig`.
///
/// # Errors
/// Fails if the host's sockets cannot be listed.
pub(super) fn of_api_address<'p>(
    host: &Machine,
    kubeconfig: &Path,
    processes: &[&'p Process],
) -> Result<Vec<&'p Process>> {
    match server(host, kubeconfig).and_then(|url| url.parse::<http::Uri>().ok()) {
        Some(url) => on_port(host, url.port_u16().unwrap_or(HTTPS_PORT), processes),
        None => Ok(Vec::new()),
    }
}

/// Returns the `processes` that listen on a TCP port.
///
/// # Errors
/// Fails if the host's sockets cannot be listed.
pub(super) fn on_port<'p>(
    host: &Machine,
    port: u16,
    processes: &[&'p Process],
) -> Result<Vec<&'p Process>> {
    let mut sockets = BTreeSet::new();
    for table in ["/proc/1/net/tcp", "/proc/1/net/tcp6"] {
        let table = host.fs.read_text(table)?.unwrap_or_default();
        sockets.extend(
            table
                .lines()
                .filter_map(|line| listening_socket(line, port)),
        );
    }
    if sockets.is_empty() {
        return Ok(Vec::new());
    }

    let listens = |process: &&Process| {
        // A process can exit at any time.
        let files = host.fs.entries(format!("/proc/{}/fd", process.id));
        let mut files = files.into_iter().flatten();
        files.any(|file| {
            host.fs
                .read_link(file)
                .is_ok_and(|to| sockets.contains(&to))
        })
    };
    Ok(processes.iter().copied().filter(listens).collect())
}

/// Returns the link target of the socket in a line of `/proc/net/tcp`, if it listens on `port`.
fn listening_socket(line: &str, port: u16) -> Option<PathBuf> {
    let fields: Vec<_> = line.split_ascii_whitespace().collect();
    let [_, address, _, LISTEN, _, _, _, _, _, inode, ..] = fields[..] else {
        return None;
    };
    let (_, own_port) = address.rsplit_once(':')?;
    (u16::from_str_radix(own_port, 16) == Ok(port)).then(|| format!("socket:[{inode}]").into())
}
