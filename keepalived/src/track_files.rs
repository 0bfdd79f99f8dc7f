//! The track files in which a server reports the health of its API server to keepalived.

use std::path::{Path, PathBuf};

use system::Machine;

use crate::paths;

/// The health of the local API server, as keepalived sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApiHealth {
    /// The local API server is ready, so this server can hold the VIP with its normal VRRP
    /// priority.
    Healthy,
    /// The API server is not ready. The server keeps the VIP unless another server also holds the
    /// VIP, which is the case when a network partition heals.
    Unready,
    /// The local API server is unhealthy, so this server releases the VIP.
    Unhealthy,
}

/// The paths of the two keepalived track files that encode a [`ApiHealth`]. Each file contains 0
/// or 1.
#[derive(Debug, Clone)]
pub struct TrackFiles {
    /// The track file that makes keepalived lower the VRRP priority to 1 while the file contains 1.
    pub unready: PathBuf,
    /// The track file that puts keepalived into the FAULT state while the file contains 1.
    pub unhealthy: PathBuf,
}

impl Default for TrackFiles {
    /// Returns the files that the installed `keepalived.conf` tracks.
    fn default() -> Self {
        Self {
            unready: paths::UNREADY.into(),
            unhealthy: paths::UNHEALTHY.into(),
        }
    }
}

impl TrackFiles {
    /// Returns track files in another directory, for validation and for tests.
    pub fn in_directory(directory: &Path) -> Self {
        Self {
            unready: directory.join("api-unready"),
            unhealthy: directory.join("api-unhealthy"),
        }
    }

    /// Returns each file with the text that encodes `health`. Write the files in the returned
    /// order, so that a recovering server regains its priority before the next election.
    pub fn contents(&self, health: ApiHealth) -> [(&Path, &'static str); 2] {
        let text = |is_set| if is_set { "1\n" } else { "0\n" };
        [
            (&self.unready, text(health != ApiHealth::Healthy)),
            (&self.unhealthy, text(health == ApiHealth::Unhealthy)),
        ]
    }

    /// Reads the health of the local API server from the track files. Like keepalived,
    /// treats an empty or missing file as 0.
    pub fn read(&self, machine: &Machine) -> ApiHealth {
        let is_set = |path| {
            machine
                .fs
                .read_to_string(path)
                .is_ok_and(|text| text.trim() == "1")
        };
        if is_set(&self.unhealthy) {
            ApiHealth::Unhealthy
        } else if is_set(&self.unready) {
            ApiHealth::Unready
        } else {
            ApiHealth::Healthy
        }
    }
}
