//! k3s's certificates on a host: until when they are good, and whether k3s has to restart for new
//! ones.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use engine::{Context as _, Host, Result, replace_file, resolve_in};
use jiff::{SignedDuration, Timestamp};
use x509_parser::pem::Pem;

use crate::paths;

/// k3s renews certificates when it starts, those with less than 120 days left (90 before May 2025),
/// of 365. Nothing but a start does it (k3s issue 10865).
const RENEWED: SignedDuration = SignedDuration::from_hours(80 * 24);

/// A certificate on disk, and when it is good.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredCertificate {
    /// File.
    pub file: PathBuf,
    /// Time from which on it is good; k3s takes that of the authority.
    pub not_before: Timestamp,
    /// Time until which it is good.
    pub not_after: Timestamp,
    /// Time at which it was written.
    pub issued: Timestamp,
    /// True for an authority, which k3s does not renew by itself.
    pub authority: bool,
}

impl StoredCertificate {
    /// True if its host cannot talk to others without it.
    fn is_vital(&self) -> bool {
        VITAL.iter().any(|name| self.file.ends_with(name))
    }
}

/// All certificates in these folders of k3s's, the first to end first, and what could not be read.
pub fn read_certificates(folders: &[PathBuf]) -> (Vec<StoredCertificate>, Vec<String>) {
    let (mut found, mut unread) = (Vec::new(), Vec::new());
    let mut open: Vec<PathBuf> = folders.to_vec();
    while let Some(folder) = open.pop() {
        let entries = match fs::read_dir(&folder) {
            Ok(entries) => entries,
            Err(e) => {
                unread.push(format!("{}: {e}", folder.display()));
                continue;
            }
        };
        for entry in entries.flatten() {
            let path = entry.path();
            match entry.file_type() {
                // the agent's folder also holds containerd's images
                Ok(kind) if kind.is_dir() && path.starts_with(paths::server_certificates()) => {
                    open.push(path);
                }
                Ok(kind) if kind.is_file() && path.extension().is_some_and(|e| e == "crt") => {
                    match parse_certificates(&path) {
                        Ok(certificates) => found.extend(certificates),
                        Err(e) => unread.push(e.chain()),
                    }
                }
                _ => {}
            }
        }
    }
    found.sort_by(|a, b| (a.not_after, &a.file).cmp(&(b.not_after, &b.file)));
    (found, unread)
}

fn parse_certificates(path: &Path) -> Result<Vec<StoredCertificate>> {
    let what = format!("cannot read the certificate {}", path.display());
    let text = fs::read(path).context(&what)?;
    let written = fs::metadata(path).and_then(|m| m.modified());
    let issued = written.ok().and_then(|at| Timestamp::try_from(at).ok());
    let time = |seconds| Timestamp::from_second(seconds).context(&what);
    let mut found = Vec::new();
    for pem in Pem::iter_from_buffer(&text) {
        let pem = pem.context(&what)?;
        let certificate = pem.parse_x509().context(&what)?;
        let not_before = time(certificate.validity().not_before.timestamp())?;
        found.push(StoredCertificate {
            file: path.to_owned(),
            not_before,
            not_after: time(certificate.validity().not_after.timestamp())?,
            issued: issued.map_or(not_before, |at| at.max(not_before)),
            authority: certificate.is_ca(),
        });
    }
    Ok(found)
}

/// Certificates without which a host cannot talk to others: the API server's, etcd's to its peers,
/// and the kubelet's. All are as old as these, but for what earlier releases of k3s have left
/// behind.
const VITAL: [&str; 3] = [
    "server/tls/serving-kube-apiserver.crt",
    "server/tls/etcd/peer-server-client.crt",
    "agent/client-kubelet.crt",
];

/// Time at which the host whose root is seen as `root` cannot talk to others any more, since a
/// certificate or its authority ends; None where none can be read.
pub fn vital_certificates_end(root: &Path) -> Option<Timestamp> {
    let data = resolve_in(root, &paths::data());
    let read = VITAL
        .iter()
        .flat_map(|file| parse_certificates(&data.join(file)));
    read.flatten()
        .map(|certificate| certificate.not_after)
        .min()
}

/// This host's certificates that k3s renews, the first to end first: no authorities, and none that
/// it has left as they were when it was restarted for them.
#[derive(Debug)]
pub struct RenewableCertificates(Vec<StoredCertificate>);

impl RenewableCertificates {
    /// Reads them.
    pub fn read() -> Self {
        let folders = [paths::server_certificates(), paths::node_certificates()];
        let in_vain = fs::read_to_string(in_vain_file()).unwrap_or_default();
        let (mut found, _) = read_certificates(&folders);
        found.retain(|c| !c.authority && !in_vain.lines().any(|line| line == in_vain_line(c)));
        Self(found)
    }

    /// Time at which the first of them ends; None where there are none.
    pub fn end(&self) -> Option<Timestamp> {
        self.0.first().map(|c| c.not_after)
    }

    /// True if this host cannot talk to others any more, since its certificates have ended.
    pub fn have_ended(&self) -> bool {
        let now = Timestamp::now();
        self.0.iter().any(|c| c.is_vital() && c.not_after <= now)
    }

    /// Those for which k3s has to restart, the first to end first.
    pub fn due(&self) -> impl Iterator<Item = &StoredCertificate> {
        let now = Timestamp::now();
        self.0.iter().filter(move |c| is_due(c, now))
    }
}

/// Remembers what k3s has not renewed when it was restarted for it, so that it is not restarted for
/// that again.
///
/// # Errors
/// When the file cannot be written.
pub fn note_renewal() -> Result<()> {
    let renewable = RenewableCertificates::read();
    let mut lines = renewable.due().map(in_vain_line).peekable();
    if lines.peek().is_none() {
        return Ok(());
    }
    let before = fs::read_to_string(in_vain_file()).unwrap_or_default();
    let all = before.lines().map(str::to_owned).chain(lines);
    let text = all.fold(String::new(), |text, line| text + &line + "\n");
    tracing::warn!("k3s did not renew these certificates when it restarted:\n{text}");
    let file = in_vain_file();
    replace_file(&file, 0o600, |f| f.write_all(text.as_bytes()))
        .context(format!("cannot write {}", file.display()))
}

fn in_vain_file() -> PathBuf {
    Path::new(Host::STATE)
        .join(Host::UPDATES)
        .join("unrenewed-certificates")
}

fn in_vain_line(certificate: &StoredCertificate) -> String {
    format!("{} {}", certificate.not_after, certificate.file.display())
}

/// True if a certificate has to be renewed now: where others than k3s's 365 days are set, in the
/// last quarter of its time.
fn is_due(certificate: &StoredCertificate, now: Timestamp) -> bool {
    let left = certificate.not_after.duration_since(now);
    let time = certificate.not_after.duration_since(certificate.issued);
    !certificate.authority && left < RENEWED.min(time / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_renewed_before_they_end() {
        let day = |n: i64| Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * (9000 + n));
        let of = |issued, not_after, authority| StoredCertificate {
            file: "server/tls/etcd/server-client.crt".into(),
            not_before: day(-2000),
            not_after: day(not_after),
            issued: day(issued),
            authority,
        };
        for (certificate, due) in [
            (of(-284, 81, false), false),
            (of(-286, 79, false), true),
            (of(-400, -35, false), true),
            (of(-286, 79, true), false),
            // of 60 days
            (of(-40, 20, false), false),
            (of(-46, 14, false), true),
        ] {
            assert_eq!(is_due(&certificate, day(0)), due, "{certificate:?}");
        }
    }
}
