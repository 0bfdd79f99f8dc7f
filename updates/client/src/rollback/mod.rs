//! Bans the versions of a bad update, and requests its rollback from the operator.

mod selection;

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use system::{BasicConsole, Error, Result};
use tokio_util::sync::CancellationToken;
use updates_api::api::RollbackTarget;
use updates_api::edit::ManagerEdit;
use updates_api::{NodeRequest, PackageId, UpdateItem};

use self::selection::{NodeRollback, Selection};
use super::edits::patch_manager;
use super::node_requests::{RequestResult, preview_request, run_request, select_nodes};
use super::objects::UpdateObjects;

/// The bans and the rollbacks of one `smartup updates rollback`.
pub struct RollbackPlan<'a> {
    objects: &'a UpdateObjects,
    nodes: Vec<String>,
    package: Option<&'a PackageId>,
    selection: Selection,
}

impl<'a> RollbackPlan<'a> {
    /// Selects the update that installed `package` on each of `nodes`, or the latest update if
    /// `package` is `None`. An empty `nodes` selects all nodes. Changes nothing.
    ///
    /// # Errors
    /// Refuses if no node can roll back. Fails if a node is unknown, or if an API request fails.
    pub async fn read(
        objects: &'a UpdateObjects,
        nodes: &[String],
        package: Option<&'a PackageId>,
    ) -> Result<Self> {
        let nodes = select_nodes(objects, nodes).await?;
        let selection = Selection::of(&objects.read_node_updates().await?, &nodes, package);
        if selection.possible.is_empty() {
            let mut reasons = selection.describe_impossible();
            if reasons.is_empty()
                && let Some(package) = package
            {
                reasons.push(format!(
                    "no selected node has {package} from a recent update"
                ));
            }

            return Err(Error::refused(reasons.join("\n")).hint(
                "run `smartup updates history` to see the versions. You can also run `smartup \
                 updates ban VERSION`, and install another version with the host's package manager",
            ));
        }

        Ok(Self {
            objects,
            nodes,
            package,
            selection,
        })
    }

    /// Returns a line for each ban, each package change and each node that cannot roll back.
    pub fn describe(&self) -> Vec<String> {
        let mut lines: Vec<_> = self
            .bans()
            .iter()
            .map(|ban| format!("ban {ban} on all nodes"))
            .collect();
        for NodeRollback { node, changes, .. } in &self.selection.possible {
            lines.extend(changes.iter().map(|change| format!("{node}: {change}")));
        }

        lines.extend(self.selection.describe_impossible());
        lines
    }

    /// Describes the plan and its current blockers. The API objects must be in dry-run mode.
    ///
    /// # Errors
    /// Refuses if a blocker would prevent the start on a node. Fails if an API request fails.
    pub async fn preview(&self) -> Result<Vec<String>> {
        self.ban(|_| {}).await?;

        // No blocker prevents the repair of a node whose update has not ended.
        let mut lines = self.describe();
        for rollback in self.selection.possible.iter().filter(|r| r.is_idle) {
            let node = [rollback.node.clone()];
            let request = self.request(rollback).await?;
            lines.extend(preview_request(self.objects, &node, &request).await?);
        }
        Ok(lines)
    }

    /// Bans the versions, and rolls back one node at a time. No node starts after a failure, or
    /// after `stop` is canceled.
    ///
    /// # Errors
    /// Fails if the bans cannot be written, or if a request cannot be sent or withdrawn.
    pub async fn run(
        &self,
        stop: &CancellationToken,
        console: &dyn BasicConsole,
    ) -> Result<Vec<RequestResult>> {
        self.ban(|line| console.notice(line)).await?;

        let failed = |node: &str, reason: &str| RequestResult {
            node: node.into(),
            failure: Some(reason.into()),
        };
        let mut results: Vec<RequestResult> = Vec::new();
        for rollback in &self.selection.possible {
            if stop.is_cancelled() || results.iter().any(|result| result.failure.is_some()) {
                results.push(failed(&rollback.node, "not started"));
                continue;
            }

            let node = vec![rollback.node.clone()];
            let request = self.request(rollback).await?;
            results.extend(run_request(self.objects, node, request, stop, console).await?);
        }

        // The rollout continued until the ban, for example while the prompt was open.
        let mut others = self.nodes.clone();
        others.retain(|node| results.iter().all(|result| result.node != *node));
        let rest = Selection::of(
            &self.objects.read_node_updates().await?,
            &others,
            self.package,
        );

        let late = "not started: the node was updated in the meantime. Run the command again";
        results.extend(rest.possible.iter().map(|r| failed(&r.node, late)));
        results.extend(
            rest.impossible
                .iter()
                .map(|(node, reason)| failed(node, reason)),
        );
        Ok(results)
    }

    fn bans(&self) -> BTreeSet<&PackageId> {
        match self.package {
            Some(package) => [package].into(),
            None => self
                .selection
                .possible
                .iter()
                .flat_map(|r| &r.record.packages)
                .collect(),
        }
    }

    async fn ban(&self, report: impl Fn(&str)) -> Result<()> {
        let edits: Vec<_> = self
            .bans()
            .into_iter()
            .cloned()
            .map(UpdateItem::Package)
            .map(ManagerEdit::Ban)
            .collect();
        patch_manager(self.objects, &edits, report).await
    }

    async fn request(&self, rollback: &NodeRollback) -> Result<NodeRequest> {
        Ok(NodeRequest {
            at: Time(self.objects.api_time().await?),
            command: None,
            drain: true,
            reboot: false,
            rollback: Some(RollbackTarget {
                transaction: rollback.record.transaction.clone(),
                package: self.package.cloned(),
            }),
        })
    }
}
