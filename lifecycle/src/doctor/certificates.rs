//! Checks of the k3s certificates: their expiry, and the API address in the serving certificate.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster::{ApiAddress, ApiHost};
use k3s::StoredCertificate;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig, ClientConnection, RootCertStore};
use x509_parser::prelude::X509Certificate;

use super::finding::DoctorFinding;

const CERTIFICATES: &str = "certificates";
const API: &str = "api-certificate";

/// k3s renews what has less than 90 days left whenever it starts (k3s, "Certificate Management"):
/// below this it has not been started for two months.
const SOON_DAYS: i64 = 30;
const DAY: i64 = 86_400;

/// The check `certificates`: none has expired or will within 30 days. `now` in seconds since 1970.
pub fn check_certificates(
    found: &[StoredCertificate],
    unread: &[String],
    now: i64,
) -> Vec<DoctorFinding> {
    let mut said = Vec::new();
    for c in found {
        let file = c.file.display();
        let (not_before, not_after) = (c.not_before.as_second(), c.not_after.as_second());
        let hint = if c.authority {
            "replace this CA certificate with `k3s certificate rotate-ca`"
        } else {
            "run `smartup certificates renew -f FILE`, or use --local on this host"
        };
        let days = (not_after - now).div_euclid(DAY);
        if now > not_after {
            said.push(DoctorFinding::fail(
                CERTIFICATES,
                format!(
                    "{file} expired {} ago",
                    cluster::pluralize((now - not_after) / DAY, "day")
                ),
                hint,
            ));
        } else if now < not_before {
            let what = format!("{file} is not valid before {}", c.not_before);
            said.push(DoctorFinding::fail(
                CERTIFICATES,
                what,
                "correct the clock of this host",
            ));
        } else if days < SOON_DAYS {
            said.push(DoctorFinding::warn(
                CERTIFICATES,
                format!("{file} expires in {}", cluster::pluralize(days, "day")),
                hint,
            ));
        }
    }
    said.dedup();
    said.extend(
        unread
            .iter()
            .map(|why| DoctorFinding::unknown(CERTIFICATES, why, None)),
    );
    match found.first() {
        Some(first) if said.is_empty() => {
            let days = (first.not_after.as_second() - now).div_euclid(DAY);
            said.push(DoctorFinding::ok(
                CERTIFICATES,
                format!(
                    "{} certificates are valid, and the earliest expiry is in {days} days",
                    found.len()
                ),
            ));
        }
        None if said.is_empty() => said.push(DoctorFinding::unknown(
            CERTIFICATES,
            "k3s has not created any certificates on this host yet",
            None,
        )),
        _ => {}
    }
    said
}

/// Returns the finding `api-certificate`. A TLS handshake with `server` verifies that its
/// certificate is signed by the cluster CA, has not expired, and includes the host of `api`.
pub fn check_api_certificate(
    ca: &Path,
    server: SocketAddr,
    api: &ApiAddress,
    now: i64,
    limit: Duration,
) -> DoctorFinding {
    let host = api.host();
    let address = format!("the {} {host}", api.kind());
    match judge_handshake(ca, server, &host, limit) {
        Ok(end) => {
            let days = (end - now).div_euclid(DAY);
            DoctorFinding::ok(
                API,
                format!(
                    "the API server certificate includes {address} and expires in {}",
                    cluster::pluralize(days, "day")
                ),
            )
        }
        Err(e) => {
            let wrong = match e.downcast_ref::<rustls::Error>() {
                Some(rustls::Error::InvalidCertificate(why)) => certificate_problem(why, &address),
                _ => None,
            };
            match wrong {
                Some((what, hint)) => DoctorFinding::fail(API, what, hint),
                None => DoctorFinding::unknown(
                    API,
                    format!("cannot get the certificate of {server}: {e}"),
                    None,
                ),
            }
        }
    }
}

fn certificate_problem(why: &CertificateError, address: &str) -> Option<(String, &'static str)> {
    Some(match why {
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => (
            format!("the API server certificate does not include {address} as a SAN"),
            "run `smartup apply`, or add the address to the k3s setting `tls-san` on one server \
             and restart k3s on that server",
        ),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => (
            "the API server certificate has expired".to_owned(),
            "run `smartup certificates renew -f FILE`, or use --local on this host",
        ),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => (
            "the API server certificate is not valid yet".to_owned(),
            "correct the clock of this host",
        ),
        CertificateError::UnknownIssuer | CertificateError::BadSignature => (
            "the API server certificate is not signed by the CA that is stored on this host"
                .to_owned(),
            "if the cluster CA was replaced, restart k3s on this host",
        ),
        _ => return None,
    })
}

type Boxed = Box<dyn std::error::Error + Send + Sync>;

/// Ends when the certificate has been judged; answers when it expires.
fn judge_handshake(
    ca: &Path,
    server: SocketAddr,
    host: &ApiHost,
    limit: Duration,
) -> Result<i64, Boxed> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(ca)? {
        roots.add(certificate?)?;
    }
    let config = ClientConfig::builder()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from(host.to_string())?;
    let mut tls = ClientConnection::new(Arc::new(config), name)?;
    let mut socket = TcpStream::connect_timeout(&server, limit)?;
    socket.set_read_timeout(Some(limit))?;
    socket.set_write_timeout(Some(limit))?;
    while tls.is_handshaking() {
        if let Err(e) = tls.complete_io(&mut socket) {
            // the reason for a refusal is inside
            return Err(match e.downcast::<rustls::Error>() {
                Ok(tls) => Box::new(tls),
                Err(e) => Box::new(e),
            });
        }
    }
    let shown = tls
        .peer_certificates()
        .and_then(<[_]>::first)
        .ok_or("the server presented no certificate")?;
    let (_, certificate) = x509_parser::parse_x509_certificate(shown)?;
    Ok(expiry_time(&certificate))
}

fn expiry_time(certificate: &X509Certificate<'_>) -> i64 {
    certificate.validity().not_after.timestamp()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use jiff::Timestamp;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
    use rustls::{ServerConfig, ServerConnection};

    use super::super::finding::DoctorVerdict;
    use super::*;

    fn certificate(days: i64, authority: bool) -> StoredCertificate {
        StoredCertificate {
            file: format!("/{days}.crt").into(),
            not_before: Timestamp::UNIX_EPOCH,
            not_after: at(NOW + days * DAY),
            issued: Timestamp::UNIX_EPOCH,
            authority,
        }
    }

    const NOW: i64 = 1_700_000_000;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn judged(found: &[StoredCertificate], unread: &[String]) -> String {
        let lines: Vec<String> = check_certificates(found, unread, NOW)
            .into_iter()
            .map(|f| format!("{:?}: {}", f.verdict, f.message))
            .collect();
        lines.join("\n")
    }

    #[test]
    fn days_are_counted() {
        insta::assert_snapshot!(judged(&[certificate(30, false), certificate(364, false)], &[]), @"Ok: 2 certificates are valid, and the earliest expiry is in 30 days");
        let young = StoredCertificate {
            not_before: at(NOW + 1),
            ..certificate(300, false)
        };
        let found = [certificate(-3, false), certificate(29, true), young];
        insta::assert_snapshot!(judged(&found, &["invalid certificate".into()]), @"
        Fail: /-3.crt expired 3 days ago
        Warn: /29.crt expires in 29 days
        Fail: /300.crt is not valid before 2023-11-14T22:13:21Z
        Unknown: invalid certificate
        ");
        assert_eq!(
            check_certificates(&[], &[], NOW)[0].verdict,
            DoctorVerdict::Unknown
        );
    }

    fn vip() -> ApiAddress {
        ApiAddress::Vip("10.0.0.10".parse().unwrap())
    }

    struct Authority {
        issuer: Issuer<'static, KeyPair>,
        pem: tempfile::NamedTempFile,
    }

    impl Authority {
        fn new() -> Self {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let key = KeyPair::generate().unwrap();
            let pem = tempfile::Builder::new().suffix(".crt").tempfile().unwrap();
            std::fs::write(pem.path(), params.self_signed(&key).unwrap().pem()).unwrap();
            Self {
                issuer: Issuer::new(params, key),
                pem,
            }
        }

        /// What is made of a server with a certificate for this address.
        fn asked(&self, address: &str, until: i32) -> DoctorFinding {
            self.check(&vip(), address, until)
        }

        /// Checks `api` against a server whose certificate includes only `address`.
        fn check(&self, api: &ApiAddress, address: &str, until: i32) -> DoctorFinding {
            let mut params = CertificateParams::new([address.to_owned()]).unwrap();
            (params.not_before, params.not_after) =
                (date_time_ymd(2020, 1, 1), date_time_ymd(until, 1, 1));
            let key = KeyPair::generate().unwrap();
            let shown = params.signed_by(&key, &self.issuer).unwrap().der().clone();
            let config = ServerConfig::builder().with_no_client_auth();
            let config = config
                .with_single_cert(vec![shown], key.serialize_der().try_into().unwrap())
                .unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let at = listener.local_addr().unwrap();
            let server = std::thread::spawn(move || {
                let (mut socket, _) = listener.accept().unwrap();
                let mut tls = ServerConnection::new(Arc::new(config)).unwrap();
                // a client that does not like what it sees hangs up
                while tls.is_handshaking() && tls.complete_io(&mut socket).is_ok() {}
            });
            let found =
                check_api_certificate(self.pem.path(), at, api, NOW, Duration::from_secs(10));
            server.join().unwrap();
            found
        }
    }

    #[test]
    fn a_server_must_show_a_good_certificate_for_the_vip() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let authority = Authority::new();
        let found = authority.asked("10.0.0.10", 2100);
        assert!(
            found.verdict == DoctorVerdict::Ok && found.message.contains("10.0.0.10"),
            "{found:?}"
        );
        let found = authority.asked("10.0.0.11", 2100);
        assert!(
            found.verdict == DoctorVerdict::Fail && found.message.contains("10.0.0.10 as a SAN"),
            "{found:?}"
        );
        let found = authority.asked("10.0.0.10", 2021);
        assert!(
            found.verdict == DoctorVerdict::Fail && found.message.contains("has expired"),
            "{found:?}"
        );
        let found = Authority {
            pem: Authority::new().pem,
            ..authority
        }
        .asked("10.0.0.10", 2100);
        assert!(
            found.verdict == DoctorVerdict::Fail && found.message.contains("not signed by the CA"),
            "{found:?}"
        );
    }

    #[test]
    fn the_certificate_must_include_the_name_of_an_endpoint() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let authority = Authority::new();
        let api = ApiAddress::Endpoint("lb.example.org:6443".parse().unwrap());
        let verdicts =
            ["lb.example.org", "10.0.0.10"].map(|name| authority.check(&api, name, 2100).verdict);
        assert_eq!(verdicts, [DoctorVerdict::Ok, DoctorVerdict::Fail]);
    }

    #[test]
    fn who_shows_nothing_is_unknown() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
        not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let free = not_listening.local_addr().unwrap();
        let found = check_api_certificate(
            Authority::new().pem.path(),
            free,
            &vip(),
            NOW,
            Duration::from_secs(1),
        );
        assert_eq!(found.verdict, DoctorVerdict::Unknown, "{found:?}");
    }

    #[test]
    fn certificates_are_read_and_what_is_none_is_said() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::copy(Authority::new().pem.path(), folder.path().join("a.crt")).unwrap();
        std::fs::write(
            folder.path().join("b.crt"),
            "-----BEGIN CERTIFICATE-----\nnonsense\n-----END CERTIFICATE-----\n",
        )
        .unwrap();
        std::fs::write(folder.path().join("c.key"), "secret").unwrap();
        let (found, unread) =
            k3s::read_certificates(&[folder.path().to_owned(), folder.path().join("none")]);
        assert!(
            found.len() == 1 && found[0].authority && found[0].not_after > at(NOW),
            "{found:?}"
        );
        assert!(
            unread.len() == 2 && unread.iter().any(|u| u.contains("b.crt")),
            "{unread:?}"
        );
    }
}
