//! Logs command lines without their secrets.
//!
//! smartup passes its own secrets through stdin and files. The redaction covers the arguments that
//! come from users, such as k3s flags and URLs, and prefers to hide too much.

use std::ffi::OsStr;

/// The placeholder that replaces a secret in a logged command line.
const REDACTED: &str = "(redacted)";

/// The substrings that mark a flag or key as secret. The value is redacted in the log if the
/// lowercase name contains one of these strings.
const SECRET_NAMES: [&str; 10] = [
    "auth",
    "credential",
    "datastore",
    "env",
    "key",
    "pass",
    "proxy",
    "pwd",
    "secret",
    "token",
];

/// Logs at debug level that a command starts on this host. The event omits tokens, passwords, URL
/// credentials, query strings and the values of environment variables.
pub fn log_command<A: AsRef<OsStr>>(binary: &str, args: &[A]) {
    tracing::debug!(command = redact_command(binary, args), "running a command");
}

/// Returns the first line of a shell script for a log event, with the same redaction as
/// [`log_command`]. Quotes are not interpreted, so text from users must start on the second line.
pub fn redact_script(script: &str) -> String {
    let mut lines = script.lines();
    let mut words: Vec<&str> = lines.next().unwrap_or_default().split(' ').collect();
    if lines.next().is_some() {
        words.push(REDACTED);
    }
    redact_arguments(&words)
}

fn redact_command<A: AsRef<OsStr>>(binary: &str, args: &[A]) -> String {
    let args: Vec<_> = args.iter().map(|a| a.as_ref().to_string_lossy()).collect();
    let mut words = vec![binary];
    words.extend(args.iter().map(|arg| &**arg));
    redact_arguments(&words)
}

fn redact_arguments(arguments: &[&str]) -> String {
    // For k3s, `-t` is short for `--token`. For iptables, the flag selects a table.
    let is_k3s = arguments.iter().any(|argument| argument.contains("k3s"));
    let precedes_secret = |word: &str| {
        (word.starts_with('-') && !word.contains('=') && is_secret_name(word))
            || (is_k3s && word == "-t")
    };
    let is_sensitive = |word: &str| precedes_secret(word) || redact_word(word) != word;

    let mut redacted = Vec::new();
    let mut previous = "";
    for &argument in arguments {
        // In an argument with several words, such as a script, the end of a secret is unknown.
        let embeds_secret =
            argument.contains(char::is_whitespace) && argument.split_whitespace().any(is_sensitive);
        redacted.push(if precedes_secret(previous) || embeds_secret {
            REDACTED.to_owned()
        } else {
            redact_word(argument)
        });
        previous = argument;
    }

    redacted.join(" ")
}

/// Redacts the secrets in one command-line argument that can be recognized without the preceding
/// argument: tokens, URL credentials, query strings and secret assignments.
fn redact_word(word: &str) -> String {
    let is_token = word.contains("smartup1.") || (word.contains("K10") && word.contains("::"));
    let (head, address) = word.split_once("://").unwrap_or((word, ""));
    // The scheme is optional in `user:password@host`.
    let has_password = head
        .rsplit_once('@')
        .is_some_and(|(user, _)| user.contains(':'));
    if is_token || has_password {
        REDACTED.to_owned()
    } else if address.contains(['@', '?']) {
        redact_value(&format!("{head}://{REDACTED}"))
    } else {
        redact_value(word)
    }
}

/// Redacts the value in `NAME=VALUE` if the name belongs to a secret or to an environment variable.
/// Assignments can be nested, as in `--etcd-arg=password=VALUE`.
fn redact_value(word: &str) -> String {
    let mut kept = String::new();
    for part in word.split_inclusive('=') {
        kept.push_str(part);
        if let Some(name) = part.strip_suffix('=')
            && (is_secret_name(name) || is_variable_name(name) || name == "-t")
        {
            return kept + REDACTED;
        }
    }
    kept
}

fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|secret| name.contains(secret))
}

fn is_variable_name(name: &str) -> bool {
    name.chars()
        .all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_arguments_without_secrets() {
        for args in [
            &["-w", "-t", "nat", "-S"][..],
            &["--add-rich-rule=rule family=ipv4 accept"],
            &["--server=https://[fd00::1]:9443/readyz", "bob@laptop"],
        ] {
            assert_eq!(redact_command("x", args), format!("x {}", args.join(" ")));
        }
    }

    #[test]
    fn redacts_secrets_in_arguments() {
        for (args, expected) in [
            (&["--token", "s3cret", "-v"][..], "--token (redacted) -v"),
            (&["-t", "s3cret"], "-t (redacted)"),
            (&["-t=s3cret"], "-t=(redacted)"),
            (&["--agent-token=s3=cret"], "--agent-token=(redacted)"),
            (
                &["--etcd-arg=password=s3cret"],
                "--etcd-arg=password=(redacted)",
            ),
            (
                &["--secrets-encryption", "--token", "s3cret"],
                "--secrets-encryption (redacted) (redacted)",
            ),
            (&["REGION=s3cret", "git"], "REGION=(redacted) git"),
            (&["--setenv=region=s3cret"], "--setenv=(redacted)"),
            (&["https://bob:pass=s3cret@git/a"], "https://(redacted)"),
            (
                &["--url=https://s3/a?sig=s3cret"],
                "--url=https://(redacted)",
            ),
            (&["bob:s3cret@gateway:3128"], "(redacted)"),
            (
                &["K10abc::server:s3cret", "smartup1.s3cret"],
                "(redacted) (redacted)",
            ),
            (&["-c", "login --password 's3 cret'"], "-c (redacted)"),
            (&["--password=s3 cret"], "(redacted)"),
        ] {
            assert_eq!(redact_command("k3s", args), format!("k3s {expected}"));
        }
    }

    #[test]
    fn shows_only_the_first_line_of_a_script() {
        assert_eq!(
            redact_script("env A=b sh -c 'exec 2>&1\necho s3cret'"),
            "env A=(redacted) sh -c 'exec 2>&1 (redacted)"
        );
    }
}
