//! Locates host commands, which root installs on the host and an `UpdateManager` references by
//! name. The `UpdateManager` cannot contain the commands, because any user who can edit maintenance
//! windows would then have root access to every node.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use system::{Context as _, Error, Machine, Result};
use updates_api::HostCommand;

/// The timeout for a reboot command. A successful reboot stops the caller before the timeout.
pub(super) const REBOOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The directory on the host with the administrator's executables that settings such as
/// `rebootCommand` and `sentinelCommand` name.
pub const DIRECTORY: &str = "/etc/smartup/commands";

/// Returns the canonical path of a host command.
///
/// # Errors
/// Fails if the file is missing or not a regular file. Returns `Refused` if a user other than root
/// can write to the file, or to any directory above the file or the command directory.
pub fn find_host_command(command: &HostCommand) -> Result<PathBuf> {
    find_in(Path::new("/"), Path::new(DIRECTORY), command, 0)
}

/// Finds a host command in `directory`. The file and its directories up to `top` must be owned by
/// `root_uid`.
fn find_in(top: &Path, directory: &Path, command: &HostCommand, root_uid: u32) -> Result<PathBuf> {
    // Resolve symlinks, because the permissions of the target determine who controls the command.
    let path = fs::canonicalize(directory.join(command.as_str()))
        .context(format!(
            "cannot find host command {command} in {}",
            directory.display()
        ))
        .map_err(|e| {
            e.hint("install the command on every host as an executable file owned by root")
        })?;

    // A user who can write to any ancestor can replace everything below that ancestor.
    let resolved =
        fs::canonicalize(directory).context(format!("cannot read {}", directory.display()))?;
    let ancestors = [&path, directory, &resolved]
        .into_iter()
        .flat_map(Path::ancestors);
    for checked_path in ancestors.filter(|ancestor| ancestor.starts_with(top)) {
        let meta = fs::metadata(checked_path)
            .context(format!("cannot read {}", checked_path.display()))?;
        if meta.uid() != root_uid || meta.mode() & 0o022 != 0 {
            return Err(Error::refused(format!(
                "refusing to run host command {command}: {} is writable by users other than root",
                checked_path.display()
            ))
            .hint(format!(
                "run `chown root {0} && chmod go-w {0}`",
                checked_path.display()
            )));
        }
    }

    if !path.is_file() {
        return Err(Error::invalid(format!(
            "{} is not a regular file",
            path.display()
        )));
    }
    Ok(path)
}

/// Runs a host command, and fails unless the command exits with 0 within `timeout`.
pub(super) async fn run_host_command(command: &HostCommand, timeout: Duration) -> Result<()> {
    let binary = find_host_command(command)?;
    let out = Machine::local()
        .run_hook(&binary.to_string_lossy(), timeout)
        .await?;
    if out.success() {
        return Ok(());
    }
    let exit_status = out.code.map_or_else(
        || "was killed by a signal".to_owned(),
        |code| format!("exited with code {code}"),
    );
    Err(Error::failed(format!(
        "host command {command} {exit_status}: {}",
        out.last_lines(3)
    )))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn accepts_only_commands_that_only_root_can_write() {
        let root = tempfile::tempdir().unwrap();
        let top = fs::canonicalize(root.path()).unwrap();
        let directory = tempfile::tempdir_in(&top).unwrap();
        let untrusted = tempfile::tempdir_in(&top).unwrap();
        let owner = fs::metadata(directory.path()).unwrap().uid();
        let mode = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        };
        mode(&top, 0o755);
        mode(directory.path(), 0o755);
        let gate: HostCommand = "gate".parse().unwrap();
        let find = || find_in(&top, directory.path(), &gate, owner).map_err(|e| e.kind);
        assert_eq!(find(), Err(system::ErrorKind::Failed));

        let file = directory.path().join("gate");
        fs::write(&file, "").unwrap();
        mode(&file, 0o755);
        assert_eq!(find().unwrap(), fs::canonicalize(&file).unwrap());
        assert!(find_in(&top, directory.path(), &gate, owner + 1).is_err());
        mode(&top, 0o777);
        assert_eq!(find(), Err(system::ErrorKind::Refused));
        mode(&top, 0o755);
        mode(&file, 0o775);
        assert_eq!(find(), Err(system::ErrorKind::Refused));

        fs::remove_file(&file).unwrap();
        fs::write(untrusted.path().join("theirs"), "").unwrap();
        mode(untrusted.path(), 0o777);
        symlink(untrusted.path().join("theirs"), &file).unwrap();
        assert_eq!(find(), Err(system::ErrorKind::Refused));
    }
}
