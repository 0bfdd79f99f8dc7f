//! Runs the operator's health gate around the k3s upgrade of each node.
//!
//! The baseline of a node stays in a `ConfigMap` until the node passes. A later run, from any
//! workstation, therefore cannot mistake the damage of an upgrade for the normal state.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use host::UPGRADE_CORDON_REASON;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DeleteParams, ListParams, ObjectMeta, PostParams};
use kube::{Api, Client, CustomResourceExt as _, Resource as _, ResourceExt as _};
use kubernetes::{DrainOptions, DrainRules};
use serde::{Deserialize, Serialize};
use system::{Context as _, Error, Result, RetryPolicy, RunEvent};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use updates_api::api::{PhaseTimeouts, UpdateManager, UpdateManagerSpec};
use updates_api::names::{INSTANCE, NAMESPACE};
use updates_api::{HealthResult, ResourceHealth};
use updates_health::HealthGate;
use updates_health::compare::Scope;
use updates_health::resources::Resources;

use crate::api_route;
use crate::hosts::remote::RemoteHosts;
use crate::hosts::rollout::RESUME_HINT;

const BASELINE_NAMESPACE: &str = "kube-system";
const BASELINE_LABEL: &str = "smartup/upgrade-baseline";
const BASELINE_KEY: &str = "baseline";
/// The age after which a stored baseline is replaced if the node passes. An old baseline lacks the
/// workloads that were deployed since.
const BASELINE_TTL: SignedDuration = SignedDuration::from_hours(1);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a failed request is retried, which covers a failover of the VIP.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const SKIP_HINT: &str = "fix the cause, and run the same command again. To upgrade without health \
    checks, run `smartup upgrade --no-health-checks`";

/// What worked before the upgrade of a node.
#[derive(Serialize, Deserialize)]
struct Baseline {
    #[serde(flatten)]
    node: updates_api::api::Baseline,
    #[serde(default)]
    resources: ResourceHealth,
}

/// The health checks of one rolling upgrade.
pub struct UpgradeGate {
    client: Client,
    /// The settings of the cluster's `UpdateManager`, if there is one.
    settings: Option<UpdateManagerSpec>,
    /// The baselines that earlier runs have left, by the name of the `ConfigMap`.
    stored: BTreeMap<String, ConfigMap>,
    /// The image of the probe pods in a cluster without the operator.
    image: Option<String>,
    stop: CancellationToken,
}

pub struct GatedNode<'a> {
    pub name: &'a str,
    /// The time for the workloads to recover in a cluster without an `UpdateManager`.
    pub timeout: Duration,
    pub report: Box<dyn Fn(RunEvent) + 'a>,
}

impl UpgradeGate {
    /// Connects to the Kubernetes API, through SSH if the workstation has no direct access.
    ///
    /// # Errors
    /// Fails if the API is unavailable, or if the `UpdateManager` is invalid.
    pub async fn connect(remote: &RemoteHosts, stop: &CancellationToken) -> Result<Self> {
        let image = updates_installer::image::operator_image(&remote.workstation)
            .ok()
            .map(|image| image.reference().to_string());
        let open = async |always_tunnel| {
            let client = api_route::client(remote, always_tunnel).await?;
            Self::load(client, image.clone(), stop.clone()).await
        };

        match open(false).await {
            Ok(gate) => Ok(gate),
            Err(error) => open(true).await.or(Err(error)),
        }
    }

    async fn load(client: Client, image: Option<String>, stop: CancellationToken) -> Result<Self> {
        let crds = Api::<CustomResourceDefinition>::all(client.clone());
        let managers = Api::<UpdateManager>::namespaced(client.clone(), NAMESPACE);
        let manager = retry("cannot read the health check settings", async || match crds
            .get_metadata_opt(UpdateManager::crd_name())
            .await?
        {
            Some(_) => managers.get_opt(INSTANCE).await,
            None => Ok(None),
        });
        let settings = manager.await?.map(|manager| manager.spec);

        let api = config_maps(&client);
        let params = ListParams::default().labels(BASELINE_LABEL);
        let stored = retry("cannot list the health baselines", async || {
            api.list(&params).await
        })
        .await?;
        let stored = stored
            .into_iter()
            .map(|map| (map.name_any(), map))
            .collect();

        Ok(Self {
            client,
            settings,
            stored,
            image,
            stop,
        })
    }

    /// Returns true if an earlier run started to upgrade `node`, and did not see the node pass.
    pub fn is_unverified(&self, node: &str) -> bool {
        self.stored.contains_key(&config_map_name(node))
    }

    /// Repeats the checks of a node that an earlier run has upgraded.
    ///
    /// # Errors
    /// Fails if the node still does not pass.
    pub async fn resume(&self, node: &GatedNode<'_>) -> Result<()> {
        match self.stored_baseline(node.name)? {
            Some(baseline) => self.verify(node, &baseline, self.timeout(node)).await,
            None => Ok(()),
        }
    }

    /// Runs `upgrade`, and waits until everything that worked before works again.
    ///
    /// # Errors
    /// Fails if the baseline cannot be recorded, if `upgrade` fails, or if a check does not pass.
    pub async fn guard(
        &self,
        node: &GatedNode<'_>,
        upgrade: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let mut stored = self.stored_baseline(node.name)?;
        if let Some(baseline) = &stored
            && Timestamp::now().duration_since(baseline.node.at.0) > BASELINE_TTL
            && self.verify(node, baseline, Duration::ZERO).await.is_ok()
        {
            stored = None;
        }

        let is_first_attempt = stored.is_none();
        let baseline = match stored {
            None => self.record(node).await.map_err(Error::before_any_change)?,
            stored => stored,
        };
        if self.stop.is_cancelled() {
            return Err(interrupted());
        }

        match (upgrade.await, baseline) {
            (Ok(()), Some(baseline)) => self.verify(node, &baseline, self.timeout(node)).await,
            (Err(error), _) if is_first_attempt && error.left_host_unchanged() => {
                if let Err(error) = self.delete_baseline(node.name).await {
                    tracing::debug!("{}", error.chain());
                }
                Err(error)
            }
            (result, _) => result,
        }
    }

    /// Drains an agent node, and then runs `upgrade`, which uncordons the node. The credentials of the host
    /// itself do not permit starting a replacement before an eviction.
    ///
    /// # Errors
    /// Fails if the drain or `upgrade` fails. The node is then uncordoned.
    pub async fn drain_for(
        &self,
        node: &GatedNode<'_>,
        upgrade: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let options = DrainOptions {
            timeout: node.timeout,
            rules: DrainRules::default(),
            reason: UPGRADE_CORDON_REASON.into(),
            stop: self.stop.clone(),
        };
        let report = |message: &str| {
            (node.report)(RunEvent::Waiting {
                step: format!("drain {}", node.name),
                message: message.to_owned(),
            });
        };
        Box::pin(kubernetes::drain_node(
            &self.client,
            node.name,
            &options,
            report,
        ))
        .await?;

        let result = upgrade.await;
        if result.is_err()
            && let Err(error) =
                kubernetes::uncordon_for(&self.client, node.name, None, UPGRADE_CORDON_REASON).await
        {
            tracing::warn!("{}", error.chain());
        }
        result
    }

    /// Records and stores the baseline. Returns `None` if the host has no Node object.
    async fn record(&self, node: &GatedNode<'_>) -> Result<Option<Baseline>> {
        let context = format!("cannot record the health of node {}", node.name);
        let nodes = Api::<Node>::all(self.client.clone());
        let Some(owner) = retry(&context, async || nodes.get_opt(node.name).await).await? else {
            return Ok(None);
        };

        let spec = self.settings.clone().unwrap_or_default();
        let deadline = Instant::now() + PhaseTimeouts::CHECK.unsigned_abs();
        let measure = async |gate: &mut HealthGate| {
            let node = gate.record_baseline(&spec).await?;
            let found = Resources::query(&self.client, &spec).await;
            let resources = found.recovered_from(&ResourceHealth::new())?;
            Ok::<_, String>(Baseline { node, resources })
        };
        let round = async |gate: &mut HealthGate| match measure(gate).await {
            Ok(baseline) => Round::Done(baseline),
            Err(message) if Instant::now() < deadline => Round::Wait(message),
            Err(message) => {
                Round::Fail(Error::failed(format!("{context}: {message}")).hint(SKIP_HINT))
            }
        };
        let baseline = self.poll(node, "health baseline", round).await?;

        if let Some(skipped) = &baseline.node.skipped_checks {
            let message = format!("skipping the checks that fail before the upgrade: {skipped}");
            (node.report)(RunEvent::Warning {
                message,
                hint: None,
            });
        }

        self.store_baseline(&owner, &baseline).await?;
        Ok(Some(baseline))
    }

    /// Waits until the node passes, and then deletes the stored baseline.
    async fn verify(
        &self,
        node: &GatedNode<'_>,
        baseline: &Baseline,
        timeout: Duration,
    ) -> Result<()> {
        let spec = self.settings.clone().unwrap_or_default();
        let deadline = Instant::now() + timeout;
        let round = async |gate: &mut HealthGate| {
            // The host has already uncordoned its node. Nothing protects the workloads during the
            // next upgrade, so their pods on all nodes must recover first.
            match gate.compare(&spec, &baseline.node, Scope::Cluster).await {
                HealthResult::Passed => {
                    let found = Resources::query(&self.client, &spec).await;
                    match found.recovered_from(&baseline.resources) {
                        Ok(_) => Round::Done(()),
                        Err(message) if Instant::now() < deadline => Round::Wait(message),
                        Err(message) => Round::Fail(unverified_error(node.name, &message)),
                    }
                }
                HealthResult::Failed(_, checks) | HealthResult::Unknown(checks)
                    if Instant::now() >= deadline =>
                {
                    Round::Fail(unverified_error(node.name, &checks.message))
                }
                HealthResult::Failed(_, checks) | HealthResult::Unknown(checks) => {
                    Round::Wait(checks.message)
                }
                HealthResult::Waiting(message) => Round::Wait(message),
            }
        };

        self.poll(node, "health checks", round).await?;
        self.delete_baseline(node.name).await
    }

    /// Repeats `round` until there is a result or the user interrupts the command.
    async fn poll<T>(
        &self,
        node: &GatedNode<'_>,
        step: &str,
        round: impl AsyncFn(&mut HealthGate) -> Round<T>,
    ) -> Result<T> {
        let mut gate = HealthGate::new(
            self.client.clone(),
            system::Clock::default(),
            node.name,
            self.image.clone(),
        );
        let mut shown = String::new();

        let rounds = Box::pin(async {
            loop {
                match round(&mut gate).await {
                    Round::Done(value) => return Ok(value),
                    Round::Fail(error) => return Err(error),
                    Round::Wait(message) if message == shown => {}
                    Round::Wait(message) => {
                        shown.clone_from(&message);
                        (node.report)(RunEvent::Waiting {
                            step: step.to_owned(),
                            message,
                        });
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        });

        let result = self.stop.run_until_cancelled(rounds).await;
        gate.close().await;
        result.ok_or_else(interrupted)?
    }

    fn timeout(&self, node: &GatedNode<'_>) -> Duration {
        self.settings.as_ref().map_or(node.timeout, |spec| {
            spec.timeouts.workloads.get().unsigned_abs()
        })
    }

    fn stored_baseline(&self, node: &str) -> Result<Option<Baseline>> {
        let parse = |map: &ConfigMap| {
            let text = map.data.as_ref().and_then(|data| data.get(BASELINE_KEY));
            serde_json::from_str(text.map_or("", String::as_str))
                .map_err(|e| unverified_error(node, &format!("the baseline is invalid: {e}")))
        };
        self.stored
            .get(&config_map_name(node))
            .map(parse)
            .transpose()
    }

    async fn store_baseline(&self, node: &Node, baseline: &Baseline) -> Result<()> {
        let context = "cannot store the health baseline";
        let text = serde_json::to_string(baseline).context(context)?;
        let map = ConfigMap {
            metadata: ObjectMeta {
                name: Some(config_map_name(&node.name_any())),
                labels: Some([(BASELINE_LABEL.into(), String::new())].into()),
                owner_references: node.owner_ref(&()).map(|owner| vec![owner]),
                ..ObjectMeta::default()
            },
            data: Some([(BASELINE_KEY.into(), text)].into()),
            ..ConfigMap::default()
        };

        let api = config_maps(&self.client);
        let create = async || match api.create(&PostParams::default(), &map).await {
            // The response to an earlier attempt was lost.
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
            result => result.map(drop),
        };
        retry(context, create).await
    }

    async fn delete_baseline(&self, node: &str) -> Result<()> {
        let api = config_maps(&self.client);
        let name = config_map_name(node);
        let delete = async || match api.delete(&name, &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            result => result.map(drop),
        };
        retry("cannot delete the health baseline", delete).await
    }
}

enum Round<T> {
    Done(T),
    Wait(String),
    Fail(Error),
}

fn config_maps(client: &Client) -> Api<ConfigMap> {
    Api::namespaced(client.clone(), BASELINE_NAMESPACE)
}

fn config_map_name(node: &str) -> String {
    format!("smartup-upgrade-{node}")
}

fn interrupted() -> Error {
    Error::failed("the health checks were interrupted").hint(RESUME_HINT)
}

fn unverified_error(node: &str, checks: &str) -> Error {
    Error::failed(format!(
        "node {node} did not pass the health checks after the k3s upgrade: {checks}"
    ))
    .hint(format!(
        "fix the cause, and run the same command again. To accept the current state of the node, \
         first run `kubectl -n {BASELINE_NAMESPACE} delete configmap {}`",
        config_map_name(node)
    ))
}

async fn retry<T>(context: &str, request: impl AsyncFn() -> kube::Result<T>) -> Result<T> {
    RetryPolicy::every(POLL_INTERVAL)
        .with_timeout(RETRY_TIMEOUT)
        .run(|| Box::pin(request()), kubernetes::is_transient)
        .await
        .map_err(|e| kubernetes::api_failure(context, &e).hint(SKIP_HINT))
}
