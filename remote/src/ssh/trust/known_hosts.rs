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
pub(in crate::ssh) enum KeyVerdict {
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

    /// Returns true if a key of the given algorithm is known for the host.
    pub(in crate::ssh) fn has_type(&self, algorithm: &Algorithm) -> bool {
        self.matching_lines()
            .any(|l| l.marker == LineMarker::None && uses_algorithm(&l.key, algorithm))
    }

    /// Returns the location of the line that revokes `key`, if any.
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
    ) -> KeyVerdict {
        let authority = certificate.map(Certificate::signature_key);
        if let Some(location) = [Some(key), authority]
            .into_iter()
            .flatten()
            .find_map(|k| self.revoked_at(k))
        {
            return KeyVerdict::Revoked(location);
        }

        let problem = match certificate {
            Some(certificate) => match self.check_certificate(certificate, now) {
                Ok(()) => return KeyVerdict::Trusted,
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
            KeyVerdict::Trusted
        } else if known.is_empty() {
            KeyVerdict::Unknown {
                certificate: problem,
                first_use: certificate.is_none(),
            }
        } else {
            KeyVerdict::Changed(known.into_iter().map(|(_, location)| location).collect())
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
mod tests {
    use proptest::prelude::*;
    use russh::keys::ssh_key::certificate::Builder;
    use russh::keys::{PrivateKey, key::safe_rng};

    use super::*;

    const NOW: u64 = 2_000_000_000;

    fn key() -> PrivateKey {
        PrivateKey::random(&mut safe_rng(), Algorithm::Ed25519).unwrap()
    }

    fn public(key: &PrivateKey) -> String {
        key.public_key().to_openssh().unwrap()
    }

    fn known(text: &str, name: &KnownName) -> KnownKeys {
        let mut known = KnownKeys::new(name.clone());
        known.add_file(Path::new("known_hosts"), text);
        known
    }

    fn verify(text: &str, name: &KnownName, key: &PrivateKey) -> KeyVerdict {
        known(text, name).verify_key(key.public_key().key_data(), None, NOW)
    }

    fn locations(lines: &[usize]) -> Vec<LineLocation> {
        lines
            .iter()
            .map(|line| LineLocation {
                file: Arc::new("known_hosts".into()),
                line: *line,
            })
            .collect()
    }

    const UNKNOWN: KeyVerdict = KeyVerdict::Unknown {
        certificate: None,
        first_use: true,
    };

    #[test]
    fn skips_malformed_known_hosts_lines_with_a_warning() {
        let key = key();
        let text = format!(
            "# a comment\n\n  # another\nh1\n@revoked\n@unknown h1 {0}\n|1|xx h1\nh1 ssh-ed25519 AAAA\nh1 ssh-rsa {1}\n h1\t{0}\tcomment # more\n",
            public(&key),
            public(&key).split(' ').nth(1).unwrap()
        );
        assert_eq!(
            verify(&text, &KnownName::of_host("h1", 22), &key),
            KeyVerdict::Trusted
        );
        let warnings = known(&text, &KnownName::of_host("h1", 22))
            .warnings
            .join("\n");
        insta::assert_snapshot!(warnings, @"
        skipping known_hosts:4: missing key
        skipping known_hosts:5: missing hostname
        skipping known_hosts:6: unknown marker
        skipping known_hosts:7: invalid hashed hostname
        skipping known_hosts:8: invalid key
        skipping known_hosts:9: invalid key
        ");
    }

    #[test]
    fn the_lines_of_other_hosts_are_not_kept() {
        let key = public(&key());
        let text =
            format!("h1 {key}\nh2 {key}\n[h1]:2222 {key}\n[h1]:23 {key}\n@revoked * {key}\n");
        let known = known(&text, &KnownName::of_host("h1", 2222));
        let with_port: Vec<_> = known.lines.into_iter().map(|l| l.location).collect();
        let without_port: Vec<_> = known.without_port.into_iter().map(|l| l.location).collect();
        assert_eq!(with_port, locations(&[3, 5]));
        assert_eq!(without_port, locations(&[1, 5]));
    }

    #[test]
    fn combines_several_known_hosts_files() {
        let (current, old) = (key(), key());
        let name = KnownName::of_host("H1", 22);
        let mut known = known(&format!("h1 {}\n", public(&old)), &name);
        known.add_file(
            Path::new("/etc/ssh/ssh_known_hosts"),
            &format!("h1 {}\n", public(&current)),
        );
        assert_eq!(
            known.verify_key(current.public_key().key_data(), None, NOW),
            KeyVerdict::Trusted
        );
        known.add_file(
            Path::new("more"),
            &format!("@revoked * {}\n", public(&current)),
        );
        let location = LineLocation {
            file: Arc::new("more".into()),
            line: 1,
        };
        assert_eq!(
            known.verify_key(current.public_key().key_data(), None, NOW),
            KeyVerdict::Revoked(location)
        );
    }

    #[test]
    fn parses_a_revocation_with_tab_separators() {
        let key = key();
        let text = format!("h1 {0}\n@revoked\th1\t{0}\n", public(&key));
        assert_eq!(
            verify(&text, &KnownName::of_host("h1", 22), &key),
            KeyVerdict::Revoked(locations(&[2]).remove(0))
        );
    }

    #[test]
    fn reports_the_known_key_types_and_cas() {
        let name = KnownName::of_host("h1", 2222);
        let text = format!("[h1]:2222 {0}\n@cert-authority h2 {0}\n", public(&key()));
        let h1_keys = known(&text, &name);
        assert!(h1_keys.has_type(&Algorithm::Ed25519));
        assert!(!h1_keys.has_type(&Algorithm::Rsa { hash: None }));
        assert!(!h1_keys.has_authority());
        assert!(known(&text, &KnownName::of_host("h2", 2222)).has_authority());
    }

    #[test]
    fn rejects_a_certificate_with_a_forged_signature() {
        let (host, authority) = (key(), key());
        let mut builder =
            Builder::new_with_random_nonce(&mut safe_rng(), host.public_key().clone(), 0, u64::MAX)
                .unwrap();
        builder.cert_type(CertType::Host).unwrap();
        builder.valid_principal("h1").unwrap();
        let valid = builder.sign(&authority).unwrap();
        let text = format!("@cert-authority *.example,h? {}\n", public(&authority));
        let verify = |certificate: &Certificate, name: &KnownName| {
            known(&text, name).verify_key(host.public_key().key_data(), Some(certificate), NOW)
        };
        assert_eq!(
            verify(&valid, &KnownName::of_host("h1", 22)),
            KeyVerdict::Trusted
        );
        assert!(matches!(
            verify(&valid, &KnownName::of_host("h2", 22)),
            KeyVerdict::Unknown {
                first_use: false,
                ..
            }
        ));
        assert_eq!(
            verify(&valid, &KnownName::Alias("h1".into())),
            KeyVerdict::Trusted
        );

        // Flipping a single bit of the signature must invalidate the certificate.
        let mut bytes = valid.to_bytes().unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        let forged = Certificate::from_bytes(&bytes).unwrap();
        let KeyVerdict::Unknown {
            certificate: Some(reason),
            first_use: false,
        } = verify(&forged, &KnownName::of_host("h1", 22))
        else {
            panic!()
        };
        assert!(
            reason.ends_with("signature verification failed"),
            "{reason}"
        );
    }

    proptest! {
        /// Compares the verdict with a direct implementation of the rules in sshd(8).
        #[test]
        fn the_verdict_follows_the_sshd_man_page(
            lines in prop::collection::vec((0..3_u8, prop::sample::select(vec!["h1", "h2", "h1,h2", "*", "*,!h1", "!h1", "H1", "[h1]:22"]), 0..3_usize), 0..6)
        ) {
            let keys = [key(), key(), key()];
            let text = lines.iter().map(|(marker, names, key)| {
                format!("{}{names} {}", ["", "@revoked ", "@cert-authority "][usize::from(*marker)], public(&keys[*key]))
            }).collect::<Vec<_>>().join("\n");
            let matches = |names: &str| matches!(names, "h1" | "h1,h2" | "*" | "H1");
            let with_marker = |marker: u8| lines.iter().enumerate().filter(move |(_, l)| l.0 == marker && matches(l.1)).map(|(n, l)| (n + 1, l.2));
            let verdict = verify(&text, &KnownName::of_host("h1", 22), &keys[0]);
            if let Some((line, _)) = with_marker(1).find(|(_, key)| *key == 0) {
                prop_assert_eq!(verdict, KeyVerdict::Revoked(locations(&[line]).remove(0)));
            } else if with_marker(0).any(|(_, key)| key == 0) {
                prop_assert_eq!(verdict, KeyVerdict::Trusted);
            } else if with_marker(0).count() > 0 {
                prop_assert_eq!(verdict, KeyVerdict::Changed(locations(&with_marker(0).map(|(n, _)| n).collect::<Vec<_>>())));
            } else {
                let KeyVerdict::Unknown { certificate, first_use: true } = verdict else { panic!("{verdict:?}") };
                prop_assert_eq!(certificate.is_some(), with_marker(2).count() > 0);
            }
        }

        #[test]
        fn a_generated_line_matches_only_its_hostname(
            name in "[a-z0-9.:-]{1,20}", port in 1..=u16::MAX, other in "[a-z0-9.:-]{1,20}", salt in prop::option::of(any::<[u8; 20]>())
        ) {
            let key = key();
            let line = KnownName::of_host(&name, port).to_line(key.public_key().key_data(), salt).unwrap();
            prop_assert_eq!(verify(&line, &KnownName::of_host(&name.to_ascii_uppercase(), port), &key), KeyVerdict::Trusted);
            if other != name {
                prop_assert_eq!(verify(&line, &KnownName::of_host(&other, port), &key), UNKNOWN);
            }
            if salt.is_some() {
                prop_assert!(line.starts_with("|1|"), "{}", line);
            }
        }

        #[test]
        fn never_trusts_an_unlisted_key(text in "([@|!*#, \t\n1a-z]|ssh-ed25519|cert-authority|revoked){0,60}") {
            prop_assert_ne!(verify(&text, &KnownName::of_host("h1", 22), &key()), KeyVerdict::Trusted);
        }
    }
}
