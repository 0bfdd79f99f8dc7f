//! The token that belongs to a snapshot: without it nobody can restore the snapshot, since k3s
//! encrypts the cluster's keys with it.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use cluster::{AgeRecipient, JoinToken, pluralize};
use engine::{
    Context as _, Host, Result, Step, StepState, read_optional, remove_file, write_atomically,
};

use super::report::TokenKeeping;
use crate::age;

/// Path under which the token of a snapshot is kept: in a folder beside k3s's. In that one k3s
/// takes every file for a snapshot.
fn token_path(snapshot: &Path) -> PathBuf {
    let name = snapshot.file_name().unwrap_or_default();
    snapshot
        .parent()
        .unwrap_or(Path::new("/"))
        .with_file_name(FOLDER)
        .join(name)
}

/// Folder of the tokens, beside the snapshots' folder.
const FOLDER: &str = "snapshot-tokens";
const PLAIN: &str = ".token";
const SEALED: &str = ".token.age";

fn with_suffix(path: &Path, end: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(end);
    path.into()
}

/// Keeps the token, for root alone; encrypted if there is somebody to encrypt it for.
///
/// # Errors
/// When it cannot be written.
pub fn store_token(
    snapshot: &Path,
    token: &JoinToken,
    recipients: &[AgeRecipient],
) -> Result<TokenKeeping> {
    let place = token_path(snapshot);
    let folder = place.parent().unwrap_or(Path::new("/"));
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(folder)
        .context(format!("cannot create {}", folder.display()))?;
    let text = format!("{}\n", token.expose());
    if recipients.is_empty() {
        write_atomically(&with_suffix(&place, PLAIN), text.as_bytes(), 0o600)?;
        return Ok(TokenKeeping::Plain);
    }
    let sealed = age::encrypt(text.as_bytes(), recipients)?;
    write_atomically(&with_suffix(&place, SEALED), &sealed, 0o600)?;
    Ok(TokenKeeping::Encrypted)
}

/// A kept token that is not as it should be.
#[derive(Debug, Clone, PartialEq, Eq)]
enum StaleToken {
    /// A token whose snapshot is gone.
    Orphan(PathBuf),
    /// A token in the clear, though there is somebody to encrypt it for.
    Plain(PathBuf),
}

/// The tokens beside this folder of snapshots that are not right.
fn stale_tokens(snapshots: &Path, recipients: &[AgeRecipient]) -> Result<Vec<StaleToken>> {
    let there = file_names(snapshots)?;
    if there.is_empty() {
        // its file system may not be mounted
        return Ok(Vec::new());
    }
    let folder = snapshots.with_file_name(FOLDER);
    let judge = |name: String| {
        let plain = name.strip_suffix(PLAIN);
        let snapshot = plain.or_else(|| name.strip_suffix(SEALED))?;
        let path = folder.join(&name);
        if !there.iter().any(|s| s == snapshot) {
            Some(StaleToken::Orphan(path))
        } else if plain.is_some() && !recipients.is_empty() {
            Some(StaleToken::Plain(path))
        } else {
            None
        }
    };
    Ok(file_names(&folder)?.into_iter().filter_map(judge).collect())
}

/// Names of the files in a folder; none where it is not there.
fn file_names(folder: &Path) -> Result<Vec<String>> {
    let what = format!("cannot read {}", folder.display());
    match fs::read_dir(folder) {
        Ok(entries) => entries
            .map(|entry| Ok(entry.context(&what)?.file_name().to_string_lossy().into()))
            .collect(),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(e) => Err(e).context(&what),
    }
}

/// Removes the tokens of snapshots that are gone, and encrypts those that are in the clear where
/// there is somebody to encrypt them for.
///
/// # Errors
/// When a file cannot be read, written or removed.
pub fn tidy_tokens(snapshots: &Path, recipients: &[AgeRecipient]) -> Result<()> {
    for stale in stale_tokens(snapshots, recipients)? {
        match stale {
            StaleToken::Orphan(path) => remove_file(&path)?,
            StaleToken::Plain(path) => {
                let text = fs::read(&path).context(format!("cannot read {}", path.display()))?;
                let sealed = age::encrypt(&text, recipients)?;
                write_atomically(&path.with_extension("token.age"), &sealed, 0o600)?;
                remove_file(&path)?;
            }
        }
    }
    Ok(())
}

/// The tokens that a server keeps with its snapshots are as they should be: see [`tidy_tokens`].
pub struct SnapshotTokensStep {
    /// Recipients for whom the tokens are encrypted; nobody = they are not.
    pub recipients: Vec<AgeRecipient>,
}

#[async_trait(?Send)]
impl Step for SnapshotTokensStep {
    fn name(&self) -> String {
        "snapshot tokens".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let stale = stale_tokens(&k3s::snapshot_folder()?, &self.recipients)?;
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
        tidy_tokens(&k3s::snapshot_folder()?, &self.recipients)
    }
}

/// Token that is kept with a snapshot.
pub enum KeptToken {
    /// The token.
    Plain(JoinToken),
    /// The same, encrypted, in base64.
    Sealed(String),
    /// Nothing.
    None,
}

impl KeptToken {
    /// Looks for it: beside the snapshot, where both were copied to one folder, and where smartup
    /// keeps it.
    ///
    /// # Errors
    /// When it is there and cannot be read, or is no token.
    pub fn of(snapshot: &Path) -> Result<Self> {
        for place in [snapshot.to_owned(), token_path(snapshot)] {
            if let Some(file) = read_optional(&with_suffix(&place, PLAIN))? {
                return Ok(Self::Plain(JoinToken::parse(&String::from_utf8_lossy(
                    &file.content,
                ))?));
            }
            if let Some(file) = read_optional(&with_suffix(&place, SEALED))? {
                return Ok(Self::Sealed(BASE64_STANDARD.encode(file.content)));
            }
        }
        Ok(Self::None)
    }

    /// Way in which it is kept.
    pub fn keeping(&self) -> TokenKeeping {
        match self {
            Self::Plain(_) => TokenKeeping::Plain,
            Self::Sealed(_) => TokenKeeping::Encrypted,
            Self::None => TokenKeeping::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_stays_in_the_clear_and_nothing_without_its_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = dir.path().join("snapshots");
        fs::create_dir(&snapshots).unwrap();
        let token = JoinToken::parse("s3cret").unwrap();
        for name in ["here-1.zip", "gone-1"] {
            store_token(&snapshots.join(name), &token, &[]).unwrap();
        }
        let identity = "AGE-SECRET-KEY-1DCJ590GLGFXSAETWN2CYCTV4JH5SKSLD0VELS8R6ZS0AZQJHGFDQEKLH00";
        let recipient = "age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y";
        let recipients = [recipient.parse().unwrap()];
        let kept = || {
            let mut names: Vec<_> = fs::read_dir(dir.path().join(FOLDER))
                .unwrap()
                .map(|e| e.unwrap().file_name().into_string().unwrap())
                .collect();
            names.sort();
            names
        };

        tidy_tokens(&snapshots, &recipients).unwrap();
        assert_eq!(
            kept().len(),
            2,
            "an empty directory may be an unmounted volume"
        );

        fs::write(snapshots.join("here-1.zip"), "").unwrap();
        tidy_tokens(&snapshots, &[]).unwrap();
        assert_eq!(kept(), ["here-1.zip.token"]);
        tidy_tokens(&snapshots, &recipients).unwrap();
        assert_eq!(kept(), ["here-1.zip.token.age"]);
        let sealed = fs::read(dir.path().join(FOLDER).join("here-1.zip.token.age")).unwrap();
        let identities = age::AgeIdentity::parse_all(identity).unwrap();
        assert_eq!(age::decrypt(&sealed, &identities).unwrap(), b"s3cret\n");
        assert_eq!(stale_tokens(&snapshots, &recipients).unwrap(), []);
    }

    #[test]
    fn is_found_again_beside_it_and_where_it_was_kept() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let snapshot = dir.path().join("snapshots/s-1");
        fs::create_dir(dir.path().join("snapshots")).unwrap();
        assert_eq!(
            KeptToken::of(&snapshot).unwrap().keeping(),
            TokenKeeping::None
        );
        let token = JoinToken::parse("s3cret").unwrap();
        assert_eq!(
            store_token(&snapshot, &token, &[]).unwrap(),
            TokenKeeping::Plain
        );
        let kept = dir.path().join("snapshot-tokens/s-1.token");
        assert_eq!(
            fs::metadata(&kept).unwrap().permissions().mode() & 0o7777,
            0o600
        );
        assert!(
            matches!(KeptToken::of(&snapshot).unwrap(), KeptToken::Plain(t) if t.expose() == "s3cret")
        );
        let copy = dir.path().join("copy");
        fs::copy(&kept, dir.path().join("copy.token")).unwrap();
        assert!(
            matches!(KeptToken::of(&copy).unwrap(), KeptToken::Plain(t) if t.expose() == "s3cret")
        );
    }
}
