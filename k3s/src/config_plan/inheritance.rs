//! Gives a joining server the settings that k3s requires to be the same on all servers.

use system::Result;

use super::HostConfig;
use crate::{ClusterSettings, K3sHost, K3sSettings, SettingDifference};

impl K3sSettings {
    /// Adds each setting of the `cluster` that this server would lack to [`Self::cluster_flags`].
    /// Returns the differences that remain, because the user has chosen another value.
    ///
    /// # Errors
    /// Fails if [`Self::predict`] fails, for example if the host lacks an IP family of the cluster.
    pub fn inherit(
        &mut self,
        k3s: &K3sHost,
        cluster: &ClusterSettings,
    ) -> Result<Vec<SettingDifference>> {
        HostConfig::read(k3s, self.role)?.inherit(self, cluster)
    }
}

impl HostConfig {
    pub(super) fn inherit(
        &self,
        settings: &mut K3sSettings,
        cluster: &ClusterSettings,
    ) -> Result<Vec<SettingDifference>> {
        let mut chosen = self.file_settings()?.to_config();
        chosen.merge(&self.desired(&settings.config, settings.mode));

        // A flag can change the default of a later setting, so each pass adds only one flag.
        loop {
            let own = ClusterSettings::from_flags(&self.plan(settings)?.effective.flags());
            let differences = cluster.differences(&own);
            let is_open = |difference: &&SettingDifference| {
                let key = difference.key();
                chosen.get(key).is_none() && !settings.cluster_flags.has(&format!("--{key}"))
            };

            let Some(next) = differences.iter().find(is_open) else {
                return Ok(differences);
            };
            let flag = next.recorded_flag();
            settings.cluster_flags.add(flag.trim_end_matches("=true"));
        }
    }
}
