//! Stores the server token of each snapshot. A snapshot cannot be restored without the token,
//! because k3s encrypts the cluster's keys with the token.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use config::{AgeRecipient, JoinToken, pluralize};
use k3s::K3sHost;
use system::{Context as _, Host, Machine, Result, Step, StepState};

use super::report::TokenStorage;
use crate::age;

/// Returns the path of a snapshot's token file, without the suffix. Tokens are stored in a sibling
/// of the snapshot directory, because k3s treats every file in the snapshot directory as a
/// snapshot.
fn token_path(snapshot: &Path) -> PathBuf {
    let name = snapshot.file_name().unwrap_or_default();
    snapshot
        .parent()
        .unwrap_or(Path::new("/"))
        .with_file_name(DIRECTORY)
        .join(name)
}

/// The name of the directory that stores the server tokens of snapshots. The directory is a sibling
/// of the snapshot directory.
const DIRECTORY: &str = "snapshot-tokens";
const PLAIN_SUFFIX: &str = ".token";
const SEALED_SUFFIX: &str = ".token.age";

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Stores the server token of a snapshot in a file that only root can read. The token is encrypted
/// with age unless `recipients` is empty.
///
/// # Errors
/// Fails if the token file cannot be written.
pub fn store_token(
    machine: &Machine,
    snapshot: &Path,
    token: &JoinToken,
    recipients: &[AgeRecipient],
) -> Result<TokenStorage> {
    let base_path = token_path(snapshot);
    let directory = base_path.parent().unwrap_or(Path::new("/"));
    machine
        .fs
        .create_private_dir_all(directory)
        .context(format!("cannot create {}", directory.display()))?;

    let text = format!("{}\n", token.expose());
    if recipients.is_empty() {
        machine.fs.write_atomically(
            with_suffix(&base_path, PLAIN_SUFFIX),
            text.as_bytes(),
            0o600,
        )?;
        return Ok(TokenStorage::Plain);
    }

    let sealed = age::encrypt(text.as_bytes(), recipients)?;
    machine
        .fs
        .write_atomically(with_suffix(&base_path, SEALED_SUFFIX), &sealed, 0o600)?;
    Ok(TokenStorage::Encrypted)
}

/// A file with the server token of a snapshot that must be deleted or encrypted.
#[derive(Debug, Clone, PartialEq, Eq)]
enum StaleToken {
    /// A token file whose snapshot no longer exists. The file must be deleted.
    Orphan(PathBuf),
    /// A token file that is unencrypted, although age recipients are configured. The file must be
    /// encrypted.
    Plain(PathBuf),
}

/// Returns the token files that must be deleted or encrypted. `snapshots` is the snapshot
/// directory.
fn stale_tokens(
    machine: &Machine,
    snapshots: &Path,
    recipients: &[AgeRecipient],
) -> Result<Vec<StaleToken>> {
    let existing = file_names(machine, snapshots)?;
    if existing.is_empty() {
        // The file system of the snapshot directory may not be mounted.
        return Ok(Vec::new());
    }

    let directory = snapshots.with_file_name(DIRECTORY);
    let classify = |name: String| {
        let plain = name.strip_suffix(PLAIN_SUFFIX);
        let snapshot = plain.or_else(|| name.strip_suffix(SEALED_SUFFIX))?;
        let path = directory.join(&name);
        if !existing.iter().any(|s| s == snapshot) {
            Some(StaleToken::Orphan(path))
        } else if plain.is_some() && !recipients.is_empty() {
            Some(StaleToken::Plain(path))
        } else {
            None
        }
    };

    Ok(file_names(machine, &directory)?
        .into_iter()
        .filter_map(classify)
        .collect())
}

/// Returns the names of the files in a directory. The result is empty if the directory does not
/// exist.
fn file_names(machine: &Machine, directory: &Path) -> Result<Vec<String>> {
    let entries = machine.fs.entries(directory)?;
    let names = entries.iter().filter_map(|path| path.file_name());
    Ok(names.map(|name| name.to_string_lossy().into()).collect())
}

/// Deletes the tokens of snapshots that no longer exist. Also encrypts unencrypted tokens, unless
/// `recipients` is empty.
///
/// # Errors
/// Fails if a file cannot be read, written or deleted.
pub fn reconcile_tokens(
    machine: &Machine,
    snapshots: &Path,
    recipients: &[AgeRecipient],
) -> Result<()> {
    for stale in stale_tokens(machine, snapshots, recipients)? {
        match stale {
            StaleToken::Orphan(path) => machine.fs.remove_file(&path)?,
            StaleToken::Plain(path) => {
                let text = machine
                    .fs
                    .read(&path)
                    .context(format!("cannot read {}", path.display()))?;

                let sealed = age::encrypt(&text, recipients)?;
                machine
                    .fs
                    .write_atomically(path.with_extension("token.age"), &sealed, 0o600)?;
                machine.fs.remove_file(&path)?;
            }
        }
    }
    Ok(())
}

/// The step that deletes orphaned snapshot tokens and encrypts unencrypted tokens. See
/// [`reconcile_tokens`].
pub struct SnapshotTokensStep {
    pub k3s: K3sHost,
    /// The age recipients for which the tokens are encrypted. If the list is empty, the step
    /// encrypts no tokens.
    pub recipients: Vec<AgeRecipient>,
}

#[async_trait(?Send)]
impl Step for SnapshotTokensStep {
    fn name(&self) -> String {
        "snapshot tokens".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let stale = stale_tokens(
            &self.k3s,
            &k3s::snapshot_directory(&self.k3s)?,
            &self.recipients,
        )?;
        let orphans = stale
            .iter()
            .filter(|stale| matches!(stale, StaleToken::Orphan(_)))
            .count();

        let encrypt = |count: usize| format!("encrypt {}", pluralize(count, "token"));
        let delete = |count: usize| format!("delete {}", pluralize(count, "orphaned token"));
        Ok(match (orphans, stale.len() - orphans) {
            (0, 0) => StepState::InSync,
            (0, plain) => StepState::drifted(encrypt(plain)),
            (orphans, 0) => StepState::drifted(delete(orphans)),
            (orphans, plain) => {
                StepState::drifted(format!("{} and {}", encrypt(plain), delete(orphans)))
            }
        })
    }

    async fn apply(&self, _host: &Host) -> Result<()> {
        reconcile_tokens(
            &self.k3s,
            &k3s::snapshot_directory(&self.k3s)?,
            &self.recipients,
        )
    }
}

pub enum StoredToken {
    /// The server token of the snapshot, which is stored unencrypted.
    Plain(JoinToken),
    /// The server token of the snapshot, encrypted with age and encoded in base64.
    Sealed(String),
    None,
}

impl StoredToken {
    /// Loads the stored server token of a snapshot. The function first searches next to the
    /// snapshot, in case both files were copied to one directory, and then in smartup's token
    /// directory.
    ///
    /// # Errors
    /// Fails if a token file exists, but cannot be read or does not contain a valid token.
    pub fn of(machine: &Machine, snapshot: &Path) -> Result<Self> {
        for base_path in [snapshot.to_owned(), token_path(snapshot)] {
            if let Some(file) = machine
                .fs
                .read_optional(with_suffix(&base_path, PLAIN_SUFFIX))?
            {
                return Ok(Self::Plain(JoinToken::parse(&String::from_utf8_lossy(
                    &file.content,
                ))?));
            }
            if let Some(file) = machine
                .fs
                .read_optional(with_suffix(&base_path, SEALED_SUFFIX))?
            {
                return Ok(Self::Sealed(BASE64_STANDARD.encode(file.content)));
            }
        }
        Ok(Self::None)
    }

    /// Returns whether the server token of the snapshot is stored unencrypted, stored encrypted, or
    /// not stored.
    pub fn storage(&self) -> TokenStorage {
        match self {
            Self::Plain(_) => TokenStorage::Plain,
            Self::Sealed(_) => TokenStorage::Encrypted,
            Self::None => TokenStorage::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn encrypts_plain_tokens_and_deletes_orphaned_tokens() {
        let machine = Machine::at("/");
        let dir = tempfile::tempdir().unwrap();
        let snapshots = dir.path().join("snapshots");
        fs::create_dir(&snapshots).unwrap();
        let token = JoinToken::parse("s3cret").unwrap();
        for name in ["here-1.zip", "gone-1"] {
            store_token(&machine, &snapshots.join(name), &token, &[]).unwrap();
        }
        let identity = "AGE-SECRET-KEY-1DCJ590GLGFXSAETWN2CYCTV4JH5SKSLD0VELS8R6ZS0AZQJHGFDQEKLH00";
        let recipient = "age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y";
        let recipients = [recipient.parse().unwrap()];
        let token_files = || {
            let mut names: Vec<_> = fs::read_dir(dir.path().join(DIRECTORY))
                .unwrap()
                .map(|e| e.unwrap().file_name().into_string().unwrap())
                .collect();
            names.sort();
            names
        };

        reconcile_tokens(&machine, &snapshots, &recipients).unwrap();
        assert_eq!(
            token_files().len(),
            2,
            "an empty directory may be an unmounted volume"
        );

        fs::write(snapshots.join("here-1.zip"), "").unwrap();
        reconcile_tokens(&machine, &snapshots, &[]).unwrap();
        assert_eq!(token_files(), ["here-1.zip.token"]);
        reconcile_tokens(&machine, &snapshots, &recipients).unwrap();
        assert_eq!(token_files(), ["here-1.zip.token.age"]);
        let sealed = fs::read(dir.path().join(DIRECTORY).join("here-1.zip.token.age")).unwrap();
        let identities = age::AgeIdentity::parse_all(identity).unwrap();
        assert_eq!(age::decrypt(&sealed, &identities).unwrap(), b"s3cret\n");
        assert_eq!(stale_tokens(&machine, &snapshots, &recipients).unwrap(), []);
    }

    #[test]
    fn finds_a_token_next_to_the_snapshot_or_in_the_token_directory() {
        use std::os::unix::fs::PermissionsExt as _;
        let machine = Machine::at("/");
        let dir = tempfile::tempdir().unwrap();
        let snapshot = dir.path().join("snapshots/s-1");
        fs::create_dir(dir.path().join("snapshots")).unwrap();
        assert_eq!(
            StoredToken::of(&machine, &snapshot).unwrap().storage(),
            TokenStorage::None
        );
        let token = JoinToken::parse("s3cret").unwrap();
        assert_eq!(
            store_token(&machine, &snapshot, &token, &[]).unwrap(),
            TokenStorage::Plain
        );
        let token_file = dir.path().join("snapshot-tokens/s-1.token");
        assert_eq!(
            fs::metadata(&token_file).unwrap().permissions().mode() & 0o7777,
            0o600
        );
        assert!(
            matches!(StoredToken::of(&machine, &snapshot).unwrap(), StoredToken::Plain(t) if t.expose() == "s3cret")
        );
        let copy = dir.path().join("copy");
        fs::copy(&token_file, dir.path().join("copy.token")).unwrap();
        assert!(
            matches!(StoredToken::of(&machine, &copy).unwrap(), StoredToken::Plain(t) if t.expose() == "s3cret")
        );
    }
}
