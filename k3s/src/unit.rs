//! Units of k3s that packages ship.

use std::path::{Path, PathBuf};

use cluster::Role;
use engine::{Context as _, Host, Result};

use crate::K3sFlags;
use crate::paths;

/// A unit that a package ships: used as it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VendorUnit {
    /// Path of the unit.
    pub path: PathBuf,
    /// The flags on its command line.
    pub flags: K3sFlags,
}

/// The unit that a package ships for a role, if one does. smartup's own is in
/// `/etc/systemd/system`.
pub async fn find_vendor_unit(host: &Host, role: Role) -> Result<Option<VendorUnit>> {
    match host.systemd.unit_file(&paths::unit(role)).await? {
        Some(path) if !path.starts_with("/etc/systemd/system") => {
            let text = std::fs::read_to_string(&path)
                .context(format!("cannot read {}", path.display()))?;
            Ok(Some(VendorUnit {
                flags: exec_flags(&text),
                path,
            }))
        }
        _ => Ok(None),
    }
}

/// True if a unit in `/etc/systemd/system` is somebody else's.
pub fn is_foreign(host: &Host, path: &Path) -> bool {
    path.exists() && !host.journal.has_written(path)
}

/// The flags in a unit's `ExecStart`, continued lines joined, variables left out.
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
