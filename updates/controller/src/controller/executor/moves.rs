//! Runs the moves of pods to the nodes that are being updated, and caches their state.

use std::collections::BTreeMap;

use system::Clock;
use updates_api::MoveObservation;
use updates_api::api::{PodMove, UpdateTransaction};
use updates_health::moves::{MoveSession, choose_moves};
use updates_health::recovery::{EarlierDrains, RecoveryCheck};
use updates_planner::PlanAction;

/// The moves of the current phase, by node name.
#[derive(Default)]
pub(super) struct Moves(BTreeMap<String, NodeMoves>);

struct NodeMoves {
    /// The value of `transaction.moves` to which the other fields belong.
    moves: Option<Vec<PodMove>>,
    session: MoveSession,
    observation: Option<MoveObservation>,
}

impl Moves {
    pub(super) fn observation(&self, node: &str) -> Option<&MoveObservation> {
        self.0.get(node)?.observation.as_ref()
    }

    /// Forgets the moves that are not part of the transaction that `current` returns for their node.
    pub(super) fn retain<'t>(
        &mut self,
        current: impl Fn(&String) -> Option<&'t UpdateTransaction>,
    ) {
        self.0
            .retain(|node, known| current(node).is_some_and(|t| t.moves == known.moves));
    }

    /// Executes `ChooseMoves` or `MovePods` once.
    pub(super) async fn advance(
        &mut self,
        check: RecoveryCheck<'_>,
        clock: &Clock,
        transaction: &UpdateTransaction,
        action: &PlanAction,
        earlier: &EarlierDrains<'_>,
    ) -> system::Result<()> {
        let known = self
            .0
            .entry(check.node.to_owned())
            .or_insert_with(|| NodeMoves {
                moves: transaction.moves.clone(),
                session: MoveSession::new(check, clock),
                observation: None,
            });

        let result = match action {
            PlanAction::ChooseMoves(request) => choose_moves(check, request, earlier).await,
            _ => known
                .session
                .advance(check, known.moves.as_deref().unwrap_or_default())
                .await
                .map(MoveObservation::Arrivals),
        };
        known.observation = Some(result.map_err(|error| {
            kubernetes::api_failure(&format!("cannot move pods for node {}", check.node), &error)
        })?);
        Ok(())
    }
}
