//! Finds the pods that block the update of a node.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};
use kubernetes::{DrainFailure, DrainProgress, DrainRules, DrainSession, PodName, Relief};
use system::Clock;
use tokio::time::Instant;
use updates_api::Arrival;
use updates_api::api::{DrainMode, Interruptions, PeriodResult, Work};
use updates_api::api::{DrainSettings, UpdateManagerSpec, UpdateTransaction};
use updates_api::{DrainObservation, PodBlocker, names};

use crate::compare::is_pod_ready;
use crate::moves::{Arrivals, as_deployment, starting_deployments};
use crate::recovery::{EarlierDrains, RecoveryCheck, Released, is_urgent};
use crate::shutdown::{check_remaining_pods, pods_on};
use crate::siblings::{SiblingGate, SiblingWaits};
use crate::{interruptions, longhorn, queries};

/// The maximum number of pods that [`describe_kept_pods`] names.
const MAX_LISTED_PODS: usize = 5;
/// The interval between two observations of the evicted pods.
const ARRIVAL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);

/// Converts the drain settings, which mirror the options of `kubectl drain`, to the rules of the
/// `kubernetes` crate.
pub fn drain_rules(drain: &DrainSettings, clock: &Clock) -> DrainRules {
    DrainRules {
        clock: clock.clone(),
        force: drain.force,
        delete_empty_dir_data: drain.delete_empty_dir_data,
        disable_eviction: drain.disable_eviction,
        grace_period_seconds: drain.grace_period_seconds,
        skip_wait_for_delete: drain
            .skip_wait_for_delete_timeout_seconds
            .filter(|s| *s > 0)
            .map(|s| SignedDuration::from_secs(s.into())),
        pod_selector: drain.pod_selector.as_ref().map(ToString::to_string),
        keeps_protected_pods: true,
        ..DrainRules::default()
    }
}

/// Returns a warning if the operator would reboot a single node despite a `PodDisruptionBudget`.
///
/// # Errors
/// Fails if the API is unavailable or rejects a request.
pub async fn describe_kept_pods(
    client: &Client,
    drain: &DrainSettings,
    clock: &Clock,
) -> kube::Result<Option<String>> {
    let pods = kubernetes::find_kept_pods(client, &drain_rules(drain, clock)).await?;
    if pods.is_empty() {
        return Ok(None);
    }

    let pods: Vec<_> = pods.iter().map(ToString::to_string).collect();
    Ok(Some(format!(
        "no drain of a single node can satisfy the PodDisruptionBudget of {}. The operator leaves \
         these pods in place, and a reboot restarts them. To block updates instead, add their \
         labels to `rollout.blockingPods`",
        config::shorten_list(&pods, MAX_LISTED_PODS, ", ")
    )))
}

pub const CONTROLLER_SELECTOR: &str = "app.kubernetes.io/component=controller";

/// Returns the rules for the drain of a transaction.
///
/// The controller's pods are evicted last, so that the controller does not stop while other
/// evictions are in flight. They stay if no controller pod is ready on another node. A pod that was
/// created during the drain also stays, because the controller tolerates the cordon, and every
/// replacement could return to the node.
///
/// # Errors
/// Fails if the controller's pods cannot be listed.
pub async fn session_rules(
    client: &Client,
    node: &str,
    (spec, drain): (&UpdateManagerSpec, &DrainSettings),
    transaction: &UpdateTransaction,
    clock: &Clock,
) -> kube::Result<DrainRules> {
    let since = transaction.since.0;
    let of_plan = transaction.plan.as_ref().and_then(|run| run.drain_seconds);
    let timeout = of_plan.map_or(spec.timeouts.drain.get(), |s| {
        SignedDuration::from_secs(s.into())
    });

    let mut rules = drain_rules(drain, clock).within(timeout.unsigned_abs());
    rules.job_timeout = job_timeout(transaction, timeout, clock.now());
    rules.started_at = Some(since);
    // A forced reboot would kill the pods that wait behind a blocked eviction.
    rules.only_movable = transaction.step.drain_mode() == Some(DrainMode::Movable);
    rules.is_ordered = rules.only_movable || !spec.drain.force_reboot;
    // Every pod that may leave a faulty node leaves at once. If only one application has failed, the
    // other applications still serve on that node. The pods that remain after the restore need a
    // replacement to satisfy their PDB.
    if is_urgent(transaction) {
        let failure = transaction.periods.first().map(|period| period.result);
        let timeout = timeout.min(spec.timeouts.pre_drain.get()).unsigned_abs();
        let may_surge = failure == Some(PeriodResult::ApplicationFailed)
            || transaction.step.drain_mode() == Some(DrainMode::Rollback);
        rules.surge_timeout = may_surge.then_some(timeout / 4);
        rules.is_ordered = false;
    }

    let params = ListParams::default().labels(CONTROLLER_SELECTOR);
    let pods =
        kubernetes::list_pods(Api::namespaced(client.clone(), names::NAMESPACE), params).await?;
    let has_standby = pods
        .iter()
        .any(|pod| !is_on_node(pod, node) && is_pod_ready(pod));

    for pod in pods.iter().filter(|pod| is_on_node(pod, node)) {
        let name = PodName {
            namespace: names::NAMESPACE.into(),
            name: pod.name_any(),
        };
        if has_standby && pod.creation_timestamp().is_none_or(|at| at.0 < since) {
            rules.last.push(name);
        } else {
            rules.needed.push(name);
        }
    }
    Ok(rules)
}

/// Returns the time for which a drain still waits for Jobs. All drains of a transaction share one `timeout`. A
/// failing node waits for no Job.
fn job_timeout(
    transaction: &UpdateTransaction,
    timeout: SignedDuration,
    now: Timestamp,
) -> std::time::Duration {
    let is_automatic_rollback = transaction.work == Work::Rollback && transaction.request.is_none();
    if is_urgent(transaction) || transaction.failure.is_some() || is_automatic_rollback {
        return std::time::Duration::ZERO;
    }

    let since = transaction.awaited_jobs_at.as_ref().map_or(now, |at| at.0);
    let left = timeout.saturating_sub(now.duration_since(since));
    left.max(SignedDuration::ZERO).unsigned_abs()
}

/// A drain that also waits for the recovery from earlier drains and for moving siblings, unless
/// `disableEviction` is set.
pub struct NodeDrain {
    session: DrainSession,
    ignores_budgets: bool,
    /// True after the first round.
    has_started: bool,
    released: Released,
    siblings: SiblingWaits,
    /// The result of [`denied_pods`] for a faulty node. Other drains do not start with such pods.
    denied: BTreeMap<PodName, String>,
    is_only_movable: bool,
    arrivals: Arrivals,
    /// The last time at which a pod waited for a starting replacement.
    surged_at: Option<Timestamp>,
    /// The first and the last time at which the drain waited for a Job.
    awaited_jobs: Option<(Timestamp, Timestamp)>,
    /// The evicted pods that `interruptions` does not cover yet.
    unrecorded: Vec<Pod>,
    interruptions: Interruptions,
    /// The time, the argument `have_left` and the result of the last call to [`Self::arrivals`].
    known_arrivals: Option<(Instant, bool, Vec<Arrival>)>,
}

impl NodeDrain {
    /// Creates a drain. Nothing is changed until the first call to [`Self::advance`].
    pub fn new(client: &Client, node: &str, rules: &DrainRules) -> Self {
        Self {
            session: DrainSession::new(client, node, rules),
            ignores_budgets: rules.disable_eviction,
            has_started: false,
            released: Released::new(),
            siblings: SiblingWaits::default(),
            denied: BTreeMap::new(),
            known_arrivals: None,
            is_only_movable: rules.only_movable,
            arrivals: Arrivals::default(),
            surged_at: None,
            awaited_jobs: None,
            unrecorded: Vec::new(),
            interruptions: Interruptions::default(),
        }
    }

    pub fn end_wait_for_jobs(&mut self) {
        self.session.end_wait_for_jobs();
    }

    /// Returns the cause of the outage if the drain fails now. See [`DrainSession::outage_cause`].
    pub fn outage_cause(&self) -> Option<&DrainFailure> {
        self.session.outage_cause()
    }

    /// Returns true if the drain keeps the pods that no other node can run.
    pub fn is_only_movable(&self) -> bool {
        self.is_only_movable
    }

    /// Returns the value of [`DrainObservation::arrivals`]. `have_left` is true after the last eviction.
    ///
    /// # Errors
    /// Fails if the API is unavailable or rejects a query.
    pub async fn arrivals(
        &mut self,
        check: RecoveryCheck<'_>,
        transaction: &UpdateTransaction,
        have_left: bool,
    ) -> kube::Result<Vec<Arrival>> {
        // A round costs two requests per workload.
        if let Some((at, had_left, known)) = &self.known_arrivals
            && at.elapsed() < ARRIVAL_INTERVAL
            && *had_left == have_left
        {
            return Ok(known.clone());
        }

        let surges = self.session.surges();
        let waiting: BTreeSet<_> = surges.waiting().into_iter().cloned().collect();
        let is_followed = |owner| {
            self.is_only_movable || as_deployment(owner).is_some_and(|name| waiting.contains(&name))
        };
        let departures: Vec<_> = transaction
            .baseline
            .iter()
            .flat_map(|baseline| &baseline.workloads)
            .filter(|before| before.owner.can_move() && is_followed(&before.owner))
            .map(|before| (before, check.node))
            .collect();
        let mut found = self.arrivals.observe(check, &departures, have_left).await?;

        // A failed replacement ends the wait only in the next round, so the planner sees the failure first.
        let starting = starting_deployments(&found);
        if !starting.is_disjoint(&waiting) {
            self.surged_at = Some(check.now);
        }
        if !is_urgent(transaction) {
            surges.allow_slow_start(starting);
        }

        if !self.is_only_movable {
            found.clear();
        }
        self.known_arrivals = Some((Instant::now(), have_left, found.clone()));
        Ok(found)
    }

    /// Returns the value of [`DrainObservation::progressed_at`].
    pub fn progressed_at(&self) -> Option<Timestamp> {
        self.siblings
            .left_at
            .values()
            .max()
            .copied()
            .max(self.surged_at)
            .max(self.awaited_jobs.map(|(_, last)| last))
    }

    /// Returns `transaction` with the facts of this drain that must outlast the controller.
    ///
    /// # Errors
    /// Fails if the API is unavailable or rejects a query.
    pub async fn record(
        &mut self,
        client: &Client,
        transaction: &UpdateTransaction,
    ) -> kube::Result<UpdateTransaction> {
        self.unrecorded.extend(self.session.take_evicted());
        let found = interruptions::find(client, &self.unrecorded).await?;
        self.unrecorded.clear();
        self.interruptions.add(&found);

        let mut after = transaction.clone();
        interruptions::add(&mut after, &self.interruptions);
        if let Some((first, _)) = self.awaited_jobs {
            after.awaited_jobs_at.get_or_insert(Time(first));
        }
        Ok(after)
    }

    /// Evicts the pods that can be evicted now, and returns the remaining work.
    ///
    /// # Errors
    /// Fails as [`DrainSession::advance`] does.
    pub async fn advance(
        &mut self,
        check: RecoveryCheck<'_>,
        earlier: &EarlierDrains<'_>,
    ) -> system::Result<DrainProgress> {
        let progress = self.evict(check, earlier).await?;
        if progress.awaits_jobs {
            let first = self.awaited_jobs.map_or(check.now, |(first, _)| first);
            self.awaited_jobs = Some((first, check.now));
        }
        Ok(progress)
    }

    async fn evict(
        &mut self,
        check: RecoveryCheck<'_>,
        earlier: &EarlierDrains<'_>,
    ) -> system::Result<DrainProgress> {
        if self.ignores_budgets {
            return self.session.advance().await;
        }

        let protected = async {
            if earlier.is_urgent && !self.has_started {
                self.denied = denied_pods(check).await?;
            }
            check.protected_pods(earlier, &mut self.released).await
        };
        let mut pods = match protected.await {
            Ok(pods) => pods,
            Err(error) => {
                let error = kubernetes::describe_api_error(&error);
                return Ok(DrainProgress {
                    awaited: vec![format!("cannot list the pods on the node: {error}")],
                    ..DrainProgress::default()
                });
            }
        };

        // A concurrent drain waits for this drain, so its entry must not stop a move halfway.
        pods.retain(|pod| !self.siblings.queued.contains(&pod.name));
        let pods = pods.into_iter().map(|pod| (pod.name, pod.message));
        self.session
            .protect(pods.chain(self.denied.clone()).collect());
        self.has_started = true;

        let mut gate = SiblingGate {
            check,
            earlier,
            waits: &mut self.siblings,
        };
        self.session.advance_with(&mut gate).await
    }
}

/// Returns the pods on a node whose replacement a policy denies, each with the reason.
async fn denied_pods(check: RecoveryCheck<'_>) -> kube::Result<BTreeMap<PodName, String>> {
    let excluded = excluded_pods(check.client, check.node, check.spec, check.now).await?;
    let mut pods = pods_on(check.client, check.node).await?;
    pods.retain(|pod| !kubernetes::is_pod_finished(pod));

    let mut denied = kubernetes::denied_replacements(check.client, &pods).await;
    denied.retain(|pod, _| !excluded.contains(pod));
    Ok(denied)
}

/// Returns the blockers that result from earlier drains. An overdue recovery prevents the cordon.
async fn recovery_blockers(
    check: RecoveryCheck<'_>,
    earlier: &EarlierDrains<'_>,
) -> kube::Result<Vec<PodBlocker>> {
    let pods = check.protected_pods(earlier, &mut Released::new()).await?;
    let pods = pods.into_iter().map(|pod| {
        if pod.is_overdue && !earlier.is_urgent {
            PodBlocker::RepeatedHarm(pod.message)
        } else {
            PodBlocker::Budget(pod.message)
        }
    });
    let resources = earlier.resources.map(|wait| {
        PodBlocker::Transient(format!(
            "no drain starts until this recovers: {}",
            wait.message
        ))
    });
    Ok(pods.chain(resources).collect())
}

fn is_on_node(pod: &Pod, node: &str) -> bool {
    pod.spec.as_ref().and_then(|s| s.node_name.as_deref()) == Some(node)
}

/// Checks which pods on a node would block an update, without evicting any pod. `drain` is `None`
/// if the update does not drain the node. The controller and all previews share this check.
///
/// # Errors
/// Fails if the API is unavailable or rejects the request.
pub async fn observe_pods(
    client: &Client,
    node: &str,
    spec: &UpdateManagerSpec,
    drain: Option<&DrainSettings>,
    earlier: &EarlierDrains<'_>,
    clock: &Clock,
) -> kube::Result<DrainObservation> {
    let at = clock.now();
    let mut blockers = Vec::new();

    for selector in &spec.rollout.blocking_pods {
        let on_node = ListParams::default()
            .fields(&format!("spec.nodeName={node}"))
            .labels(selector.as_str());
        let pods = kubernetes::list_pods(Api::all(client.clone()), on_node).await?;
        let running = pods.iter().find(|pod| kubernetes::can_block_drain(pod));
        blockers.extend(running.map(|pod| {
            PodBlocker::Pod(format!(
                "pod {}/{} matches the rollout.blockingPods selector {selector}",
                pod.namespace().unwrap_or_default(),
                pod.name_any()
            ))
        }));
    }

    let found = match drain {
        Some(drain) => {
            let rules = DrainRules {
                checks_admission: !earlier.is_rollback,
                admission_exempt: excluded_pods(client, node, spec, at).await?,
                recent_failure: earlier.recent_failure(node, at),
                ..drain_rules(drain, clock)
            };
            kubernetes::find_obstacles(client, node, &rules).await?
        }
        None => kubernetes::DrainObstacles::default(),
    };
    if found.is_admission_unchecked {
        tracing::warn!(node, "{}", kubernetes::ADMISSION_UNCHECKED);
    }

    // smartup's own reboot keeps such pods instead.
    if drain.is_some() && spec.host.reboot_command.is_some() && !earlier.is_rollback {
        let admission = check_remaining_pods(client, node).await?;
        let rejected = admission
            .rejected
            .into_iter()
            .filter(|message| !found.blocked.contains(message));
        blockers.extend(rejected.map(PodBlocker::Unevictable));
    }

    blockers.extend(found.blocked.into_iter().map(PodBlocker::Unevictable));
    blockers.extend(found.repeated_failure.map(PodBlocker::RepeatedHarm));
    if found.rejected.iter().any(longhorn::protects_replicas) {
        blockers.extend(longhorn::last_replicas(client, node).await?);
    }
    blockers.extend(
        found
            .rejected
            .into_iter()
            .map(|rejection| match rejection.relief {
                Relief::Operator => PodBlocker::Budget(rejection.message),
                Relief::Recovery => PodBlocker::ExhaustedBudget(rejection.message),
                Relief::Person => PodBlocker::FixedBudget(rejection.message),
            }),
    );
    if drain.is_some_and(|drain| !drain.disable_eviction) {
        let check = RecoveryCheck {
            client,
            node,
            spec,
            now: at,
        };
        blockers.extend(recovery_blockers(check, earlier).await?);
    }
    blockers.extend(found.jobs.into_iter().map(PodBlocker::RunningJob));

    Ok(DrainObservation {
        at,
        progressed_at: None,
        resources: None,
        arrivals: Vec::new(),
        blockers,
        left: found.left,
        ready: found.ready,
    })
}

/// Returns the pods on a node whose workload is in `healthChecks.excluded`.
async fn excluded_pods(
    client: &Client,
    node: &str,
    spec: &UpdateManagerSpec,
    now: Timestamp,
) -> kube::Result<Vec<PodName>> {
    if spec.health_checks.excluded.is_empty() {
        return Ok(Vec::new());
    }

    let mut pods = queries::local_pods(client, node, &[], now).await?;
    pods.retain(|(owner, _)| queries::is_excluded(owner, &spec.health_checks.excluded));
    let names = pods.into_iter().map(|(owner, pod)| PodName {
        namespace: owner.namespace,
        name: pod.name,
    });
    Ok(names.collect())
}

pub fn observation_after(round: system::Result<DrainProgress>, at: Timestamp) -> DrainObservation {
    match round {
        Ok(progress) => {
            // The drain waits until these conditions resolve or the phase reaches the deadline.
            let budgets = progress.budget_blocked.into_iter().map(PodBlocker::Budget);
            let awaited = progress.awaited.into_iter().map(PodBlocker::Transient);
            let blockers: Vec<_> = budgets.chain(awaited).collect();

            // The pods that wait behind a blocked eviction have no message.
            let ready = progress.ready.unwrap_or(blockers.len());
            DrainObservation {
                at,
                progressed_at: None,
                resources: None,
                arrivals: Vec::new(),
                left: blockers.len().max(ready),
                ready,
                blockers,
            }
        }
        Err(e) => DrainObservation {
            at,
            progressed_at: None,
            resources: None,
            arrivals: Vec::new(),
            left: 1,
            ready: 1,
            blockers: vec![PodBlocker::Unevictable(e.chain())],
        },
    }
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    fn pod(api: &FakeApi, name: &str, app: &str, phase: &str) {
        let owners = json!([{ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "o", "uid": "o", "controller": true }]);
        let pod = json!({
            "metadata": { "labels": { "app": app }, "ownerReferences": owners },
            "spec": { "nodeName": "h1", "containers": [] }, "status": { "phase": phase },
        });
        api.put(&format!("/api/v1/namespaces/n/pods/{name}"), pod);
    }

    #[tokio::test]
    async fn the_selector_of_kured_does_not_block_smartup() {
        let api = FakeApi::default();
        let labels = json!({ "app.kubernetes.io/name": "smartup-operator", "smartup/blocks-reboot": "true" });
        api.put(
            &format!("/api/v1/namespaces/{}/pods/agent", names::NAMESPACE),
            json!({ "metadata": { "labels": labels }, "spec": { "nodeName": "h1", "containers": [] } }),
        );
        let spec = json!({ "rollout": { "blockingPods": ["smartup/blocks-reboot=true"] } });
        let spec: UpdateManagerSpec = serde_json::from_value(spec).unwrap();

        let (earlier, clock) = (EarlierDrains::default(), Clock::default());
        let found = observe_pods(&api.client(), "h1", &spec, None, &earlier, &clock)
            .await
            .unwrap();

        assert_eq!(found.blockers, []);
    }

    #[tokio::test]
    async fn reports_running_pods_that_match_a_blocking_selector() {
        let api = FakeApi::default();
        pod(&api, "web", "web", "Running");
        pod(&api, "job", "long", "Succeeded");
        let labels = json!({ "app": "long", "app.kubernetes.io/component": "probe" });
        api.put(
            &format!("/api/v1/namespaces/{}/pods/probe", names::NAMESPACE),
            json!({ "metadata": { "labels": labels }, "spec": { "nodeName": "h1", "containers": [] } }),
        );
        api.on(|_, request| {
            assert!(request.method == "GET" || request.is_dry_run());
            None
        });
        let spec: UpdateManagerSpec =
            serde_json::from_value(json!({ "rollout": { "blockingPods": ["app=long"] } })).unwrap();
        let found = observe_pods(
            &api.client(),
            "h1",
            &spec,
            Some(&spec.drain),
            &EarlierDrains::default(),
            &Clock::default(),
        )
        .await
        .unwrap();
        assert_eq!(
            (found.blockers, found.left),
            (vec![], 1),
            "a finished pod and a probe do not block the drain"
        );
        pod(&api, "job2", "long", "Running");
        let found = observe_pods(
            &api.client(),
            "h1",
            &spec,
            Some(&spec.drain),
            &EarlierDrains::default(),
            &Clock::default(),
        )
        .await
        .unwrap();
        assert_eq!(
            found.blockers,
            [PodBlocker::Pod(
                "pod n/job2 matches the rollout.blockingPods selector app=long".into()
            )]
        );
        assert_eq!(found.left, 2);
        assert!(api.changes().iter().all(|change| change.ends_with("/pods")));
    }

    #[tokio::test]
    async fn evicts_a_controller_only_if_another_is_ready_elsewhere() {
        let api = FakeApi::default();
        let since: Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();
        let transaction = json!({ "id": "0123456789abcdef", "reboot": "never", "startedAt": since, "since": since, "phase": "Draining" });
        let transaction = serde_json::from_value(transaction).unwrap();
        let spec = UpdateManagerSpec::default();
        let put = |name: &str, node: &str, ready: &str| {
            let created = if name == "replacement" {
                since
            } else {
                Timestamp::UNIX_EPOCH
            };
            let labels = json!({ "app.kubernetes.io/component": "controller" });
            let status = json!({ "conditions": [{ "type": "Ready", "status": ready }] });
            let pod = json!({ "metadata": { "labels": labels, "creationTimestamp": created }, "spec": { "nodeName": node, "containers": [] }, "status": status });
            api.put(
                &format!("/api/v1/namespaces/{}/pods/{name}", names::NAMESPACE),
                pod,
            );
        };
        let needed = async || {
            let rules = session_rules(
                &api.client(),
                "h1",
                (&spec, &spec.drain),
                &transaction,
                &Clock::from_fn(move || since),
            )
            .await
            .unwrap();
            assert_eq!(rules.last.is_empty(), rules.needed.len() == 2);
            rules
                .needed
                .into_iter()
                .map(|pod| pod.name)
                .collect::<Vec<_>>()
        };
        put("a", "h1", "True");
        put("b", "h1", "True");
        assert_eq!(needed().await, ["a", "b"]);
        put("c", "h2", "False");
        assert_eq!(needed().await, ["a", "b"]);
        put("c", "h2", "True");
        assert!(needed().await.is_empty());
        put("replacement", "h1", "True");
        assert_eq!(needed().await, ["replacement"]);
    }

    #[test]
    fn the_drains_of_a_working_node_share_one_wait_for_jobs() {
        let (start, timeout) = (Timestamp::UNIX_EPOCH, SignedDuration::from_mins(30));
        for (mut fields, minutes) in [
            (json!({ "mode": "Movable" }), 30),
            (json!({ "awaitedJobsAt": start }), 20),
            (json!({ "mode": "Isolation" }), 0),
            (json!({ "work": "Rollback" }), 0),
        ] {
            let base = json!({ "id": "0123456789abcdef", "reboot": "never", "startedAt": start, "since": start, "phase": "Draining" });
            kubernetes_fake_api::apply_merge_patch(&mut fields, &base);
            let transaction = serde_json::from_value(fields).unwrap();

            let left = job_timeout(&transaction, timeout, start + SignedDuration::from_mins(10));
            assert_eq!(left.as_secs(), minutes * 60);
        }
    }

    #[test]
    fn a_drain_round_reports_the_remaining_pods() {
        let at = Timestamp::UNIX_EPOCH;
        assert_eq!(
            observation_after(Ok(DrainProgress::default()), at),
            DrainObservation {
                at,
                progressed_at: None,
                resources: None,
                arrivals: Vec::new(),
                blockers: vec![],
                left: 0,
                ready: 0,
            }
        );
        let progress = DrainProgress {
            budget_blocked: vec!["a".into()],
            awaited: vec!["b".into()],
            ..DrainProgress::default()
        };
        let found = observation_after(Ok(progress), at);
        assert_eq!(
            (found.left, found.blockers),
            (
                2,
                vec![
                    PodBlocker::Budget("a".into()),
                    PodBlocker::Transient("b".into())
                ]
            )
        );
        assert_eq!(
            observation_after(Err(system::Error::refused("no")), at).left,
            1,
            "a failed drain round must not report the node as empty"
        );
    }
}
