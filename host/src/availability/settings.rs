//! The cluster-wide availability settings, and the setup step that stores the settings.

use std::collections::BTreeMap;

use async_trait::async_trait;
use config::{AvailabilityOptions, Role, SetupMode};
use k3s::K3sHost;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::api::{Api, PostParams};
use kubernetes::{api_failure, describe_api_error, is_transient};
use system::{Error, Host, ProbeResult, Result, StateChange, Step, StepState};

const NAMESPACE: &str = "kube-system";
const CONFIG_MAP: &str = "smartup-availability";
const SCALE_DNS: &str = "scaleDns";
const WITHDRAW_DEAD_NODES: &str = "withdrawDeadNodes";
/// The key whose value applies if cluster.yaml omits a setting. Only the server that creates
/// the cluster sets the key, so the default does not depend on which server runs a later setup.
const DEFAULT: &str = "enabledByDefault";

/// The data of the `ConfigMap`. A missing key means false.
type Data = BTreeMap<String, String>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AvailabilitySettings {
    /// True if the servers scale the cluster DNS with the number of nodes.
    pub scale_dns: bool,
    /// True if the servers remove the pods of an unreachable node from their Services.
    pub withdraw_dead_nodes: bool,
}

impl AvailabilitySettings {
    /// Reads the settings from the cluster. If the cluster stores no settings, all features are
    /// disabled.
    ///
    /// # Errors
    /// Fails if the request fails, or if a value is neither `true` nor `false`.
    pub async fn read(client: &Client) -> Result<Self> {
        let stored = config_maps(client)
            .get_opt(CONFIG_MAP)
            .await
            .map_err(|e| api_failure("cannot read the availability settings", &e))?;
        let data = stored.and_then(|map| map.data).unwrap_or_default();

        let parse = |key: &str| {
            value(&data, key).parse::<bool>().map_err(|_| {
                Error::failed(format!(
                    "{key} in the ConfigMap {NAMESPACE}/{CONFIG_MAP} is neither true nor false"
                ))
                .hint("run `smartup apply` to restore the value from cluster.yaml")
            })
        };
        Ok(Self {
            scale_dns: parse(SCALE_DNS)?,
            withdraw_dead_nodes: parse(WITHDRAW_DEAD_NODES)?,
        })
    }
}

fn config_maps(client: &Client) -> Api<ConfigMap> {
    Api::namespaced(client.clone(), NAMESPACE)
}

fn value<'a>(data: &'a Data, key: &str) -> &'a str {
    data.get(key).map_or("false", String::as_str)
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SettingsRequest {
    pub(crate) options: AvailabilityOptions,
    /// In a declarative mode, an omitted option selects the default of the cluster instead of the
    /// current value.
    pub(crate) mode: SetupMode,
    /// True if this setup creates the cluster, which enables both settings by default.
    pub(crate) creates_cluster: bool,
}

impl SettingsRequest {
    /// Returns the keys whose values must change, with their new values.
    fn changes(self, stored: &Data) -> Data {
        let default = self.creates_cluster || value(stored, DEFAULT) == "true";
        let desired = |key: &'static str, option: Option<bool>| {
            let keeps_value = !self.mode.is_declarative() && stored.contains_key(key);
            Some((key, option.or((!keeps_value).then_some(default))?))
        };

        [
            self.creates_cluster.then_some((DEFAULT, true)),
            desired(SCALE_DNS, self.options.scale_dns),
            desired(WITHDRAW_DEAD_NODES, self.options.withdraw_dead_nodes),
        ]
        .into_iter()
        .flatten()
        .map(|(key, is_enabled)| (key.to_owned(), is_enabled.to_string()))
        // Store an explicit false too, so that a later `init` does not select the default.
        .filter(|(key, new)| value(stored, key) != new || (default && !stored.contains_key(key)))
        .collect()
    }

    /// Stores the settings. Fails with a conflict if another server writes at the same time.
    async fn write(self, client: &Client) -> kube::Result<()> {
        let api = config_maps(client);
        let params = PostParams::default();
        let mut map = api.get_opt(CONFIG_MAP).await?.unwrap_or_default();
        let data = map.data.get_or_insert_default();
        let changes = self.changes(data);
        if changes.is_empty() {
            return Ok(());
        }

        data.extend(changes);
        if map.metadata.resource_version.is_some() {
            api.replace(CONFIG_MAP, &params, &map).await?;
        } else {
            map.metadata.name = Some(CONFIG_MAP.to_owned());
            api.create(&params, &map).await?;
        }
        Ok(())
    }
}

/// The step that stores the availability settings through the API server of this host. The settings
/// belong to the cluster, so the step writes no journal entry.
pub(crate) struct SettingsStep {
    pub(crate) k3s: K3sHost,
    pub(crate) request: SettingsRequest,
}

impl SettingsStep {
    async fn client(&self) -> Result<Client> {
        let kubeconfig = k3s::paths::kubeconfig(&self.k3s, Role::Server);
        k3s::api_client(&self.k3s, &kubeconfig, None).await
    }
}

#[async_trait(?Send)]
impl Step for SettingsStep {
    fn name(&self) -> String {
        "availability settings".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        // A dry run can precede the start of k3s. `apply` reports a lasting failure.
        let unknown = || StepState::drifted("compare the settings when the API is ready");
        let Ok(client) = self.client().await else {
            return Ok(unknown());
        };
        let Ok(stored) = config_maps(&client).get_opt(CONFIG_MAP).await else {
            return Ok(unknown());
        };

        let data = stored.and_then(|map| map.data).unwrap_or_default();
        let changes = self
            .request
            .changes(&data)
            .into_iter()
            .map(|(key, new)| StateChange::new(format!("set {key} to {new}")));
        Ok(StepState::from_changes(changes.collect()))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let client = self.client().await?;
        let awaited = "the API to store the availability settings";
        host.wait_for(&self.name(), awaited, async || {
            match self.request.write(&client).await {
                Ok(()) => Ok(ProbeResult::Done(())),
                Err(e) if is_retryable(&e) => Ok(ProbeResult::Missing(describe_api_error(&e))),
                Err(e) => Err(api_failure("cannot store the availability settings", &e)),
            }
        })
        .await
    }

    /// The API of a new server can become unavailable again while etcd elects a leader.
    fn max_attempts(&self) -> usize {
        10
    }
}

/// Returns true for a transient failure, a conflict, or a namespace that a new API server has not
/// created yet.
fn is_retryable(error: &kube::Error) -> bool {
    is_transient(error) || matches!(error, kube::Error::Api(s) if matches!(s.code, 404 | 409))
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    const PATH: &str = "/api/v1/namespaces/kube-system/configmaps/smartup-availability";

    fn request(scale_dns: Option<bool>, mode: SetupMode) -> SettingsRequest {
        SettingsRequest {
            options: AvailabilityOptions {
                scale_dns,
                withdraw_dead_nodes: None,
            },
            mode,
            creates_cluster: false,
        }
    }

    /// Returns `scaleDns` and `withdrawDeadNodes` after a setup.
    async fn set_up(api: &FakeApi, request: SettingsRequest) -> (bool, bool) {
        request.write(&api.client()).await.unwrap();
        let writes = api.changes();
        request.write(&api.client()).await.unwrap();
        assert_eq!(api.changes(), writes, "a repeated setup must not write");

        let settings = AvailabilitySettings::read(&api.client()).await.unwrap();
        (settings.scale_dns, settings.withdraw_dead_nodes)
    }

    #[tokio::test]
    async fn only_a_declarative_run_returns_to_the_default_of_a_new_cluster() {
        let api = FakeApi::default();
        let mut init = request(Some(false), SetupMode::Merge);
        init.creates_cluster = true;
        init.options.withdraw_dead_nodes = Some(false);
        assert_eq!(set_up(&api, init).await, (false, false));
        assert_eq!(
            set_up(&api, request(None, SetupMode::Merge)).await,
            (false, false)
        );
        assert_eq!(
            set_up(&api, request(None, SetupMode::Apply)).await,
            (true, true)
        );
    }

    #[tokio::test]
    async fn an_adopted_cluster_has_only_the_requested_features() {
        let api = FakeApi::default();
        assert_eq!(
            set_up(&api, request(None, SetupMode::Apply)).await,
            (false, false)
        );
        assert_eq!(api.get(PATH), None);
        assert_eq!(
            set_up(&api, request(Some(true), SetupMode::Apply)).await,
            (true, false)
        );
        assert_eq!(
            set_up(&api, request(None, SetupMode::Apply)).await,
            (false, false)
        );
    }

    #[tokio::test]
    async fn an_unknown_setting_does_not_count_as_disabled() {
        let api = FakeApi::default();
        api.put(PATH, json!({ "data": { "scaleDns": "yes" } }));
        assert!(AvailabilitySettings::read(&api.client()).await.is_err());
        assert_eq!(
            set_up(&api, request(None, SetupMode::Apply)).await,
            (false, false)
        );

        api.fail("GET", PATH, 503);
        assert!(AvailabilitySettings::read(&api.client()).await.is_err());
    }
}
