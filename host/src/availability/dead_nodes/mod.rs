//! Stops the traffic to a dead node within seconds.
//!
//! Each server probes all nodes. A server that finds a silent node publishes a report in a
//! `ConfigMap`, and reads the reports of the other servers. If enough servers agree, each of them
//! withdraws the node's endpoints. There is no leader that could have run on the dead node.

mod agreement;
mod liveness;
mod notice;
mod prober;
mod selection;
mod withdrawal;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use config::Role;
use k3s::K3sHost;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt as _};
use kubernetes::{NodeInfo, api_failure};
use serde_json::json;
use system::{Context as _, Result};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use self::agreement::{Report, Reports};
use self::notice::Notice;
use self::prober::{Observation, Prober};
use self::withdrawal::Withdrawal;
use super::Nodes;
use super::admin_client;
use super::api_endpoints::ApiEndpoints;
use super::settings::AvailabilitySettings;
use crate::error_log::ErrorLog;

/// The `ConfigMap` in `kube-system` that has one [`Report`] for each reporting server.
const REPORTS: &str = "smartup-silent-nodes";
/// The time between two reports of a server.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// The time between two reports while nothing is left to withdraw. The other servers still need the
/// report.
const SETTLED_INTERVAL: Duration = Duration::from_millis(800);
/// The time between two checks of a node that has nothing left to withdraw, because another pod can
/// get a replacement. Each check lists Services, and every rebooting node is such a node.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for a report. etcd loses a write that was sent to a dead leader, so the write is
/// repeated early.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Probes `nodes`, and withdraws the dead nodes. `api_url` replaces the local API server. Logs
/// errors, and returns only if probing is impossible.
pub(super) async fn run(
    k3s: &K3sHost,
    api_url: Option<&str>,
    node_ip: IpAddr,
    nodes: watch::Receiver<Nodes>,
) {
    let (sender, observations) = watch::channel(Observation::default());
    // The probes must not share a thread with code that can block on the disk.
    match Prober::open(node_ip) {
        Ok(prober) => drop(tokio::spawn(prober.run(nodes.clone(), sender))),
        Err(error) => tracing::warn!("cannot open an ICMP socket to detect dead nodes: {error}"),
    }

    let observer = Observer {
        k3s,
        api_url,
        nodes,
        observations,
    };
    observer.run().await;
}

/// The part of a server that acts on its observations.
struct Observer<'a> {
    k3s: &'a K3sHost,
    api_url: Option<&'a str>,
    nodes: watch::Receiver<Nodes>,
    observations: watch::Receiver<Observation>,
}

/// The state of a server while at least one node is silent.
#[derive(Default)]
struct Incident {
    /// The connection to the API. `None` after an error, because the API server may have died.
    client: Option<Client>,
    reports: Reports,
    /// The endpoints that this server has withdrawn, by node name.
    withdrawn: BTreeMap<String, Withdrawn>,
}

/// The withdrawn endpoints of a node. Only a running node restores an endpoint, so no endpoint is
/// withdrawn twice.
#[derive(Default)]
struct Withdrawn {
    notice: Notice,
    /// The UIDs of the pods.
    pods: BTreeSet<String>,
    api_server: bool,
    /// The time of the last check that found nothing to withdraw.
    settled_at: Option<Instant>,
}

impl Withdrawn {
    /// Returns true unless a recent check found nothing to withdraw.
    fn is_due(&self) -> bool {
        self.settled_at
            .is_none_or(|at| at.elapsed() >= RECHECK_INTERVAL)
    }
}

impl Observer<'_> {
    async fn run(mut self) {
        let has_silent_node = |observation: &Observation| !observation.silent.is_empty();
        let mut errors = ErrorLog::default();

        while self.observations.wait_for(has_silent_node).await.is_ok() {
            let mut incident = Incident::default();
            while has_silent_node(&self.observation()) {
                let outcome = Box::pin(self.advance(&mut incident)).await;
                let is_settled = matches!(outcome, Ok(true));
                errors.record(outcome.err());
                sleep(if is_settled {
                    SETTLED_INTERVAL
                } else {
                    REPORT_INTERVAL
                })
                .await;
            }

            // The other servers ignore a report that is left behind.
            if let Some(client) = incident.client {
                errors.record(self.exchange(&client, None).await.err());
            }
        }
    }

    fn observation(&self) -> Observation {
        self.observations.borrow().clone()
    }

    /// Exchanges the reports once, and withdraws the nodes that the servers agree on. Returns true
    /// if the servers agree on all silent nodes, and nothing was left to withdraw.
    async fn advance(&self, incident: &mut Incident) -> Result<bool> {
        let client = match incident.client.take() {
            Some(client) => client,
            None => admin_client(self.k3s, self.api_url).await?,
        };

        let started = Instant::now();
        let report = Report {
            renewed: self.k3s.now(),
            silent: self.observation().silent,
        };
        let reports = self.exchange(&client, Some(report)).await?;
        incident.reports.record(reports, started);

        let own = self.observation();
        let nodes = self.nodes.borrow().clone();
        let summaries: Vec<NodeInfo> = nodes.iter().map(|node| NodeInfo::from_node(node)).collect();
        let agreement = incident.reports.agreement(&own, &summaries, Instant::now());

        let needs_notice = |name: &str| {
            summaries
                .iter()
                .any(|node| node.name == name && (node.role == Role::Agent || node.witness))
        };

        let mut is_settled = agreement.dead == own.silent;
        incident
            .withdrawn
            .retain(|node, _| own.silent.contains(node));

        let mut due = agreement.dead.clone();
        due.retain(|node| incident.withdrawn.get(node).is_none_or(Withdrawn::is_due));
        if !due.is_empty() {
            let settings = AvailabilitySettings::read(&client).await?;
            if !settings.withdraw_dead_nodes {
                due.clear();
            }
        }

        for node in &due {
            let withdrawn = incident.withdrawn.entry(node.clone()).or_default();
            let withdrawal = Withdrawal {
                client: &client,
                node,
                doubtful: &agreement.doubtful,
                now: self.k3s.now(),
            };
            if needs_notice(node) && !withdrawn.notice.give(&withdrawal).await {
                is_settled = false;
                continue;
            }

            let has_withdrawn = self.withdraw(&withdrawal, &nodes, withdrawn).await;
            let context = format!("cannot withdraw the endpoints of node {node}");
            if has_withdrawn.map_err(|error| error.within(context))? {
                tracing::warn!("withdrew the endpoints of node {node}, which does not respond");
                is_settled = false;
            } else {
                withdrawn.settled_at = Some(Instant::now());
            }
        }

        incident.client = Some(client);
        Ok(is_settled)
    }

    /// Withdraws the pods and the API server of a node. Returns false if nothing was left to do.
    async fn withdraw(
        &self,
        withdrawal: &Withdrawal<'_>,
        nodes: &Nodes,
        withdrawn: &mut Withdrawn,
    ) -> Result<bool> {
        let client = withdrawal.client;
        let dead = addresses_of(nodes, &[withdrawal.node.to_owned()].into());
        let doubtful = addresses_of(nodes, withdrawal.doubtful);
        let api_server = async {
            if withdrawn.api_server {
                return Ok(false);
            }
            let endpoints = ApiEndpoints::read(client).await?;
            withdrawn.api_server = endpoints
                .withdraw(self.k3s, client, &dead, &doubtful)
                .await?;
            Ok::<_, system::Error>(withdrawn.api_server)
        };

        let (pods, api_server) = tokio::join!(withdrawal.run(&mut withdrawn.pods), api_server);
        Ok(api_server? | pods?)
    }

    /// Publishes or removes the report of this server. Returns the reports of the other servers.
    async fn exchange(
        &self,
        client: &Client,
        report: Option<Report>,
    ) -> Result<BTreeMap<String, Report>> {
        let context = "cannot report the silent nodes";
        let own_name = self.k3s.node_name()?.to_string();
        let report = report.map(|report| json!(report).to_string());

        let stored = timeout(REPORT_TIMEOUT, store_report(client, &own_name, report))
            .await
            .context(context)?
            .map_err(|error| api_failure(context, &error))?;

        Ok(stored
            .data
            .into_iter()
            .flatten()
            .filter(|(server, _)| *server != own_name)
            .filter_map(|(server, text)| Some((server, serde_json::from_str(&text).ok()?)))
            .collect())
    }
}

/// Sets or removes the key `server`, and returns the whole `ConfigMap`.
async fn store_report(
    client: &Client,
    server: &str,
    report: Option<String>,
) -> kube::Result<ConfigMap> {
    let api = Api::<ConfigMap>::namespaced(client.clone(), "kube-system");
    let patch = Patch::Merge(json!({"data": {server: report}}));

    match api.patch(REPORTS, &PatchParams::default(), &patch).await {
        Err(kube::Error::Api(status)) if status.code == 404 => {
            let created = ConfigMap {
                metadata: ObjectMeta {
                    name: Some(REPORTS.to_owned()),
                    ..ObjectMeta::default()
                },
                data: report.map(|report| [(server.to_owned(), report)].into()),
                ..ConfigMap::default()
            };
            api.create(&PostParams::default(), &created).await
        }
        outcome => outcome,
    }
}

fn addresses_of(nodes: &Nodes, names: &BTreeSet<String>) -> Vec<IpAddr> {
    nodes
        .iter()
        .filter(|node| names.contains(&node.name_any()))
        .flat_map(|node| k3s::node_addresses(node))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stored_report_loads_whole() {
        for sample in integration_formats::samples("silent-nodes") {
            let map: ConfigMap = serde_json::from_value(sample.json()).unwrap();
            assert_eq!(map.name_any(), REPORTS);

            for text in map.data.unwrap().into_values() {
                let loaded: Report = serde_json::from_str(&text).unwrap();
                sample.assert_part_whole(&text.parse().unwrap(), &loaded);
            }
        }
    }
}
