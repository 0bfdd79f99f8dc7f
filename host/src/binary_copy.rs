//! Copies the running binary to a fixed path for a systemd unit. The running binary can be in any
//! location.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use system::{Context as _, Host, Machine, Result, Step, StepState, install_file};

/// A step that copies the running binary to the path from which a systemd unit runs smartup.
pub struct BinaryCopyStep {
    /// The path of the running binary.
    own: PathBuf,
    /// The destination path to which the running smartup binary is copied.
    copy: &'static str,
    /// The systemd unit that runs the copy of the smartup binary.
    unit: &'static str,
}

impl BinaryCopyStep {
    /// Creates a step that copies the running binary to the path `copy` for the systemd unit
    /// `unit`.
    ///
    /// # Errors
    /// Fails if the path of the running binary is unknown.
    pub fn new(machine: &Machine, copy: &'static str, unit: &'static str) -> Result<Self> {
        let own = machine
            .current_exe()
            .context("cannot determine the path of the smartup binary")?;
        Ok(Self { own, copy, unit })
    }
}

#[async_trait(?Send)]
impl Step for BinaryCopyStep {
    fn affected_unit(&self) -> Option<&str> {
        Some(self.unit)
    }

    fn name(&self) -> String {
        format!("binary for {}", self.unit)
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let copy = Path::new(self.copy);
        let is_same =
            has_stamp_of(host, &self.own, copy) || host.fs.same_content(&self.own, copy)?;
        Ok(if is_same {
            StepState::InSync
        } else {
            StepState::drifted(format!("install smartup as {}", self.copy))
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let copy = Path::new(self.copy);
        let error_context = format!("cannot install {}", self.copy);
        let source = host.fs.metadata(&self.own).context(&error_context)?;
        install_file(host, &self.own, copy, 0o755, self.unit).await?;
        stamp_copy(host, &source, copy).context(error_context)
    }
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
