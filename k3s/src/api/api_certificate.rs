//! Checks that the certificate of the API server includes the VIP or the endpoint.

use std::net::IpAddr;

use config::{ApiHost, TcpPort};
use kubernetes::PeerCertificate;
use kubernetes::http_client::{Destination, HttpRequest, ServerTrust};
use system::{Context as _, Error, Result};
use x509_parser::extensions::GeneralName;

use crate::K3sHost;

/// True if the server on this host presents a certificate that is valid for `host`.
///
/// The request goes to 127.0.0.1 without SNI and never names `host`, because k3s can add the name
/// in a request to the certificate.
///
/// # Errors
/// Fails if the server does not respond within 5 s, or if the certificate is malformed.
pub async fn serves_address(k3s: &K3sHost, port: TcpPort, host: &ApiHost) -> Result<bool> {
    let context = format!("cannot read the TLS certificate of k3s at 127.0.0.1:{port}");
    let response = HttpRequest::get(format!("https://127.0.0.1:{port}/ping"))
        .send(k3s.connector(), Destination::Server(ServerTrust::Inspect))
        .await
        .context(&context)?;
    response
        .extensions()
        .get::<PeerCertificate>()
        .and_then(|PeerCertificate(der)| includes_host(der, host))
        .ok_or_else(|| Error::failed(context))
}

/// Returns whether `host` is a subject alternative name of the DER-encoded certificate, or `None`
/// if the certificate is malformed.
fn includes_host(der: &[u8], host: &ApiHost) -> Option<bool> {
    let is_host = |name: &GeneralName<'_>| match (name, host) {
        (GeneralName::IPAddress(bytes), ApiHost::Ip(IpAddr::V4(v4))) => **bytes == v4.octets()[..],
        (GeneralName::IPAddress(bytes), ApiHost::Ip(IpAddr::V6(v6))) => **bytes == v6.octets()[..],
        (GeneralName::DNSName(listed), ApiHost::Name(expected)) => {
            listed.eq_ignore_ascii_case(expected.as_str())
        }
        _ => false,
    };
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let names = certificate.subject_alternative_name().ok()?;
    let is_included = names.is_some_and(|names| names.value.general_names.iter().any(is_host));
    Some(is_included)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_addresses_and_names_are_included() {
        let names = ["K3s.example.org", "10.0.0.10", "fd00::10"].map(str::to_owned);
        let signed = rcgen::generate_simple_self_signed(names).unwrap();
        let includes = |host: &str| includes_host(signed.cert.der(), &host.parse().unwrap());
        assert_eq!(includes("10.0.0.10"), Some(true));
        assert_eq!(includes("fd00::10"), Some(true));
        assert_eq!(includes("10.0.0.11"), Some(false));
        assert_eq!(includes("k3s.example.org"), Some(true));
        assert_eq!(includes("example.org"), Some(false));
    }
}
