//! Collects the host's configuration files for a support bundle, and finds the secrets to redact.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use config::{Role, SnapshotSchedule};
use k3s::{ENV_FILE, EnvFile, K3sHost, Origin, paths};
use serde_json::Value;
use system::{Error, Redactor, Result, UnitCommand};

use super::{CollectedFile, pretty_json};
use crate::membership::Membership;
use crate::secrets::pending_tokens_path;
use crate::snapshot::schedule;

/// Reads the configuration files for a support bundle, and registers all secrets of this host with
/// the redactor.
///
/// # Errors
/// Fails if a file exists but is unreadable.
pub(super) fn read_configuration(
    k3s: &K3sHost,
    redactor: &mut Redactor,
) -> Result<Vec<CollectedFile>> {
    for (_, text) in read_existing(k3s, secret_files(k3s)?)? {
        text.lines()
            .filter(|line| !line.starts_with("-----"))
            .for_each(|line| redactor.learn_secret(line));
    }

    for (_, text) in read_existing(k3s, credential_files(k3s))? {
        redactor.learn_from(&text);
    }
    for (_, text) in read_existing(k3s, vec![pending_tokens_path()])? {
        let pending: BTreeMap<String, Value> = serde_json::from_str(&text).map_err(|_| {
            Error::failed(format!("cannot parse {}", pending_tokens_path().display()))
        })?;
        pending
            .values()
            .filter_map(Value::as_str)
            .for_each(|secret| redactor.learn_secret(secret));
    }

    let mut collected = Vec::new();
    if let Some(installation) = k3s.installation() {
        for token in k3s::known_tokens(k3s, installation.role)? {
            redactor.learn_secret(&token);
        }
        if installation.origin == Origin::Adopted {
            let command = describe_command(&installation.command);
            redactor.learn_from(&command);
            collected.push(("k3s-command.txt".to_owned(), Ok(command)));
        }
    }

    for (path, text) in read_existing(k3s, configuration_files(k3s)?)? {
        let mut content = if is_yaml(&path) || path == paths::config_file(k3s) {
            yaml_as_json(&text)
        } else if path == Path::new(ENV_FILE) {
            Ok(without_secret_variables(&text, redactor))
        } else {
            Ok(without_comments(&text))
        };
        redactor.learn_from(content.as_ref().unwrap_or(&text));

        // Trailing comments are removed only after the redactor has learned from the text, because
        // a password in such a comment can also appear in the logs.
        if path == Path::new(keepalived::paths::CONFIG) {
            content = content.map(|text| without_trailing_comments(&text));
        }

        let name = path
            .to_string_lossy()
            .trim_start_matches('/')
            .replace('/', "_");
        collected.push((name, content));
    }

    Ok(collected)
}

/// Returns the paths of the configuration files that a support bundle includes. smartup's journal
/// is excluded, because the journal stores the previous content of other files.
fn configuration_files(k3s: &K3sHost) -> Result<Vec<PathBuf>> {
    let mut files = vec![
        paths::env(Role::Server),
        paths::env(Role::Agent),
        paths::config_file(k3s),
        paths::REGISTRIES.into(),
        keepalived::paths::CONFIG.into(),
        SnapshotSchedule::PATH.into(),
        Membership::path(),
    ];
    let drop_ins = format!("{}.d", paths::config_file(k3s).display());
    for path in k3s.fs.entries(drop_ins)? {
        if is_yaml(&path) && !k3s.fs.is_dir(&path)? {
            files.push(path);
        }
    }

    files.push(ENV_FILE.into());
    if let Some(installation) = k3s.installation() {
        files.extend(installation.command.environment_files.iter().cloned());
    }
    files.sort();
    files.dedup();
    Ok(files)
}

/// Returns true if the file has an extension that k3s accepts for a config drop-in.
fn is_yaml(path: &Path) -> bool {
    path.extension()
        .is_some_and(|kind| kind.eq_ignore_ascii_case("yaml") || kind.eq_ignore_ascii_case("yml"))
}

/// Returns the variables and the command line of a unit, in a form in which the redactor finds the
/// secrets.
fn describe_command(command: &UnitCommand) -> String {
    let mut lines = command.environment.clone();
    let mut words = vec![command.binary.display().to_string()];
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
    let mut content = without_comments(public);
    for (name, value) in EnvFile::parse(secret).variables() {
        redactor.learn_secret(&value);
        content.extend([name.as_str(), "=(redacted)\n"]);
    }
    content
}

/// Returns the paths of the files in which every line is a secret that the support bundle must
/// redact, such as token files.
fn secret_files(k3s: &K3sHost) -> Result<Vec<PathBuf>> {
    let files = [
        paths::node_token(k3s),
        paths::agent_token(k3s),
        "/etc/rancher/node/password".into(),
        paths::data(k3s).join("server/cred/ipsec.psk"),
    ];

    let mut keys = k3s.fs.entries(schedule::DIRECTORY)?;
    keys.retain(|path| path.extension().is_some_and(|kind| kind == "key"));
    Ok(files.into_iter().chain(keys).collect())
}

/// Returns the paths of the files that contain secrets as key-value pairs. The redactor learns the
/// secrets, but the support bundle does not include the files.
fn credential_files(k3s: &K3sHost) -> Vec<PathBuf> {
    let encryption = paths::data(k3s).join("server/cred/encryption-config.json");
    // The k3s install script stores the token in the unit file or in the `.env` file of the unit.
    paths::known_units(k3s)
        .into_iter()
        .flat_map(|unit| [format!("{unit}.env"), unit])
        .map(|name| Path::new("/etc/systemd/system").join(name))
        .chain([encryption])
        .collect()
}

fn read_existing(k3s: &K3sHost, paths: Vec<PathBuf>) -> Result<Vec<(PathBuf, String)>> {
    let mut found = Vec::new();
    for path in paths {
        if let Some(file) = k3s.fs.read_optional(&path)? {
            found.push((path, String::from_utf8_lossy(&file.content).into_owned()));
        }
    }
    Ok(found)
}

/// Removes comment lines, because users often keep old passwords in comments.
fn without_comments(text: &str) -> String {
    text.split_inclusive('\n')
        .filter(|line| !line.trim_start().starts_with(['#', '!', ';']))
        .collect()
}

fn without_trailing_comments(text: &str) -> String {
    text.lines()
        .flat_map(|line| [before_comment(line), "\n"])
        .collect()
}

/// Returns the part of a line before the first unquoted `#` or `!`. Quoted values stay intact,
/// because the redactor would not recognize a truncated secret.
fn before_comment(line: &str) -> &str {
    let mut quoted = false;
    let mut escaped = false;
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

/// Converts YAML to JSON. The conversion drops comments and puts each string value in quotes after
/// its key, so that the redactor matches the entire value.
///
/// # Errors
/// Fails if the text is not valid YAML. The error message does not include the text.
pub fn yaml_as_json(text: &str) -> Result<String> {
    let value = serde_saphyr::from_str::<Value>(text);
    pretty_json(&value.map_err(|_| Error::failed("invalid YAML"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacts_secrets_in_any_yaml_style() {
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
        let content = without_secret_variables("A=b\n# secrets\nC=PLANTED\n", &mut redactor);
        assert_eq!(content, "A=b\nC=(redacted)\n");
        assert!(!redactor.redact("log: PLANTED").contains("PLANTED"));
        let command = UnitCommand {
            argv: ["server", "-t", "XYZ"].map(str::to_owned).into(),
            ..UnitCommand::default()
        };
        assert!(!redactor.redact(&describe_command(&command)).contains("XYZ"));
    }

    #[test]
    fn removes_trailing_comments_from_keepalived_conf() {
        for (text, expected) in [
            ("  auth_pass new # was PLANTED\n}\n", "  auth_pass new\n}\n"),
            ("priority 100!PLANTED", "priority 100\n"),
            (r#"auth_pass "a#b" ! "PLANTED""#, "auth_pass \"a#b\"\n"),
            (r#"script "a\"!b" # PLANTED"#, "script \"a\\\"!b\"\n"),
        ] {
            assert_eq!(without_trailing_comments(text), expected);
        }
    }
}
