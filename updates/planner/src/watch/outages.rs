//! Counts the crashes of a watched node, and the periods in which the node was not ready.

use crate::due::undo;
use crate::node_status::{Hold, hold_reasons};
use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{PeriodResult, Watch, WatchSubject};
use updates_api::{FailedChecks, NodeCordon, SampleResult};

use super::{Watched, start, store};
use crate::diagnosis::COMMON_CAUSE_WINDOW;
use crate::input::NodeInput;
use crate::plan::WatchStep;

/// The shortest period of not Ready that counts. A restart of k3s causes a shorter period.
const MIN_UNREADY_TIME: SignedDuration = SignedDuration::from_mins(1);

impl Watched<'_> {
    pub(super) fn on_unready(&self) -> Option<WatchStep> {
        let (node, now) = (self.node, self.ctx.now);

        // The administrator knows about a suspended node that is down, and the other nodes continue.
        if self.watch.hold.is_some()
            && hold_reasons(self.ctx.input.spec, &node.node, now).contains(&Hold::NodeSuspended)
        {
            return Some(self.end(None));
        }

        let since = node.unready_since?;
        let is_explained = node.cordon == NodeCordon::Theirs
            || node.other_tool(now).is_some()
            || self.ctx.input.other_nodes(node).any(may_have_taken_the_api)
            || self.ctx.input.other_nodes(node).any(|other| {
                other
                    .unready_since
                    .is_some_and(|at| at.duration_since(since).abs() < MIN_UNREADY_TIME)
            });
        let is_new =
            self.watch.down_since.is_none() && now.duration_since(since) >= MIN_UNREADY_TIME;
        (is_new && !is_explained).then(|| {
            store(Watch {
                down_since: Some(Time(now)),
                failing_since: None,
                ..self.watch.clone()
            })
        })
    }

    pub(super) fn on_boot(&self) -> Option<WatchStep> {
        let status = self.node.status()?;
        if status.boot_id == self.watch.boot_id {
            return None;
        }

        // The Node can be ready, and its outage counted, before the update agent reports the boot.
        if status.crashed_at > self.watch.outage_at {
            self.count_outage("the host restarted without a shutdown")
        } else {
            Some(store(self.after_outage()))
        }
    }

    /// Counts a period of not Ready as soon as the update agent could have reported a boot instead.
    pub(super) fn on_return(&self) -> Option<WatchStep> {
        let has_agent = self.node.status()?.reported_at > *self.watch.down_since.as_ref()?
            || self
                .sample()
                .is_some_and(|sample| matches!(sample.result, SampleResult::Passed(_)));
        if !has_agent {
            return None;
        }

        self.count_outage("the node was not ready")
    }

    fn after_outage(&self) -> Watch {
        Watch {
            boot_id: self.node.status().and_then(|status| status.boot_id.clone()),
            down_since: None,
            failing_since: None,
            ..self.watch.clone()
        }
    }

    /// Starts the watch again after the first outage, and fails the watch after the second.
    fn count_outage(&self, cause: &str) -> Option<WatchStep> {
        let (mut watch, now) = (self.after_outage(), self.ctx.now);

        // A host that is known to fail by itself says nothing about its later updates.
        if watch.subject == WatchSubject::Update
            && undo::relapse(self.node, self.ctx.rules).is_some()
        {
            return Some(store(watch));
        }

        watch.outage_at = Some(Time(now));
        let Some(previous) = self.first_outage() else {
            watch.until = Time(
                now.checked_add(watch.until.0.duration_since(watch.since.0))
                    .ok()?,
            );
            if let Some(hold) = &mut watch.hold {
                let duration = watch.since.0.duration_since(self.period()?.since.0);
                hold.until = Time(start::hold_end(self.node, duration, self.ctx).max(hold.until.0));
            }
            return Some(store(watch));
        };

        let had_outage = |other: &NodeInput<'_>| {
            let crashed_at = other
                .status()
                .and_then(|status| Some(status.crashed_at.as_ref()?.0));
            let unready_since = if other.transaction().is_none() {
                other.unready_since
            } else {
                None
            };
            [crashed_at, unready_since]
                .into_iter()
                .flatten()
                .any(|at| (previous - COMMON_CAUSE_WINDOW..=now + MIN_UNREADY_TIME).contains(&at))
        };

        if self.versions().is_empty() || self.nodes_without_update().any(had_outage) {
            return Some(store(watch));
        }

        self.fail(
            PeriodResult::FailedInService,
            &FailedChecks::named(
                "uptime",
                format!("uptime: {cause}, which is the second outage of its watch"),
            ),
            now,
        )
    }
}

/// Returns true if the running update of a control plane node has rebooted that node. Its own address can
/// be the API address of all kubelets. A node of k3s, which sends no report, knows all servers.
fn may_have_taken_the_api(node: &NodeInput<'_>) -> bool {
    node.runs_api()
        && node.etcd_report().is_some()
        && node
            .transaction()
            .is_some_and(|t| t.rebooted() && !t.is_broken())
}
