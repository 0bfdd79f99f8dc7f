//! Locates host commands, which root installs on the host and an `UpdateManager` references by
//! name. The `UpdateManager` cannot contain the commands, because any user who can edit maintenance
//! windows would then have root access to every node.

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
pub fn find_host_command(host: &Machine, command: &HostCommand) -> Result<PathBuf> {
    let directory = Path::new(DIRECTORY);

    // Resolve symlinks, because the permissions of the target determine who controls the command.
    let path = host
        .fs
        .canonicalize(directory.join(command.as_str()))
        .context(format!(
            "cannot find host command {command} in {}",
            directory.display()
        ))
        .map_err(|e| {
            e.hint("install the command on every host as an executable file owned by root")
        })?;

    // A user who can write to any ancestor can replace everything below that ancestor.
    let resolved = host
        .fs
        .canonicalize(directory)
        .context(format!("cannot read {}", directory.display()))?;
    let ancestors = [&path, directory, &resolved]
        .into_iter()
        .flat_map(Path::ancestors);
    for checked_path in ancestors {
        let meta = host
            .fs
            .metadata(checked_path)
            .context(format!("cannot read {}", checked_path.display()))?;
        if host.fs.owner(&meta).0 != 0 || meta.mode() & 0o022 != 0 {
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

    if !host.fs.is_file(&path)? {
        return Err(Error::invalid(format!(
            "{} is not a regular file",
            path.display()
        )));
    }
    Ok(path)
}

/// Runs a host command, and fails unless the command exits with 0 within `timeout`.
pub(super) async fn run_host_command(
    host: &Machine,
    command: &HostCommand,
    timeout: Duration,
) -> Result<()> {
    let binary = find_host_command(host, command)?;
    let out = host.run_hook(&binary.to_string_lossy(), timeout).await?;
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
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt as _, chown};

    use super::*;

    #[test]
    fn accepts_only_commands_that_only_root_can_write() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let mode = |path: &str, mode| {
            host.fs
                .set_permissions(path, Permissions::from_mode(mode))
                .unwrap();
        };
        host.fs.create_private_dir_all(DIRECTORY).unwrap();
        mode("/", 0o755);
        let gate: HostCommand = "gate".parse().unwrap();
        let find = || find_host_command(&host, &gate).map_err(|e| e.kind);
        assert_eq!(find(), Err(system::ErrorKind::Failed));

        let file = &format!("{DIRECTORY}/gate");
        host.fs.write(file, "").unwrap();
        mode(file, 0o755);
        assert_eq!(find().unwrap(), Path::new(file));
        mode("/", 0o777);
        assert_eq!(find(), Err(system::ErrorKind::Refused));
        mode("/", 0o755);
        mode(file, 0o775);
        assert_eq!(find(), Err(system::ErrorKind::Refused));

        // Only root can give a file to another user.
        if host.is_root() {
            mode(file, 0o755);
            chown(host.fs.path_for_write(file).unwrap(), Some(1), None).unwrap();
            assert_eq!(find(), Err(system::ErrorKind::Refused));
        }

        host.fs.remove_file(file).unwrap();
        host.fs.create_dir("/untrusted").unwrap();
        host.fs.write("/untrusted/theirs", "").unwrap();
        mode("/untrusted", 0o777);
        host.fs.symlink("/untrusted/theirs", file).unwrap();
        assert_eq!(find(), Err(system::ErrorKind::Refused));
    }
}
