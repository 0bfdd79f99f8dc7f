//! The bootstrap data: the files that all servers share. The data is stored in etcd, encrypted with
//! the server token. A snapshot therefore includes the data, and starting a server or restoring a
//! snapshot requires the same token.

use crate::datastore::etcd::Client;
use crate::layout::{Layout, write};
use crate::security::pki::BOOTSTRAP;
use crate::security::token::{hash, random_hex};
use crate::{info, warning};
use anyhow::{Context as _, Result, anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::pbkdf2;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::Path;
use std::time::Duration;

const PREFIX: &str = "/bootstrap/";
const ROUNDS: NonZeroU32 = NonZeroU32::MIN.saturating_add(4095);

fn key(secret: &str) -> String {
    format!("{PREFIX}{}", &hash(secret.as_bytes())[..12])
}

fn cipher(secret: &str, salt: &str) -> Result<LessSafeKey> {
    let mut bytes = [0; 32];
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA1,
        ROUNDS,
        salt.as_bytes(),
        secret.as_bytes(),
        &mut bytes,
    );
    Ok(LessSafeKey::new(
        UnboundKey::new(&AES_256_GCM, &bytes).map_err(|e| anyhow!("{e}"))?,
    ))
}

/// Encrypts `text` with AES-256-GCM, and returns `SALT:base64(nonce, ciphertext)`.
fn encrypt(secret: &str, text: &[u8]) -> Result<String> {
    let salt = random_hex(8)?;
    let mut nonce = [0; 12];
    getrandom::fill(&mut nonce).map_err(|e| anyhow!("cannot get randomness: {e}"))?;
    let mut sealed = text.to_vec();
    let aead_nonce = Nonce::assume_unique_for_key(nonce);
    cipher(secret, &salt)?
        .seal_in_place_append_tag(aead_nonce, Aad::empty(), &mut sealed)
        .map_err(|e| anyhow!("{e}"))?;
    Ok(format!(
        "{salt}:{}",
        BASE64.encode([nonce.as_slice(), &sealed].concat())
    ))
}

fn decrypt(secret: &str, text: &str) -> Result<Vec<u8>> {
    let (salt, sealed) = text
        .split_once(':')
        .context("invalid cipher text, not : delimited")?;
    let sealed = BASE64.decode(sealed)?;
    let (nonce, sealed) = sealed
        .split_first_chunk::<12>()
        .context("cipher text is too short")?;
    let mut sealed = sealed.to_vec();
    let opened = cipher(secret, salt)?.open_in_place(
        Nonce::assume_unique_for_key(*nonce),
        Aad::empty(),
        &mut sealed,
    );
    Ok(opened
        .map_err(|_| anyhow!("cipher: message authentication failed"))?
        .to_vec())
}

/// A file in the k3s bootstrap data that all servers share, such as a CA certificate.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SharedFile {
    timestamp: Timestamp,
    /// The base64-encoded content of the shared bootstrap file.
    content: String,
}

impl SharedFile {
    fn read(path: &Path) -> Result<Self> {
        let failed = || format!("failed to read {}", path.display());
        Ok(Self {
            timestamp: modified_at(path).with_context(failed)?,
            content: BASE64.encode(std::fs::read(path).with_context(failed)?),
        })
    }

    /// Writes the shared file to `path` and restores its modification time.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_to(&self, path: &Path) -> Result<()> {
        write(path, &BASE64.decode(&self.content)?, 0o600)?;
        let file = std::fs::File::options().write(true).open(path)?;
        Ok(file.set_modified(self.timestamp.into())?)
    }

    /// Compares the shared file with the file at `path`. Returns whether the content differs, and
    /// whether the file on disk is both different and newer.
    fn compare(&self, path: &Path) -> Result<(bool, bool)> {
        let Ok(content) = std::fs::read(path) else {
            return Ok((true, false));
        };
        let differs = BASE64.encode(content) != self.content;
        let later = modified_at(path)?.as_second() - self.timestamp.as_second();
        Ok((differs, differs && later >= SKEW))
    }
}

/// The tolerated clock skew between servers, in seconds. A file on disk counts as newer than the
/// bootstrap data only if the file was modified at least this much later.
const SKEW: i64 = 3;

fn modified_at(path: &Path) -> Result<Timestamp> {
    Ok(std::fs::metadata(path)?.modified()?.try_into()?)
}

/// Reads the shared bootstrap files that exist on disk, keyed by their names in k3s.
///
/// # Errors
/// Fails if an existing file cannot be read.
pub fn read(layout: &Layout) -> Result<BTreeMap<String, SharedFile>> {
    BOOTSTRAP
        .iter()
        .map(|(name, path)| (*name, layout.server(path)))
        .filter(|(_, path)| path.exists())
        .map(|(name, path)| Ok((name.to_owned(), SharedFile::read(&path)?)))
        .collect()
}

/// Saves the shared files to etcd, unless etcd already contains bootstrap data.
///
/// # Errors
/// Fails if an etcd request fails or a file cannot be read.
pub async fn save(layout: &Layout, etcd: &Client, secret: &str) -> Result<()> {
    if !etcd.values(PREFIX).await?.is_empty() {
        return Ok(());
    }
    replace(layout, etcd, secret).await
}

/// Saves the shared files to etcd and deletes all other bootstrap data, including data that was
/// encrypted with another token.
///
/// # Errors
/// Fails if an etcd request fails or a file cannot be read.
pub async fn replace(layout: &Layout, etcd: &Client, secret: &str) -> Result<()> {
    info!("Saving cluster bootstrap data to datastore");
    let current_key = key(secret);
    etcd.put(
        &current_key,
        encrypt(secret, &serde_json::to_vec(&read(layout)?)?)?.as_bytes(),
    )
    .await?;
    for (other, _) in etcd
        .values(PREFIX)
        .await?
        .iter()
        .filter(|(name, _)| *name != current_key)
    {
        etcd.delete(other).await?;
    }
    Ok(())
}

/// Waits until etcd responds, and then updates the shared files on disk with [`load`]. Called when
/// an existing server restarts.
///
/// # Errors
/// Fails if [`load`] fails, or if the CAs were replaced, which requires another restart.
pub async fn reconcile(layout: &Layout, etcd: &Client, secret: &str) -> Result<()> {
    while etcd.values(PREFIX).await.is_err() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    if load(layout, etcd, secret, false).await? {
        bail!("certificate authorities on disk were replaced by those in the datastore");
    }
    Ok(())
}

/// Overwrites the shared files on disk with the bootstrap data in etcd. Returns `true` if a CA
/// certificate changed.
///
/// # Errors
/// Fails if the data is encrypted with another token, or if an etcd request fails. Unless `reset`
/// is true, also fails if a file on disk is newer than the data.
pub async fn load(layout: &Layout, etcd: &Client, secret: &str, reset: bool) -> Result<bool> {
    let all = etcd.values(PREFIX).await?;
    if all.is_empty() {
        return Ok(false);
    }
    let Some((_, sealed)) = all.iter().find(|(k, _)| *k == key(secret)) else {
        bail!("bootstrap data already found and encrypted with different token");
    };
    let files: BTreeMap<String, SharedFile> =
        serde_json::from_slice(&decrypt(secret, std::str::from_utf8(sealed)?)?)?;
    let known = BOOTSTRAP
        .iter()
        .filter_map(|(name, path)| Some((layout.server(path), files.get(*name)?)));
    let (mut changed, mut newer) = (Vec::new(), Vec::new());
    for (path, file) in known {
        let (differs, is_newer) = file.compare(&path)?;
        if is_newer {
            newer.push(path.display().to_string());
        }
        if differs {
            changed.push((path, file));
        }
    }
    if !newer.is_empty() && !reset {
        bail!(
            "{} newer than datastore and could cause a cluster outage. Remove the file(s) from disk and restart to be recreated from datastore.",
            newer.join(", ")
        );
    }
    let mut ca_changed = false;
    for (path, file) in changed {
        warning!("{} will be updated from the datastore.", path.display());
        file.write_to(&path)?;
        ca_changed |= path.extension().is_some_and(|extension| extension == "crt");
    }
    if ca_changed {
        // Delete the certificates that the old CAs signed. The next start regenerates the
        // certificates.
        for name in ["tls", "tls/etcd"] {
            for entry in std::fs::read_dir(layout.server(name))? {
                let path = entry?.path();
                let kept = BOOTSTRAP.iter().any(|(_, p)| layout.server(p) == path);
                if path.is_file()
                    && !kept
                    && path.extension().is_some_and(|e| e == "crt" || e == "key")
                {
                    std::fs::remove_file(path)?;
                }
            }
        }
    }
    Ok(ca_changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_requires_the_same_token() {
        let sealed = encrypt("s3cret", b"keys").unwrap();
        assert_eq!(decrypt("s3cret", &sealed).unwrap(), b"keys");
        assert!(decrypt("another", &sealed).is_err());
        assert_eq!(key("s3cret"), "/bootstrap/1ec1c26b50d5");
    }
}
