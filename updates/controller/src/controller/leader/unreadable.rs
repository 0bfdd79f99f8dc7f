//! Stops all updates while the stored state is unreadable, as after a downgrade of the operator, or while the
//! CRDs cannot store that state.
//!
//! The unreadable part can contain a ban or a running update. The controller therefore decides nothing, and
//! leaves that part unchanged for the version that can read it.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kubernetes::ClusterLease;
use system::Result;
use updates_api::api::{
    Finding, NodeSummary, Overview, Reason, UPDATES_ALLOWED, UpdateManagerStatus, make_condition,
};
use updates_api::names::{INSTANCE, NAMESPACE};
use updates_planner::node_status::{Cause, whole_seconds};

use super::LeadingController;
use crate::controller::executor::Executor;
use crate::controller::observed::{ManagerView, ObservedCluster};
use crate::controller::pacing::Pace;
use crate::controller::reconcile::StatusWrite;
use crate::controller::status_throttle::StatusThrottle;

/// A part of the stored state that this version cannot read or cannot store.
#[derive(Debug)]
pub(in crate::controller) struct Unreadable {
    pub(super) reason: Reason,
    pub(super) message: String,
    /// The sentence with the command that deletes the part.
    discard: Option<String>,
}

impl Unreadable {
    pub(super) fn in_status(manager: &ManagerView) -> Option<Self> {
        let (field, error) = manager.unreadable.as_ref()?;
        Some(Self::of_status_field(field, error))
    }

    pub(super) fn of_status_field(field: &str, error: &str) -> Self {
        Self {
            reason: Reason::UnreadableState,
            message: format!("cannot read status.{field} of the UpdateManager: {error}"),
            discard: Some(format!(
                "To discard the field instead, with any automatic bans in it, run `kubectl -n {NAMESPACE} \
                 patch updatemanager {INSTANCE} --subresource=status --type=merge -p \
                 '{{\"status\":{{\"{field}\":null}}}}'`."
            )),
        }
    }

    pub(super) fn of_node(node: &str, error: &str) -> Self {
        Self {
            reason: Reason::UnreadableState,
            message: format!("cannot read the spec of NodeUpdate {node}: {error}"),
            discard: Some(format!(
                "To discard the record of the node's updates instead, check the host, and run `kubectl -n \
                 {NAMESPACE} delete nodeupdate {node}`."
            )),
        }
    }

    pub(super) fn of_crds(message: String) -> Self {
        Self {
            reason: Reason::OutdatedCrds,
            message,
            discard: None,
        }
    }

    /// Returns the status of `manager` with the alarm, and without any claim about a node.
    fn status(
        &self,
        cluster: &ObservedCluster,
        manager: &ManagerView,
        now: Timestamp,
    ) -> UpdateManagerStatus {
        let (before, generation) = (&manager.status, manager.generation);
        let message = Cause::new(self.reason.clone(), &self.message).message;

        let condition = make_condition(
            &before.conditions,
            (UPDATES_ALLOWED, false),
            (self.reason.as_str(), message.clone()),
            generation,
            now,
        );

        let mut findings = before
            .overview
            .iter()
            .flat_map(|overview| &overview.findings);
        let since = findings
            .find(|finding| finding.reason.as_ref() == Some(&self.reason))
            .map(|finding| finding.since.clone());
        let finding = Finding {
            reason: Some(self.reason.clone()),
            nodes: Vec::new(),
            more_nodes: 0,
            message,
            remedy: match &self.discard {
                Some(discard) => format!("{} {discard}", self.reason.remedy("")),
                None => self.reason.remedy(""),
            },
            since: since.or(whole_seconds(now)).unwrap_or(Time(now)),
            needs_action: true,
            lasts_until_attempt: false,
        };

        let name = cluster.name();
        let nodes = u32::try_from(cluster.nodes.len()).unwrap_or(u32::MAX);
        UpdateManagerStatus {
            observed_generation: generation,
            overview: Some(Overview {
                verdict: format!(
                    "{name}: The patch status is unknown, and all updates have stopped. Action is needed: {}.",
                    self.reason.clause()
                ),
                cluster: name,
                due_fixes: 0,
                findings: vec![finding],
            }),
            nodes: Vec::new(),
            summary: NodeSummary {
                nodes,
                unknown: nodes,
                unchecked: nodes,
                ..NodeSummary::default()
            },
            conditions: vec![condition],
            ..before.clone()
        }
    }
}

impl LeadingController {
    /// Replaces a reconcile pass. Only reports the unreadable `state`.
    pub(super) async fn halt(
        &self,
        cluster: &ObservedCluster,
        state: &Unreadable,
        lease: &ClusterLease,
        executor: &mut Executor,
        throttle: &mut StatusThrottle,
    ) -> Result<Pace> {
        let now = self.clock.now();
        executor.restart_timeouts();
        executor.restore_abandoned_pods(now).await;
        let Some(manager) = &cluster.manager else {
            return Err(system::Error::failed(state.message.clone()));
        };

        executor.notifier.follow(manager);
        let mut status = state.status(cluster, manager, now);
        executor.notifier.announce(cluster, &status, now);

        let webhook = executor.notifier.status();
        (status.notified, status.notification_test) = (webhook.notified, webhook.test);
        self.metrics.record_status(&status);
        self.metrics.record_summary(&status.summary);

        if status != manager.status {
            lease.ensure_held().await?;
            let write = StatusWrite::new(&manager.status, status);
            self.write_status(cluster, &write, throttle)
                .await
                .map_err(|e| {
                    kubernetes::api_failure("cannot write the status of the UpdateManager", &e)
                })?;
        }
        Ok(Pace::AFTER_FAILURE)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::controller::observed::{UnusableSpec, node_updates};
    use crate::controller::status_patch::StatusPatch;

    #[test]
    fn the_alarm_leaves_an_unreadable_ban_unchanged() {
        let now = Timestamp::UNIX_EPOCH;
        let ban = json!({
            "versions": ["tool=2"], "symptom": "Newer", "at": now, "node": "h1",
            "transaction": "0123456789abcdef", "message": "failed",
        });
        let exposure = json!({ "source": "tool", "version": "1", "since": now });
        let mut object = json!({
            "metadata": {},
            "status": { "diagnosis": { "bans": [ban] }, "exposures": [exposure], "summary": { "upToDate": 3 } },
        });

        let pass = |object: &Value| {
            let manager = Arc::new(ManagerView::of(&from_value(object.clone()).unwrap()));
            let cluster = ObservedCluster {
                manager: Some(Arc::clone(&manager)),
                nodes: BTreeMap::new(),
                updates: BTreeMap::new(),
                plans: BTreeMap::new(),
                cluster_reports: Vec::new(),
                kured: Vec::new(),
            };
            let state = Unreadable::in_status(&manager).unwrap();
            (
                manager.status.clone(),
                state.status(&cluster, &manager, now),
            )
        };

        let (before, after) = pass(&object);
        let patch = json!(StatusPatch::new(&before, &after).unwrap());
        kubernetes_fake_api::apply_merge_patch(&mut object, &patch);
        assert_eq!(object["status"]["diagnosis"]["bans"], json!([ban]));
        assert_eq!(object["status"]["exposures"], json!([exposure]));
        assert_eq!(object["status"]["summary"]["upToDate"], 0);

        let overview = after.overview.unwrap();
        let action = overview.next_action().unwrap();
        assert!(action.message.contains("status.diagnosis") && action.message.contains("Newer"));
        assert!(
            action
                .remedy
                .ends_with(r#"-p '{"status":{"diagnosis":null}}'`."#)
        );

        let (stored, repeated) = pass(&object);
        assert_eq!(stored, repeated, "the next pass writes nothing");
    }

    #[test]
    fn an_unreadable_node_update_does_not_fail_the_watch() {
        let spec = json!({ "stage": "Newer", "requestedStage": "auto", "check": "" });
        let stored = from_value(json!({ "metadata": { "name": "h1" }, "spec": spec })).unwrap();

        let error = node_updates(system::Clock::default())(&stored).unwrap_err();
        assert!(
            matches!(&error, UnusableSpec::Unreadable(error) if error.contains("Newer")),
            "{error:?}"
        );
    }
}
