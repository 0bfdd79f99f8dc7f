//! Files on their way to a host: streamed, verified there by their hash, put in place in one step.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use engine::{Context as _, Error, Host, Result};
use tokio::io::AsyncReadExt as _;
use tokio::io::AsyncWriteExt as _;

use crate::printable::printable;
use crate::ssh::{CommandExit, SshConnection};

/// The directory for uploaded files on the host.
const UPLOAD_DIR: &str = Host::PROGRAMS;

/// Exit code of the upload when the bytes that arrived are not those that were sent.
const DAMAGED: u32 = 90;

/// Kind of a file that is sent to a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// The program that works there.
    Smartup,
    /// k3s's binary.
    K3s,
    /// A snapshot of etcd.
    Snapshot,
    /// An archive of container images.
    Images,
}

impl FileKind {
    /// Name of the kind, with which its name on the host begins.
    pub fn name(self) -> &'static str {
        match self {
            Self::Smartup => "smartup",
            Self::K3s => "k3s",
            Self::Snapshot => "snapshot",
            Self::Images => "images",
        }
    }

    /// True if a host needs no other file of this kind beside it.
    fn is_alone(self) -> bool {
        self != Self::Images
    }
}

/// A file of ours, and what tells it apart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalFile {
    /// Kind of the file.
    pub kind: FileKind,
    /// Path of the file here.
    pub path: PathBuf,
    /// SHA-256 in hexadecimal.
    pub sha256: String,
    /// Size in bytes.
    pub size: u64,
}

impl LocalFile {
    /// Reads it through once.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn read(path: &Path, kind: FileKind) -> Result<Self> {
        let what = format!("cannot read {}", path.display());
        let size = fs::metadata(path).context(&what)?.len();
        Ok(Self {
            kind,
            path: path.to_owned(),
            sha256: engine::hash(path).context(&what)?,
            size,
        })
    }

    /// Path on a host: its name there says what is in it, so it is sent once.
    pub fn remote_path(&self) -> String {
        format!("{UPLOAD_DIR}/{}-{}", self.kind.name(), self.sha256)
    }
}

/// smartup itself, for each kind of processor that is known of, by the name that `uname -m` gives
/// it.
#[derive(Debug, Clone)]
pub struct ProgramSet {
    own: String,
    by_arch: BTreeMap<String, LocalFile>,
    /// Places where others could have put the program for a processor, which is not used therefore.
    distrusted: BTreeMap<String, PathBuf>,
}

impl ProgramSet {
    /// The running program, those named `smartup-ARCH` beside it, and those that the user gives,
    /// which count more.
    ///
    /// # Errors
    /// When one cannot be read.
    pub fn find(given: &[(String, PathBuf)]) -> Result<Self> {
        let exe =
            std::env::current_exe().context("cannot determine the path of the smartup binary")?;
        Self::find_beside(&exe, given)
    }

    fn find_beside(exe: &Path, given: &[(String, PathBuf)]) -> Result<Self> {
        let own = std::env::consts::ARCH.to_owned();
        let mut by_arch = BTreeMap::from([(own.clone(), read_program(exe)?)]);
        let mut distrusted = BTreeMap::new();
        for arch in ["x86_64", "aarch64"] {
            let beside = exe.with_file_name(format!("smartup-{arch}"));
            if arch == own || !beside.is_file() {
                continue;
            }
            let place = place_of_others(&beside, exe)
                .context(format!("cannot check the owner of {}", beside.display()))?;
            match place {
                Some(place) => drop(distrusted.insert(arch.to_owned(), place)),
                None => drop(by_arch.insert(arch.to_owned(), read_program(&beside)?)),
            }
        }
        for (arch, path) in given {
            by_arch.insert(arch.clone(), read_program(path)?);
        }
        Ok(Self {
            own,
            by_arch,
            distrusted,
        })
    }

    /// The one for hosts like this one, which most are.
    pub fn first_guess(&self) -> Option<&LocalFile> {
        self.by_arch.get(&self.own)
    }

    /// The one for a processor.
    ///
    /// # Errors
    /// When there is none, or others could have put it there.
    pub fn for_arch(&self, arch: &str) -> Result<&LocalFile> {
        if let Some(program) = self.by_arch.get(arch) {
            return Ok(program);
        }
        if let Some(place) = self.distrusted.get(arch) {
            return Err(Error::refused(format!(
                "cannot run smartup-{arch} as root on the host: {} is writable by other users",
                place.display()
            ))
            .hint(format!(
                "run `chmod go-w` on the writable path, and give the path the same owner as the \
                 smartup binary. Alternatively, select another binary with --binary {arch}=PATH"
            )));
        }
        Err(Error::invalid(format!(
            "the host has the CPU architecture {arch}, but this smartup binary is built for {}",
            self.own
        ))
        .hint(format!(
            "save the {arch} build as smartup-{arch} next to this binary, or pass --binary \
             {arch}=PATH"
        )))
    }
}

/// Reads size and checksum of a smartup program that is to be sent.
fn read_program(path: &Path) -> Result<LocalFile> {
    LocalFile::read(path, FileKind::Smartup)
}

/// The place, if there is one, where somebody else than root and the owner of `exe` could have
/// written `program`.
fn place_of_others(program: &Path, exe: &Path) -> std::io::Result<Option<PathBuf>> {
    let owner = fs::metadata(exe)?.uid();
    let real = fs::canonicalize(program)?;
    for place in [program, &real]
        .into_iter()
        .flat_map(|p| p.ancestors().take(2))
    {
        let meta = fs::symlink_metadata(place)?;
        // in a folder like /tmp nobody touches another's files; and a link has no mode
        let is_protected = meta.is_symlink() || (meta.is_dir() && meta.mode() & 0o1000 != 0);
        if ![0, owner].contains(&meta.uid()) || (meta.mode() & 0o022 != 0 && !is_protected) {
            return Ok(Some(place.to_owned()));
        }
    }
    Ok(None)
}

/// Sends a file, mode 0755; a smartup or k3s takes the place of the one that was sent before.
/// `progress` is told each further percent.
///
/// # Errors
/// When it cannot be read, sent or written, or arrives damaged.
pub async fn upload_file(
    connection: &SshConnection,
    file: &LocalFile,
    progress: impl Fn(u64),
) -> Result<()> {
    let what = format!("cannot upload {}", file.path.display());
    let target = file.remote_path();
    let older = if file.kind.is_alone() {
        format!(
            "; for f in {UPLOAD_DIR}/{}-*; do test \"$f\" = {target} || rm -f \"$f\"; done",
            file.kind.name()
        )
    } else {
        String::new()
    };
    // what arrived in part is removed: its sum is not the right one. Where nobody was there to do
    // so (no power, or a connection whose end was not heard), the next upload does; one that is
    // under way is never silent for more than a minute
    let script = format!(
        "set -e; umask 077; mkdir -p {UPLOAD_DIR}; \
         find {UPLOAD_DIR} -name \".part.*\" -mmin +1 -exec rm -f {{}} +; \
         t=$(mktemp {UPLOAD_DIR}/.part.XXXXXX); trap \"rm -f $t\" EXIT; cat > $t; \
         s=$(sha256sum < $t); test \"${{s%% *}}\" = {} || exit {DAMAGED}; \
         chmod 755 $t; sync $t; mv $t {target}{older}",
        file.sha256
    );
    let mut process = connection.exec_as_root(&format!("'{script}'")).await?;
    let copied = copy_file(file, &mut process, progress).await;
    let exit = process.wait().await;
    match exit {
        CommandExit::Code(0) => copied.context(&what),
        CommandExit::Code(DAMAGED) => Err(Error::failed(format!(
            "checksum mismatch after the upload of {}",
            file.path.display()
        ))
        .hint("run the command again")),
        CommandExit::Lost => Err(
            Error::failed(format!("{what}: the SSH connection was lost"))
                .hint("run the command again to restart the upload"),
        ),
        CommandExit::Code(_) | CommandExit::Signal(_) => {
            let error = Error::failed(format!("{what}: {}", printable(process.stderr().trim())));
            Err(error.hint(format!(
                "check that the host has free disk space and that {UPLOAD_DIR} is writable"
            )))
        }
    }
}

async fn copy_file(
    file: &LocalFile,
    process: &mut crate::ssh::RemoteProcess,
    progress: impl Fn(u64),
) -> std::io::Result<()> {
    let Some(stdin) = process.stdin.as_mut() else {
        return Ok(());
    };
    let mut source = tokio::fs::File::open(&file.path).await?;
    let (mut buffer, mut sent, mut said) = (vec![0; 1 << 16], 0_u64, None);
    loop {
        let n = source.read(&mut buffer).await?;
        if n == 0 {
            return stdin.shutdown().await;
        }
        stdin.write_all(&buffer[..n]).await?;
        sent = sent.saturating_add(u64::try_from(n).unwrap_or(0));
        let percent = sent.saturating_mul(100) / file.size.max(1);
        if said.replace(percent) != Some(percent) {
            progress(percent);
        }
    }
}

/// Takes away what [`upload_file`] put there, and the folders if nothing else is in them.
///
/// # Errors
/// When the host does not answer, or refuses.
pub async fn remove_upload(connection: &SshConnection, file: &LocalFile) -> Result<()> {
    let script = format!(
        "rm -f {}; rmdir {UPLOAD_DIR} /var/lib/smartup 2> /dev/null; true",
        file.remote_path()
    );
    let mut process = connection.exec_as_root(&format!("'{script}'")).await?;
    match process.wait().await {
        CommandExit::Code(0) => Ok(()),
        _ => Err(Error::failed(format!(
            "cannot remove {}: {}",
            file.remote_path(),
            printable(process.stderr().trim())
        ))),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_file_is_known_by_its_content() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("program");
        std::fs::write(&path, "abc").unwrap();
        let file = LocalFile::read(&path, FileKind::Smartup).unwrap();
        assert_eq!(file.size, 3);
        // FIPS 180-2, appendix B.1
        assert_eq!(
            file.remote_path(),
            "/var/lib/smartup/bin/smartup-ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
        assert!(LocalFile::read(&folder.path().join("none"), FileKind::K3s).is_err());
    }

    #[test]
    fn another_processor_needs_another_program() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("program");
        std::fs::write(&path, "abc").unwrap();
        let programs = ProgramSet::find(&[("riscv64".into(), path)]).unwrap();
        assert_eq!(programs.for_arch("riscv64").unwrap().size, 3);
        assert!(programs.first_guess().is_some());
        let e = programs.for_arch("s390x").unwrap_err();
        assert!(e.what.contains("s390x") && e.hint.unwrap().contains("--binary s390x=PATH"));
    }

    #[test]
    fn a_program_that_others_could_have_put_there_is_not_sent() {
        let folder = tempfile::tempdir().unwrap();
        let other = match std::env::consts::ARCH {
            "x86_64" => "aarch64",
            _ => "x86_64",
        };
        let (exe, beside) = (
            folder.path().join("smartup"),
            folder.path().join(format!("smartup-{other}")),
        );
        let mode = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        };
        for path in [&exe, &beside] {
            fs::write(path, "abc").unwrap();
            mode(path, 0o755);
        }
        let find = |given: &[_]| {
            let programs = ProgramSet::find_beside(&exe, given).unwrap();
            programs.for_arch(other).map(drop).map_err(|e| e.what)
        };
        find(&[]).unwrap();
        mode(&beside, 0o775);
        assert!(find(&[]).unwrap_err().contains("writable by other users"));
        find(&[(other.to_owned(), beside.clone())]).unwrap();
        mode(&beside, 0o755);
        mode(folder.path(), 0o777);
        assert!(find(&[]).unwrap_err().contains("writable by other users"));
        mode(folder.path(), 0o1777);
        find(&[]).unwrap();
    }
}
