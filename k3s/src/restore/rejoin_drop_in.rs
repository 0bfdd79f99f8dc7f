//! The temporary command line with which an adopted server joins the restored cluster.
//!
//! The settings of an adopted server can contain `cluster-init`, or the URL of a server that is
//! lost. Only the command line overrides every source of those settings.

use std::path::{Path, PathBuf};

use config::Role;
use system::{Context as _, Result, UnitCommand};

use crate::{K3sHost, Origin};

const NO_INIT: &str = "--cluster-init=false";

/// Returns the path of the systemd drop-in that makes `unit` rejoin the restored cluster. The name
/// sorts after `override.conf`. The file is below `/etc`, because a server without etcd data must
/// not create a new cluster after a reboot.
fn drop_in_path(unit: &str) -> PathBuf {
    Path::new("/etc/systemd/system").join(format!("{unit}.d/zz-smartup-rejoin.conf"))
}

/// Writes a systemd drop-in that makes an adopted server join the restored cluster through `url` at
/// the next start of k3s. Does nothing on a managed host.
///
/// # Errors
/// Fails if the drop-in cannot be written, or if systemd does not respond.
pub async fn write_rejoin_drop_in(k3s: &K3sHost, url: &str) -> Result<()> {
    let installation = k3s.of_role(Role::Server);
    if installation.origin == Origin::Managed {
        return Ok(());
    }
    let path = drop_in_path(&installation.unit);
    if let Some(directory) = path.parent() {
        k3s.fs
            .create_dir_all(directory)
            .context(format!("cannot create directory {}", directory.display()))?;
    }
    // The command line can contain secrets.
    k3s.fs.write_atomically(
        &path,
        drop_in_text(&installation.command, url).as_bytes(),
        0o600,
    )?;
    k3s.systemd.daemon_reload().await
}

/// Removes the drop-in of [`write_rejoin_drop_in`], if the file exists. k3s is not restarted.
///
/// # Errors
/// Fails if the drop-in cannot be removed, or if systemd does not respond.
pub async fn remove_rejoin_drop_in(k3s: &K3sHost) -> Result<()> {
    let path = drop_in_path(&k3s.of_role(Role::Server).unit);
    // After an interruption, systemd can still have the command line of a deleted drop-in.
    if !k3s.is_adopted() {
        return Ok(());
    }

    k3s.fs.remove_file(&path)?;
    path.parent()
        .map_or(Ok(()), |parent| k3s.fs.remove_empty_directory(parent))?;
    k3s.systemd.daemon_reload().await
}

fn drop_in_text(command: &UnitCommand, url: &str) -> String {
    let join = [NO_INIT.to_owned(), format!("--server={url}")];
    // After an interruption, systemd reports the command line of this drop-in.
    let original = command.argv.strip_suffix(&join).unwrap_or(&command.argv);
    let mut words = vec![quote(&command.binary.to_string_lossy())];
    words.extend(original.iter().chain(&join).map(|word| quote(word)));
    format!(
        "# Written by smartup, and removed after this server has joined the restored cluster.\n\
         [Service]\nExecStart=\nExecStart={}\n",
        words.join(" ")
    )
}

/// Quotes a word as `systemd.syntax(7)` specifies. systemd still expands variables in the word.
fn quote(word: &str) -> String {
    let escaped = word
        .replace('\\', r"\\")
        .replace('"', "\\\"")
        .replace('\n', r"\n")
        .replace('%', "%%");
    format!("\"{escaped}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_is_repeated_with_the_flags_for_joining() {
        let mut command = UnitCommand {
            binary: "/usr/local/bin/k3s".into(),
            argv: ["server", "$FLAGS", r#"--a=5% "b" \"#]
                .map(str::to_owned)
                .into(),
            ..UnitCommand::default()
        };
        let text = drop_in_text(&command, "https://v:6443");
        assert_eq!(
            text.lines().last().unwrap(),
            r#"ExecStart="/usr/local/bin/k3s" "server" "$FLAGS" "--a=5%% \"b\" \\" "--cluster-init=false" "--server=https://v:6443""#
        );
        let loaded = [NO_INIT, "--server=https://v:6443"].map(str::to_owned);
        command.argv.extend(loaded);
        assert_eq!(drop_in_text(&command, "https://v:6443"), text);
    }
}
