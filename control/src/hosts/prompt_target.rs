//! The descriptions of a target that confirmation prompts show.

use std::path::Path;

use crate::config::input::display_name;
use crate::hosts::remote::RemoteHosts;

/// Returns the target description for a confirmation prompt about the cluster in the config `file`,
/// in the form `the cluster in PATH`.
pub fn config(file: &Path) -> String {
    let name = match std::path::absolute(file) {
        Ok(absolute) if file != Path::new("-") => absolute.display().to_string(),
        _ => display_name(file),
    };
    format!("the cluster in {name}")
}

/// Returns the target description for the confirmation prompt of a command that changes the hosts
/// of `remote`, or only this host if `remote` is `None`.
pub fn hosts(remote: Option<&RemoteHosts>) -> String {
    let Some(remote) = remote else {
        let system = rustix::system::uname();
        return format!("this host ({})", system.nodename().to_string_lossy());
    };
    config(&remote.file)
}

/// Returns the target description for the confirmation prompt of a command that changes a whole
/// cluster. If `remote` is `None`, the target is the cluster of this host.
pub fn cluster(remote: Option<&RemoteHosts>) -> String {
    match remote {
        Some(remote) => config(&remote.file),
        None => format!("the cluster of {}", hosts(None)),
    }
}
