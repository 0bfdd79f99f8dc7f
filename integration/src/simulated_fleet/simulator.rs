//! Plays the update agents, the kubelets, the scheduler and the controller manager of the fleet.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::LocalBoxFuture;
use futures::stream::{self, FuturesUnordered, LocalBoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use jiff::Timestamp;
use kube::api::{Api, DynamicObject, PartialObjectMeta};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Client, Resource as _, ResourceExt as _};
use serde_json::Value;
use updates_api::api::NodeUpdate;
use updates_api::names;

use super::agent::{Agent, PROGRESS_ANNOTATION};
use super::objects::{self, APP_LABEL, NODE_LABEL, PODS_PER_NODE, Write};
use super::{CONCURRENCY, kind, name, with_retries};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The time without a change of any `NodeUpdate` after which the rollout counts as stuck.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

type PodMetadata = PartialObjectMeta<DynamicObject>;

pub async fn add_nodes(client: &Client, nodes: Range<u16>, evicted_pods: u8) -> Result<()> {
    create_nodes(client, nodes, PODS_PER_NODE, evicted_pods.into()).await
}

/// Adds nodes that run only the update agent and one pod of a Deployment.
pub async fn add_small_nodes(client: &Client, nodes: Range<u16>) -> Result<()> {
    create_nodes(client, nodes, 2, 1).await
}

async fn create_nodes(
    client: &Client,
    nodes: Range<u16>,
    pods: usize,
    evicted_pods: usize,
) -> Result<()> {
    let start = Instant::now();
    let info = with_retries(async || client.apiserver_version().await).await?;
    let indexes = || nodes.clone().map(usize::from);

    send_all(client, indexes().flat_map(objects::namespaces)).await?;
    let with_pods = |node| objects::node_with_pods(node, pods, evicted_pods, &info.git_version);
    send_all(client, indexes().flat_map(with_pods)).await?;
    eprintln!("created {} nodes in {:.0?}", nodes.len(), start.elapsed());
    Ok(())
}

pub(super) async fn send_all(client: &Client, writes: impl Iterator<Item = Write>) -> Result<()> {
    stream::iter(writes)
        .map(|write| write.send(client.clone()))
        .buffer_unordered(CONCURRENCY)
        .try_collect::<()>()
        .await
        .context("cannot write the objects of the nodes")
}

/// An event from one of the simulator's watches.
enum Change {
    NodeUpdate(Event<DynamicObject>),
    AppPod(Event<PodMetadata>),
    ProbePod(Event<DynamicObject>),
}

#[derive(Debug, Default)]
struct Node {
    index: usize,
    agent: Agent,
    /// True if the host starts with pending updates.
    is_outdated: bool,
    has_reported: bool,
    is_updated: bool,
    /// The phase of the node's update, or `None` if the node is idle.
    phase: Option<String>,
    pods: usize,
}

/// The simulated fleet during one rollout.
pub struct Simulator {
    client: Client,
    nodes: BTreeMap<String, Node>,
    has_listed_pods: bool,
    tolerates_failures: bool,
    changes: LocalBoxStream<'static, watcher::Result<Change>>,
    queued: VecDeque<Write>,
    sending: FuturesUnordered<LocalBoxFuture<'static, Result<()>>>,
}

impl Simulator {
    /// Creates the simulator for `count` existing nodes. The first `outdated` nodes need an update.
    pub fn new(client: &Client, count: u16, outdated: u16) -> Self {
        let (updates, pods) = (kind(names::GROUP, "NodeUpdate"), kind("", "Pod"));
        let updates =
            Api::<DynamicObject>::namespaced_with(client.clone(), names::NAMESPACE, &updates);
        let probes =
            Api::<DynamicObject>::namespaced_with(client.clone(), names::PROBE_NAMESPACE, &pods);
        let apps = Api::<PodMetadata>::all_with(client.clone(), &pods);

        let config = watcher::Config::default;
        let updates = watcher(updates, config()).default_backoff();
        let probes = watcher(probes, config()).default_backoff();
        let apps = watcher(apps, config().labels(NODE_LABEL)).default_backoff();
        let changes = stream::select_all([
            updates.map_ok(Change::NodeUpdate).boxed_local(),
            probes.map_ok(Change::ProbePod).boxed_local(),
            apps.map_ok(Change::AppPod).boxed_local(),
        ]);

        let node = |index: usize| Node {
            index,
            is_outdated: index < usize::from(outdated),
            ..Node::default()
        };
        Self {
            client: client.clone(),
            nodes: (0..usize::from(count))
                .map(|n| (name(n), node(n)))
                .collect(),
            has_listed_pods: false,
            tolerates_failures: false,
            changes: changes.boxed_local(),
            queued: VecDeque::new(),
            sending: FuturesUnordered::new(),
        }
    }

    /// Continues the simulation after an update fails or is deferred.
    #[must_use]
    pub fn tolerating_failures(mut self) -> Self {
        self.tolerates_failures = true;
        self
    }

    /// Returns true if the simulator knows all pods, and every update agent has reported.
    pub fn is_ready(&self) -> bool {
        self.has_listed_pods && self.nodes.values().all(|node| node.has_reported)
    }

    /// Returns true if every outdated node has finished its update.
    pub fn is_updated(&self) -> bool {
        self.nodes.values().all(|n| n.is_updated || !n.is_outdated)
    }

    /// Runs the simulation until `is_done` returns true. Calls `on_progress` every 5 s.
    ///
    /// # Errors
    /// Fails if an update fails or is deferred, if the rollout is stuck, or if a write is rejected.
    pub async fn run_until(
        &mut self,
        is_done: impl Fn(&Self) -> bool,
        mut on_progress: impl FnMut() -> Result<()>,
    ) -> Result<()> {
        let start = Instant::now();
        let (mut changed_at, mut printed_at) = (start, start);
        let mut ticks = tokio::time::interval(Duration::from_millis(250));
        loop {
            while self.sending.len() < CONCURRENCY
                && let Some(write) = self.queued.pop_front()
            {
                self.sending
                    .push(write.send(self.client.clone()).boxed_local());
            }

            tokio::select! {
                Some(sent) = self.sending.next() => sent?,
                Some(change) = self.changes.next() => match change {
                    Ok(Change::NodeUpdate(event)) => {
                        changed_at = Instant::now();
                        self.on_node_update(event)?;
                    }
                    Ok(Change::AppPod(event)) => self.on_app_pod(event)?,
                    Ok(Change::ProbePod(event)) => self.on_probe_pod(event),
                    Err(error) => eprintln!("restarting a watch after error: {error}"),
                },
                _ = ticks.tick() => if is_done(self) && self.sending.is_empty() {
                    return Ok(());
                },
            }

            if printed_at.elapsed() >= PROGRESS_INTERVAL {
                printed_at = Instant::now();
                let states = self.count_states();
                eprintln!("{:.0?}: {states:?}", start.elapsed());
                ensure!(
                    changed_at.elapsed() < STALL_TIMEOUT,
                    "the rollout is stuck: {states:?}"
                );
                on_progress()?;
            }
        }
    }

    fn count_states(&self) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        for node in self.nodes.values() {
            let state = match &node.phase {
                Some(phase) => phase.as_str(),
                None if node.is_updated => "updated",
                None if node.has_reported => "idle",
                None => "not reported",
            };
            *counts.entry(state).or_default() += 1;
        }
        counts
    }

    fn on_node_update(&mut self, event: Event<DynamicObject>) -> Result<()> {
        let (Event::Apply(update) | Event::InitApply(update)) = event else {
            return Ok(());
        };
        let (name, spec, status) = (
            update.name_any(),
            &update.data["spec"],
            &update.data["status"],
        );
        ensure!(
            self.tolerates_failures
                || spec["transaction"]["failure"].is_null() && spec["retry"].is_null(),
            "the update of {name} did not succeed: {spec}"
        );

        let node = self
            .nodes
            .get_mut(&name)
            .with_context(|| format!("{name} is not a simulated node"))?;
        node.phase = spec["transaction"]["phase"].as_str().map(str::to_owned);
        node.has_reported = !status.is_null();
        node.is_updated = node.phase.is_none() && status["history"][0]["rebooted"] == true;

        let overrides = match update.annotations().get(PROGRESS_ANNOTATION) {
            Some(text) => serde_json::from_str(text)?,
            None => Value::Null,
        };
        let report = node
            .agent
            .report(spec, &overrides, node.is_outdated, Timestamp::now())?;
        if let Some(report) = report {
            let path = NodeUpdate::url_path(&(), Some(names::NAMESPACE));
            self.queued.push_back(Write::status(path, name, report));
        }
        Ok(())
    }

    fn on_probe_pod(&mut self, event: Event<DynamicObject>) {
        if let Event::Apply(pod) | Event::InitApply(pod) = event
            && pod.data["status"]["phase"] == "Pending"
        {
            self.queued.push_back(objects::passed_probe(pod.name_any()));
        }
    }

    fn on_app_pod(&mut self, event: Event<PodMetadata>) -> Result<()> {
        match event {
            Event::Init if self.has_listed_pods => bail!("the watch of the pods has lost events"),
            Event::Init => self.nodes.values_mut().for_each(|node| node.pods = 0),
            Event::InitApply(pod) => self.node_of(&pod)?.pods += 1,
            Event::InitDone => self.has_listed_pods = true,
            Event::Apply(_) => {}
            Event::Delete(pod) => self.replace(&pod)?,
        }
        Ok(())
    }

    /// Replaces an evicted pod on the least loaded node. Among equal nodes, the node that is updated
    /// last gets the pod.
    fn replace(&mut self, pod: &PodMetadata) -> Result<()> {
        let source = self.node_of(pod)?;
        source.pods = source.pods.saturating_sub(1);
        let source = source.index;

        let target = self
            .nodes
            .values_mut()
            .filter(|node| node.index != source && node.phase.is_none())
            .min_by_key(|node| (node.pods, Reverse(node.index)))
            .context("no node can run the replacement of a pod")?;
        target.pods += 1;

        let app = pod.labels().get(APP_LABEL);
        let (Some(app), Some(namespace), Some(uid)) = (app, pod.namespace(), pod.uid()) else {
            bail!("pod {} has incomplete metadata", pod.name_any());
        };
        let replacement = objects::app_pod(&namespace, app, &uid, target.index);
        self.queued.push_back(replacement);
        Ok(())
    }

    fn node_of(&mut self, pod: &PodMetadata) -> Result<&mut Node> {
        let index = pod.labels().get(NODE_LABEL).and_then(|n| n.parse().ok());
        let node = index.and_then(|index| self.nodes.get_mut(&name(index)));
        node.with_context(|| format!("pod {} is not on a simulated node", pod.name_any()))
    }
}
