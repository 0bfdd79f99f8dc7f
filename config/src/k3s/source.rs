//! The source of the k3s binary. cluster.yaml, the command line and the host protocol share this
//! type.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ReleaseReference;

/// The source from which a host gets the k3s binary: the existing installation, an upload, a
/// release download or a local file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum K3sSource {
    /// The k3s binary is already installed on the host.
    #[default]
    Host,
    /// A k3s binary that smartup uploads to the host, and deletes after the installation.
    Sent {
        /// The path of the uploaded binary on the host. The file does not have to exist if the
        /// desired k3s version is already installed, or in a dry run.
        path: PathBuf,
        /// The SHA-256 checksum of the uploaded k3s binary, in hexadecimal.
        sha256: String,
        /// The size of the uploaded k3s binary, in bytes.
        size: u64,
    },
    /// A k3s release that the host downloads. A mirror has the layout of the official releases:
    /// `MIRROR/VERSION/k3s` and `sha256sum-ARCH.txt` in the same directory.
    Release {
        /// The k3s release that the host downloads, for example `v1.31.2+k3s1`.
        version: ReleaseReference,
        /// The base URL of the mirror, without a trailing slash. `None` selects the official k3s
        /// releases.
        mirror: Option<String>,
    },
    /// A k3s binary on the machine that runs this smartup process. This variant is never
    /// serialized, because the path is only valid locally. Remote hosts receive the binary as
    /// [`K3sSource::Sent`].
    #[serde(skip)]
    File(PathBuf),
}
