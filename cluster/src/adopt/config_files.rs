//! Writes a generated cluster config and its secret files.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use config::SecretText;
use system::{Context as _, Error, Result};

use crate::adopt::generated_config::{GeneratedConfig, SECRETS_DIRECTORY};

/// Writes `config` to the new file `path`, and its secrets to a directory next to that file. Returns
/// the path of the directory.
///
/// # Errors
/// Fails if `path` exists, if a secret file exists with other content, or if a write fails.
pub fn write_config(path: &Path, config: &GeneratedConfig) -> Result<PathBuf> {
    let secrets = path.with_file_name(SECRETS_DIRECTORY);
    // The config comes last, because an existing config prevents another attempt.
    write_secrets(&secrets, &config.secrets)?;
    write_new(path, &config.text, 0o666)?;
    Ok(secrets)
}

/// Writes one file with mode 0600 for each secret. Reuses an identical file from an earlier run.
/// Fails without writing anything if an existing file has other content or another mode.
fn write_secrets(directory: &Path, secrets: &BTreeMap<String, SecretText>) -> Result<()> {
    let mut missing = Vec::new();
    for (name, secret) in secrets {
        let path = directory.join(name);
        let Ok(metadata) = path.metadata() else {
            missing.push((path, secret));
            continue;
        };

        let is_private = metadata.permissions().mode() & 0o777 == 0o600;
        if !is_private || !std::fs::read(&path).is_ok_and(|text| text == secret.0.as_bytes()) {
            return Err(Error::invalid(format!(
                "{} already exists with different content or permissions",
                path.display()
            ))
            .hint("move the file, or pass `-f FILE` with a path in another directory"));
        }
    }

    for (path, secret) in missing {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)
            .context(format!("cannot create {}", directory.display()))?;
        write_new(&path, &secret.0, 0o600)?;
    }
    Ok(())
}

/// Creates a file that must not exist yet. The umask applies to `mode`.
fn write_new(path: &Path, text: &str, mode: u32) -> Result<()> {
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .context(format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_files_are_private_and_never_overwritten() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join(SECRETS_DIRECTORY);
        let write = |secrets: &[(&str, &str)]| {
            let secrets = secrets
                .iter()
                .map(|&(name, value)| (name.to_owned(), SecretText(value.to_owned())));
            write_secrets(&directory, &secrets.collect())
        };
        write(&[]).unwrap();
        assert!(!directory.exists());

        write(&[("B", "one")]).unwrap();
        write(&[("B", "one")]).unwrap();
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&directory), 0o700);
        assert_eq!(mode(&directory.join("B")), 0o600);

        assert!(write(&[("A", "new"), ("B", "two")]).is_err());
        assert!(!directory.join("A").exists());
        assert_eq!(std::fs::read_to_string(directory.join("B")).unwrap(), "one");

        let hint = write(&[("B", "two")]).unwrap_err().hint.unwrap();
        assert!(hint.starts_with("move the file"), "{hint}");
        std::fs::rename(directory.join("B"), directory.join("B.old")).unwrap();
        write(&[("B", "two")]).unwrap();
        let read = |name| std::fs::read_to_string(directory.join(name)).unwrap();
        assert_eq!(["B", "B.old"].map(read), ["two", "one"]);
    }
}
