//! Predicts the settings that k3s will use after a setup, and warns about ineffective settings.

use config::Role;
use system::{Host, Result};

use super::HostConfig;
use crate::settings::desired::{ENCRYPTION, NETWORK_POLICY};
use crate::{EffectiveSettings, K3sHost, K3sSettings, effective_settings};

impl K3sSettings {
    /// Returns the settings that k3s will use after this setup. The result lacks the etcd timing
    /// that smartup adds to an adopted server.
    ///
    /// # Errors
    /// Returns `Refused` if the host's own configuration overrides a setting in `config`. Fails if
    /// the configuration is unreadable or invalid, or if a dual-stack node lacks an address.
    pub fn predict(&self, k3s: &K3sHost) -> Result<EffectiveSettings> {
        Ok(HostConfig::read(k3s, self.role)?.plan(self)?.effective)
    }

    /// Reports a warning for each k3s setting of this setup that will have no effect or that can
    /// stop k3s.
    ///
    /// # Errors
    /// Fails if [`Self::predict`] fails.
    pub fn report_warnings(&self, k3s: &K3sHost, host: &Host) -> Result<()> {
        let present = effective_settings(k3s, self.role)?;
        let predicted = self.predict(k3s)?;

        let warn = |message: &str, hint: &str| {
            host.reporter
                .warn(message.to_owned(), Some(hint.to_owned()));
        };
        if self.registered && present.values("node-taint") != predicted.values("node-taint") {
            warn(
                "the change to the k3s setting `node-taint` has no effect, because the node has \
                 already joined the cluster",
                "set `taints` in cluster.yaml, or use `kubectl taint node`",
            );
        }

        if self.role == Role::Agent {
            return Ok(());
        }
        if self.registered && self.requested_encryption() == Some(!present.is_true(ENCRYPTION)) {
            warn(
                "the k3s setting `secrets-encryption` is ignored, because the server has already \
                 joined the cluster",
                "remove the setting. To change the encryption of an existing cluster, use \
                 `k3s secrets-encrypt`",
            );
        }
        if self.first
            && !self.registered
            && predicted.value("flannel-backend") == Some("none")
            && !predicted.is_true(NETWORK_POLICY)
        {
            warn(
                "flannel is disabled and the network policy controller is enabled, so k3s exits \
                 if no CNI is installed within 15 minutes",
                "set the k3s setting `disable-network-policy` to true before you create the cluster",
            );
        }

        Ok(())
    }
}
