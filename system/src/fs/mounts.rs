//! The mount table of the host (`proc_pid_mountinfo(5)`).

use procfs_core::process::MountInfo;

use super::file_system::FileSystem;
use super::mount_escapes::unescape_mount_field;
use crate::{Context as _, Result};

/// An entry of the mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The canonical path of the mount point.
    pub point: String,
    /// The type of the file system, for example `ext4` or `fuse.sshfs`.
    pub fs_type: String,
    /// The device or share, or the name that the creator of a virtual file system has chosen.
    pub source: String,
    /// The directory of the file system that appears at the mount point. A bind mount can have another
    /// directory than `/`.
    pub root: String,
    /// True if the mount or its whole file system is read-only.
    pub is_read_only: bool,
}

impl Mount {
    const TABLE: &str = "/proc/self/mountinfo";

    fn parse(line: &str) -> Result<Self> {
        let info = MountInfo::from_line(line)
            .context(format_args!("cannot parse {line:?} in {}", Self::TABLE))?;

        Ok(Self {
            // procfs-core does not decode the escapes in this table. See
            // integration/findings/procfs-mount-point-keeps-escaped-space.sh.
            point: unescape_mount_field(&info.mount_point.to_string_lossy()),
            fs_type: info.fs_type,
            source: unescape_mount_field(&info.mount_source.unwrap_or_default()),
            root: unescape_mount_field(&info.root),
            is_read_only: info.mount_options.contains_key("ro")
                || info.super_options.contains_key("ro"),
        })
    }
}

impl FileSystem {
    /// Returns the mounts in the order of the mount table.
    ///
    /// # Errors
    /// Fails if the table is missing, cannot be read, is not UTF-8, or has a malformed line.
    pub fn mounts(&self) -> Result<Vec<Mount>> {
        let table = self
            .read_to_string(Mount::TABLE)
            .context(format_args!("cannot read {}", Mount::TABLE))?;
        table.lines().map(Mount::parse).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_the_escapes_in_a_mount_point() {
        for (field, point) in [
            (r"/my\040disk", "/my disk"),
            (r"/a\011b\012c", "/a\tb\nc"),
            (r"/a\134040b", r"/a\040b"),
            ("/no-break\u{a0}space", "/no-break\u{a0}space"),
        ] {
            let line = format!("2 1 8:2 / {field} rw - ext4 /dev/sdb rw");
            assert_eq!(Mount::parse(&line).unwrap().point, point);
        }
    }

    #[test]
    fn accepts_optional_fields_and_an_empty_source() {
        for line in [
            "2 1 0:50 / /data rw shared:1 master:2 unbindable - nfs4 nas:/export rw",
            "2 1 0:50 / /data rw future:7 - nfs4 nas:/export rw,path=a b",
            "2 1 0:50 / /data rw - nfs4  rw",
        ] {
            assert_eq!(Mount::parse(line).unwrap().fs_type, "nfs4", "{line}");
        }
    }

    #[test]
    fn the_mount_or_the_file_system_can_be_read_only() {
        for (mount, file_system, expected) in [
            ("rw", "rw,errors=remount-ro", false),
            ("ro,relatime", "rw", true),
            ("rw", "ro", true),
        ] {
            let line = format!("2 1 8:2 / /data {mount} - ext4 /dev/sdb {file_system}");
            assert_eq!(Mount::parse(&line).unwrap().is_read_only, expected);
        }
    }

    #[test]
    fn a_missing_or_malformed_table_is_not_an_empty_table() {
        let root = tempfile::tempdir().unwrap();
        let fs = FileSystem::at(root.path());
        assert!(fs.mounts().is_err());

        fs.create_dir_all("/proc/self").unwrap();
        fs.write(Mount::TABLE, "2 1 8:2 / /data\n").unwrap();
        assert!(fs.mounts().is_err());
    }
}
