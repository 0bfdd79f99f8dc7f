//! The descriptions of a target that confirmation prompts show.

use std::path::Path;

use crate::config::input::display_name;
use crate::hosts::set::HostSet;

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
/// of `set`.
pub fn hosts(set: &dyn HostSet) -> String {
    set.config()
        .map_or_else(this_host, |remote| config(&remote.file))
}

/// Returns the target description for the confirmation prompt of a command that changes a whole
/// cluster. In a local run, the target is the cluster of this host.
pub fn cluster(set: &dyn HostSet) -> String {
    match set.config() {
        Some(remote) => config(&remote.file),
        None => local_cluster(),
    }
}

pub fn local_cluster() -> String {
    format!("the cluster of {}", this_host())
}

pub fn this_host() -> String {
    let system = rustix::system::uname();
    format!("this host ({})", system.nodename().to_string_lossy())
}
