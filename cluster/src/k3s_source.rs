//! Source of the k3s binary: the same in cluster.yaml, on the command line and on the wire.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::K3sVersion;

/// Source of the k3s binary.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum K3sSource {
    /// The binary is on the host already.
    #[default]
    Host,
    /// A file on the host that is sent there for this, and removed when it has been installed.
    Sent {
        /// Path on the host; it need not be there when the right k3s is installed, nor for a dry
        /// run.
        path: PathBuf,
        /// SHA-256 in hexadecimal.
        sha256: String,
        /// Size in bytes.
        size: u64,
    },
    /// A release that the host downloads, from a mirror laid out like k3s's own releases:
    /// `MIRROR/VERSION/k3s` beside `sha256sum-ARCH.txt`.
    Release {
        /// Release, such as `v1.31.2+k3s1`.
        version: K3sVersion,
        /// URL without a slash at its end; None = k3s's own releases.
        mirror: Option<String>,
    },
    /// A file on the machine where this smartup runs. Its path means nothing elsewhere, so it is
    /// never on the wire: another host gets it as [`K3sSource::Sent`].
    #[serde(skip)]
    File(PathBuf),
}
