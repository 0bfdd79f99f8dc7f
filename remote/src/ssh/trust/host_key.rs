//! Verifies the host key of an SSH server.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use russh::keys::ssh_key::EcdsaCurve;
use russh::keys::ssh_key::public::KeyData;
use russh::keys::{Algorithm, Certificate, HashAlg, PublicKeyOrCertificate};
use russh::{Preferred, client, kex};
use system::{Context as _, Error, ErrorReason, Result, user_input};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::ssh::route::RouteHop;
use crate::ssh::trust::known_hosts::{KeyTrust, KnownKeys};

/// The accepted host key algorithms, in order of preference. RSA with SHA-1 is excluded.
const HOST_KEY_ALGORITHMS: [Algorithm; 6] = [
    Algorithm::Ed25519,
    Algorithm::Ecdsa {
        curve: EcdsaCurve::NistP256,
    },
    Algorithm::Ecdsa {
        curve: EcdsaCurve::NistP384,
    },
    Algorithm::Ecdsa {
        curve: EcdsaCurve::NistP521,
    },
    Algorithm::Rsa {
        hash: Some(HashAlg::Sha512),
    },
    Algorithm::Rsa {
        hash: Some(HashAlg::Sha256),
    },
];

/// The accepted key exchanges, in order of preference. The default of russh omits the NIST curves,
/// which FIPS hosts need. The Diffie-Hellman groups come last, because a large group takes seconds
/// of CPU time for each login.
const KEY_EXCHANGES: &[kex::Name] = &[
    kex::MLKEM768X25519_SHA256,
    kex::CURVE25519,
    kex::CURVE25519_PRE_RFC_8731,
    kex::ECDH_SHA2_NISTP256,
    kex::ECDH_SHA2_NISTP384,
    kex::ECDH_SHA2_NISTP521,
    kex::DH_GEX_SHA256,
    kex::DH_G18_SHA512,
    kex::DH_G17_SHA512,
    kex::DH_G16_SHA512,
    kex::DH_G15_SHA512,
    kex::DH_G14_SHA256,
    // These names enable RFC 8308, and the strict key exchange that prevents CVE-2023-48795.
    kex::EXTENSION_SUPPORT_AS_CLIENT,
    kex::EXTENSION_OPENSSH_STRICT_KEX_AS_CLIENT,
];

/// A verifier for the SSH host key that a single host presents during the handshake.
pub(in crate::ssh) struct HostKeyVerifier {
    hop: RouteHop,
    known: KnownKeys,
    accept_new: bool,
    shared: HostKeyState,
    /// A guard that cancels a token when the SSH connection closes and drops the verifier.
    closed_guard: DropGuard,
}

impl HostKeyVerifier {
    /// Creates a verifier from the `known_hosts` files of `hop`.
    ///
    /// # Errors
    /// Fails if an existing file cannot be read.
    pub(in crate::ssh) fn new(
        hop: &RouteHop,
        accept_new: bool,
        shared: &HostKeyState,
    ) -> Result<Self> {
        let known = read_known_hosts(hop)?;
        known.warnings.iter().for_each(|w| shared.warn_once(w));
        Ok(Self {
            hop: hop.clone(),
            known,
            accept_new,
            shared: shared.clone(),
            closed_guard: CancellationToken::new().drop_guard(),
        })
    }

    /// Returns a token that is canceled when the connection closes.
    pub(in crate::ssh) fn closed_token(&self) -> CancellationToken {
        self.closed_guard.token().clone()
    }

    /// Returns the algorithms to offer. The host key algorithms of known keys come first, so that a
    /// host with several keys presents a known key (like `order_hostkeyalgs` in OpenSSH).
    /// Certificate algorithms are offered only if a CA is known for the host.
    pub(in crate::ssh) fn preferred_algorithms(&self) -> Preferred {
        let mut types = HOST_KEY_ALGORITHMS.to_vec();
        let mut certificates = Vec::new();
        // A pinned fingerprint does not reveal the key type.
        if self.hop.pinned.is_none() {
            types.sort_by_key(|t| !self.known.has_type(t));
            if self.known.has_authority() {
                certificates = HOST_KEY_ALGORITHMS.to_vec();
            }
        }
        Preferred {
            kex: KEY_EXCHANGES.into(),
            key: types.into(),
            host_key_certificates: certificates.into(),
            ..Preferred::default()
        }
    }

    fn check_key(&self, key: &KeyData, certificate: Option<&Certificate>) -> Result<()> {
        let name = &self.hop.name;
        let presented = PresentedKey { name, key };
        if let Some(pin) = &self.hop.pinned {
            return match self.known.revoked_at(key) {
                Some(location) => Err(presented.revoked_error(&location.to_string())),
                None if key.fingerprint(HashAlg::Sha256).to_string() == pin.as_str() => Ok(()),
                None => Err(Error::refused(format!(
                    "host key mismatch: {name} presented the {}, but the pinned key is {pin}",
                    presented.describe_key()
                ))
                .hint(
                    "an attacker may be impersonating the host. Verify the fingerprint on the host \
                     itself before you update `hostKey` in cluster.yaml. A mismatch also occurs if \
                     the host was reinstalled, or if `hostKey` is for another key type",
                )),
            };
        }

        match presented.verify_key(&self.known, certificate)? {
            KeyTrust::Unknown {
                first_use: true, ..
            } if self.accept_new => self.accept_new_key(&presented),
            trust => self.enforce_trust(&presented, trust),
        }
    }

    fn enforce_trust(&self, presented: &PresentedKey<'_>, trust: KeyTrust) -> Result<()> {
        let RouteHop {
            name,
            known_as,
            new_keys,
            ..
        } = &self.hop;
        let key = presented.describe_key();

        match trust {
            KeyTrust::Trusted => Ok(()),
            KeyTrust::Revoked(location) => Err(presented.revoked_error(&location.to_string())),
            KeyTrust::Changed(locations) => {
                let locations = locations
                    .iter()
                    .map(ToString::to_string)
                    .collect::<Vec<_>>()
                    .join(", ");
                Err(Error::refused(format!(
                    "host key mismatch: {name} presented the {key}, but known_hosts has a \
                     different key at {locations}"
                ))
                .hint(format!(
                    "if the host was reinstalled, remove the old key with `ssh-keygen -R \
                     '{known_as}' -f FILE` for each listed file. Otherwise, an attacker may be \
                     impersonating the host"
                )))
            }
            KeyTrust::Unknown {
                certificate,
                first_use,
            } => {
                let reason = certificate.map_or_default(|reason| format!(": {reason}"));
                let file = new_keys
                    .as_ref()
                    .map_or("a known_hosts file".to_owned(), |f| f.display().to_string());
                let line = known_as
                    .to_line(presented.key, None)
                    .context(format!("cannot encode the host key of {name}"))?;
                let alternative = if first_use {
                    ", or pass --accept-new-host-keys to trust new keys on first use"
                } else {
                    ""
                };
                let instruction = format!(
                    "verify each fingerprint with `ssh-keygen -lf \
                     /etc/ssh/ssh_host_{}_key.pub` on its host. Then add the following to \
                     {file}{alternative}:",
                    presented.key_type()
                );
                Err(Error::refused(format!(
                    "unknown host key: {name} presented the {key}{reason}"
                ))
                .with_reason(ErrorReason::UnknownHostKey)
                .hint_with_snippet(instruction, line))
            }
        }
    }

    /// Trusts a host key on first use, and appends the key to `known_hosts`.
    fn accept_new_key(&self, presented: &PresentedKey<'_>) -> Result<()> {
        // Many connections can share a jump host. Locking and rereading `known_hosts` prevents
        // duplicate lines for the same key.
        let _guard = self
            .shared
            .append_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);

        let RouteHop {
            name,
            known_as,
            new_keys,
            hash_names,
            ..
        } = &self.hop;
        let trust = presented.verify_key(&read_known_hosts(&self.hop)?, None)?;
        if !matches!(trust, KeyTrust::Unknown { .. }) {
            return self.enforce_trust(presented, trust);
        }

        let file = new_keys.as_ref().ok_or_else(|| {
            Error::failed(format!(
                "cannot save the host key of {name}: no known_hosts file is configured"
            ))
            .hint(
                "set UserKnownHostsFile in ~/.ssh/config, or pin the key with `hostKey` in \
                 cluster.yaml",
            )
        })?;
        let salt = if *hash_names {
            Some(random_salt()?)
        } else {
            None
        };
        let line = known_as
            .to_line(presented.key, salt)
            .context(format!("cannot encode the host key of {name}"))?;

        append_line(file, &line).context(format!(
            "cannot add the host key of {name} to {}",
            file.display()
        ))?;
        tracing::warn!(
            "{name}: added the new {} to {}",
            presented.describe_key(),
            file.display()
        );
        Ok(())
    }
}

struct PresentedKey<'a> {
    name: &'a str,
    key: &'a KeyData,
}

impl PresentedKey<'_> {
    fn describe_key(&self) -> String {
        format!(
            "{} key {}",
            self.key.algorithm(),
            self.key.fingerprint(HashAlg::Sha256)
        )
    }

    /// Returns the key type as used in the file name `/etc/ssh/ssh_host_TYPE_key.pub`.
    fn key_type(&self) -> &'static str {
        match self.key {
            KeyData::Ecdsa(_) => "ecdsa",
            KeyData::Rsa(_) => "rsa",
            _ => "ed25519",
        }
    }

    fn verify_key(&self, known: &KnownKeys, certificate: Option<&Certificate>) -> Result<KeyTrust> {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .context("the system clock is set to a time before 1970")?
            .as_secs();
        Ok(known.verify_key(self.key, certificate, now))
    }

    fn revoked_error(&self, location: &str) -> Error {
        Error::refused(format!(
            "the {} of {}, or the CA that signed the key, is revoked at {location}",
            self.describe_key(),
            self.name
        ))
        .hint(
            "find out why the key was revoked, and generate a new host key. The private key may \
             be compromised",
        )
    }
}

fn read_known_hosts(hop: &RouteHop) -> Result<KnownKeys> {
    let mut known = KnownKeys::new(hop.known_as.clone());
    for file in &hop.known_hosts {
        match user_input::read_bytes(file) {
            Ok(bytes) => known.add_file(file, &String::from_utf8_lossy(&bytes)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => {
                return Err(e).context(format!(
                    "cannot read {} to verify the host key of {}",
                    file.display(),
                    hop.name
                ));
            }
        }
    }

    if let Some(file) = &hop.revoked_keys {
        let list = user_input::read_bytes(file).context(format!(
            "cannot read {} (RevokedHostKeys) to verify the host key of {}",
            file.display(),
            hop.name
        ))?;
        known.add_file(file, &revoked_lines(file, &list)?);
    }

    Ok(known)
}

/// Converts a list of revoked keys (`RevokedHostKeys` in `ssh_config(5)`) to `known_hosts` lines
/// that revoke each key for all hosts.
fn revoked_lines(file: &Path, list: &[u8]) -> Result<String> {
    if list.starts_with(b"SSHKRL") {
        return Err(Error::refused(format!(
            "{} is a binary key revocation list (KRL), which smartup does not support",
            file.display()
        ))
        .hint("list the revoked public keys in a text file, one key per line"));
    }
    let text = String::from_utf8_lossy(list);
    Ok(text.lines().map(revoked_line).collect())
}

/// Returns the `known_hosts` line that revokes the key in `line`. Returns an empty line if `line`
/// is blank or a comment.
fn revoked_line(line: &str) -> String {
    match line.trim() {
        blank if blank.is_empty() || blank.starts_with('#') => "\n".to_owned(),
        key => format!("@revoked * {key}\n"),
    }
}

/// Appends a line with a single write, so that concurrent appends are neither lost nor interleaved.
fn append_line(file: &Path, line: &str) -> io::Result<()> {
    if let Some(directory) = file.parent() {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
    }

    let mut file = File::options()
        .read(true)
        .append(true)
        .create(true)
        .mode(0o600)
        .open(file)?;

    let mut last = *b"\n";
    if file.seek(SeekFrom::End(0))? > 0 {
        file.seek(SeekFrom::End(-1))?;
        file.read_exact(&mut last)?;
    }

    let separator = if last == *b"\n" { "" } else { "\n" };
    file.write_all(format!("{separator}{line}\n").as_bytes())
}

fn random_salt() -> Result<[u8; 20]> {
    let mut salt = [0; 20];
    getrandom::fill(&mut salt)
        .map_err(|e| Error::failed(format!("cannot generate a random salt: {e}")))?;
    Ok(salt)
}

/// The state that the host key checks of all connections share.
#[derive(Debug, Clone, Default)]
pub struct HostKeyState {
    append_lock: Arc<Mutex<()>>,
    warnings: Arc<Mutex<BTreeSet<String>>>,
}

impl HostKeyState {
    /// Logs each distinct warning only once, because many connections read the same files.
    pub(in crate::ssh) fn warn_once(&self, warning: &str) {
        let mut logged = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        if logged.insert(warning.to_owned()) {
            tracing::warn!("{warning}");
        }
    }
}

#[derive(Debug)]
pub(in crate::ssh) enum HandshakeFailure {
    Ssh(russh::Error),
    Refused(Error),
}

impl From<russh::Error> for HandshakeFailure {
    fn from(e: russh::Error) -> Self {
        Self::Ssh(e)
    }
}

impl client::Handler for HostKeyVerifier {
    type Error = HandshakeFailure;

    async fn check_server_key(
        &mut self,
        presented: &PublicKeyOrCertificate,
    ) -> Result<bool, HandshakeFailure> {
        self.check_key(presented.public_key().key_data(), presented.certificate())
            .map_err(HandshakeFailure::Refused)?;
        Ok(true)
    }
}
