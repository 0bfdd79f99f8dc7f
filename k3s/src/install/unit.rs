//! Detects k3s systemd units that are installed by a distribution package.

use std::path::{Path, PathBuf};

use config::Role;
use system::{Context as _, Host, Result};

use crate::paths;
use crate::{K3sFlags, K3sHost};

/// A k3s systemd unit from a package. smartup uses the unit without modification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VendorUnit {
    /// The path of the k3s unit file that the package installed.
    pub path: PathBuf,
    /// The k3s flags in the `ExecStart` command of the packaged unit.
    pub flags: K3sFlags,
}

/// Returns the packaged k3s unit for `role`, or `None` if no package provides the unit. Units in
/// `/etc/systemd/system` are ignored, because smartup installs its own unit there.
pub async fn find_vendor_unit(k3s: &K3sHost, role: Role) -> Result<Option<VendorUnit>> {
    match k3s.systemd.unit_file(&paths::unit(k3s, role)).await? {
        Some(path) if !path.starts_with("/etc/systemd/system") => {
            let text = k3s
                .fs
                .read_to_string(&path)
                .context(format!("cannot read {}", path.display()))?;
            Ok(Some(VendorUnit {
                flags: exec_flags(&text),
                path,
            }))
        }
        _ => Ok(None),
    }
}

/// Returns true if the unit file at `path` exists and was not written by smartup.
pub fn is_foreign(host: &Host, path: &Path) -> Result<bool> {
    Ok(host.fs.exists(path)? && !host.journal.has_written(path))
}

/// Returns the flags in the last `ExecStart` of a unit file. Continuation lines are joined, and
/// variables are omitted.
pub(crate) fn exec_flags(unit: &str) -> K3sFlags {
    let joined = unit.replace("\\\n", " ");
    let line = joined
        .lines()
        .rev()
        .find_map(|l| l.trim().strip_prefix("ExecStart="))
        .unwrap_or_default();
    let words: Vec<&str> = line
        .split_whitespace()
        .skip_while(|w| !w.starts_with("--"))
        .filter(|w| !w.starts_with('$'))
        .collect();
    K3sFlags::parse(&words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_a_vendors_flags() {
        let unit = "[Service]\nEnvironmentFile=-/etc/k3s/k3s-server.env\nExecStart=/usr/bin/k3s server \\\n  --https-listen-port 9443 --docker \\\n  $K3S_EXTRA_FLAGS\n";
        assert_eq!(
            exec_flags(unit).to_string(),
            "--https-listen-port=9443 --docker"
        );
        assert_eq!(
            exec_flags("[Service]\nExecStart=/usr/local/bin/k3s server $K3S_EXTRA_FLAGS\n")
                .to_string(),
            ""
        );
    }
}
