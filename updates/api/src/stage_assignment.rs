//! Assigns update stages to nodes. This module does no I/O.

use std::collections::BTreeMap;

use crate::{NodePolicy, UpdateStage};

/// The requested stage and the previously assigned stage of a node, from which [`assign_stages`]
/// determines the node's update stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StageRequest {
    /// Stage that the label or the group of the node requests.
    pub policy: NodePolicy,
    /// Stage that was previously assigned to the node with `auto`, if any.
    pub previous_stage: Option<UpdateStage>,
}

impl StageRequest {
    /// Returns the requested or previously assigned stage. Returns `None` if the node still needs
    /// an assignment.
    fn known_stage(self) -> Option<UpdateStage> {
        match self.policy {
            NodePolicy::Stage(stage) => Some(stage),
            NodePolicy::Auto => self.previous_stage,
        }
    }
}

/// Returns the stage of each node, keyed by node name.
///
/// Of the nodes that request `auto`, 10% get `fast`, 40% get `slow` and 50% get `stable`
/// (Virtuozzo's manual, section 7.4). A node keeps a previously assigned stage. The remaining nodes
/// are assigned in name order to the stage that is furthest below its target share. The faster
/// stage wins a tie.
///
/// As long as nodes are only added, every share is accurate to within one node, and nodes with
/// adjacent names are spread across the stages. If nodes are removed, new nodes fill the gaps.
pub fn assign_stages<'a>(
    nodes: &BTreeMap<&'a str, StageRequest>,
) -> BTreeMap<&'a str, UpdateStage> {
    let auto = nodes
        .iter()
        .filter(|(_, request)| request.policy == NodePolicy::Auto);
    let mut shares = StageShares::default();
    auto.clone()
        .filter_map(|(_, request)| request.previous_stage)
        .for_each(|stage| shares.add_node(stage));

    let mut stages: BTreeMap<_, _> = nodes
        .iter()
        .filter_map(|(name, request)| Some((*name, request.known_stage()?)))
        .collect();
    for (name, _) in auto.filter(|(_, request)| request.previous_stage.is_none()) {
        let stage = shares.furthest_below_target();
        shares.add_node(stage);
        stages.insert(*name, stage);
    }
    stages
}

/// Number of nodes in each update stage, counting only the nodes that request `auto`.
#[derive(Default)]
struct StageShares([i64; 3]);

impl StageShares {
    fn add_node(&mut self, stage: UpdateStage) {
        let [fast, slow, stable] = &mut self.0;
        *match stage {
            UpdateStage::Fast => fast,
            UpdateStage::Slow => slow,
            UpdateStage::Stable => stable,
        } += 1;
    }

    /// Returns the stage that would be furthest below its target share after adding a node.
    fn furthest_below_target(&self) -> UpdateStage {
        let nodes = self.0.iter().sum::<i64>() + 1;
        let behind = UpdateStage::ALL
            .into_iter()
            .zip(self.0)
            .rev()
            .max_by_key(|(stage, count)| target_percent(*stage) * nodes - 100 * count);
        behind.map_or(UpdateStage::Stable, |(stage, _)| stage)
    }
}

/// Returns the target share of nodes for a stage, in percent.
const fn target_percent(stage: UpdateStage) -> i64 {
    match stage {
        UpdateStage::Fast => 10,
        UpdateStage::Slow => 40,
        UpdateStage::Stable => 50,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn name(n: usize) -> String {
        format!("node{n}.example.local")
    }

    /// Assigns stages to the nodes in `names`. `before` contains the previously assigned stages.
    fn round(
        names: &[String],
        before: &BTreeMap<String, UpdateStage>,
    ) -> BTreeMap<String, UpdateStage> {
        let to_request = |name: &String| StageRequest {
            policy: NodePolicy::Auto,
            previous_stage: before.get(name).copied(),
        };
        let requests = names.iter().map(|n| (n.as_str(), to_request(n))).collect();
        assign_stages(&requests)
            .into_iter()
            .map(|(n, s)| (n.to_owned(), s))
            .collect()
    }

    fn count(stages: &BTreeMap<String, UpdateStage>) -> [usize; 3] {
        UpdateStage::ALL.map(|stage| stages.values().filter(|s| **s == stage).count())
    }

    fn is_balanced(counts: [usize; 3]) -> bool {
        let nodes = i64::try_from(counts.iter().sum::<usize>()).unwrap();
        counts.iter().zip([10, 40, 50]).all(|(actual, share)| {
            (i64::try_from(*actual).unwrap() * 100 - share * nodes).abs() < 100
        })
    }

    #[test]
    fn shares_are_balanced_for_every_cluster_size() {
        for n in 0..=1000 {
            let counts = count(&round(
                &(0..n).map(name).collect::<Vec<_>>(),
                &BTreeMap::new(),
            ));
            assert!(is_balanced(counts), "{n}: {counts:?}");
        }
        let counts = |n| {
            count(&round(
                &(0..n).map(name).collect::<Vec<_>>(),
                &BTreeMap::new(),
            ))
        };
        assert_eq!(counts(3), [0, 1, 2]);
        assert_eq!(counts(5), [1, 2, 2]);
        assert_eq!(counts(10), [1, 4, 5]);
        assert_eq!(counts(5000), [500, 2000, 2500]);
    }

    proptest! {
        #[test]
        fn shares_stay_balanced_as_nodes_join(joins in prop::collection::btree_set(0usize..10_000, 1..200), first in 0usize..200) {
            let names: Vec<_> = joins.iter().map(|n| name(*n)).collect();
            let (old, _) = names.split_at(first.min(names.len()));
            let before = round(old, &BTreeMap::new());
            let after = round(&names, &before);
            prop_assert!(is_balanced(count(&before)) && is_balanced(count(&after)), "{:?}", count(&after));
            prop_assert!(before.iter().all(|(name, stage)| after.get(name) == Some(stage)));
        }

        #[test]
        fn stages_are_stable_as_nodes_join_and_leave(rounds in prop::collection::vec(prop::collection::btree_set(0usize..60, 0..60), 1..12)) {
            let mut before = BTreeMap::new();
            for present in rounds {
                let names: Vec<_> = present.into_iter().map(name).collect();
                let after = round(&names, &before);
                prop_assert_eq!(after.len(), names.len());
                prop_assert!(after.iter().all(|(name, stage)| before.get(name).is_none_or(|b| b == stage)));
                prop_assert_eq!(&round(&names, &after), &after, "the assignment is idempotent");
                before = after;
            }
        }

        #[test]
        fn nodes_get_their_requested_stage(inputs in prop::collection::btree_map("[a-z]{1,8}", (0usize..4, 0usize..4), 0..60)) {
            let stage = |n: usize| UpdateStage::ALL.get(n).copied();
            let to_request = |(policy, previous_stage): &(usize, usize)| StageRequest { policy: stage(*policy).map_or(NodePolicy::Auto, NodePolicy::Stage), previous_stage: stage(*previous_stage) };
            let nodes: BTreeMap<_, _> = inputs.iter().map(|(name, numbers)| (name.as_str(), to_request(numbers))).collect();
            let stages = assign_stages(&nodes);
            for (name, request) in &nodes {
                let expected = match request.policy { NodePolicy::Stage(stage) => Some(stage), NodePolicy::Auto => request.previous_stage };
                prop_assert!(expected.is_none_or(|e| stages[name] == e));
            }
            prop_assert_eq!(stages.len(), nodes.len());
        }
    }
}
