//! Container image archives that smartup uploads to hosts.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::InvalidInput;

/// The path of a container image archive, optionally compressed, in the format of `docker save` and
/// of the k3s releases.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageArchive {
    path: PathBuf,
    suffix: &'static str,
}

/// The file extensions by which k3s recognizes an image archive. k3s silently ignores other files
/// (wharfie, `pkg/tarfile`).
const SUFFIXES: [&str; 8] = [
    ".tar", ".tar.lz4", ".tar.bz2", ".tbz", ".tar.gz", ".tgz", ".tar.zst", ".tzst",
];

impl ImageArchive {
    /// Returns the path of the archive as the user specified it.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the file extension from which k3s derives the compression format, for example
    /// `.tar.zst`.
    pub fn suffix(&self) -> &'static str {
        self.suffix
    }
}

impl FromStr for ImageArchive {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        match SUFFIXES
            .into_iter()
            .find(|suffix| s.to_ascii_lowercase().ends_with(suffix))
        {
            Some(suffix) => Ok(Self {
                path: s.into(),
                suffix,
            }),
            None => Err(InvalidInput::new(
                "image archive",
                s,
                format!(
                    "the file name must end with an extension that k3s imports: {}",
                    SUFFIXES.join(", ")
                ),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_extension_identifies_the_compression_format() {
        for (path, suffix) in [
            ("./k3s-airgap-images-amd64.tar.zst", ".tar.zst"),
            ("a.tar", ".tar"),
            ("~/b.TGZ", ".tgz"),
        ] {
            let archive: ImageArchive = path.parse().unwrap();
            assert_eq!(
                (archive.path(), archive.suffix()),
                (Path::new(path), suffix)
            );
        }
        for bad in ["", "images", "images.txt", "images.zst", "tar"] {
            assert!(bad.parse::<ImageArchive>().is_err(), "{bad}");
        }
    }
}
