//! Reads the input files that the user specifies: text files, secrets and cluster.yaml. The path
//! `-` means stdin.

use std::path::{Path, PathBuf};

use config::{ClusterSpec, SecretText, file};
use system::{Context as _, Error, Result, user_input};
use updates_api::NotifyTarget;
use updates_installer::manager_spec::updates_rules;

use crate::console::Console;

/// Reads a file, or stdin for `-`.
pub fn read_text(path: &Path) -> std::io::Result<String> {
    if path == Path::new("-") {
        user_input::read_stdin()
    } else {
        user_input::read_text(path)
    }
}

/// Reads a user-specified file, or stdin for `-`. A read error has the kind `Invalid`.
pub fn read_file(path: &Path) -> Result<String> {
    read_text(path)
        .context(format!("cannot read {}", path.display()))
        .map_err(into_invalid)
}

/// Reads a secret from a file, or from stdin for `-`. `description` names the secret in errors.
pub fn read_secret(path: &Path, description: &str) -> Result<String> {
    read_text(path)
        .context(format!(
            "cannot read the {description} from {}",
            path.display()
        ))
        .map_err(into_invalid)
}

/// Reads the URL for notifications from a file, or from stdin for `-`.
///
/// # Errors
/// Returns `Invalid` unless the file contains a single URL that the controller
/// supports. The error never contains the URL.
pub fn read_notify_url(path: &Path) -> Result<SecretText> {
    if path.to_string_lossy().contains("://") {
        return Err(
            Error::invalid("expected the path of a file instead of the notification URL")
                .hint("store the URL in a file, and specify that file"),
        );
    }

    let text = read_secret(path, "notification URL")?;
    let url = text.trim();
    if let Err(reason) = url.parse::<NotifyTarget>() {
        let message = format!("the notification URL in {} {reason}", display_name(path));
        return Err(Error::invalid(message).hint("store the URL of a single webhook in the file"));
    }
    Ok(SecretText(url.to_owned()))
}

/// Sets the kind of the error to `Invalid`, which marks the error as caused by user input.
pub fn into_invalid(mut e: Error) -> Error {
    e.kind = system::ErrorKind::Invalid;
    e
}

/// Loads the cluster config from a file, or from stdin for `-`, and expands environment variables.
/// Warns on `console` about valid but probably unintended settings.
pub fn load_cluster(path: &Path, console: &dyn Console) -> Result<ClusterSpec> {
    let name = display_name(path);
    let text = read_text(path).map_err(|e| {
        let error = Error::invalid(format!("cannot read {name}"));
        match e.kind() {
            std::io::ErrorKind::NotFound => {
                error.hint("pass `-f FILE`, set $SMARTUP_CONFIG, or run `smartup config example` to generate the config of a k3s cluster")
            }
            _ => error,
        }
        .because(e)
    })?;

    let env = |name: &str| std::env::var(name).ok();
    let cluster = ClusterSpec::parse_with_updates(&text, env, updates_rules())
        .map_err(|problems| invalid_file(&name, &problems))?;

    for warning in cluster.warnings() {
        console.warn(&format!("{name}: {warning}"));
    }
    Ok(cluster)
}

/// Returns the name of an input file for messages: the path, or `stdin` for `-`.
pub fn display_name(path: &Path) -> String {
    if path == Path::new("-") {
        "stdin".to_owned()
    } else {
        path.display().to_string()
    }
}

pub fn invalid_file(name: &str, problems: &file::FileProblems) -> Error {
    let count = config::pluralize(problems.0.len(), "error");
    Error::invalid(format!(
        "found {count} in {name}:\n{}",
        problems.to_text(name)
    ))
}

/// Resolves a path from cluster.yaml. `~` expands to the user's home directory, and a relative path
/// starts at `directory`, which contains the config.
pub fn resolve_path(directory: &Path, path: &Path) -> PathBuf {
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => directory.join(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notification_url_is_validated_and_never_printed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            read_notify_url(file.path())
        };

        for url in [
            "https://u:s3cret@chat?a=b",
            "slack://a/b/s3cret",
            "discord://s3cret@1",
        ] {
            assert_eq!(read(&format!("{url}\n")).unwrap().0, url);
        }
        for result in [
            read(""),
            read("chat/s3cret"),
            read("smtp://s3cret@mail"),
            read("telegram://1:s3cret@telegram"),
            read("https://chat/s3cret\nhttps://other"),
            read_notify_url(Path::new("https://chat/s3cret")),
        ] {
            let error = result.unwrap_err();
            assert_eq!(error.kind, system::ErrorKind::Invalid);
            assert!(!error.chain_with_hint().contains("s3cret"), "{error}");
        }
    }
}
