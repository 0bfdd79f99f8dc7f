//! The step that adds the API address to the certificate of an adopted server.

use std::collections::BTreeSet;

use async_trait::async_trait;
use config::{ApiAddress, Role, TcpPort};
use system::{Host, ProbeResult, Result, Step, StepState, mark_changed};

use crate::api::api_certificate::serves_address;
use crate::service::start::StartStep;
use crate::service::startup_watch::StartupWatch;
use crate::{K3sHost, paths};

/// The step that waits until an adopted server presents a certificate for the API address. The
/// servers share their certificate, so only one server has to restart with the new `tls-san`.
pub(crate) struct ApiCertificateStep {
    pub(crate) k3s: K3sHost,
    pub(crate) api: ApiAddress,
    pub(crate) port: TcpPort,
    /// The step that restarts k3s to add the API address to the certificate. `None` on a server
    /// that only waits for the certificate.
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
        if serves_address(&self.k3s, self.port, &address)
            .await
            .unwrap_or(false)
        {
            return Ok(StepState::InSync);
        }
        Ok(match self.affected_unit() {
            Some(unit) => StepState::drifted(format!(
                "restart {unit} to add {address} to the certificate"
            )),
            None => StepState::waiting(
                format!("wait until the certificate includes {address}"),
                None,
            ),
        })
    }

    async fn preview(&self, host: &Host, marked: &mut BTreeSet<String>) -> Result<StepState> {
        let state = self.check(host).await?;
        if state != StepState::InSync
            && let Some(unit) = self.affected_unit()
        {
            // The restart for the certificate also loads all earlier changes.
            marked.remove(unit);
        }
        Ok(state)
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        if let Some(restart) = &self.restart {
            mark_changed(host, &paths::unit(&self.k3s, Role::Server))?;
            restart.apply(host).await?;
        }

        let address = self.api.host();
        let awaited = format!("the certificate to include the {}", self.api.kind());
        let probe = async || {
            Ok(match serves_address(&self.k3s, self.port, &address).await {
                Ok(true) => ProbeResult::Done(()),
                Ok(false) => ProbeResult::still_missing(format!(
                    "the certificate does not include {address} yet"
                )),
                Err(_) => ProbeResult::still_missing("k3s is not serving the API yet"),
            })
        };

        StartupWatch::new(&self.k3s, host, Role::Server)
            .wait_for(&self.name(), &awaited, probe)
            .await
    }

    fn max_attempts(&self) -> usize {
        // A second attempt would restart k3s again.
        if self.restart.is_some() { 1 } else { 2 }
    }
}
