//! The host's configuration for a support bundle, and the secrets that the host has.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use cluster::{Role, SnapshotSchedule};
use engine::{Error, Result, UnitCommand, read_optional};
use k3s::{ENV_FILE, EnvFile, Installation, Origin, paths};
use serde_json::Value;

use super::{CollectedFile, Redactor, pretty_json};
use crate::membership::Membership;
use crate::snapshot::schedule;
use crate::token_rotation::NewSecrets;

/// Reads the configuration, and teaches the redactor all secrets of this host.
///
/// # Errors
/// When a file is there and cannot be read.
pub(super) fn read_configuration(redactor: &mut Redactor) -> Result<Vec<CollectedFile>> {
    for (_, text) in read_existing(secret_files())? {
        let lines = text.lines().filter(|line| !line.starts_with("-----"));
        lines.for_each(|line| redactor.learn_secret(line));
    }
    for (_, text) in read_existing(credential_files())? {
        redactor.learn_from(&text);
    }
    for (_, text) in read_existing(vec![NewSecrets::path()])? {
        let pending: BTreeMap<String, Value> = serde_json::from_str(&text).unwrap_or_default();
        pending
            .values()
            .filter_map(Value::as_str)
            .for_each(|secret| redactor.learn_secret(secret));
    }
    let mut collected = Vec::new();
    if let Some(k3s) = Installation::current() {
        for token in k3s::known_tokens(k3s.role) {
            redactor.learn_secret(&token);
        }
        if k3s.origin == Origin::Adopted {
            let command = describe_command(&k3s.command);
            redactor.learn_from(&command);
            collected.push(("k3s-command.txt".to_owned(), Ok(command)));
        }
    }
    for (path, text) in read_existing(configuration_files())? {
        let mut packed = if is_yaml(&path) || path == paths::config_file() {
            yaml_as_json(&text)
        } else if path == Path::new(ENV_FILE) {
            Ok(without_secret_variables(&text, redactor))
        } else {
            Ok(without_comments(&text))
        };
        redactor.learn_from(packed.as_ref().unwrap_or(&text));
        // only now: a password in such a comment may be in the logs too
        if path == Path::new(keepalived::paths::CONFIG) {
            packed = packed.map(|text| without_trailing_comments(&text));
        }
        let name = path
            .to_string_lossy()
            .trim_start_matches('/')
            .replace('/', "_");
        collected.push((name, packed));
    }
    Ok(collected)
}

/// Files that are packed. The journal is not among them: it has what other files held before.
fn configuration_files() -> Vec<PathBuf> {
    let mut files = vec![
        paths::env(Role::Server),
        paths::env(Role::Agent),
        paths::config_file(),
        paths::REGISTRIES.into(),
        keepalived::paths::CONFIG.into(),
        SnapshotSchedule::PATH.into(),
        Membership::path(),
    ];
    let drop_ins = format!("{}.d", paths::config_file().display());
    let drop_ins = engine::folder_entries(Path::new(&drop_ins)).map(|entry| entry.path());
    files.extend(drop_ins.filter(|path| is_yaml(path) && !path.is_dir()));
    files.push(ENV_FILE.into());
    if let Some(k3s) = Installation::current() {
        files.extend(k3s.command.environment_files.iter().cloned());
    }
    files.sort();
    files.dedup();
    files
}

/// True if the file has an extension that k3s accepts for a config drop-in.
fn is_yaml(path: &Path) -> bool {
    path.extension()
        .is_some_and(|kind| kind.eq_ignore_ascii_case("yaml") || kind.eq_ignore_ascii_case("yml"))
}

/// Returns the variables and the command line of a unit, in a form in which the redactor finds the
/// secrets.
fn describe_command(command: &UnitCommand) -> String {
    let mut lines = command.environment.clone();
    let mut words = vec![command.program.display().to_string()];
    for word in &command.argv {
        words.push(match word.strip_prefix("-t") {
            Some(rest) if rest.is_empty() || rest.starts_with('=') => format!("--token{rest}"),
            _ => word.clone(),
        });
    }
    lines.push(words.join(" "));
    lines.join("\n") + "\n"
}

/// Returns the text of [`ENV_FILE`] without the values below the line `# secrets`. These variables
/// can have any name, so the redactor learns their values.
fn without_secret_variables(text: &str, redactor: &mut Redactor) -> String {
    let (public, secret) = text.split_once("# secrets\n").unwrap_or((text, ""));
    let mut packed = without_comments(public);
    for (name, value) in EnvFile::parse(secret).variables() {
        redactor.learn_secret(&value);
        packed.extend([name.as_str(), "=(redacted)\n"]);
    }
    packed
}

/// Files of which each line is a secret.
fn secret_files() -> Vec<PathBuf> {
    let files = [
        paths::node_token(),
        paths::agent_token(),
        "/etc/rancher/node/password".into(),
        paths::data().join("server/cred/ipsec.psk"),
    ];
    files
        .into_iter()
        .chain(files_in(schedule::FOLDER, "key"))
        .collect()
}

/// Files with secrets behind their names, which are not packed.
fn credential_files() -> Vec<PathBuf> {
    let encryption = paths::data().join("server/cred/encryption-config.json");
    // k3s's own installer keeps the token in its unit, or beside it
    let units = paths::known_units().into_iter();
    units
        .flat_map(|unit| [format!("{unit}.env"), unit])
        .map(|name| Path::new("/etc/systemd/system").join(name))
        .chain([encryption])
        .collect()
}

fn files_in(folder: &str, extension: &str) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(move |path| path.extension().is_some_and(|e| e == extension))
}

fn read_existing(paths: Vec<PathBuf>) -> Result<Vec<(PathBuf, String)>> {
    let mut found = Vec::new();
    for path in paths {
        if let Some(file) = read_optional(&path)? {
            found.push((path, String::from_utf8_lossy(&file.content).into_owned()));
        }
    }
    Ok(found)
}

/// Comments are where people keep the password before this one.
fn without_comments(text: &str) -> String {
    let lines = text.split_inclusive('\n');
    lines
        .filter(|line| !line.trim_start().starts_with(['#', '!', ';']))
        .collect()
}

/// Text of a keepalived.conf without the comments at the ends of its lines.
fn without_trailing_comments(text: &str) -> String {
    text.lines()
        .flat_map(|line| [before_comment(line), "\n"])
        .collect()
}

/// Part of a line before its first `#` or `!` outside quotes. A value in quotes stays whole: the
/// redactor would not recognise half of a secret.
fn before_comment(line: &str) -> &str {
    let (mut quoted, mut escaped) = (false, false);
    for (at, character) in line.char_indices() {
        match character {
            _ if escaped => escaped = false,
            '\\' if quoted => escaped = true,
            '"' => quoted = !quoted,
            '#' | '!' if !quoted => return line[..at].trim_end(),
            _ => {}
        }
    }
    line
}

/// YAML as JSON: without comments, and with each value in quotes behind its name, where the
/// redactor finds all of it.
///
/// # Errors
/// When it is no YAML; the error does not quote it.
pub fn yaml_as_json(text: &str) -> Result<String> {
    let value = serde_saphyr::from_str::<Value>(text);
    pretty_json(&value.map_err(|_| Error::failed("invalid YAML"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_way_to_write_yaml_hides_a_secret() {
        let yaml = "auth:\n  username: me # was PLANTED\n  password: >\n    two\n    PLANTED\n  token: plain PLANTED words\n";
        let redacted = Redactor::new()
            .unwrap()
            .redact(&yaml_as_json(yaml).unwrap());
        assert!(!redacted.contains("PLANTED"), "{redacted}");
        assert!(redacted.contains(r#""username": "me""#), "{redacted}");
        assert!(
            !yaml_as_json("a: [PLANTED")
                .unwrap_err()
                .chain()
                .contains("PLANTED")
        );
    }

    #[test]
    fn secret_variables_and_short_token_flags_are_redacted() {
        let mut redactor = Redactor::new().unwrap();
        let packed = without_secret_variables("A=b\n# secrets\nC=PLANTED\n", &mut redactor);
        assert_eq!(packed, "A=b\nC=(redacted)\n");
        assert!(!redactor.redact("log: PLANTED").contains("PLANTED"));
        let command = UnitCommand {
            argv: ["server", "-t", "XYZ"].map(str::to_owned).into(),
            ..UnitCommand::default()
        };
        assert!(!redactor.redact(&describe_command(&command)).contains("XYZ"));
    }

    #[test]
    fn a_comment_at_the_end_of_a_line_of_keepalived_is_dropped() {
        for (text, left) in [
            ("  auth_pass new # was PLANTED\n}\n", "  auth_pass new\n}\n"),
            ("priority 100!PLANTED", "priority 100\n"),
            (r#"auth_pass "a#b" ! "PLANTED""#, "auth_pass \"a#b\"\n"),
            (r#"script "a\"!b" # PLANTED"#, "script \"a\\\"!b\"\n"),
        ] {
            assert_eq!(without_trailing_comments(text), left);
        }
    }
}
