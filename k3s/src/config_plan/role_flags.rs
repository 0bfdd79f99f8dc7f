//! Queries the k3s binary to find the flags that only one role accepts.

use std::path::Path;
use std::time::Duration;

use config::{Role, nearest_word};
use system::{Error, Machine, Result};

use crate::config_plan::HostConfig;
use crate::{K3sFlags, K3sHost};

/// The timeout for `k3s --help`, which includes the time that k3s needs to unpack itself on the
/// first run.
const HELP_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the `flags` that k3s rejects in `role` but accepts in the other role.
///
/// # Errors
/// Returns `Invalid` if a flag is unknown in both roles or has an invalid value.
pub async fn flags_of_the_other_role(
    machine: &Machine,
    binary: &Path,
    role: Role,
    flags: &K3sFlags,
) -> Result<K3sFlags> {
    let other = if role == Role::Server {
        Role::Agent
    } else {
        Role::Server
    };
    let unknown = unknown_flags(machine, binary, role, flags).await?;

    match unknown_flags(machine, binary, other, &unknown)
        .await?
        .iter()
        .next()
    {
        None => Ok(unknown),
        Some(flag) => {
            let name = flag.split('=').next().unwrap_or(flag);
            let mut help = String::new();
            for role in [role, other] {
                help += &machine
                    .run(
                        &binary.to_string_lossy(),
                        &[role.as_str(), "--help"],
                        HELP_TIMEOUT,
                    )
                    .await?
                    .stdout;
            }

            let e = Error::invalid(format!("unknown k3s flag {name}"));
            Err(
                match nearest_word(
                    name,
                    help.split_whitespace()
                        .filter(|word| word.starts_with("--")),
                ) {
                    Some(near) => e.hint(format!("did you mean {near}?")),
                    None => e.hint(format!("list the supported flags with `k3s {role} --help`")),
                },
            )
        }
    }
}

/// Returns the `flags` that k3s does not know in `role`. The function runs k3s with the flags and
/// `--help`. k3s parses all flags before printing the help, and starts nothing.
///
/// # Errors
/// Returns `Invalid` if k3s rejects the value of a flag.
pub async fn unknown_flags(
    machine: &Machine,
    binary: &Path,
    role: Role,
    flags: &K3sFlags,
) -> Result<K3sFlags> {
    let mut unknown = Vec::new();
    let mut known = flags.iter().collect::<Vec<_>>();

    while !known.is_empty() {
        let words: Vec<&str> = [role.as_str()]
            .into_iter()
            .chain(known.iter().copied())
            .chain(["--help"])
            .collect();
        let output = machine
            .run(&binary.to_string_lossy(), &words, HELP_TIMEOUT)
            .await?;
        if output.code == Some(0) {
            break;
        }

        let reason = parse_usage_error(&output.stdout).unwrap_or(output.stderr.trim());
        let name = reason.strip_prefix(UNDEFINED_FLAG_PREFIX);
        let (rejected, rest): (Vec<&str>, Vec<&str>) = known
            .into_iter()
            .partition(|flag| Some(name_of(flag)) == name);
        if rejected.is_empty() {
            return Err(
                Error::invalid(format!("k3s rejected the configured flags: {reason}"))
                    .hint(format!("check these flags: {}", K3sFlags::from_iter(rest))),
            );
        }

        unknown.extend(rejected);
        known = rest;
    }

    Ok(unknown.into_iter().collect())
}

/// Checks that the k3s `binary` knows every key in the config files of an agent node. A server
/// skips an unknown key, but an agent exits.
///
/// # Errors
/// Returns `Refused` for an unknown key. The error names the file.
pub async fn check_agent_files(k3s: &K3sHost, binary: &Path) -> Result<()> {
    let files = HostConfig::read(k3s, Role::Agent)?.file_settings()?;

    // The values can be secrets, and a command line is public. 0 is valid for every type of flag.
    let placeholder = |key: &str| match key {
        // k3s unpacks itself into this directory, even for `--help`.
        "data-dir" => format!("--{key}={}", crate::paths::data(k3s).display()),
        _ => format!("--{key}=0"),
    };
    let flags: K3sFlags = files.keys().map(placeholder).collect();
    let unknown = unknown_flags(k3s, binary, Role::Agent, &flags).await?;

    let Some(key) = unknown.iter().next().map(name_of) else {
        return Ok(());
    };
    let file = files.source(key).map_or_default(ToString::to_string);
    Err(Error::refused(format!(
        "k3s does not start on an agent node with the setting `{key}` in {file}"
    ))
    .hint(format!("remove `{key}` from {file}")))
}

const UNDEFINED_FLAG_PREFIX: &str = "flag provided but not defined: -";

fn name_of(flag: &str) -> &str {
    flag.trim_start_matches('-')
        .split('=')
        .next()
        .unwrap_or_default()
}

/// Extracts the usage error from the output of k3s. The text comes from the flag parsing library of
/// k3s.
pub(crate) fn parse_usage_error(output: &str) -> Option<&str> {
    output
        .lines()
        .find_map(|line| line.strip_prefix("Incorrect Usage: "))
        .map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A script that imitates the usage errors of k3s. The agent role rejects `--disable`, and both
    /// roles reject `--disabel`.
    const K3S: &str = r#"#!/bin/sh
for flag; do
    case $1$flag in
        agent--disable=*|*--disabel=*)
            name=${flag%%=*}
            printf 'Incorrect Usage: flag provided but not defined: %s\n\nOPTIONS:\n' "${name#-}"
            exit 1 ;;
        *--docker=maybe)
            echo 'Incorrect Usage: invalid boolean value "maybe" for -docker: parse error'
            exit 1 ;;
    esac
done
echo '   --disable value   (components)'
"#;

    #[tokio::test]
    async fn queries_k3s_for_the_role_of_a_flag() {
        let machine = &Machine::local();
        let directory = tempfile::tempdir().unwrap();
        let binary = directory.path().join("k3s");
        machine
            .fs
            .write_atomically(&binary, K3S.as_bytes(), 0o755)
            .unwrap();
        let other_role_flags = async |role, words: &str| {
            flags_of_the_other_role(machine, &binary, role, &K3sFlags::parse(words)).await
        };
        let words = "--disable=traefik --node-label=a=b --disable=servicelb";
        assert_eq!(
            other_role_flags(Role::Agent, words)
                .await
                .unwrap()
                .to_string(),
            "--disable=traefik --disable=servicelb"
        );
        assert!(
            other_role_flags(Role::Server, words)
                .await
                .unwrap()
                .is_empty()
        );
        let e = other_role_flags(Role::Server, "--disabel=traefik")
            .await
            .unwrap_err();
        assert_eq!(
            (e.message.as_str(), e.hint.as_deref()),
            (
                "unknown k3s flag --disabel",
                Some("did you mean --disable?")
            )
        );
        let e = other_role_flags(Role::Agent, "--docker=maybe")
            .await
            .unwrap_err();
        assert!(e.message.contains("invalid boolean value"), "{}", e.message);
    }
}
