//! The config file and its drop-ins. k3s converts their keys to flags, and inserts the flags before
//! the command line (`pkg/configfilearg/parser.go`).

use crate::options::cli::Command;
use crate::options::yaml::{self, Value};
use anyhow::{Context as _, Result};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Returns the path of the k3s config file: `K3S_CONFIG_FILE` (`variable`), the first `--config` or
/// `-c`, or the default. The path is empty if the flag has no value.
pub fn file(args: &[String], variable: Option<String>) -> PathBuf {
    let from_args = || {
        args.iter().enumerate().find_map(|(index, word)| {
            match ["--config", "-c"]
                .into_iter()
                .find_map(|flag| word.strip_prefix(flag))?
            {
                "" => Some(args.get(index + 1).cloned().unwrap_or_default()),
                rest => rest.strip_prefix('=').map(ToOwned::to_owned),
            }
        })
    };
    variable
        .filter(|path| !path.is_empty())
        .or_else(from_args)
        .unwrap_or_else(|| "/etc/rancher/k3s/config.yaml".to_owned())
        .into()
}

/// Returns the merged keys of the k3s config `file` and its drop-ins as `--key=value` flags,
/// including unknown keys.
///
/// # Errors
/// Fails if a file cannot be read or is not a YAML mapping. As in k3s, a YAML error does not name
/// the file.
pub fn flags(file: &Path) -> Result<Vec<String>> {
    let mut merged = Vec::new();
    for path in files(file)? {
        let text = match std::fs::read_to_string(&path) {
            // After a dangling symbolic link, k3s silently ignores all files.
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            read => read.with_context(|| format!("open {}", path.display()))?,
        };
        for (key, value) in yaml::entries(&text)? {
            merge(&mut merged, &key.text(), value);
        }
    }
    Ok(merged
        .iter()
        .flat_map(|(key, items)| {
            let dashes = if key.len() == 1 { "-" } else { "--" };
            items
                .iter()
                .map(move |item| format!("{dashes}{key}={}", item.text()))
        })
        .collect())
}

/// Removes the config file flags that `command` does not define, with a warning. `k3s agent` keeps
/// such flags, and therefore fails to start.
pub fn without_unknown(command: Command, mut flags: Vec<String>) -> Vec<String> {
    if command != Command::Agent {
        flags.retain(|flag| {
            let name = flag.split('=').next().unwrap_or_default();
            let known = command.find(name.trim_start_matches('-')).is_some();
            if !known {
                crate::warning!("Unknown flag {name} found in config.yaml, skipping");
            }
            known
        });
    }
    flags
}

/// Returns the paths of the k3s config files: `file` if it exists, followed by the YAML drop-ins
/// sorted by name in byte order.
fn files(file: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    if file.as_os_str().is_empty() {
        return Ok(found);
    }
    let mut directory = file.as_os_str().to_owned();
    directory.push(".d");
    match std::fs::read_dir(&directory) {
        Err(e) if e.kind() == ErrorKind::NotFound => {}
        entries => {
            for entry in entries? {
                let entry = entry?;
                if !entry.file_type()?.is_dir() && has_extension(&entry.path(), &["yaml", "yml"]) {
                    found.push(entry.path());
                }
            }
        }
    }
    found.sort();
    if file.try_exists()? {
        found.insert(0, file.to_owned());
    }
    Ok(found)
}

/// Returns whether the file name ends in one of the lowercase `extensions`, in any case.
pub fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.rsplit_once('.')
        .is_some_and(|(_, extension)| extensions.contains(&extension.to_lowercase().as_str()))
}

/// Merges a config entry into `merged`. `key` replaces the earlier items, and `key+` appends. A key
/// keeps its first position.
fn merge(merged: &mut Vec<(String, Vec<Value>)>, key: &str, value: Value) {
    let name = key.strip_suffix('+').unwrap_or(key);
    let items = match value {
        Value::List(items) => items,
        single => vec![single],
    };
    match merged.iter_mut().find(|(known, _)| known == name) {
        None => merged.push((name.to_owned(), items)),
        Some((_, earlier)) if name == key => *earlier = items,
        // A null on either side of an append is an empty list.
        Some((_, earlier)) => {
            if *earlier == [Value::Null] {
                earlier.clear();
            }
            if items != [Value::Null] {
                earlier.extend(items);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::node_config::node_args;
    use crate::options::cli::Parsed;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(String::from).collect()
    }

    #[test]
    fn files_become_flags() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("config.yaml.d/directory.yaml")).unwrap();
        for (name, text) in [
            ("", "token: a\ndocker: yes\ntls-san: [a, b]\nnode-label:\n"),
            (".d/10.yaml", "token: b\ntls-san+: [c]\nstrange: 1\n"),
            (".d/9.YML", "token: c\nnode-label+: x=y\n"),
            (".d/99.txt", "token: d\n"),
        ] {
            std::fs::write(dir.path().join(format!("config.yaml{name}")), text).unwrap();
        }
        let all = flags(&dir.path().join("config.yaml")).unwrap();
        assert_eq!(
            all.join(" "),
            "--token=c --docker=true --tls-san=a --tls-san=b --tls-san=c --node-label=x=y \
             --strange=1"
        );
        let args = [
            without_unknown(Command::Server, all.clone()),
            words("--tls-san=z --token=z"),
        ];
        let server = Parsed::parse(Command::Server, &args.concat(), |_| None).unwrap();
        assert_eq!(server.many("tls-san"), ["a", "b", "c", "z"]);
        assert_eq!(server.one("token"), Some("z"));
        let agent = without_unknown(Command::Agent, all);
        assert!(Parsed::parse(Command::Agent, &agent, |_| None).is_err());
    }

    #[test]
    fn selects_the_config_file() {
        assert_eq!(file(&words("-c /x -c /y"), None), Path::new("/x"));
        assert_eq!(file(&words("--config=/y"), None), Path::new("/y"));
        assert_eq!(
            file(&words("--config=/y"), Some("/z".into())),
            Path::new("/z")
        );
        assert_eq!(
            file(&words("-cluster-init"), Some(String::new())),
            Path::new("/etc/rancher/k3s/config.yaml")
        );
    }

    /// Each `expected.json` is the annotation `k3s.io/node-args` that k3s's own parser produces.
    #[test]
    fn node_args_match_k3s() {
        let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../k3s/testdata/configs");
        let mut compared = 0;
        for entry in std::fs::read_dir(cases).unwrap() {
            let case = entry.unwrap().path();
            if !case.is_dir() {
                continue;
            }
            let read = |name: &str| std::fs::read_to_string(case.join(name)).unwrap();
            let given: Vec<String> = read("args").lines().map(String::from).collect();
            let from_files = flags(&case.join("config.yaml")).unwrap();
            let args = [&given[..1], &from_files[..], &given[1..]].concat();
            let expected: Vec<String> = serde_json::from_str(&read("expected.json")).unwrap();
            assert_eq!(node_args(&args), expected, "{}", case.display());
            compared += 1;
        }
        assert!(compared > 0);
    }
}
