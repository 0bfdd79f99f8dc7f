//! Classifies the failures of sudo and sudo-rs, and converts the failures to errors.

use system::{Error, SUDO_PASSWORD_VARIABLE};

use crate::printable::printable;
use crate::ssh::process::CommandExit;

/// The exit code of `env` for a missing binary (POSIX).
const NOT_FOUND: u32 = 127;

/// The reason why sudo did not run a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::ssh) enum SudoFailure {
    PasswordRequired,
    WrongPassword,
    /// sudo refused to run without a terminal, because sudoers sets `requiretty`.
    RequiresTty,
    /// sudoers has no rule that lets the user run a shell as root.
    NotAllowed,
    NotInstalled,
    /// Any other sudo failure, with the output of sudo or the exit status.
    Other(String),
}

/// Classifies a failed sudo command by the messages of sudo 1.9 and sudo-rs 0.2 in the C locale.
pub(super) fn classify(exit: &CommandExit, stderr: &str) -> SudoFailure {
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
    /// Converts the sudo failure to an error with a hint for the SSH user `user`. The caller adds
    /// the name of the host.
    pub(in crate::ssh) fn into_error(self, user: &str) -> Error {
        let rule = format!("`{user} ALL=(ALL) NOPASSWD: ALL`");
        let as_root = "log in as root, with `root@HOST` or `ssh: {user: root}`";
        let (description, hint) = match self {
            Self::PasswordRequired => (
                format!("sudo requires a password for user {user}"),
                format!(
                    "set `ssh.sudoPasswordFile` in cluster.yaml or ${SUDO_PASSWORD_VARIABLE}, \
                     run smartup in a terminal, or add {rule} to sudoers on the host"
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

        Error::failed(description).hint(hint)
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
