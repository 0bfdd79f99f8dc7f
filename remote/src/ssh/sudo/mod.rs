//! Runs commands as root through sudo or sudo-rs.
//!
//! `sudo -S` reads no line from stdin if no password is required, and reads further lines after a
//! wrong password. A needless password would reach the command, and a wrong password would pass the
//! input of the command to PAM. Each connection therefore tests sudo and the password first. `-k`
//! ignores cached credentials, so that later commands behave like the test.

mod failure;
pub(super) mod password;

use std::path::Path;

use secrecy::{ExposeSecret as _, SecretString};
use system::{Error, Result, SUDO_PASSWORD_VARIABLE};
use tokio::io::AsyncWriteExt as _;

use crate::ssh::process::{CommandExit, RemoteProcess};
use crate::ssh::shell::RemoteShell;
use crate::ssh::sudo::failure::{SudoFailure, classify};
use crate::ssh::sudo::password::{SudoPasswords, configured_password};

// `LC_ALL=C` selects the messages that `classify` matches. The login shell can be fish or tcsh, so
// the variable is set with `env`.
const PROBE: &str = "env LC_ALL=C sudo -k -n sh -c true";
const PASSWORD_PROBE: &str = "env LC_ALL=C sudo -k -S -p '' sh -c true";

/// The marker line on stdin that separates the sudo password from the input of the command.
const INPUT_MARKER: &str = "smartup-input-follows";

/// The method by which the SSH user becomes root.
pub(in crate::ssh) enum RootAccess {
    /// The SSH user is root, so commands run without sudo.
    Direct,
    /// The SSH user becomes root through sudo, which requires no password.
    Sudo,
    /// The SSH user becomes root through sudo with the contained password, which sudo has accepted.
    SudoWithPassword(SecretString),
}

impl RootAccess {
    /// Tests sudo on the host. Reads or prompts for a password only if sudo requires a password.
    pub(in crate::ssh) async fn resolve(
        shell: &RemoteShell,
        password_file: Option<&Path>,
        passwords: &SudoPasswords,
    ) -> Result<Self> {
        let user = shell.user.as_str();
        if user == "root" {
            return Ok(Self::Direct);
        }

        match probe(shell, None).await? {
            None => return Ok(Self::Sudo),
            Some(SudoFailure::PasswordRequired) => {}
            Some(failure) => return Err(failure.into_error(user)),
        }

        let variable = std::env::var_os(SUDO_PASSWORD_VARIABLE);
        let Some((password, source)) = configured_password(password_file, variable).await? else {
            let verify = |password: SecretString| probe(shell, Some(password));
            let password = passwords.prompt(user, verify).await?;
            return Ok(Self::SudoWithPassword(password));
        };

        match probe(shell, Some(password.clone())).await? {
            None => Ok(Self::SudoWithPassword(password)),
            Some(failure @ SudoFailure::WrongPassword) => Err(failure
                .into_error(user)
                .hint(format!("correct the password in {source}"))),
            Some(failure) => Err(failure.into_error(user)),
        }
    }

    /// Starts a script in `sh` as root on the remote host, through sudo if necessary. The script
    /// must be quoted as one shell word.
    pub(in crate::ssh) async fn exec(
        &self,
        shell: &RemoteShell,
        quoted_script: &str,
    ) -> Result<RemoteProcess> {
        let password = match self {
            Self::Direct => return shell.exec(&format!("sh -c {quoted_script}")).await,
            Self::Sudo => {
                let command = format!("sudo -n sh -c {quoted_script}");
                return shell.exec(&command).await;
            }
            Self::SudoWithPassword(password) => password,
        };
        let command = format!("sudo -k -S -p '' {}", shell_after_marker(quoted_script));
        let lines = SecretString::from(format!("{}\n{INPUT_MARKER}", password.expose_secret()));
        start(shell, &command, Some(&lines)).await
    }
}

/// Returns a command that discards stdin through [`INPUT_MARKER`], and then runs the script. PAM can
/// succeed without reading the password, for example for an account without a password, although
/// `sudo -n` reports that a password is required.
fn shell_after_marker(quoted_script: &str) -> String {
    format!(
        "sh -c 'read -r line; test \"$line\" = {INPUT_MARKER} || read -r line; unset line; \
         '{quoted_script}"
    )
}

/// Starts a command, and writes the password, if any, as the first line of stdin.
async fn start(
    shell: &RemoteShell,
    command: &str,
    password: Option<&SecretString>,
) -> Result<RemoteProcess> {
    let mut process = shell.exec(command).await?;
    if let (Some(password), Some(stdin)) = (password, process.stdin.as_mut()) {
        // A write fails only if the command has ended. The exit status reports that failure.
        let _ = stdin.write_all(password.expose_secret().as_bytes()).await;
        let _ = stdin.write_all(b"\n").await;
    }
    Ok(process)
}

/// Tests sudo by running `true` as root. Returns the reason for a failure, or `None` on success,
/// even if sudo prints warnings.
async fn probe(shell: &RemoteShell, password: Option<SecretString>) -> Result<Option<SudoFailure>> {
    let command = if password.is_some() {
        PASSWORD_PROBE
    } else {
        PROBE
    };
    let mut process = start(shell, command, password.as_ref()).await?;
    match process.wait().await {
        CommandExit::Code(0) => Ok(None),
        CommandExit::Lost => Err(Error::failed(
            "the SSH connection was lost while smartup tested sudo",
        )
        .hint("run the command again")),
        exit => Ok(Some(classify(&exit, &process.stderr()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_that_sudo_has_not_read_does_not_reach_the_command() {
        for unread in ["", "hunter2\\n", "\\n"] {
            let shell = shell_after_marker("'exec cat'");
            let pipeline = format!("printf '{unread}{INPUT_MARKER}\\ninput' | {shell}");
            let output = std::process::Command::new("sh")
                .args(["-c", &pipeline])
                .output()
                .unwrap();
            assert_eq!(output.stdout, b"input", "{unread}");
        }
    }
}
