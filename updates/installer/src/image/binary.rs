//! Inspects the binary for the operator image. The ELF headers show the CPU architecture and
//! whether the binary is statically linked.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use system::{Context as _, Error, FileSystem, Host, Machine, Result};

/// A statically linked Linux binary, which can run in an otherwise empty image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaticBinary {
    /// The path of the binary for the operator image on the local file system.
    pub(super) path: PathBuf,
    /// The size of the binary for the operator image, in bytes.
    pub(super) size: u64,
    /// The SHA-256 of the binary for the operator image, in hexadecimal.
    pub(super) sha256: String,
    /// The CPU architecture as a Go name (`amd64` or `arm64`), which is the form that image formats
    /// use.
    pub(super) arch: &'static str,
}

impl StaticBinary {
    /// Inspects the running binary. A binary that smartup uploaded to this host has the SHA-256 in
    /// the file name, and is not hashed again.
    ///
    /// # Errors
    /// Fails if the path of the running binary is unknown, or for the same reasons as
    /// [`Self::read`].
    pub fn running_binary(machine: &Machine) -> Result<Self> {
        let path = machine
            .current_exe()
            .context("cannot determine the path of the smartup binary")?;
        let checksum = checksum_in_name(&path);
        let path = machine
            .fs
            .path_for_read(&path)
            .context(format!("cannot read {}", path.display()))?;

        match checksum {
            Some(checksum) => Self::of(&path, checksum),
            None => Self::read(&path),
        }
    }

    /// Reads the ELF headers of the binary at `path`, and computes the SHA-256 of the file.
    ///
    /// # Errors
    /// Returns `Refused` if the binary is dynamically linked. Fails if the file is unreadable or is
    /// not a Linux binary for a supported CPU architecture.
    pub fn read(path: &Path) -> Result<Self> {
        Self::of(
            path,
            FileSystem::local()
                .hash(path)
                .context(format!("cannot read {}", path.display()))?,
        )
    }

    fn of(path: &Path, sha256: String) -> Result<Self> {
        let error_context = format!("cannot read {}", path.display());
        let mut file = File::open(path).context(&error_context)?;
        let size = file.metadata().context(&error_context)?.len();

        let arch = match read_link_kind(&mut file).context(error_context)? {
            LinkKind::Static(arch) => arch,
            LinkKind::Dynamic => {
                return Err(Error::refused(format!(
                    "cannot build the operator image: {} is dynamically linked",
                    path.display()
                ))
                .hint("use a release binary, or a binary from `cargo install`"));
            }
            LinkKind::Unknown => {
                return Err(Error::failed(format!(
                    "{} is not a Linux binary for x86_64 or aarch64",
                    path.display()
                )));
            }
        };

        Ok(Self {
            path: path.to_owned(),
            size,
            sha256,
            arch,
        })
    }
}

/// Returns the SHA-256 from the file name of a binary in [`Host::BIN_DIR`]. smartup verifies the
/// checksum before giving a file in that directory such a name.
fn checksum_in_name(path: &Path) -> Option<String> {
    let (_, checksum) = path.file_name()?.to_str()?.rsplit_once('-')?;
    let is_sha256 = checksum.len() == 64 && checksum.chars().all(|c| c.is_ascii_hexdigit());
    (is_sha256 && path.parent() == Some(Path::new(Host::BIN_DIR))).then(|| checksum.to_owned())
}

/// The link type of a binary, according to the ELF headers.
#[derive(Debug, PartialEq, Eq)]
enum LinkKind {
    /// A statically linked binary for the given CPU architecture.
    Static(&'static str),
    Dynamic,
    /// A file that is not an ELF binary for a supported CPU architecture.
    Unknown,
}

/// The type of the ELF segment that names the dynamic loader (elf(5)). A static-pie binary has no
/// such segment.
const PT_INTERP: u32 = 3;

/// Determines the link type from the headers of a 64-bit little-endian ELF file (elf(5)).
fn read_link_kind(file: &mut File) -> std::io::Result<LinkKind> {
    let mut header = [0; 64];
    match file.read_exact(&mut header) {
        Err(e) if e.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(LinkKind::Unknown),
        other => other?,
    }

    // The prefix consists of the ELF magic number, ELFCLASS64 and ELFDATA2LSB.
    let arch = match (header.starts_with(b"\x7fELF\x02\x01"), u16_at(&header, 18)) {
        (true, 62) => "amd64",
        (true, 183) => "arm64",
        _ => return Ok(LinkKind::Unknown),
    };

    let mut offset = [0; 8];
    offset.copy_from_slice(&header[32..40]);
    file.seek(SeekFrom::Start(u64::from_le_bytes(offset)))?;

    let mut segment = vec![0; usize::from(u16_at(&header, 54))];
    for _ in 0..u16_at(&header, 56) {
        file.read_exact(&mut segment)?;
        if segment.starts_with(&PT_INTERP.to_le_bytes()) {
            return Ok(LinkKind::Dynamic);
        }
    }

    Ok(LinkKind::Static(arch))
}

fn u16_at(bytes: &[u8; 64], offset: usize) -> u16 {
    u16::from_le_bytes([bytes[offset], bytes[offset + 1]])
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns the ELF headers of a binary that has segments of the given types.
    pub(crate) fn elf(machine: u16, segments: &[u32]) -> Vec<u8> {
        let mut bytes = vec![0; 64];
        bytes[..6].copy_from_slice(b"\x7fELF\x02\x01");
        bytes[18..20].copy_from_slice(&machine.to_le_bytes());
        bytes[32..40].copy_from_slice(&64_u64.to_le_bytes());
        bytes[54..56].copy_from_slice(&56_u16.to_le_bytes());
        bytes[56..58].copy_from_slice(&u16::try_from(segments.len()).unwrap().to_le_bytes());
        for kind in segments {
            let mut segment = vec![0; 56];
            segment[..4].copy_from_slice(&kind.to_le_bytes());
            bytes.extend(segment);
        }
        bytes
    }

    fn read(content: &[u8]) -> Result<StaticBinary> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), content).unwrap();
        StaticBinary::read(file.path())
    }

    #[test]
    fn only_a_static_binary_is_accepted() {
        // A static-pie binary has both PT_LOAD (1) and PT_DYNAMIC (2) segments.
        assert_eq!(read(&elf(62, &[1, 1, 2])).unwrap().arch, "amd64");
        assert_eq!(read(&elf(183, &[1])).unwrap().arch, "arm64");
        let e = read(&elf(62, &[6, PT_INTERP, 1])).unwrap_err();
        assert_eq!(e.kind, system::ErrorKind::Refused);
    }

    #[test]
    fn a_checksum_in_the_file_name_is_trusted_only_in_the_bin_dir() {
        let checksum = "0f".repeat(32);
        assert_eq!(
            checksum_in_name(&Path::new(Host::BIN_DIR).join(format!("smartup-{checksum}"))),
            Some(checksum.clone())
        );
        assert_eq!(
            checksum_in_name(&Path::new(Host::BIN_DIR).join("smartup-0f")),
            None
        );
        assert_eq!(
            checksum_in_name(Path::new(&format!("/root/smartup-{checksum}"))),
            None
        );
        assert_eq!(checksum_in_name(Path::new("/usr/local/bin/smartup")), None);
    }

    #[test]
    fn rejects_a_file_that_is_not_a_supported_binary() {
        for content in [
            b"#!/bin/sh\n".to_vec(),
            vec![0; 100],
            elf(8, &[1]),
            elf(62, &[1])[..40].to_vec(),
        ] {
            let e = read(&content).unwrap_err();
            assert!(e.message.ends_with("x86_64 or aarch64"), "{}", e.message);
        }
        assert!(
            read(&elf(62, &[1])[..80]).is_err(),
            "truncated headers must be rejected"
        );
    }

    #[test]
    fn the_shell_of_this_machine_is_dynamic() {
        assert!(
            StaticBinary::read(Path::new("/bin/sh"))
                .unwrap_err()
                .message
                .contains("dynamically linked")
        );
    }
}
