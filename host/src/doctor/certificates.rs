//! Checks of the k3s certificates: their expiry, and the API address in the serving certificate.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use config::{ApiAddress, ApiHost};
use k3s::StoredCertificate;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig, ClientConnection, RootCertStore};
use x509_parser::prelude::X509Certificate;

use super::finding::DoctorFinding;

const CERTIFICATES: &str = "certificates";
const API: &str = "api-certificate";

/// The remaining validity of a certificate, in days, below which `smartup doctor` warns. On each
/// start, k3s renews the certificates that expire within 90 days (k3s, "Certificate Management"). A
/// certificate below this threshold therefore shows that k3s has not been restarted for two months.
const EXPIRY_WARNING_DAYS: i64 = 30;
const DAY: i64 = 86_400;

/// Returns the findings `certificates`. Fails the check if a certificate is not valid, and warns if
/// a certificate expires within 30 days. `now` is the Unix time in seconds.
pub fn check_certificates(
    found: &[StoredCertificate],
    unread: &[String],
    now: i64,
) -> Vec<DoctorFinding> {
    let mut findings = Vec::new();

    for c in found {
        let file = c.file.display();
        let not_before = c.not_before.as_second();
        let not_after = c.not_after.as_second();
        let hint = if c.is_ca {
            "follow \"Rotate the CA certificates\" in the documentation. After `k3s certificate \
             rotate-ca` alone, agent nodes cannot restart"
        } else {
            "run `smartup certificates renew -f FILE`, or use --local on this host"
        };
        let days = (not_after - now).div_euclid(DAY);

        if now > not_after {
            findings.push(DoctorFinding::fail(
                CERTIFICATES,
                format!(
                    "{file} expired {} ago",
                    config::pluralize((now - not_after) / DAY, "day")
                ),
                hint,
            ));
        } else if now < not_before {
            let message = format!("{file} is not valid before {}", c.not_before);
            findings.push(DoctorFinding::fail(
                CERTIFICATES,
                message,
                "correct the clock of this host",
            ));
        } else if days < EXPIRY_WARNING_DAYS {
            findings.push(DoctorFinding::warn(
                CERTIFICATES,
                format!("{file} expires in {}", config::pluralize(days, "day")),
                hint,
            ));
        }
    }

    findings.dedup();
    findings.extend(
        unread
            .iter()
            .map(|reason| DoctorFinding::unknown(CERTIFICATES, reason, None)),
    );

    match found.first() {
        Some(first) if findings.is_empty() => {
            let days = (first.not_after.as_second() - now).div_euclid(DAY);
            findings.push(DoctorFinding::ok(
                CERTIFICATES,
                format!(
                    "{} certificates are valid, and the earliest expiry is in {days} days",
                    found.len()
                ),
            ));
        }
        None if findings.is_empty() => findings.push(DoctorFinding::unknown(
            CERTIFICATES,
            "k3s has not created any certificates on this host yet",
            None,
        )),
        _ => {}
    }
    findings
}

/// Returns the finding `api-certificate`. A TLS handshake with `server` verifies that its
/// certificate is signed by the cluster CA, has not expired, and includes the host of `api`.
pub fn check_api_certificate(
    ca: &Path,
    server: SocketAddr,
    api: &ApiAddress,
    now: i64,
    timeout: Duration,
) -> DoctorFinding {
    let host = api.host();
    let address = format!("the {} {host}", api.kind());

    match verify_certificate(ca, server, &host, timeout) {
        Ok(expiry) => {
            let days = (expiry - now).div_euclid(DAY);
            DoctorFinding::ok(
                API,
                format!(
                    "the API server certificate includes {address} and expires in {}",
                    config::pluralize(days, "day")
                ),
            )
        }
        Err(e) => {
            let problem = match e.downcast_ref::<rustls::Error>() {
                Some(rustls::Error::InvalidCertificate(reason)) => {
                    certificate_problem(reason, &address)
                }
                _ => None,
            };
            match problem {
                Some((message, hint)) => DoctorFinding::fail(API, message, hint),
                None => DoctorFinding::unknown(
                    API,
                    format!("cannot get the certificate of {server}: {e}"),
                    None,
                ),
            }
        }
    }
}

fn certificate_problem(reason: &CertificateError, address: &str) -> Option<(String, &'static str)> {
    Some(match reason {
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
            "move the changed CA files out of server/tls in the k3s data directory, and restart k3s \
             on this host. k3s restores the files from its datastore. To replace the CA, follow \
             \"Rotate the CA certificates\" in the documentation",
        ),
        _ => return None,
    })
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Verifies the certificate of `server` in a TLS handshake, and returns the expiry of the
/// certificate as Unix time in seconds.
fn verify_certificate(
    ca: &Path,
    server: SocketAddr,
    host: &ApiHost,
    timeout: Duration,
) -> Result<i64, BoxError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(ca)? {
        roots.add(certificate?)?;
    }

    let config = ClientConfig::builder_with_provider(kubernetes::tls_provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from(host.to_string())?;
    let mut tls = ClientConnection::new(Arc::new(config), name)?;

    let mut socket = TcpStream::connect_timeout(&server, timeout)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    while tls.is_handshaking() {
        if let Err(e) = tls.complete_io(&mut socket) {
            // The I/O error wraps the reason why the certificate was rejected.
            return Err(match e.downcast::<rustls::Error>() {
                Ok(tls) => Box::new(tls),
                Err(e) => Box::new(e),
            });
        }
    }

    let presented = tls
        .peer_certificates()
        .and_then(<[_]>::first)
        .ok_or("the server presented no certificate")?;
    let (_, certificate) = x509_parser::parse_x509_certificate(presented)?;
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

    fn certificate(days: i64, is_ca: bool) -> StoredCertificate {
        StoredCertificate {
            file: format!("/{days}.crt").into(),
            not_before: Timestamp::UNIX_EPOCH,
            not_after: at(NOW + days * DAY),
            issued: Timestamp::UNIX_EPOCH,
            is_ca,
        }
    }

    const NOW: i64 = 1_700_000_000;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn summarize(found: &[StoredCertificate], unread: &[String]) -> String {
        let lines: Vec<String> = check_certificates(found, unread, NOW)
            .into_iter()
            .map(|f| format!("{:?}: {}", f.verdict, f.message))
            .collect();
        lines.join("\n")
    }

    #[test]
    fn reports_the_validity_of_certificates_in_days() {
        insta::assert_snapshot!(summarize(&[certificate(30, false), certificate(364, false)], &[]), @"Ok: 2 certificates are valid, and the earliest expiry is in 30 days");
        let not_yet_valid = StoredCertificate {
            not_before: at(NOW + 1),
            ..certificate(300, false)
        };
        let found = [certificate(-3, false), certificate(29, true), not_yet_valid];
        insta::assert_snapshot!(summarize(&found, &["invalid certificate".into()]), @"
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

    struct TestCa {
        issuer: Issuer<'static, KeyPair>,
        pem: tempfile::NamedTempFile,
    }

    impl TestCa {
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

        /// Checks the VIP against a server whose certificate includes only `address`.
        fn check_vip(&self, address: &str, expiry_year: i32) -> DoctorFinding {
            self.check(&vip(), address, expiry_year)
        }

        /// Checks `api` against a server whose certificate includes only `address`.
        fn check(&self, api: &ApiAddress, address: &str, expiry_year: i32) -> DoctorFinding {
            let mut params = CertificateParams::new([address.to_owned()]).unwrap();
            (params.not_before, params.not_after) =
                (date_time_ymd(2020, 1, 1), date_time_ymd(expiry_year, 1, 1));
            let key = KeyPair::generate().unwrap();
            let presented = params.signed_by(&key, &self.issuer).unwrap().der().clone();
            let config = ServerConfig::builder_with_provider(kubernetes::tls_provider())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![presented], key.serialize_der().try_into().unwrap())
                .unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let at = listener.local_addr().unwrap();
            let server = std::thread::spawn(move || {
                let (mut socket, _) = listener.accept().unwrap();
                let mut tls = ServerConnection::new(Arc::new(config)).unwrap();
                // The client closes the connection if it rejects the certificate.
                while tls.is_handshaking() && tls.complete_io(&mut socket).is_ok() {}
            });
            let found =
                check_api_certificate(self.pem.path(), at, api, NOW, Duration::from_secs(10));
            server.join().unwrap();
            found
        }
    }

    #[test]
    fn requires_a_valid_server_certificate_for_the_vip() {
        kubernetes::install_tls_provider();
        let ca = TestCa::new();
        let found = ca.check_vip("10.0.0.10", 2100);
        assert!(
            found.verdict == DoctorVerdict::Ok && found.message.contains("10.0.0.10"),
            "{found:?}"
        );
        let found = ca.check_vip("10.0.0.11", 2100);
        assert!(
            found.verdict == DoctorVerdict::Fail && found.message.contains("10.0.0.10 as a SAN"),
            "{found:?}"
        );
        let found = ca.check_vip("10.0.0.10", 2021);
        assert!(
            found.verdict == DoctorVerdict::Fail && found.message.contains("has expired"),
            "{found:?}"
        );
        let found = TestCa {
            pem: TestCa::new().pem,
            ..ca
        }
        .check_vip("10.0.0.10", 2100);
        assert!(
            found.verdict == DoctorVerdict::Fail && found.message.contains("not signed by the CA"),
            "{found:?}"
        );
    }

    #[test]
    fn the_certificate_must_include_the_name_of_an_endpoint() {
        kubernetes::install_tls_provider();
        let ca = TestCa::new();
        let api = ApiAddress::Endpoint("lb.example.org:6443".parse().unwrap());
        let verdicts =
            ["lb.example.org", "10.0.0.10"].map(|name| ca.check(&api, name, 2100).verdict);
        assert_eq!(verdicts, [DoctorVerdict::Ok, DoctorVerdict::Fail]);
    }

    #[test]
    fn an_unreachable_server_has_an_unknown_certificate() {
        kubernetes::install_tls_provider();
        let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
        not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let free = not_listening.local_addr().unwrap();
        let found = check_api_certificate(
            TestCa::new().pem.path(),
            free,
            &vip(),
            NOW,
            Duration::from_secs(1),
        );
        assert_eq!(found.verdict, DoctorVerdict::Unknown, "{found:?}");
    }

    #[test]
    fn reads_certificates_and_reports_unreadable_files() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::copy(TestCa::new().pem.path(), directory.path().join("a.crt")).unwrap();
        std::fs::write(
            directory.path().join("b.crt"),
            "-----BEGIN CERTIFICATE-----\nnonsense\n-----END CERTIFICATE-----\n",
        )
        .unwrap();
        std::fs::write(directory.path().join("c.key"), "secret").unwrap();
        let (found, unread) = k3s::read_certificates(
            &k3s::K3sHost::at("/"),
            &[directory.path().to_owned(), directory.path().join("none")],
        );
        assert!(
            found.len() == 1 && found[0].is_ca && found[0].not_after > at(NOW),
            "{found:?}"
        );
        assert!(
            unread.len() == 2 && unread.iter().any(|u| u.contains("b.crt")),
            "{unread:?}"
        );
    }
}
