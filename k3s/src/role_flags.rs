//! Flags that belong to one role only, as k3s itself says.

use std::path::Path;
use std::time::Duration;

use cluster::{Role, nearest_word};
use engine::{Error, Result, run_command};

use crate::K3sFlags;
use crate::config_plan::HostConfig;

/// k3s unpacks itself when it runs for the first time.
const LIMIT: Duration = Duration::from_secs(30);

/// Those of `flags` that k3s does not take in this role, but in the other one.
///
/// # Errors
/// Invalid when k3s knows a flag in neither role, or not with that value.
pub async fn flags_of_the_other_role(k3s: &Path, role: Role, flags: &K3sFlags) -> Result<K3sFlags> {
    let other = if role == Role::Server {
        Role::Agent
    } else {
        Role::Server
    };
    let unknown = unknown_flags(k3s, role, flags).await?;
    match unknown_flags(k3s, other, &unknown).await?.iter().next() {
        None => Ok(unknown),
        Some(flag) => {
            let name = flag.split('=').next().unwrap_or(flag);
            let mut help = String::new();
            for role in [role, other] {
                help += &run_command(&k3s.to_string_lossy(), &[role.as_str(), "--help"], LIMIT)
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

/// The flags that k3s does not know in this role, as it says itself: it reads all of them before it
/// looks at `--help`, and starts nothing.
///
/// # Errors
/// Invalid when k3s does not take the value of one.
pub async fn unknown_flags(k3s: &Path, role: Role, flags: &K3sFlags) -> Result<K3sFlags> {
    let (mut unknown, mut known) = (Vec::new(), flags.iter().collect::<Vec<_>>());
    while !known.is_empty() {
        let words: Vec<&str> = [role.as_str()]
            .into_iter()
            .chain(known.iter().copied())
            .chain(["--help"])
            .collect();
        let said = run_command(&k3s.to_string_lossy(), &words, LIMIT).await?;
        if said.code == Some(0) {
            break;
        }
        let why = flag_complaint(&said.stdout).unwrap_or(said.stderr.trim());
        let name = why.strip_prefix(UNDEFINED);
        let (gone, rest): (Vec<&str>, Vec<&str>) = known
            .into_iter()
            .partition(|flag| Some(name_of(flag)) == name);
        if gone.is_empty() {
            return Err(
                Error::invalid(format!("k3s rejected the configured flags: {why}"))
                    .hint(format!("check these flags: {}", K3sFlags::from_iter(rest))),
            );
        }
        unknown.extend(gone);
        known = rest;
    }
    Ok(unknown.into_iter().collect())
}

/// Checks that the binary `k3s` knows every key in the config files of an agent node. A server
/// skips an unknown key, but an agent exits.
///
/// # Errors
/// Returns `Refused` for an unknown key. The error names the file.
pub async fn check_agent_files(k3s: &Path) -> Result<()> {
    let files = HostConfig::read(Role::Agent)?.file_settings()?;
    // The values can be secrets, and a command line is public. 0 is valid for every type of flag.
    let placeholder = |key: &str| match key {
        // k3s unpacks itself into this directory, even for `--help`.
        "data-dir" => format!("--{key}={}", crate::paths::data().display()),
        _ => format!("--{key}=0"),
    };
    let flags: K3sFlags = files.keys().map(placeholder).collect();
    let unknown = unknown_flags(k3s, Role::Agent, &flags).await?;
    let Some(key) = unknown.iter().next().map(name_of) else {
        return Ok(());
    };
    let file = files.source(key).map(ToString::to_string);
    let file = file.unwrap_or_default();
    Err(Error::refused(format!(
        "k3s does not start on an agent node with the setting `{key}` in {file}"
    ))
    .hint(format!("remove `{key}` from {file}")))
}

const UNDEFINED: &str = "flag provided but not defined: -";

fn name_of(flag: &str) -> &str {
    flag.trim_start_matches('-')
        .split('=')
        .next()
        .unwrap_or_default()
}

/// Complaint of k3s, in the words of its library for flags.
pub(crate) fn flag_complaint(said: &str) -> Option<&str> {
    said.lines()
        .find_map(|line| line.strip_prefix("Incorrect Usage: "))
        .map(str::trim)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Says what k3s says: its agent does not know `--disable`, nobody knows `--disabel`.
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
    async fn k3s_is_asked_whose_a_flag_is() {
        let folder = tempfile::tempdir().unwrap();
        let (text, k3s) = (folder.path().join("text"), folder.path().join("k3s"));
        fs::write(&text, K3S).unwrap();
        // by another process: a program that this one has open for writing, or a child of a test
        // beside this one, cannot be run
        run_command(
            "install",
            &["-m", "755", &text.to_string_lossy(), &k3s.to_string_lossy()],
            LIMIT,
        )
        .await
        .unwrap();
        let of_the_other = async |role, words: &str| {
            flags_of_the_other_role(&k3s, role, &K3sFlags::parse(words)).await
        };
        let words = "--disable=traefik --node-label=a=b --disable=servicelb";
        assert_eq!(
            of_the_other(Role::Agent, words).await.unwrap().to_string(),
            "--disable=traefik --disable=servicelb"
        );
        assert!(of_the_other(Role::Server, words).await.unwrap().is_empty());
        let e = of_the_other(Role::Server, "--disabel=traefik")
            .await
            .unwrap_err();
        assert_eq!(
            (e.what.as_str(), e.hint.as_deref()),
            (
                "unknown k3s flag --disabel",
                Some("did you mean --disable?")
            )
        );
        let e = of_the_other(Role::Agent, "--docker=maybe")
            .await
            .unwrap_err();
        assert!(e.what.contains("invalid boolean value"), "{}", e.what);
    }
}
