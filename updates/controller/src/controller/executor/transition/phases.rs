//! Starts an update, changes its phase and finishes the update.

use std::collections::BTreeSet;

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use system::{Error, Result};
use updates_api::api::{
    NodeUpdateSpec, Phase, Reason, UpdateBackoff, UpdateFailure, UpdateTransaction, Watch,
};
use updates_api::names::UPDATE_CORDON_REASON;
use updates_api::upgrade_plan::node_label;
use updates_api::{FailedDrain, names};

use super::NodeTransition;
use crate::controller::executor::api_writes::WriteResult;
use crate::controller::executor::events::UpdateEvent;
use crate::controller::executor::metadata_changes::MetadataChanges;
use crate::controller::executor::{api_writes, events, metadata_changes, phase_entry, spec_of};

/// The delay before an upgrade Plan is retried on a node whose Plan label could not be set.
const LABEL_RETRY_DELAY: SignedDuration = SignedDuration::from_hours(4);

impl NodeTransition<'_> {
    fn spec_with(&self, transaction: Option<UpdateTransaction>) -> NodeUpdateSpec {
        let mut spec = self.node.spec.clone();
        // A second trial continues the drain of the update that the trial replaces.
        if let (Some(before), Some(after)) = (&spec.transaction, &transaction) {
            spec.disrupted.transfer(&before.id, &after.id);
            spec.disrupted.add_moves(after);

            let has_failed = before.failure.is_none()
                && after
                    .failure
                    .iter()
                    .any(|failure| failure.reason.blocks_only_drains());
            if has_failed && let Some(outage) = self.outage.clone() {
                spec.disrupted.failed_drain = Some(FailedDrain {
                    node: self.node.node.to_owned(),
                    at: Time(self.now),
                    rejected: outage.rejected,
                    terminating: outage.terminating,
                });
            }
        }
        spec.set_transaction(transaction);
        spec
    }

    /// Starts a node's update by applying `hooks.nodeMetadata.before` and writing the transaction
    /// to the `NodeUpdate`. The node already holds an update slot, so only one of two competing
    /// controllers gets this far.
    pub(super) async fn start_update(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
    ) -> Result<Option<UpdateEvent>> {
        let metadata =
            MetadataChanges::default().with_metadata(&self.spec.hooks.node_metadata.before);
        let refused = api_writes::patch_node_metadata(client, self.node, &metadata).await?;
        let after = NodeUpdateSpec {
            download: None,
            ..self.spec_with(Some(transaction.clone()))
        };
        let result = api_writes::write_spec(client, self.node, &after).await?;
        Ok((result == WriteResult::Written)
            .then(|| events::update_started(self.node.node, transaction).with_refusal(refused)))
    }

    pub(super) async fn change_phase(
        &self,
        client: &kube::Client,
        before: &UpdateTransaction,
        after: &UpdateTransaction,
    ) -> Result<Option<UpdateEvent>> {
        let node = self.node.node;
        let mut after = after.clone();
        if after.phase() != before.phase() {
            phase_entry::enter(client, node, &mut after).await;
        }

        if after.moves.as_ref().is_none_or(Vec::is_empty) || after.phase() == Phase::Finalizing {
            restore_moved_pods(client, before).await?;
        }

        let is_draining = matches!(after.phase(), Phase::PreparingDrain | Phase::Draining);
        if is_draining && after.overwritten_metadata.is_empty() {
            let metadata = &self.spec.hooks.node_metadata.during;
            after.overwritten_metadata = metadata_changes::find_overwritten(client, node, metadata)
                .await
                .map_err(|e| {
                    Error::failed(format!(
                        "cannot read node {node}: {}",
                        kubernetes::describe_api_error(&e)
                    ))
                })?;
        }

        let mut refused = None;
        if after.phase() == Phase::Recovering || after.is_ending() {
            let before = MetadataChanges::restore(&std::mem::take(&mut after.overwritten_metadata));
            refused = api_writes::patch_node_metadata(client, self.node, &before).await?;
        }

        let write =
            api_writes::write_spec(client, self.node, &self.spec_with(Some(after.clone()))).await?;
        tracing::info!(
            node,
            transaction = %after.id,
            from = %before.phase(),
            to = %after.phase(),
            result = ?write,
            "changing update phase"
        );
        if write == WriteResult::Stale {
            return Ok(None);
        }

        if is_draining {
            refused = self.apply_metadata_during(client, &after).await?;
        }

        if after.id != before.id {
            return Ok(Some(events::update_started(node, &after)));
        }

        Ok(events::rollback_changed(node, before, &after)
            .or_else(|| events::update_failed(node, before, &after))
            .or_else(|| events::health_unknown(node, before, &after))
            .or_else(|| events::drain_incomplete(node, before, &after))
            .or_else(|| refused.map(|error| events::metadata_rejected(node, &error))))
    }

    /// Applies `hooks.nodeMetadata.during` to the node, limited to the keys whose previous values
    /// were recorded. Returns the API server's message if the change is rejected.
    pub(super) async fn apply_metadata_during(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
    ) -> Result<Option<String>> {
        let metadata = MetadataChanges::overwrite(
            &transaction.overwritten_metadata,
            &self.spec.hooks.node_metadata.during,
        );
        api_writes::patch_node_metadata(client, self.node, &metadata).await
    }

    pub(super) async fn finish_update(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
        retry: Option<UpdateBackoff>,
        watch: Option<Box<Watch>>,
    ) -> Result<Option<UpdateEvent>> {
        // A user may have uncordoned the node without removing the cordon annotation.
        kubernetes::uncordon_for(
            client,
            self.node.node,
            Some(self.node.uid),
            UPDATE_CORDON_REASON,
        )
        .await?;

        let completion = self.completion_metadata(transaction);
        let mut refused = api_writes::patch_node_metadata(client, self.node, &completion).await?;

        let mut retry = retry;
        if let (Some(_), Some(error)) = (&transaction.plan, &refused) {
            // Without the label, the upgrade Plan would be due again immediately.
            retry = retry.or_else(|| Some(self.label_failure_backoff(error)));
        }

        if transaction.failure.is_none() {
            let mut metadata =
                MetadataChanges::default().with_metadata(&self.spec.hooks.node_metadata.after);
            let labels = transaction
                .plan
                .iter()
                .flat_map(|run| &run.labels)
                .map(|(name, value)| (name.clone(), Some(value.clone())));
            metadata.labels.extend(labels);
            let rejected = api_writes::patch_node_metadata(client, self.node, &metadata).await?;
            refused = refused.or(rejected);
        }

        // The next node must see the waits when the update slot becomes free.
        let mut after = self.node.spec.after_update(retry);
        after.watch = watch;
        if spec_of(self.cluster).is_some() {
            after.disrupted = self
                .recovery_check(client)
                .finish(&after.disrupted, transaction, &self.earlier_drains())
                .await;
        }
        let result = api_writes::write_spec(client, self.node, &after).await?;

        let event = if result == WriteResult::Written {
            events::update_succeeded(self.node.node, transaction, self.now)
        } else {
            None
        };
        Ok(event.map(|event| event.with_refusal(refused)))
    }

    /// Returns the label and annotation changes that mark the node's upgrade Plan or request as
    /// finished.
    fn completion_metadata(&self, transaction: &UpdateTransaction) -> MetadataChanges {
        let mut metadata = MetadataChanges::default();
        if transaction.failure.is_none()
            && let Some(run) = &transaction.plan
        {
            metadata
                .labels
                .insert(node_label(&run.name), Some(run.hash.clone()));
        }

        if self.request.is_some() && transaction.request.as_ref() == self.request {
            let removal = (names::REQUEST_ANNOTATION.to_owned(), None);
            metadata.annotations.extend([removal]);
        }
        metadata
    }

    /// Returns the backoff for an upgrade Plan whose node label the API server rejected.
    fn label_failure_backoff(&self, error: &str) -> UpdateBackoff {
        UpdateBackoff {
            failure: UpdateFailure {
                reason: Reason::CommandFailed,
                check: None,
                message: format!("cannot set the label of the upgrade Plan on the node: {error}"),
                at: Time(self.now),
            },
            not_before: Time(self.now + LABEL_RETRY_DELAY),
            failure_count: 1,
            cause_gone: false,
            host_suspected: false,
            only_reboot: false,
            due_digest: None,
        }
    }
}

/// Removes the extra pods that the moves of `transaction` have left.
async fn restore_moved_pods(client: &kube::Client, transaction: &UpdateTransaction) -> Result<()> {
    let moves = transaction.moves.iter().flatten();
    let nodes: BTreeSet<_> = moves.flat_map(|m| [&m.from, &m.to]).collect();
    for node in nodes {
        kubernetes::restore_pods(client, node).await?;
    }
    Ok(())
}
