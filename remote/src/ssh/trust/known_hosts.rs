//! Verifies a host key against the content of `known_hosts` files (sshd(8), `SSH_KNOWN_HOSTS` FILE
//! FORMAT). This module performs no I/O.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use derive_more::Display;
use ring::hmac;
use russh::keys::ssh_key::HashAlg;
use russh::keys::ssh_key::certificate::CertType;
use russh::keys::ssh_key::public::KeyData;
use russh::keys::{Algorithm, Certificate, PublicKey};

use crate::ssh::known_name::{DEFAULT_PORT, KnownName};
use crate::ssh::pattern;

impl KnownName {
    /// Returns the principal that a host certificate must contain.
    fn principal(&self) -> &str {
        match self {
            Self::Host(name, _) | Self::Alias(name) => name,
        }
    }

    /// Returns the name without the port, or `None` for port 22 and for an alias. OpenSSH falls
    /// back to this name if no entry with the port exists.
    fn without_port(&self) -> Option<&str> {
        match self {
            Self::Host(name, port) if *port != DEFAULT_PORT => Some(name),
            _ => None,
        }
    }

    /// Returns the `known_hosts` line for `key`. The name is hashed if `salt` is given
    /// (`HashKnownHosts`).
    pub(in crate::ssh) fn to_line(
        &self,
        key: &KeyData,
        salt: Option<[u8; 20]>,
    ) -> russh::keys::ssh_key::Result<String> {
        let name = match salt {
            None => self.to_string(),
            Some(salt) => format!(
                "|1|{}|{}",
                BASE64_STANDARD.encode(salt),
                BASE64_STANDARD.encode(hmac::sign(
                    &hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, &salt),
                    self.to_string().as_bytes()
                ))
            ),
        };
        Ok(format!(
            "{name} {}",
            PublicKey::from(key.clone()).to_openssh()?.trim_end()
        ))
    }
}

/// The path and the line number of an entry in a `known_hosts` or revoked keys file, for use in
/// messages.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display("{}:{line}", file.display())]
pub(in crate::ssh) struct LineLocation {
    file: Arc<PathBuf>,
    line: usize,
}

/// The result of verifying a host key against `known_hosts`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::ssh) enum KeyTrust {
    /// The host key is listed in `known_hosts`, or is certified by a trusted CA.
    Trusted,
    /// No plain key is known for the host, and no trusted CA certifies the presented key.
    Unknown {
        /// The reason why certificate verification failed. `None` if the host presented no
        /// certificate and no CA is known for the host.
        certificate: Option<String>,
        /// True if the key may be trusted on first use. False if the host presented an invalid or
        /// untrusted certificate.
        first_use: bool,
    },
    /// The host key has changed: the `known_hosts` lines at the given locations contain different
    /// keys for the host.
    Changed(Vec<LineLocation>),
    /// The key, or the CA that signed the key, is marked as revoked.
    Revoked(LineLocation),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LineMarker {
    None,
    Authority,
    Revoked,
}

#[derive(Debug)]
enum NamePatterns {
    List(String),
    Hashed { salt: Vec<u8>, hash: Vec<u8> },
}

impl NamePatterns {
    fn parse(field: &str) -> Option<Self> {
        let Some(hashed) = field.strip_prefix('|') else {
            return Some(Self::List(field.to_ascii_lowercase()));
        };
        let (salt, hash) = hashed.strip_prefix("1|")?.split_once('|')?;
        let salt = BASE64_STANDARD.decode(salt).ok()?;
        let hash = BASE64_STANDARD.decode(hash).ok()?;
        (hash.len() == 20).then_some(Self::Hashed { salt, hash })
    }

    fn matches_name(&self, name: &str) -> bool {
        match self {
            Self::List(patterns) => pattern::list_matches(patterns.split(','), name),
            Self::Hashed { salt, hash } => hmac::verify(
                &hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, salt),
                name.as_bytes(),
                hash,
            )
            .is_ok(),
        }
    }
}

#[derive(Debug, Clone)]
struct KnownLine {
    location: LineLocation,
    marker: LineMarker,
    key: KeyData,
}

/// Parses a `known_hosts` line. Returns `None` for an empty line or a comment, and the reason for a
/// malformed line.
fn parse_line(line: &str) -> Result<Option<(LineMarker, NamePatterns, KeyData)>, &'static str> {
    let mut fields = line.split([' ', '\t']).filter(|f| !f.is_empty());
    let Some(mut first) = fields.next() else {
        return Ok(None);
    };
    if first.starts_with('#') {
        return Ok(None);
    }

    let marker = match first {
        "@cert-authority" => LineMarker::Authority,
        "@revoked" => LineMarker::Revoked,
        _ if first.starts_with('@') => return Err("unknown marker"),
        _ => LineMarker::None,
    };
    if marker != LineMarker::None {
        first = fields.next().ok_or("missing hostname")?;
    }

    let names = NamePatterns::parse(first).ok_or("invalid hashed hostname")?;
    let kind = fields.next().ok_or("missing key")?;
    let key = fields.next().ok_or("missing key")?;
    let key = PublicKey::from_openssh(&format!("{kind} {key}")).map_err(|_| "invalid key")?;
    Ok(Some((marker, names, key.into())))
}

/// Returns true if `key` uses `algorithm`. An RSA key matches regardless of the hash algorithm.
fn uses_algorithm(key: &KeyData, algorithm: &Algorithm) -> bool {
    match (key.algorithm(), algorithm) {
        (Algorithm::Rsa { .. }, Algorithm::Rsa { .. }) => true,
        (key_algorithm, algorithm) => key_algorithm == *algorithm,
    }
}

/// The trusted keys, CAs and revoked keys that the `known_hosts` files list for a single host.
/// Lines for other hosts are discarded to save memory, because each open connection keeps a value
/// of this type.
#[derive(Debug)]
pub(in crate::ssh) struct KnownKeys {
    name: KnownName,
    lines: Vec<KnownLine>,
    /// The `known_hosts` lines that match the hostname without the port. Used only if the port is
    /// not 22.
    without_port: Vec<KnownLine>,
    /// A warning for the user about each `known_hosts` line that could not be parsed.
    pub(in crate::ssh) warnings: Vec<String>,
}

impl KnownKeys {
    /// Creates an empty set of `known_hosts` entries for the host `name`.
    pub(in crate::ssh) fn new(name: KnownName) -> Self {
        Self {
            name,
            lines: Vec::new(),
            without_port: Vec::new(),
            warnings: Vec::new(),
        }
    }

    /// Adds the lines of a `known_hosts` file that match the host. Malformed lines are skipped and
    /// reported in [`Self::warnings`].
    pub(in crate::ssh) fn add_file(&mut self, file: &Path, text: &str) {
        let file = Arc::new(file.to_owned());
        let full = self.name.to_string();
        let bare = self.name.without_port();

        for (n, line) in text.lines().enumerate() {
            let location = LineLocation {
                file: file.clone(),
                line: n + 1,
            };
            match parse_line(line) {
                Ok(None) => {}
                Ok(Some((marker, names, key))) => {
                    let line = KnownLine {
                        location,
                        marker,
                        key,
                    };
                    if bare.is_some_and(|bare| names.matches_name(bare)) {
                        self.without_port.push(line.clone());
                    }
                    if names.matches_name(&full) {
                        self.lines.push(line);
                    }
                }
                Err(reason) => self.warnings.push(format!("skipping {location}: {reason}")),
            }
        }
    }

    fn matching_lines(&self) -> impl Iterator<Item = &KnownLine> {
        self.lines.iter().chain(&self.without_port)
    }

    /// Returns true if a CA is known for the host, so that requesting a host certificate is useful.
    pub(in crate::ssh) fn has_authority(&self) -> bool {
        self.matching_lines()
            .any(|l| l.marker == LineMarker::Authority)
    }

    pub(in crate::ssh) fn has_type(&self, algorithm: &Algorithm) -> bool {
        self.matching_lines()
            .any(|l| l.marker == LineMarker::None && uses_algorithm(&l.key, algorithm))
    }

    pub(in crate::ssh) fn revoked_at(&self, key: &KeyData) -> Option<LineLocation> {
        self.matching_lines()
            .find(|l| l.marker == LineMarker::Revoked && l.key == *key)
            .map(|l| l.location.clone())
    }

    /// Verifies the plain key or the certificate that the host presented. `now` is in seconds since
    /// the Unix epoch.
    ///
    /// The rules follow OpenSSH (`check_host_key` in sshconnect.c). Revocation is checked first. A
    /// certificate that is invalid, or is not signed by a trusted CA, is treated as a plain key.
    pub(in crate::ssh) fn verify_key(
        &self,
        key: &KeyData,
        certificate: Option<&Certificate>,
        now: u64,
    ) -> KeyTrust {
        let authority = certificate.map(Certificate::signature_key);
        if let Some(location) = [Some(key), authority]
            .into_iter()
            .flatten()
            .find_map(|k| self.revoked_at(k))
        {
            return KeyTrust::Revoked(location);
        }

        let problem = match certificate {
            Some(certificate) => match self.check_certificate(certificate, now) {
                Ok(()) => return KeyTrust::Trusted,
                Err(reason) => Some(reason),
            },
            None => self
                .matching_lines()
                .find(|l| l.marker == LineMarker::Authority)
                .map(|l| {
                    format!(
                        "a CA is configured for the host at {}, but the host presented no \
                         certificate",
                        l.location
                    )
                }),
        };

        let known = compare_plain_keys(&self.lines, key);
        let fallback = compare_plain_keys(&self.without_port, key);
        if known.iter().any(|(same, _)| *same)
            || (known.is_empty() && fallback.iter().any(|(same, _)| *same))
        {
            KeyTrust::Trusted
        } else if known.is_empty() {
            KeyTrust::Unknown {
                certificate: problem,
                first_use: certificate.is_none(),
            }
        } else {
            KeyTrust::Changed(known.into_iter().map(|(_, location)| location).collect())
        }
    }

    /// Checks that a certificate is valid for the host and is signed by a trusted CA
    /// (PROTOCOL.certkeys in OpenSSH).
    fn check_certificate(&self, certificate: &Certificate, now: u64) -> Result<(), String> {
        let signer = certificate.signature_key();
        let fingerprint = signer.fingerprint(HashAlg::Sha256);
        if !self
            .matching_lines()
            .any(|l| l.marker == LineMarker::Authority && l.key == *signer)
        {
            return Err(format!(
                "the host certificate is signed by {fingerprint}, which is not a trusted CA for \
                 this host"
            ));
        }

        let invalid = |reason: String| {
            Err(format!(
                "the host certificate signed by {fingerprint} is invalid: {reason}"
            ))
        };

        if certificate.cert_type() != CertType::Host {
            return invalid("it is a user certificate, not a host certificate".to_owned());
        }
        // A well-funded attacker can forge a certificate with a SHA-1 signature (see
        // CASignatureAlgorithms in OpenSSH).
        if matches!(
            certificate.signature().algorithm(),
            Algorithm::Rsa { hash: None } | Algorithm::Dsa
        ) {
            return invalid(format!(
                "the signature algorithm {} is too weak",
                certificate.signature().algorithm()
            ));
        }
        if now < certificate.valid_after() {
            return invalid("the certificate is not yet valid (check the system clock)".to_owned());
        }
        if now >= certificate.valid_before() {
            return invalid("the certificate has expired (check the system clock)".to_owned());
        }

        let principal = self.name.principal();
        let principals = certificate.valid_principals();
        if !principals.is_empty() && !principals.iter().any(|p| p == principal) {
            return invalid(format!(
                "the certificate is valid for {}, not for {principal}",
                principals.join(", ")
            ));
        }

        if let Some(option) = certificate.critical_options().keys().next() {
            return invalid(format!("unsupported critical option {option:?}"));
        }

        certificate
            .validate_at(now, [&fingerprint])
            .or_else(|_| invalid("signature verification failed".to_owned()))
    }
}

/// Compares `key` with each `known_hosts` line that has no `@cert-authority` or `@revoked` marker.
/// Returns, for each such line, whether the key matches, and the location of the line.
fn compare_plain_keys(lines: &[KnownLine], key: &KeyData) -> Vec<(bool, LineLocation)> {
    lines
        .iter()
        .filter(|l| l.marker == LineMarker::None)
        .map(|l| (l.key == *key, l.location.clone()))
        .collect()
}

#[cfg(test)]
mod tests;
