//! Installs the running binary at the path from which all systemd units run smartup.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use system::{Context as _, Host, Machine, Result, Step, StepState, install_binary};
use templates::daemon::UNIT;

/// The path of the binary for the node daemon, the handover and the scheduled backups. The name
/// `smartup` would hide the user's own binary in root's `PATH`.
pub(crate) const BINARY_PATH: &str = "/usr/local/sbin/smartup-node";

/// A step that installs the running binary as [`BINARY_PATH`]. Only the node daemon then needs a
/// restart, because the other units start a new process for each task.
pub(crate) struct BinaryStep {
    own: PathBuf,
}

impl BinaryStep {
    /// Creates the step for the running binary.
    ///
    /// # Errors
    /// Fails if the path of the running binary is unknown.
    pub(crate) fn new(machine: &Machine) -> Result<Self> {
        let own = machine
            .current_exe()
            .context("cannot determine the path of the smartup binary")?;
        Ok(Self { own })
    }
}

#[async_trait(?Send)]
impl Step for BinaryStep {
    fn affected_unit(&self) -> Option<&str> {
        Some(UNIT)
    }

    fn name(&self) -> String {
        "smartup binary".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let installed = Path::new(BINARY_PATH);
        let is_same = is_same_file(host, &self.own, installed)
            || has_stamp_of(host, &self.own, installed)
            || host.fs.same_content(&self.own, installed)?;
        Ok(if is_same {
            StepState::InSync
        } else {
            StepState::drifted(format!("install smartup as {BINARY_PATH}"))
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let installed = Path::new(BINARY_PATH);
        let error_context = format!("cannot install {BINARY_PATH}");
        let source = host.fs.metadata(&self.own).context(&error_context)?;
        install_binary(host, &self.own, installed, UNIT).await?;

        if is_same_file(host, &self.own, installed) {
            return Ok(());
        }
        stamp_copy(host, &source, installed).context(error_context)
    }
}

/// Returns true if both paths are known to be hard links to one file.
fn is_same_file(machine: &Machine, a: &Path, b: &Path) -> bool {
    let (Ok(a), Ok(b)) = (machine.fs.metadata(a), machine.fs.metadata(b)) else {
        return false;
    };
    (a.dev(), a.ino()) == (b.dev(), b.ino())
}

/// Sets the mtime of the copy to the ctime of the source, so that the files can be compared without
/// reading the contents. rsync uses the mtime of the source, but all reproducible builds have the
/// same mtime.
fn stamp_copy(machine: &Machine, source: &Metadata, copy: &Path) -> io::Result<()> {
    change_time(source).map_or(Ok(()), |time| machine.fs.open(copy)?.set_modified(time))
}

/// Returns true if neither the source binary nor its copy has been written or replaced since
/// [`stamp_copy`], based on their sizes and timestamps.
fn has_stamp_of(machine: &Machine, source: &Path, copy: &Path) -> bool {
    let (Ok(source), Ok(copy)) = (machine.fs.metadata(source), machine.fs.metadata(copy)) else {
        return false;
    };
    source.len() == copy.len()
        && change_time(&source).is_some_and(|time| copy.modified().ok() == Some(time))
}

/// Returns the ctime of a file. Returns `None` if the ctime is a whole second, because the file
/// system of an image reports such synthetic values.
fn change_time(file: &Metadata) -> Option<SystemTime> {
    let nanos = u32::try_from(file.ctime_nsec()).ok().filter(|n| *n != 0)?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::new(file.ctime().try_into().ok()?, nanos))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Rewrites `file` until the coarse kernel clock has advanced past the ctime of `stamp`.
    fn write_after(stamp: &Metadata, file: &Path, content: &str) {
        let stamp = change_time(stamp).unwrap();
        fs::write(file, content).unwrap();
        while change_time(&fs::metadata(file).unwrap()) == Some(stamp) {
            fs::write(file, content).unwrap();
        }
    }

    #[test]
    fn a_stamp_holds_until_one_of_the_files_is_written() {
        let machine = Machine::local();
        let directory = tempfile::tempdir().unwrap();
        let [source, copy] = ["source", "copy"].map(|name| directory.path().join(name));
        for written in [&source, &copy] {
            fs::write(&source, "one").unwrap();
            let stamp = fs::metadata(&source).unwrap();
            write_after(&stamp, &copy, "one");
            assert!(!has_stamp_of(&machine, &source, &copy));
            stamp_copy(&machine, &stamp, &copy).unwrap();
            assert!(has_stamp_of(&machine, &source, &copy));
            write_after(&stamp, written, "two");
            assert!(!has_stamp_of(&machine, &source, &copy));
        }
    }
}
