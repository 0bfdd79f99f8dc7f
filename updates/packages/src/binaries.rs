//! Finds the binaries of package managers and related tools.

use std::path::Path;

use system::Machine;

const DIRECTORIES: [&str; 4] = ["/usr/bin", "/usr/sbin", "/bin", "/usr/local/bin"];

/// Returns true if the named binary exists on the host. A symbolic link counts without its target.
pub(crate) fn has_binary(host: &Machine, binary: &str) -> bool {
    DIRECTORIES.iter().any(|directory| {
        host.fs
            .symlink_metadata(Path::new(directory).join(binary))
            .is_ok()
    })
}
