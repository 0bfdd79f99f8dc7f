//! Prompts for the passphrases of key files. Prompts never overlap, and each file is decrypted only
//! once for all connections.

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use russh::keys::{PrivateKey, decode_secret_key};
use secrecy::{ExposeSecret as _, SecretString};
use system::{Error, Result};
use tokio::sync::Mutex;

/// The maximum number of passphrase prompts per key file, like `NumberOfPasswordPrompts` in
/// OpenSSH.
const MAX_ATTEMPTS: usize = 3;

type PromptFn = dyn Fn(&Path) -> io::Result<SecretString> + Send + Sync;

/// A store that decrypts SSH key files with prompted passphrases, and caches the keys. Clones share
/// the cache, which is discarded when the last clone is dropped.
#[derive(Clone)]
pub struct PassphraseStore {
    prompt: Arc<PromptFn>,
    decrypted: Arc<Mutex<HashMap<PathBuf, Option<Arc<PrivateKey>>>>>,
}

impl PassphraseStore {
    /// Creates a store that prompts on the terminal with [`prompt_passphrase`].
    pub fn from_terminal() -> Self {
        Self::from(prompt_passphrase)
    }

    /// Creates a store that obtains passphrases from `prompt`, which may block.
    pub fn from(
        prompt: impl Fn(&Path) -> io::Result<SecretString> + Send + Sync + 'static,
    ) -> Self {
        Self {
            prompt: Arc::new(prompt),
            decrypted: Arc::default(),
        }
    }

    /// Returns the decrypted key of `file`, whose content is `text`.
    ///
    /// # Errors
    /// Fails if no terminal is available, or if the passphrase is wrong in every attempt. After a
    /// failure, later calls for the same file fail without a prompt.
    pub(in crate::ssh) async fn decrypt_key(
        &self,
        file: &Path,
        text: &str,
    ) -> Result<Arc<PrivateKey>> {
        let mut decrypted = self.decrypted.lock().await;
        if let Some(cached) = decrypted.get(file) {
            return cached.clone().ok_or_else(|| {
                Error::failed("the key is encrypted, and an earlier passphrase prompt failed")
            });
        }

        let prompt = self.prompt.clone();
        let path = file.to_owned();
        let text = text.to_owned();
        // The prompt blocks, and the key derivation from the passphrase is deliberately slow.
        let result = tokio::task::spawn_blocking(move || {
            let mut last_error = None;
            for _ in 0..MAX_ATTEMPTS {
                let passphrase = (*prompt)(&path).map_err(|e| {
                    Error::failed(
                        "the key is encrypted, and no terminal is available for the passphrase \
                         prompt",
                    )
                    .hint(format!(
                        "load the key into ssh-agent with `ssh-add {}`",
                        path.display()
                    ))
                    .because(e)
                })?;
                match decode_secret_key(&text, Some(passphrase.expose_secret())) {
                    Ok(key) => return Ok(Arc::new(key)),
                    Err(e) => last_error = Some(e),
                }
            }

            let failed = Error::failed(format!(
                "incorrect passphrase after {MAX_ATTEMPTS} attempts"
            ));
            Err(match last_error {
                Some(e) => failed.because(e),
                None => failed,
            })
        })
        .await
        .unwrap_or_else(|e| Err(Error::failed("the passphrase prompt failed").because(e)));

        decrypted.insert(file.to_owned(), result.as_ref().ok().cloned());
        result
    }
}

/// Prompts for the passphrase of `file` on the controlling terminal, even if stdin and stdout are
/// redirected.
///
/// # Errors
/// Fails if the process has no terminal.
pub fn prompt_passphrase(file: &Path) -> io::Result<SecretString> {
    rpassword::prompt_password(format!("Passphrase for {}: ", file.display()))
        .map(SecretString::from)
}

impl Default for PassphraseStore {
    fn default() -> Self {
        Self::from_terminal()
    }
}

impl fmt::Debug for PassphraseStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Passphrases")
    }
}
