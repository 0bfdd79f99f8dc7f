//! The files on the workstation that smartup copies to hosts, such as its own Linux binaries.

#![expect(
    clippy::disallowed_methods,
    reason = "the files are not on a host that smartup changes"
)]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use crate::{Context as _, Error, Host, Machine, Result};

const UPLOAD_DIR: &str = Host::BIN_DIR;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    Smartup,
    K3s,
    Snapshot,
    Images,
}

impl FileKind {
    /// Returns the name of the file kind, which is also the prefix of the file name on the host.
    pub fn name(self) -> &'static str {
        match self {
            Self::Smartup => "smartup",
            Self::K3s => "k3s",
            Self::Snapshot => "snapshot",
            Self::Images => "images",
        }
    }

    /// Returns true if an upload replaces all earlier files of the same kind on the host.
    pub fn replaces_older(self) -> bool {
        self != Self::Images
    }
}

/// A local file to upload, identified by checksum and size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalFile {
    /// The kind of the file to upload: the smartup binary, the k3s binary, an etcd snapshot or an
    /// image archive.
    pub kind: FileKind,
    pub path: PathBuf,
    /// The SHA-256 checksum of the file to upload, in hexadecimal.
    pub sha256: String,
    /// The size of the file to upload, in bytes.
    pub size: u64,
}

impl LocalFile {
    /// Reads the file at `path` to determine the size and the checksum.
    ///
    /// # Errors
    /// Fails if the file cannot be read. Also fails for a device or a pipe, which may never end.
    pub fn read(path: &Path, kind: FileKind) -> Result<Self> {
        let context = format!("cannot read {}", path.display());
        let metadata = fs::metadata(path).context(&context)?;
        if !metadata.is_file() {
            return Err(Error::invalid(format!("{context}: not a regular file")));
        }

        let size = metadata.len();
        Ok(Self {
            kind,
            path: path.to_owned(),
            sha256: crate::FileSystem::local().hash(path).context(&context)?,
            size,
        })
    }

    /// Copies the file to [`Self::remote_path`] on a machine that needs no SSH.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub fn copy_to(&self, machine: &Machine) -> Result<()> {
        let copy =
            |to: &mut fs::File| std::io::copy(&mut fs::File::open(&self.path)?, to).map(drop);
        let created = machine.fs.create_private_dir_all(UPLOAD_DIR);
        let copied =
            created.and_then(|()| machine.fs.replace_file(self.remote_path(), 0o755, copy));
        copied.context(format!("cannot upload {}", self.path.display()))
    }

    /// Returns the path of the file on a host. The file name contains the checksum, so the same
    /// content is uploaded only once.
    pub fn remote_path(&self) -> String {
        format!("{UPLOAD_DIR}/{}-{}", self.kind.name(), self.sha256)
    }
}

/// The system for which a smartup binary is built.
#[derive(Debug, Clone, Copy)]
struct Platform {
    is_linux: bool,
    /// The CPU architecture, as `uname -m` prints it on Linux.
    arch: &'static str,
}

impl Platform {
    const CURRENT: Self = Self {
        is_linux: crate::platform::IS_LINUX,
        arch: std::env::consts::ARCH,
    };

    /// Returns the default path of the Linux binary for each CPU architecture. `exe` is the running
    /// binary, which is included only if it is a Linux binary. The files might not exist.
    fn linux_binaries(self, exe: &Path) -> BTreeMap<&'static str, PathBuf> {
        let siblings =
            ["x86_64", "aarch64"].map(|arch| (arch, exe.with_file_name(format!("smartup-{arch}"))));
        let mut paths = BTreeMap::from(siblings);
        if self.is_linux {
            paths.insert(self.arch, exe.to_owned());
        }
        paths
    }
}

/// The available Linux binaries of smartup, keyed by the CPU architecture that `uname -m` prints.
#[derive(Debug, Clone)]
pub struct BinarySet {
    local: Platform,
    by_arch: BTreeMap<String, LocalFile>,
    /// The CPU architectures whose binary is not used, each with the path through which another
    /// user could have replaced the binary.
    distrusted: BTreeMap<String, PathBuf>,
}

impl BinarySet {
    /// Collects the running binary, the `smartup-ARCH` files in the same directory, and the
    /// binaries in `overrides`, which take precedence. The macOS client does not include itself.
    ///
    /// # Errors
    /// Fails if a binary cannot be read. The macOS client also fails if no Linux binary is
    /// available, or if a file is not a Linux binary.
    pub fn find(overrides: &[(String, PathBuf)]) -> Result<Self> {
        let context = "cannot determine the path of the smartup binary";
        let mut exe = std::env::current_exe().context(context)?;
        if !Platform::CURRENT.is_linux {
            // Unlike Linux, macOS reports the symlink through which the binary was started.
            exe = fs::canonicalize(exe).context(context)?;
        }
        Self::find_next_to(&exe, Platform::CURRENT, overrides)
    }

    fn find_next_to(exe: &Path, local: Platform, overrides: &[(String, PathBuf)]) -> Result<Self> {
        let mut by_arch = BTreeMap::new();
        let mut distrusted = BTreeMap::new();

        for (arch, path) in local.linux_binaries(exe) {
            let unsafe_path = if path == exe {
                None
            } else if path.is_file() {
                untrusted_path(&path, exe)
                    .context(format!("cannot check the owner of {}", path.display()))?
            } else {
                continue;
            };
            match unsafe_path {
                Some(unsafe_path) => drop(distrusted.insert(arch.to_owned(), unsafe_path)),
                None => drop(by_arch.insert(arch.to_owned(), read_binary(&path)?)),
            }
        }

        for (arch, path) in overrides {
            by_arch.insert(arch.clone(), read_binary(path)?);
        }

        let binaries = Self {
            local,
            by_arch,
            distrusted,
        };
        if binaries.by_arch.is_empty() {
            return Err(binaries.unavailable(local.arch));
        }
        if !local.is_linux {
            for binary in binaries.by_arch.values() {
                require_elf(&binary.path)?;
            }
        }

        Ok(binaries)
    }

    /// Returns the binary to try on a host whose CPU architecture is not known yet. Most hosts are
    /// expected to share the local CPU architecture.
    pub fn first_guess(&self) -> Option<&LocalFile> {
        self.by_arch
            .get(self.local.arch)
            .or_else(|| self.by_arch.values().next())
    }

    /// Returns the binary for the CPU architecture `arch`.
    ///
    /// # Errors
    /// Fails if no such binary is available, or if another user could have replaced the binary.
    pub fn for_arch(&self, arch: &str) -> Result<&LocalFile> {
        self.by_arch.get(arch).ok_or_else(|| self.unavailable(arch))
    }

    /// Returns the error for a CPU architecture without a usable binary.
    fn unavailable(&self, arch: &str) -> Error {
        if let Some(unsafe_path) = self.distrusted.get(arch) {
            return Error::refused(format!(
                "cannot run smartup-{arch} as root on the host: {} is writable by other users",
                unsafe_path.display()
            ))
            .hint(format!(
                "run `chmod go-w` on the writable path, and give the path the same owner as the \
                 smartup binary. Alternatively, select another binary with --binary {arch}=PATH"
            ));
        }
        if !self.local.is_linux {
            return Error::invalid(format!(
                "cannot find the Linux binary smartup-{arch} next to the macOS client"
            ))
            .hint(
                "keep smartup, smartup-x86_64 and smartup-aarch64 from the macOS archive in the \
                 same directory",
            );
        }
        Error::invalid(format!(
            "the host has the CPU architecture {arch}, but this smartup binary is built for {}",
            self.local.arch
        ))
        .hint(format!(
            "save the {arch} build as smartup-{arch} next to this binary, or pass --binary \
             {arch}=PATH"
        ))
    }
}

/// Fails unless the file at `path` starts with the ELF magic number (elf(5)). This check keeps the
/// macOS client from uploading a copy of itself.
fn require_elf(path: &Path) -> Result<()> {
    let mut magic = [0; 4];
    fs::File::open(path)
        .and_then(|file| file.read_exact_at(&mut magic, 0))
        .context(format!("cannot read {}", path.display()))?;
    if magic == *b"\x7fELF" {
        return Ok(());
    }
    Err(
        Error::invalid(format!("{} is not a Linux binary", path.display()))
            .hint("use smartup-x86_64 and smartup-aarch64 from the macOS archive"),
    )
}

fn read_binary(path: &Path) -> Result<LocalFile> {
    LocalFile::read(path, FileKind::Smartup)
}

/// Returns a path through which a user other than root and the owner of `exe` could have written
/// `binary`. Returns `None` if no such path exists.
fn untrusted_path(binary: &Path, exe: &Path) -> std::io::Result<Option<PathBuf>> {
    let owner = fs::metadata(exe)?.uid();
    let real = fs::canonicalize(binary)?;

    for candidate in [binary, &real]
        .into_iter()
        .flat_map(|p| p.ancestors().take(2))
    {
        let meta = fs::symlink_metadata(candidate)?;
        // The sticky bit, as on /tmp, protects files from other users. The mode of a symlink has no
        // effect.
        let is_protected = meta.is_symlink() || (meta.is_dir() && meta.mode() & 0o1000 != 0);
        if ![0, owner].contains(&meta.uid()) || (meta.mode() & 0o022 != 0 && !is_protected) {
            return Ok(Some(candidate.to_owned()));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_remote_path_contains_the_checksum() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("binary");
        std::fs::write(&path, "abc").unwrap();
        let file = LocalFile::read(&path, FileKind::Smartup).unwrap();
        assert_eq!(file.size, 3);
        // The expected checksum is the test vector from FIPS 180-2, appendix B.1.
        assert_eq!(
            file.remote_path(),
            "/var/lib/smartup/bin/smartup-ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
        assert!(LocalFile::read(&directory.path().join("none"), FileKind::K3s).is_err());
    }

    #[test]
    fn selects_the_binary_by_cpu_architecture() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("binary");
        std::fs::write(&path, "abc").unwrap();
        let binaries = BinarySet::find(&[("riscv64".into(), path)]).unwrap();
        assert_eq!(binaries.for_arch("riscv64").unwrap().size, 3);
        assert!(binaries.first_guess().is_some());
        let e = binaries.for_arch("s390x").unwrap_err();
        assert!(e.message.contains("s390x") && e.hint.unwrap().contains("--binary s390x=PATH"));
    }

    const MACOS: Platform = Platform {
        is_linux: false,
        arch: "aarch64",
    };

    #[test]
    fn only_a_linux_binary_selects_itself() {
        for (is_linux, arch, for_x86_64, for_aarch64) in [
            (true, "x86_64", "/a/smartup", "/a/smartup-aarch64"),
            (true, "aarch64", "/a/smartup-x86_64", "/a/smartup"),
            (false, "aarch64", "/a/smartup-x86_64", "/a/smartup-aarch64"),
        ] {
            let paths = Platform { is_linux, arch }.linux_binaries(Path::new("/a/smartup"));
            let expected = BTreeMap::from([
                ("x86_64", PathBuf::from(for_x86_64)),
                ("aarch64", PathBuf::from(for_aarch64)),
            ]);
            assert_eq!(paths, expected, "{is_linux} {arch}");
        }
    }

    #[test]
    fn the_macos_client_requires_linux_binaries() {
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let write = |name: &str, content: &str| {
            let path = directory.path().join(name);
            fs::write(&path, content).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
            path
        };
        let exe = write("smartup", "Mach-O");
        let find =
            |overrides: &[(String, PathBuf)]| BinarySet::find_next_to(&exe, MACOS, overrides);
        let missing = "cannot find the Linux binary smartup-aarch64 next to the macOS client";
        assert_eq!(find(&[]).unwrap_err().message, missing);

        let x86_64 = write("smartup-x86_64", "\x7fELF");
        let binaries = find(&[]).unwrap();
        assert_eq!(binaries.first_guess().unwrap().path, x86_64);
        assert_eq!(binaries.for_arch("aarch64").unwrap_err().message, missing);

        let aarch64 = write("smartup-aarch64", "\x7fELF");
        let binaries = find(&[]).unwrap();
        assert_eq!(binaries.for_arch("aarch64").unwrap().path, aarch64);

        let error = find(&[("aarch64".to_owned(), exe.clone())]).unwrap_err();
        assert!(error.message.ends_with("is not a Linux binary"), "{error}");
    }

    #[test]
    fn rejects_a_binary_that_other_users_can_write() {
        let directory = tempfile::tempdir().unwrap();
        let other = match std::env::consts::ARCH {
            "x86_64" => "aarch64",
            _ => "x86_64",
        };
        let (exe, sibling) = (
            directory.path().join("smartup"),
            directory.path().join(format!("smartup-{other}")),
        );
        let mode = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        };
        for path in [&exe, &sibling] {
            fs::write(path, "abc").unwrap();
            mode(path, 0o755);
        }
        mode(directory.path(), 0o755);
        let find = |overrides: &[_]| {
            let binaries = BinarySet::find_next_to(&exe, Platform::CURRENT, overrides).unwrap();
            binaries.for_arch(other).map(drop).map_err(|e| e.message)
        };
        find(&[]).unwrap();
        mode(&sibling, 0o775);
        assert!(find(&[]).unwrap_err().contains("writable by other users"));
        find(&[(other.to_owned(), sibling.clone())]).unwrap();
        mode(&sibling, 0o755);
        mode(directory.path(), 0o777);
        assert!(find(&[]).unwrap_err().contains("writable by other users"));
        mode(directory.path(), 0o1777);
        find(&[]).unwrap();
    }

    #[test]
    fn an_endless_file_is_not_hashed() {
        let error = LocalFile::read(Path::new("/dev/zero"), FileKind::K3s).unwrap_err();
        assert_eq!(error.kind.exit_code(), 2);
    }
}
