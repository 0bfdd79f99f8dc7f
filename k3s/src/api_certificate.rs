//! Checks that the certificate of the API server includes the VIP or the endpoint.

use std::net::IpAddr;

use async_trait::async_trait;
use cluster::{ApiAddress, ApiHost, Role, TcpPort};
use engine::{Context as _, Error, Host, ProbeResult, Result, Step, StepState, mark_changed};
use reqwest::Client;
use reqwest::tls::TlsInfo;
use x509_parser::extensions::GeneralName;

use crate::api::build_client;
use crate::paths;
use crate::startup_watch::StartupWatch;
use crate::steps::StartStep;

/// True if the server on this host presents a certificate that is valid for `host`.
///
/// The request goes to 127.0.0.1 without SNI and never names `host`, because k3s can add the name
/// in a request to the certificate.
///
/// # Errors
/// Fails if the server does not respond within 5 s, or if the certificate is malformed.
pub async fn serves_address(port: TcpPort, host: &ApiHost) -> Result<bool> {
    let what = format!("cannot read the TLS certificate of k3s at 127.0.0.1:{port}");
    let builder = Client::builder()
        .tls_danger_accept_invalid_certs(true)
        .tls_info(true);
    let response = build_client(builder)?
        .get(format!("https://127.0.0.1:{port}/ping"))
        .send()
        .await
        .context(&what)?;
    response
        .extensions()
        .get::<TlsInfo>()
        .and_then(TlsInfo::peer_certificate)
        .and_then(|der| includes_host(der, host))
        .ok_or_else(|| Error::failed(what))
}

/// True if `host` is a subject alternative name. Returns `None` for a malformed certificate.
fn includes_host(der: &[u8], host: &ApiHost) -> Option<bool> {
    let is_host = |name: &GeneralName<'_>| match (name, host) {
        (GeneralName::IPAddress(bytes), ApiHost::Ip(IpAddr::V4(v4))) => **bytes == v4.octets()[..],
        (GeneralName::IPAddress(bytes), ApiHost::Ip(IpAddr::V6(v6))) => **bytes == v6.octets()[..],
        (GeneralName::DNSName(listed), ApiHost::Name(wanted)) => {
            listed.eq_ignore_ascii_case(wanted.as_str())
        }
        _ => false,
    };
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let names = certificate.subject_alternative_name().ok()?;
    let is_included = names.is_some_and(|names| names.value.general_names.iter().any(is_host));
    Some(is_included)
}

/// Waits until an adopted server presents a certificate for the API address. The servers share
/// their certificate, so only one server has to restart with the new `tls-san`.
pub(crate) struct ApiCertificateStep {
    pub(crate) api: ApiAddress,
    pub(crate) port: TcpPort,
    /// The restart of k3s, on the server that adds the address.
    pub(crate) restart: Option<StartStep>,
}

#[async_trait(?Send)]
impl Step for ApiCertificateStep {
    fn name(&self) -> String {
        format!("{} in the API certificate", self.api.kind())
    }

    fn affected_unit(&self) -> Option<&str> {
        self.restart.as_ref()?.affected_unit()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let address = self.api.host();
        if serves_address(self.port, &address).await.unwrap_or(false) {
            return Ok(StepState::InSync);
        }
        Ok(StepState::drifted(match self.affected_unit() {
            Some(unit) => format!("restart {unit} to add {address} to the certificate"),
            None => format!("wait until the certificate includes {address}"),
        }))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        if let Some(restart) = &self.restart {
            mark_changed(&paths::unit(Role::Server))?;
            restart.apply(host).await?;
        }
        let address = self.api.host();
        let awaited = format!("the certificate to include the {}", self.api.kind());
        let probe = async || {
            Ok(match serves_address(self.port, &address).await {
                Ok(true) => ProbeResult::Done(()),
                Ok(false) => ProbeResult::still_missing(format!(
                    "the certificate does not include {address} yet"
                )),
                Err(_) => ProbeResult::still_missing("k3s is not serving the API yet"),
            })
        };
        StartupWatch::new(host, Role::Server)
            .wait_for(&self.name(), &awaited, probe)
            .await
    }

    fn max_attempts(&self) -> usize {
        // A second attempt would restart k3s again.
        if self.restart.is_some() { 1 } else { 2 }
    }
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
