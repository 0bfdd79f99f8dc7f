//! Runs commands as root through sudo or sudo-rs.
//!
//! `sudo -S` reads no line from stdin if no password is required, and reads further lines after a
//! wrong password. A needless password would reach the command, and a wrong password would pass the
//! input of the command to PAM. Each connection therefore tests sudo and the password first. `-k`
//! ignores cached credentials, so that later commands behave like the test.

use std::path::Path;

use engine::{Error, Result};
use secrecy::{ExposeSecret as _, SecretString};
use tokio::io::AsyncWriteExt as _;

use super::connect::SshConnection;
use super::process::{CommandExit, RemoteProcess};
use super::sudo_password::{PASSWORD_VARIABLE, SudoPasswords, configured_password};
use crate::printable::printable;

// `LC_ALL=C` selects the messages that `classify` matches. The login shell can be fish or tcsh, so
// the variable is set with `env`.
const PROBE: &str = "env LC_ALL=C sudo -k -n sh -c true";
const PASSWORD_PROBE: &str = "env LC_ALL=C sudo -k -S -p '' sh -c true";

/// The line that separates the password from the input of the command.
const INPUT_MARKER: &str = "smartup-input-follows";

/// The exit code of `env` for a missing binary (POSIX).
const NOT_FOUND: u32 = 127;

/// The way in which the SSH user becomes root.
pub(super) enum RootAccess {
    /// The SSH user is root.
    Direct,
    /// sudo requires no password.
    Sudo,
    /// sudo has accepted this password.
    SudoWithPassword(SecretString),
}

impl RootAccess {
    /// Tests sudo on the host. Reads or prompts for a password only if sudo requires a password.
    pub(super) async fn resolve(
        connection: &SshConnection,
        password_file: Option<&Path>,
        passwords: &SudoPasswords,
    ) -> Result<Self> {
        let user = connection.user();
        if user == "root" {
            return Ok(Self::Direct);
        }
        match probe(connection, None).await? {
            None => return Ok(Self::Sudo),
            Some(SudoFailure::PasswordRequired) => {}
            Some(failure) => return Err(failure.into_error(user)),
        }
        let variable = std::env::var_os(PASSWORD_VARIABLE);
        let Some((password, source)) = configured_password(password_file, variable).await? else {
            let verify = |password: SecretString| probe(connection, Some(password));
            let password = passwords.prompt(user, verify).await?;
            return Ok(Self::SudoWithPassword(password));
        };
        match probe(connection, Some(password.clone())).await? {
            None => Ok(Self::SudoWithPassword(password)),
            Some(failure @ SudoFailure::WrongPassword) => Err(failure
                .into_error(user)
                .hint(format!("correct the password in {source}"))),
            Some(failure) => Err(failure.into_error(user)),
        }
    }

    /// Starts a script, quoted as one shell word, as root.
    pub(super) async fn exec(
        &self,
        connection: &SshConnection,
        quoted_script: &str,
    ) -> Result<RemoteProcess> {
        let password = match self {
            Self::Direct => return connection.exec(&format!("sh -c {quoted_script}")).await,
            Self::Sudo => {
                let command = format!("sudo -n sh -c {quoted_script}");
                return connection.exec(&command).await;
            }
            Self::SudoWithPassword(password) => password,
        };
        let command = format!("sudo -k -S -p '' {}", shell_after_marker(quoted_script));
        let lines = SecretString::from(format!("{}\n{INPUT_MARKER}", password.expose_secret()));
        start(connection, &command, Some(&lines)).await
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
    connection: &SshConnection,
    command: &str,
    password: Option<&SecretString>,
) -> Result<RemoteProcess> {
    let mut process = connection.exec(command).await?;
    if let (Some(password), Some(stdin)) = (password, process.stdin.as_mut()) {
        // A write fails only if the command has ended. The exit status reports that failure.
        let _ = stdin.write_all(password.expose_secret().as_bytes()).await;
        let _ = stdin.write_all(b"\n").await;
    }
    Ok(process)
}

/// Runs `true` through sudo. Returns None on success, even if sudo prints warnings.
async fn probe(
    connection: &SshConnection,
    password: Option<SecretString>,
) -> Result<Option<SudoFailure>> {
    let command = if password.is_some() {
        PASSWORD_PROBE
    } else {
        PROBE
    };
    let mut process = start(connection, command, password.as_ref()).await?;
    match process.wait().await {
        CommandExit::Code(0) => Ok(None),
        CommandExit::Lost => Err(Error::failed(
            "the SSH connection was lost while smartup tested sudo",
        )
        .hint("run the command again")),
        exit => Ok(Some(classify(&exit, &process.stderr()))),
    }
}

/// The reason why sudo did not run a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SudoFailure {
    PasswordRequired,
    WrongPassword,
    /// sudoers sets `requiretty`.
    RequiresTty,
    /// sudoers has no rule that lets the user run a shell as root.
    NotAllowed,
    NotInstalled,
    /// Any other failure, with the output of sudo or the exit status.
    Other(String),
}

/// Classifies a failed sudo command by the messages of sudo 1.9 and sudo-rs 0.2 in the C locale.
fn classify(exit: &CommandExit, stderr: &str) -> SudoFailure {
    let mentions = |messages: &[&str]| messages.iter().any(|message| stderr.contains(message));
    if *exit == CommandExit::Code(NOT_FOUND) {
        SudoFailure::NotInstalled
    } else if mentions(&["try again", "incorrect"]) {
        // After a wrong password, sudo can also report that the next password is missing.
        SudoFailure::WrongPassword
    } else if mentions(&[
        "a password is required",
        "interactive authentication is required",
    ]) {
        SudoFailure::PasswordRequired
    } else if mentions(&["must have a tty"]) {
        SudoFailure::RequiresTty
    } else if mentions(&[
        "not in the sudoers",
        "not allowed to",
        "may not run sudo",
        "I'm afraid I can't do that",
    ]) {
        SudoFailure::NotAllowed
    } else {
        let lines: Vec<&str> = stderr.trim().lines().collect();
        SudoFailure::Other(match exit {
            _ if !lines.is_empty() => printable(&lines.join("; ")),
            CommandExit::Code(code) => format!("exit code {code}"),
            CommandExit::Signal(name) => format!("terminated by SIG{}", printable(name)),
            CommandExit::Lost => "the SSH connection was lost".to_owned(),
        })
    }
}

impl SudoFailure {
    /// Returns the error for the SSH user `user`. The caller adds the name of the host.
    pub(super) fn into_error(self, user: &str) -> Error {
        let rule = format!("`{user} ALL=(ALL) NOPASSWD: ALL`");
        let as_root = "log in as root with `ssh: {user: root}` in cluster.yaml";
        let (what, hint) = match self {
            Self::PasswordRequired => (
                format!("sudo requires a password for user {user}"),
                format!(
                    "set `ssh.sudoPasswordFile` in cluster.yaml or ${PASSWORD_VARIABLE}, run \
                     smartup in a terminal, or add {rule} to sudoers on the host"
                ),
            ),
            Self::WrongPassword => (
                format!("sudo rejected the password of user {user}"),
                "run the command again with the correct password. If the hosts have different \
                 passwords, set `ssh.sudoPasswordFile` for each host in cluster.yaml"
                    .to_owned(),
            ),
            Self::RequiresTty => (
                format!("sudo requires a terminal for user {user}"),
                format!("add `Defaults:{user} !requiretty` to sudoers on the host"),
            ),
            Self::NotAllowed => (
                format!("user {user} is not allowed to run a root shell with sudo"),
                format!(
                    "add `{user} ALL=(ALL) ALL` or {rule} to sudoers on the host, or {as_root}"
                ),
            ),
            Self::NotInstalled => (
                format!("user {user} cannot become root: sudo is not installed"),
                format!("install sudo on the host, or {as_root}"),
            ),
            Self::Other(details) => (
                format!("sudo failed for user {user}: {details}"),
                format!("log in to the host as {user}, and check that `sudo sh -c true` succeeds"),
            ),
        };
        Error::failed(what).hint(hint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_the_messages_of_sudo_and_sudo_rs() {
        use SudoFailure::{NotAllowed, PasswordRequired, RequiresTty, WrongPassword};
        for (stderr, failure) in [
            ("sudo: a password is required\n", PasswordRequired),
            (
                "sudo: unable to resolve host h1: Try again\nsudo: a password is required\n",
                PasswordRequired,
            ),
            (
                "/etc/sudoers.d/a:2:10: unknown setting: 'requiretty'\n\
                 sudo: interactive authentication is required\n",
                PasswordRequired,
            ),
            (
                "Sorry, try again.\n\nsudo: no password was provided\n\
                 sudo: 1 incorrect password attempt\n",
                WrongPassword,
            ),
            (
                "Sorry, try again.\nsudo: a password is required\n",
                WrongPassword,
            ),
            (
                "sudo: Authentication failed, try again.\n\
                 sudo: Authentication required but not attempted\n",
                WrongPassword,
            ),
            (
                "sudo: sorry, you must have a tty to run sudo\n",
                RequiresTty,
            ),
            ("guest is not in the sudoers file.\n", NotAllowed),
            (
                "Sorry, user guest is not allowed to execute '/usr/bin/sh -c true' as root on h1.\n",
                NotAllowed,
            ),
            ("Sorry, user guest may not run sudo on h1.\n", NotAllowed),
            (
                "sudo: I'm sorry guest. I'm afraid I can't do that\n",
                NotAllowed,
            ),
        ] {
            assert_eq!(classify(&CommandExit::Code(1), stderr), failure, "{stderr}");
        }
    }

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

    #[test]
    fn classifies_other_failures() {
        assert_eq!(
            classify(&CommandExit::Code(127), "env: 'sudo': No such file"),
            SudoFailure::NotInstalled
        );
        assert_eq!(
            classify(&CommandExit::Code(1), "first\nsecond\u{1b}\n"),
            SudoFailure::Other("first; second\u{fffd}".into())
        );
        assert_eq!(
            classify(&CommandExit::Code(3), "\n"),
            SudoFailure::Other("exit code 3".into())
        );
    }
}
