//! Simulates thousands of nodes that exist only as API objects, and writes the reports of their
//! update agents. The simulator runs on the lab's network.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use futures::{StreamExt as _, TryStreamExt as _};
use integration::simulated_fleet::{CONCURRENCY, kind, name, package, with_retries};
use kube::api::{
    Api, DynamicObject, ListParams, PartialObjectMeta, Patch, PatchParams, PostParams,
};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Client, Config, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use updates_api::names;

/// The number of package updates that each simulated node reports as available.
const UPDATES_PER_NODE: usize = 80;
/// The number of distinct package updates across all simulated nodes.
const TOTAL_UPDATES: usize = 120;
/// The interval between two polls of the API. Each read of the `UpdateManager` transfers a
/// megabyte.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);

/// Simulate nodes (internal)
#[derive(Debug, Args)]
pub struct Simulate {
    /// Path of an admin kubeconfig
    kubeconfig: PathBuf,
    /// Number of nodes to simulate
    nodes: usize,
}

/// The operator's reaction times and related measurements from one run with simulated nodes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Simulated {
    /// The time from the creation of the last Node until every Node has a `NodeUpdate`.
    pub made: Duration,
    /// The time to write the `NodeUpdate` status reports of all simulated update agents.
    pub reported: Duration,
    /// The time from the last report until the `UpdateManager` status contains all reports.
    pub settled: Duration,
    /// The number of writes to the `UpdateManager` from the first report until the status contains
    /// all reports.
    pub writes: usize,
    /// The time from replacing the suspension with a maintenance window until the `UpdateManager`
    /// status shows that all nodes wait for the window.
    pub window: Duration,
    /// The time from banning a package until every `NodeUpdate` requests a new check for updates.
    pub ban: Duration,
    /// The time from adding the suspend label to a Node until the `UpdateManager` status shows the
    /// node as suspended.
    pub suspended: Duration,
    /// The size of the `UpdateManager` as JSON, in bytes.
    pub bytes: usize,
}

impl Simulate {
    /// Creates the Nodes, writes their reports and changes the update settings. Prints the
    /// measurements as JSON.
    pub fn run(self) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("cannot start tokio")?;
        let results = runtime.block_on(async {
            let kubeconfig = Kubeconfig::read_from(&self.kubeconfig)?;
            let config =
                Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
            Simulator::new(&Client::try_from(config)?, self.nodes)
                .all()
                .await
        })?;
        println!("{}", serde_json::to_string(&results)?);
        Ok(())
    }
}

/// The number of simulated nodes, and the API clients of the simulation.
struct Simulator {
    count: usize,
    nodes: Api<DynamicObject>,
    updates: Api<DynamicObject>,
    managers: Api<DynamicObject>,
    client: Client,
}

/// The fields of the `UpdateManager` status that the simulation reads.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[derive(Default)]
struct ManagerStatus {
    observed_generation: i64,
    nodes: Vec<NodeStatus>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NodeStatus {
    id: String,
    rpm_packages: PackageStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PackageStatus {
    status: String,
    reason: Option<String>,
    number_of_packages_to_update: Option<u32>,
}

/// Returns the pod CIDR of node `n`, which is a /29 block in 10.42.0.0/16. The first block belongs
/// to the server.
fn pod_cidr(n: usize) -> String {
    let first = (n + 1) * 8;
    format!("10.42.{}.{}/29", first / 256, first % 256)
}

fn boot_id(n: usize) -> String {
    format!("{n:08x}-0000-4000-8000-000000000000")
}

impl Simulator {
    fn new(client: &Client, count: usize) -> Self {
        let operator_api = |of: &str| {
            Api::namespaced_with(client.clone(), names::NAMESPACE, &kind(names::GROUP, of))
        };
        Self {
            count,
            nodes: Api::all_with(client.clone(), &kind("", "Node")),
            updates: operator_api("NodeUpdate"),
            managers: operator_api("UpdateManager"),
            client: client.clone(),
        }
    }

    async fn all(&self) -> Result<Simulated> {
        self.for_each_node(|n| self.create_node(n))
            .await
            .context("cannot create the nodes")?;
        eprintln!("created {} nodes", self.count);
        let start = Instant::now();
        // The real server also has a NodeUpdate.
        self.until("all NodeUpdates", async || {
            Ok(self.count_node_updates().await? > self.count)
        })
        .await?;
        let made = start.elapsed();
        eprintln!("all NodeUpdates exist after {made:.1?}");

        let writes = self.count_writes();
        let check = with_retries(async || self.updates.get(&name(0)).await)
            .await?
            .data["spec"]["check"]
            .clone();
        let start = Instant::now();
        self.for_each_node(|n| self.report(n, &check))
            .await
            .context("cannot write the reports")?;
        let reported = start.elapsed();
        let start = Instant::now();
        self.wait_for_status("all reports", |s| {
            s.count("Suspended", "ClusterSuspended") == self.count
        })
        .await?;
        let settled = start.elapsed();
        let writes = writes.load(Ordering::Relaxed);
        eprintln!(
            "reports written in {reported:.1?}, visible after {settled:.1?}, with {writes} UpdateManager writes"
        );

        let changed = self.watch_generations();
        let start = Instant::now();
        let window = json!([{ "schedule": "0 3 29 2 *", "duration": "1h" }]);
        let generation = self
            .patch_spec(&json!({ "suspend": false, "maintenanceWindows": window }))
            .await?;
        let all_wait_for_window = |s: &ManagerStatus| {
            s.observed_generation >= generation && s.count("Pending", "WindowClosed") == self.count
        };
        self.wait_for_status("a window", all_wait_for_window)
            .await?;
        let window = start.elapsed();

        let start = Instant::now();
        self.patch_spec(&json!({ "bannedPackages": [package(TOTAL_UPDATES / 2)] }))
            .await?;
        self.until("a ban", async || {
            Ok(changed
                .lock()
                .is_ok_and(|changed| changed.len() > self.count))
        })
        .await?;
        let ban = start.elapsed();

        let start = Instant::now();
        let label = json!({ "metadata": { "labels": { names::SUSPEND_LABEL: "" } } });
        with_retries(async || {
            self.nodes
                .patch_metadata(&name(7), &PatchParams::default(), &Patch::Merge(&label))
                .await
        })
        .await?;
        let is_suspended = |s: &ManagerStatus| {
            s.nodes
                .iter()
                .any(|n| n.id == name(7) && n.rpm_packages.status == "Suspended")
        };
        self.wait_for_status("a label", is_suspended).await?;
        let suspended = start.elapsed();
        let bytes = serde_json::to_vec(
            &with_retries(async || self.managers.get(names::INSTANCE).await).await?,
        )?
        .len();
        Ok(Simulated {
            made,
            reported,
            settled,
            writes,
            window,
            ban,
            suspended,
            bytes,
        })
    }

    /// Runs `act` for the index of every node, with at most [`CONCURRENCY`] calls in progress.
    async fn for_each_node<F: Future<Output = Result<()>>>(
        &self,
        act: impl Fn(usize) -> F,
    ) -> Result<()> {
        futures::stream::iter((0..self.count).map(act))
            .buffer_unordered(CONCURRENCY)
            .try_collect()
            .await
    }

    /// Creates Node `n` with the labels that k3s sets.
    async fn create_node(&self, n: usize) -> Result<()> {
        let name = name(n);
        let node = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": { "name": name, "labels": {
                "beta.kubernetes.io/arch": "amd64",
                "beta.kubernetes.io/instance-type": "k3s",
                "beta.kubernetes.io/os": "linux",
                "kubernetes.io/arch": "amd64",
                "kubernetes.io/hostname": name,
                "kubernetes.io/os": "linux",
                "node.kubernetes.io/instance-type": "k3s",
                "topology.kubernetes.io/zone": format!("zone-{}", n % 3),
            } },
            "spec": { "podCIDR": pod_cidr(n), "taints": [{ "key": "simulated", "effect": "NoSchedule" }] },
            "status": { "conditions": [{ "type": "Ready", "status": "True", "reason": "Simulated" }] },
        });
        let node: DynamicObject = serde_json::from_value(node)?;
        let create = async || match self.nodes.create(&PostParams::default(), &node).await {
            // An earlier attempt created the Node, but the response was lost.
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
            other => other.map(drop),
        };
        with_retries(create).await
    }

    /// Writes the `NodeUpdate` status that the update agent of node `n` would report.
    async fn report(&self, n: usize, check: &Value) -> Result<()> {
        let pending = (0..UPDATES_PER_NODE).map(|at| (n + at) % TOTAL_UPDATES);
        let available: Vec<_> = pending
            .map(|p| json!({ "name": package(p), "since": "2026-01-01T00:00:00Z" }))
            .collect();
        let now = jiff::Timestamp::now().to_string();
        let status = json!({ "status": {
            "agentVersion": env!("CARGO_PKG_VERSION"),
            "reportedAt": now,
            "bootId": boot_id(n),
            "kernel": format!("5.14.0-503.{}.1.el9_5.x86_64", n % 40),
            "check": check,
            "packages": { "checkedAt": now, "available": available },
            "patches": { "checkedAt": now, "available": [] },
        } });
        let params = PatchParams::apply(names::AGENT_MANAGER);
        with_retries(async || {
            self.updates
                .patch_status(&name(n), &params, &Patch::Merge(&status))
                .await
                .map(drop)
        })
        .await
    }

    /// Returns the number of `NodeUpdates`. Lists a full object, because Kubernetes 1.20 omits
    /// `remainingItemCount` from metadata-only lists.
    async fn count_node_updates(&self) -> Result<usize> {
        let list = self.updates.list(&ListParams::default().limit(1)).await?;
        Ok(list.items.len() + usize::try_from(list.metadata.remaining_item_count.unwrap_or(0))?)
    }

    /// Merges `spec` into the `UpdateManager` spec, and returns the new generation.
    async fn patch_spec(&self, spec: &Value) -> Result<i64> {
        let patch = Patch::Merge(json!({ "spec": spec }));
        let after = with_retries(async || {
            self.managers
                .patch_metadata(names::INSTANCE, &PatchParams::default(), &patch)
                .await
        })
        .await?;
        after
            .metadata
            .generation
            .context("the UpdateManager has no generation")
    }

    /// Starts a metadata-only watch of the operator's resource kind `of`, and calls `on_event` for
    /// each event.
    fn watch_metadata(
        &self,
        of: &str,
        mut on_event: impl FnMut(Event<PartialObjectMeta<DynamicObject>>) + Send + 'static,
    ) {
        let api = Api::namespaced_with(
            self.client.clone(),
            names::NAMESPACE,
            &kind(names::GROUP, of),
        );
        tokio::spawn(
            watcher(api, watcher::Config::default())
                .default_backoff()
                .for_each(move |event| {
                    event.into_iter().for_each(&mut on_event);
                    std::future::ready(())
                }),
        );
    }

    /// Returns a counter of the writes to the `UpdateManager` after this call.
    fn count_writes(&self) -> Arc<AtomicUsize> {
        let count = Arc::new(AtomicUsize::new(0));
        let counted = count.clone();
        self.watch_metadata("UpdateManager", move |event| {
            if matches!(event, Event::Apply(_)) {
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
        count
    }

    /// Returns a continuously updated set of the nodes whose `NodeUpdate` spec has changed since
    /// creation.
    fn watch_generations(&self) -> Arc<Mutex<BTreeSet<String>>> {
        let changed = Arc::new(Mutex::new(BTreeSet::new()));
        let names_seen = changed.clone();
        self.watch_metadata("NodeUpdate", move |event| {
            if let (Event::Apply(object) | Event::InitApply(object), Ok(mut names_seen)) =
                (event, names_seen.lock())
                && object.metadata.generation > Some(1)
            {
                names_seen.insert(object.name_any());
            }
        });
        changed
    }

    /// Waits until the `UpdateManager` status satisfies `condition`.
    async fn wait_for_status(
        &self,
        description: &str,
        condition: impl Fn(&ManagerStatus) -> bool,
    ) -> Result<()> {
        self.until(description, async || {
            let manager = self.managers.get(names::INSTANCE).await?;
            Ok(manager
                .data
                .get("status")
                .and_then(|s| ManagerStatus::deserialize(s).ok())
                .is_some_and(|s| condition(&s)))
        })
        .await
    }

    /// Polls until `condition` returns true. Retries after errors, because an API server under
    /// heavy load can close connections.
    async fn until(
        &self,
        description: &str,
        mut condition: impl AsyncFnMut() -> Result<bool>,
    ) -> Result<()> {
        let start = Instant::now();
        loop {
            let last_error = match condition().await {
                Ok(true) => return Ok(()),
                Ok(false) => "the condition is false".into(),
                Err(e) => format!("{e:#}"),
            };
            ensure!(
                start.elapsed() < WAIT_TIMEOUT,
                "timed out after {WAIT_TIMEOUT:?} waiting for {description}: {last_error}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl ManagerStatus {
    /// Counts the simulated nodes that the `UpdateManager` status lists with the given `status` and
    /// `reason`, and with a reported number of package updates.
    fn count(&self, status: &str, reason: &str) -> usize {
        let is_match = |n: &&NodeStatus| {
            n.id.starts_with("node")
                && n.rpm_packages.number_of_packages_to_update.is_some()
                && n.rpm_packages.status == status
                && n.rpm_packages.reason.as_deref() == Some(reason)
        };
        self.nodes.iter().filter(is_match).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_a_distinct_pod_cidr() {
        assert_eq!(
            [pod_cidr(0), pod_cidr(31), pod_cidr(4999)],
            ["10.42.0.8/29", "10.42.1.0/29", "10.42.156.64/29"]
        );
    }

    #[test]
    fn generated_package_names_and_boot_ids_are_valid() {
        assert!((0..5000).all(|n| boot_id(n).parse::<updates_api::BootId>().is_ok()));
        let names: BTreeSet<updates_api::PackageName> = (0..TOTAL_UPDATES)
            .map(|n| package(n).parse().unwrap())
            .collect();
        assert_eq!(names.len(), TOTAL_UPDATES);
    }
}
