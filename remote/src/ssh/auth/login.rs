//! SSH public key authentication. Tries the keys from ssh-agent and from key files in the same
//! order as OpenSSH, until the host accepts a key.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use russh::client::{self, AuthResult};
use russh::keys::agent::AgentIdentity;
use russh::keys::agent::client::AgentClient;
use russh::keys::signature::Signer as _;
use russh::keys::ssh_encoding::Encode as _;
use russh::keys::ssh_key::private::KeypairData;
use russh::keys::ssh_key::public::KeyData;
use russh::keys::{Certificate, HashAlg, PrivateKey, PublicKey, decode_secret_key};
use russh::{MethodKind, Signer};
use system::Error;
use system::user_input::read_text_async;
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::ssh::auth::passphrase::PassphraseStore;
use crate::ssh::pausable_timeout::PausableTimeout;
use crate::ssh::route::{LoginIdentities, RouteHop};

const AGENT_LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for a signature from ssh-agent, which can require confirmation by the user. The
/// value equals the default `LoginGraceTime` of sshd.
const AGENT_SIGN_TIMEOUT: Duration = Duration::from_secs(120);

type Agent = AgentClient<UnixStream>;

/// A candidate key for SSH authentication, from ssh-agent or from a key file.
struct LoginKey {
    /// A description of the SSH key for messages, with the path of the key file or the ssh-agent
    /// comment.
    label: String,
    public: PublicKey,
    certificate: Option<Certificate>,
    /// The private key file. `None` if ssh-agent creates the signature.
    file: Option<KeyFile>,
}

#[derive(Clone)]
struct KeyFile {
    path: PathBuf,
    secret: StoredKey,
}

/// A private key that is either ready for use or still encrypted.
#[derive(Clone)]
enum StoredKey {
    Decrypted(Arc<PrivateKey>),
    /// The content of a private key file that is still encrypted with a passphrase.
    Encrypted(String),
}

/// The keys that were tried, for the error message after a failed authentication.
#[derive(Default)]
struct TriedLogins {
    refused: Vec<String>,
    /// The keys that could not be tried, each with the reason.
    failed: Vec<String>,
    hint: Option<String>,
}

/// Authenticates `session` as the user of `hop`.
///
/// # Errors
/// Fails if the host accepts no key. The error lists the keys that were tried and the methods that
/// the host allows.
pub(in crate::ssh) async fn log_in<H: client::Handler>(
    session: &mut client::Handle<H>,
    hop: &RouteHop,
    passphrases: &PassphraseStore,
    login_timeout: &PausableTimeout,
) -> system::Result<()> {
    let mut tried = TriedLogins::default();
    let (mut agent, loaded) = agent_keys(&hop.identities, &mut tried).await;
    let files = key_files(&hop.identities, passphrases, login_timeout, &mut tried).await;
    let mut methods = None;

    for candidate in order_keys(loaded, files, hop.identities.only) {
        let hash = if candidate.public.algorithm().is_rsa() {
            match session.best_supported_rsa_hash().await {
                // Without server-sig-algs (RFC 8308), the supported hashes are unknown, so the
                // stronger hash is used.
                Ok(None) => Some(HashAlg::Sha512),
                Ok(Some(Some(hash))) => Some(hash),
                Ok(Some(None)) => {
                    tried.failed.push(format!(
                        "{}: the host accepts RSA keys only with SHA-1 signatures",
                        candidate.label
                    ));
                    continue;
                }
                Err(_) => break,
            }
        } else {
            None
        };

        let mut signer = KeySigner {
            agent: agent.as_mut(),
            file: candidate.file.as_ref(),
            passphrases,
            login_timeout,
        };
        let result = match candidate.certificate {
            Some(certificate) => {
                session
                    .authenticate_certificate_with(&hop.user, certificate, hash, &mut signer)
                    .await
            }
            None => {
                session
                    .authenticate_publickey_with(&hop.user, candidate.public, hash, &mut signer)
                    .await
            }
        };

        match result {
            Ok(AuthResult::Success) => return Ok(()),
            Ok(AuthResult::Failure {
                remaining_methods,
                partial_success: true,
            }) => {
                return Err(Error::failed(format!(
                    "{} accepted the {}, but requires additional authentication for user {}: {}",
                    hop.name,
                    candidate.label,
                    hop.user,
                    method_names(&remaining_methods)
                ))
                .hint(
                    "set `AuthenticationMethods publickey` for this user in sshd_config, because \
                     smartup supports only public key authentication",
                ));
            }
            Ok(AuthResult::Failure {
                remaining_methods, ..
            }) => {
                tried.refused.push(candidate.label);
                if session.is_closed() {
                    break;
                }
                let is_publickey_denied = !remaining_methods.contains(&MethodKind::PublicKey);
                methods = Some(remaining_methods);
                if is_publickey_denied {
                    break;
                }
            }
            Err(SignError(e)) => {
                tried
                    .failed
                    .push(format!("{}: {}", candidate.label, e.chain()));
                tried.hint = tried.hint.or(e.hint);
            }
        }
    }

    Err(tried.into_error(hop, session.is_closed(), methods.map(|m| method_names(&m))))
}

fn method_names(methods: &[MethodKind]) -> String {
    methods
        .iter()
        .map(<&str>::from)
        .collect::<Vec<_>>()
        .join(", ")
}

impl TriedLogins {
    fn into_error(self, hop: &RouteHop, closed: bool, methods: Option<String>) -> Error {
        let RouteHop { name, user, .. } = hop;

        let mut reasons = Vec::new();
        if !self.refused.is_empty() {
            let closed_suffix = if closed {
                " and closed the connection"
            } else {
                ""
            };
            reasons.push(format!(
                "the host rejected the {}{closed_suffix}",
                self.refused.join(", the ")
            ));
        } else if self.failed.is_empty() {
            reasons.push("no SSH key was found".to_owned());
        }
        reasons.extend(
            methods
                .filter(|m| m != "publickey")
                .map(|m| format!("the host allows these methods: {m}")),
        );
        reasons.extend(self.failed);

        let hint = self.hint.unwrap_or_else(|| {
            if closed && self.refused.len() > 1 {
                "select the correct key with IdentityFile and `IdentitiesOnly yes` in \
                 ~/.ssh/config, because sshd disconnects after too many rejected keys"
                    .to_owned()
            } else {
                format!(
                    "test the login with `ssh {user}@{name}`, and check that your public key is \
                     in ~{user}/.ssh/authorized_keys on the host"
                )
            }
        });
        Error::failed(format!(
            "SSH authentication failed for {user}@{name}: {}",
            reasons.join("; ")
        ))
        .hint(hint)
    }
}

/// Orders the keys like OpenSSH: first the ssh-agent keys that match a configured file, then the
/// other ssh-agent keys, then the key files. `identities_only` omits the other ssh-agent keys.
fn order_keys(agent: Vec<LoginKey>, files: Vec<LoginKey>, identities_only: bool) -> Vec<LoginKey> {
    let (named, others): (Vec<_>, Vec<_>) =
        agent.into_iter().partition(|key| contains_key(&files, key));
    let mut all = named;
    if !identities_only {
        all.extend(others);
    }
    let loaded: Vec<KeyData> = all
        .iter()
        .filter(|c| c.certificate.is_none())
        .map(|c| c.public.key_data().clone())
        .collect();
    // A file with only a public key just selects an ssh-agent key. A key that ssh-agent holds is
    // not tried a second time.
    all.extend(files.into_iter().filter(|f| {
        f.file.is_some() && (f.certificate.is_some() || !loaded.contains(f.public.key_data()))
    }));
    all
}

fn contains_key(keys: &[LoginKey], key: &LoginKey) -> bool {
    keys.iter()
        .any(|k| k.public.key_data() == key.public.key_data())
}

async fn agent_keys(
    identities: &LoginIdentities,
    tried: &mut TriedLogins,
) -> (Option<Agent>, Vec<LoginKey>) {
    let Some(socket) = &identities.agent else {
        return (None, Vec::new());
    };

    let keys = async {
        let mut agent = AgentClient::connect_uds(socket).await?;
        let loaded = agent.request_identities().await?;
        Ok::<_, russh::keys::Error>((agent, loaded))
    };
    let keys = timeout(AGENT_LIST_TIMEOUT, keys)
        .await
        .unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()));

    match keys {
        Ok((agent, loaded)) => (
            Some(agent),
            loaded.into_iter().map(key_from_agent).collect(),
        ),
        Err(e) => {
            tried.failed.push(format!(
                "cannot query ssh-agent at {}: {e}",
                socket.display()
            ));
            (None, Vec::new())
        }
    }
}

fn key_from_agent(identity: AgentIdentity) -> LoginKey {
    match identity {
        AgentIdentity::PublicKey { key, comment } => LoginKey {
            label: format!("ssh-agent key {comment:?}"),
            public: key,
            certificate: None,
            file: None,
        },
        AgentIdentity::Certificate {
            certificate,
            comment,
        } => LoginKey {
            label: format!("ssh-agent certificate {comment:?}"),
            public: certificate.public_key().clone().into(),
            certificate: Some(certificate),
            file: None,
        },
    }
}

async fn key_files(
    identities: &LoginIdentities,
    passphrases: &PassphraseStore,
    login_timeout: &PausableTimeout,
    tried: &mut TriedLogins,
) -> Vec<LoginKey> {
    let mut candidates = Vec::new();

    for path in &identities.files {
        let (path, text) = read_key(path).await;
        let path = path.as_path();
        let label = format!("key {}", path.display());

        match text {
            Ok(text) => match key_file(path, text, passphrases, login_timeout).await {
                Ok((public, file)) => {
                    candidates.extend(certified_key(path, &public, file.as_ref()).await);
                    candidates.push(LoginKey {
                        label,
                        public,
                        certificate: None,
                        file,
                    });
                }
                Err(e) => {
                    tried.failed.push(format!("{label}: {}", e.chain()));
                    tried.hint = tried.hint.take().or(e.hint);
                }
            },
            Err(e) if e.kind() == io::ErrorKind::NotFound && !identities.named => {}
            Err(e) => tried.failed.push(format!("{label}: {e}")),
        }
    }

    candidates
}

/// Reads a key file. If the file is missing, reads the `.pub` file instead, which selects a key of
/// ssh-agent.
async fn read_key(path: &Path) -> (PathBuf, io::Result<String>) {
    let text = read_text_async(path).await;
    if text
        .as_ref()
        .is_err_and(|e| e.kind() == io::ErrorKind::NotFound)
    {
        let public = PathBuf::from(format!("{}.pub", path.display()));
        if let Ok(text) = read_text_async(&public).await {
            return (public, Ok(text));
        }
    }
    (path.to_owned(), text)
}

/// Returns the certificate from the `-cert.pub` file next to a key file, if the certificate belongs
/// to the key.
async fn certified_key(
    path: &Path,
    public: &PublicKey,
    file: Option<&KeyFile>,
) -> Option<LoginKey> {
    let path = format!("{}-cert.pub", path.display());
    let certificate = Certificate::from_openssh(&read_text_async(&path).await.ok()?).ok()?;
    let matches_key = certificate.public_key() == public.key_data();
    matches_key.then(|| LoginKey {
        label: format!("certificate {path}"),
        public: public.clone(),
        certificate: Some(certificate),
        file: file.cloned(),
    })
}

/// Parses a key file that contains either a key pair or only a public key.
async fn key_file(
    path: &Path,
    text: String,
    passphrases: &PassphraseStore,
    login_timeout: &PausableTimeout,
) -> system::Result<(PublicKey, Option<KeyFile>)> {
    let file = |secret| {
        Some(KeyFile {
            path: path.to_owned(),
            secret,
        })
    };

    if let Ok(public) = PublicKey::from_openssh(text.trim()) {
        return Ok((public, None));
    }

    // The OpenSSH format stores the public key unencrypted, even if the private key is encrypted.
    if let Ok(key) = PrivateKey::from_openssh(&text) {
        let public = key.public_key().clone();
        let secret = if key.is_encrypted() {
            StoredKey::Encrypted(text)
        } else {
            StoredKey::Decrypted(Arc::new(key))
        };
        return Ok((public, file(secret)));
    }

    if !text.contains("ENCRYPTED") {
        let key = decode_secret_key(&text, None)
            .map_err(|e| Error::failed("the file is not a valid private key").because(e))?;
        return Ok((
            key.public_key().clone(),
            file(StoredKey::Decrypted(Arc::new(key))),
        ));
    }

    let public_text = read_text_async(format!("{}.pub", path.display()))
        .await
        .ok();
    if let Some(public) = public_text.and_then(|text| PublicKey::from_openssh(text.trim()).ok()) {
        return Ok((public, file(StoredKey::Encrypted(text))));
    }

    let pause = login_timeout.pause();
    let key = passphrases.decrypt_key(path, &text).await?;
    drop(pause);
    Ok((key.public_key().clone(), file(StoredKey::Decrypted(key))))
}

/// A signer for SSH authentication that uses ssh-agent or a key file. An encrypted key file is
/// decrypted only after the host has accepted the public key.
struct KeySigner<'a> {
    agent: Option<&'a mut Agent>,
    file: Option<&'a KeyFile>,
    passphrases: &'a PassphraseStore,
    login_timeout: &'a PausableTimeout,
}

struct SignError(Error);

impl SignError {
    fn caused_by(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self(Error::failed("signing failed").because(cause))
    }
}

impl From<russh::SendError> for SignError {
    fn from(_: russh::SendError) -> Self {
        Self(Error::failed("the SSH connection was closed"))
    }
}

impl Signer for KeySigner<'_> {
    type Error = SignError;

    async fn auth_sign(
        &mut self,
        key: &AgentIdentity,
        hash: Option<HashAlg>,
        mut data: Vec<u8>,
    ) -> Result<Vec<u8>, SignError> {
        let Some(file) = self.file else {
            let agent = self
                .agent
                .as_mut()
                .ok_or_else(|| SignError(Error::failed("ssh-agent is unavailable")))?;
            // ssh-agent can prompt the user to confirm or to touch a hardware token.
            let _pause = self.login_timeout.pause();
            let signature = timeout(AGENT_SIGN_TIMEOUT, agent.sign_request(key, hash, data)).await;
            return signature
                .map_err(|_| SignError(Error::failed("ssh-agent did not respond")))?
                .map_err(SignError::caused_by);
        };

        let key = match &file.secret {
            StoredKey::Decrypted(key) => key.clone(),
            StoredKey::Encrypted(text) => {
                let _pause = self.login_timeout.pause();
                self.passphrases
                    .decrypt_key(&file.path, text)
                    .await
                    .map_err(SignError)?
            }
        };

        let signature = match key.key_data() {
            KeypairData::Rsa(rsa) => (rsa, hash).try_sign(&data),
            other => other.try_sign(&data),
        };
        // The signature is appended to the signed data as an SSH string (RFC 4252, section 7).
        let blob = signature
            .map_err(SignError::caused_by)?
            .encode_vec()
            .map_err(SignError::caused_by)?;
        blob.encode(&mut data).map_err(SignError::caused_by)?;
        Ok(data)
    }
}
