//! Reads the k3s certificates on a host, and determines whether k3s must restart to renew a
//! certificate.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};
use system::{Context as _, Error, Host, Machine, Result};
use x509_parser::pem::Pem;

use crate::{K3sHost, paths};

/// The remaining validity below which a certificate is due for renewal.
///
/// k3s issues certificates for 365 days. At startup, k3s renews certificates that expire within 120
/// days (90 days before May 2025). Only a restart triggers a renewal (k3s issue 10865).
const RENEWAL_THRESHOLD: SignedDuration = SignedDuration::from_hours(80 * 24);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredCertificate {
    pub file: PathBuf,
    /// The start of the certificate's validity period. k3s copies this time from the CA
    /// certificate.
    pub not_before: Timestamp,
    /// The time at which the certificate expires.
    pub not_after: Timestamp,
    /// The estimated time at which the certificate was issued: the modification time of the
    /// certificate file, but no earlier than `not_before`.
    pub issued: Timestamp,
    /// True for a CA certificate. k3s does not renew CA certificates automatically.
    pub is_ca: bool,
}

impl StoredCertificate {
    /// Returns true if the host needs this certificate to communicate with other nodes.
    fn is_vital(&self) -> bool {
        VITAL.iter().any(|name| self.file.ends_with(name))
    }
}

/// Reads all certificates in the given k3s directories. Returns the certificates sorted by expiry,
/// and an error message for each unreadable file or directory.
pub fn read_certificates(
    k3s: &K3sHost,
    directories: &[PathBuf],
) -> (Vec<StoredCertificate>, Vec<String>) {
    let mut found = Vec::new();
    let mut errors = Vec::new();
    let mut pending = directories.to_vec();

    while let Some(directory) = pending.pop() {
        let exists = k3s
            .fs
            .metadata(&directory)
            .context(directory.display().to_string());
        let entries = exists.and_then(|_| k3s.fs.entries(&directory));
        for path in entries
            .inspect_err(|e| errors.push(e.chain()))
            .into_iter()
            .flatten()
        {
            if path.extension().is_some_and(|extension| extension == "crt") {
                match parse_certificates(k3s, &path) {
                    Ok(certificates) => found.extend(certificates),
                    Err(e) => errors.push(e.chain()),
                }
            } else if path.starts_with(paths::server_certificates(k3s)) {
                // Only the server's directory is searched recursively, because the agent's
                // directory also contains the images of containerd.
                match k3s.fs.symlink_metadata(&path) {
                    Ok(metadata) => pending.extend(metadata.is_dir().then_some(path)),
                    Err(e) => errors.push(format!("{}: {e}", path.display())),
                }
            }
        }
    }

    found.sort_by(|a, b| (a.not_after, &a.file).cmp(&(b.not_after, &b.file)));
    (found, errors)
}

fn parse_certificates(host: &Machine, path: &Path) -> Result<Vec<StoredCertificate>> {
    let context = format!("cannot read the certificate {}", path.display());
    let text = host.fs.read(path).context(&context)?;
    let written = host.fs.metadata(path).and_then(|m| m.modified());
    let issued = Timestamp::try_from(written.context(&context)?).context(&context)?;
    let time = |seconds| Timestamp::from_second(seconds).context(&context);

    let mut found = Vec::new();
    for pem in Pem::iter_from_buffer(&text) {
        let pem = pem.context(&context)?;
        let certificate = pem.parse_x509().context(&context)?;
        let not_before = time(certificate.validity().not_before.timestamp())?;
        found.push(StoredCertificate {
            file: path.to_owned(),
            not_before,
            not_after: time(certificate.validity().not_after.timestamp())?,
            issued: issued.max(not_before),
            is_ca: certificate.is_ca(),
        });
    }
    Ok(found)
}

/// The certificates that a host needs to communicate with other nodes: the API server's serving
/// certificate, the etcd peer certificate and the kubelet's client certificate. The other
/// certificates have the same age, except for leftovers from earlier k3s releases.
const VITAL: [&str; 3] = [
    "server/tls/serving-kube-apiserver.crt",
    "server/tls/etcd/peer-server-client.crt",
    "agent/client-kubelet.crt",
];

/// Returns the earliest expiry among the certificates, including their CAs, that a host needs to
/// communicate with other nodes. `data` is the data directory of k3s. Returns `None` if no such
/// certificate is readable.
pub fn vital_certificates_expiry(host: &Machine, data: &Path) -> Option<Timestamp> {
    VITAL
        .iter()
        .flat_map(|file| parse_certificates(host, &data.join(file)))
        .flatten()
        .map(|certificate| certificate.not_after)
        .min()
}

/// The certificates on this host that k3s renews at startup, sorted by expiry. Excludes CA
/// certificates, and certificates that an earlier restart of k3s failed to renew.
#[derive(Debug)]
pub struct RenewableCertificates {
    certificates: Vec<StoredCertificate>,
    now: Timestamp,
}

impl RenewableCertificates {
    /// Reads the renewable certificates from the k3s data directory.
    ///
    /// # Errors
    /// Fails if a certificate is unreadable, because that certificate might have expired.
    pub fn read(k3s: &K3sHost) -> Result<Self> {
        let mut directories = Vec::new();
        for directory in [
            paths::server_certificates(k3s),
            paths::node_certificates(k3s),
        ] {
            if k3s.fs.exists(&directory)? {
                directories.push(directory);
            }
        }

        let (mut certificates, errors) = read_certificates(k3s, &directories);
        if !errors.is_empty() {
            return Err(Error::failed(format!(
                "cannot determine when the k3s certificates expire: {}",
                errors.join(", ")
            ))
            .hint("check the listed files, and run the command again"));
        }

        let unrenewed = k3s
            .fs
            .read_text(unrenewed_record_path())?
            .unwrap_or_default();
        certificates.retain(|c| {
            !c.is_ca
                && !unrenewed
                    .lines()
                    .any(|line| line == unrenewed_record_line(c))
        });
        Ok(Self {
            certificates,
            now: k3s.now(),
        })
    }

    /// Returns the earliest expiry time, or `None` if the host has no renewable certificates.
    pub fn earliest_expiry(&self) -> Option<Timestamp> {
        self.certificates.first().map(|c| c.not_after)
    }

    /// Returns true if a certificate has expired that this host needs to communicate with other
    /// nodes.
    pub fn have_expired(&self) -> bool {
        self.certificates
            .iter()
            .any(|c| c.is_vital() && c.not_after <= self.now)
    }

    /// Returns the certificates that are due for renewal by a restart of k3s, sorted by expiry.
    pub fn due(&self) -> impl Iterator<Item = &StoredCertificate> {
        self.certificates.iter().filter(|c| is_due(c, self.now))
    }
}

/// Records the certificates that are still due for renewal after k3s was restarted to renew them.
/// The record prevents further restarts for the same certificates.
///
/// # Errors
/// Fails if the record cannot be written.
pub fn record_unrenewed_certificates(k3s: &K3sHost) -> Result<()> {
    let renewable = RenewableCertificates::read(k3s)?;
    let mut lines = renewable.due().map(unrenewed_record_line).peekable();
    if lines.peek().is_none() {
        return Ok(());
    }

    let text = k3s
        .fs
        .read_text(unrenewed_record_path())?
        .unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .chain(lines)
        .fold(String::new(), |text, line| text + &line + "\n");

    tracing::warn!("k3s did not renew these certificates when it restarted:\n{text}");
    let file = unrenewed_record_path();
    k3s.fs
        .replace_file(&file, 0o600, |f| f.write_all(text.as_bytes()))
        .context(format!("cannot write {}", file.display()))
}

fn unrenewed_record_path() -> PathBuf {
    Path::new(Host::STATE)
        .join(Host::UPDATES)
        .join("unrenewed-certificates")
}

fn unrenewed_record_line(certificate: &StoredCertificate) -> String {
    format!("{} {}", certificate.not_after, certificate.file.display())
}

/// Returns true if a certificate other than a CA expires within [`RENEWAL_THRESHOLD`]. A certificate with a
/// much shorter lifetime than the default of 365 days is due only in the last quarter of that
/// lifetime.
fn is_due(certificate: &StoredCertificate, now: Timestamp) -> bool {
    let remaining = certificate.not_after.duration_since(now);
    let lifetime = certificate.not_after.duration_since(certificate.issued);
    !certificate.is_ca && remaining < RENEWAL_THRESHOLD.min(lifetime / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_due_for_renewal_before_expiry() {
        let day = |n: i64| Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * (9000 + n));
        let stored = |issued, not_after, is_ca| StoredCertificate {
            file: "server/tls/etcd/server-client.crt".into(),
            not_before: day(-2000),
            not_after: day(not_after),
            issued: day(issued),
            is_ca,
        };
        for (certificate, due) in [
            (stored(-284, 81, false), false),
            (stored(-286, 79, false), true),
            (stored(-400, -35, false), true),
            (stored(-286, 79, true), false),
            // These certificates have a lifetime of 60 days.
            (stored(-40, 20, false), false),
            (stored(-46, 14, false), true),
        ] {
            assert_eq!(is_due(&certificate, day(0)), due, "{certificate:?}");
        }
    }
}
