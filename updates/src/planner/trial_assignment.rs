//! Assigns suspected packages to nodes that try them, one node for each group.

use std::collections::{BTreeMap, HashSet};

use super::context::PlanContext;
use super::eligibility::{self, Eligibility};
use super::input::NodeInput;
use crate::api::Phase;
use crate::node_status::is_agent_silent;
use crate::{PackageName, SuspectGroup};

/// Packages that are tried, by node. Of each group one node at a time tries a part, so that a crash
/// is one node's: the one that crashed, after its usual pause, as long as it can; else one that has
/// nothing to wait for.
pub(super) fn assign_trials<'a>(ctx: &PlanContext<'a, '_>) -> BTreeMap<&'a str, Vec<PackageName>> {
    let nodes = ctx.input.nodes;
    let mut trials = BTreeMap::new();
    for group in ctx.input.suspects {
        if nodes.iter().any(|node| is_trying(node, group)) {
            continue;
        }
        let own = ctx.nodes.get(group.node.as_str()).copied();
        let mut stand_ins: Vec<_> = nodes.iter().collect();
        stand_ins.sort_by_key(|node| ctx.rules.node_scope(node).group.wave);
        let stand_ins = stand_ins.into_iter().filter(|node| {
            node.spec().is_some_and(|spec| {
                spec.transaction.is_none()
                    && spec
                        .retry
                        .as_ref()
                        .is_none_or(|r| r.not_before.0 <= ctx.now)
            })
        });
        let packages: HashSet<_> = group.packages.iter().collect();
        let mut nodes = own
            .into_iter()
            .chain(stand_ins)
            .filter(|node| !trials.contains_key(node.name()));
        let able = nodes.find_map(|node| Some((node, trial_part(group, &packages, node, ctx)?)));
        // where the first that can has something else to do before, no other takes its place
        trials.extend(
            able.and_then(|(node, part)| Some((node.name(), in_turn(group, part, node, ctx)?))),
        );
    }
    trials
}

/// True if a part of a group is being tried on a node.
pub(super) fn is_trying(node: &NodeInput<'_>, group: &SuspectGroup) -> bool {
    node.transaction()
        .is_some_and(|t| t.trial && group.share_any(&t.packages))
}

/// Packages of a group that can be tried on a node.
fn trial_part(
    group: &SuspectGroup,
    packages: &HashSet<&PackageName>,
    node: &NodeInput<'_>,
    ctx: &PlanContext<'_, '_>,
) -> Option<Vec<PackageName>> {
    let status = node.status()?;
    let broken = node.transaction().is_some_and(|t| t.phase == Phase::Broken);
    if !node.ready || broken || !ctx.is_free(node) || is_agent_silent(status, ctx.now) {
        return None;
    }
    let there = eligibility::listed_updates(status.packages.as_ref())
        .iter()
        .map(|item| &item.name);
    let scope = ctx.rules.node_scope(node);
    let there: HashSet<_> = there
        .filter(|name| packages.contains(name) && ctx.rules.refusal(name, scope).is_none())
        .collect();
    Some(group.next_trial(|p| there.contains(p))).filter(|part| !part.is_empty())
}

/// Packages that are tried on a node now. Those that were tried in vain have time: something else
/// that is due may be what it needs.
fn in_turn(
    group: &SuspectGroup,
    part: Vec<PackageName>,
    node: &NodeInput<'_>,
    ctx: &PlanContext<'_, '_>,
) -> Option<Vec<PackageName>> {
    let (scope, status) = (ctx.rules.node_scope(node), node.status()?);
    let (rules, suspects) = (ctx.rules, ctx.input.suspects);
    if !group.has_stuck(&part) {
        return Some(part);
    }
    if eligibility::may_reboot(status, scope, rules) {
        return None;
    }
    let left_out = eligibility::was_left_out(node);
    match eligibility::eligibility_of(status, scope, None, rules) {
        Eligibility::Due if !left_out => None,
        // first by themselves: a crash puts all that they are tried with under suspicion
        _ if !left_out || group.is_first_together(&part) => Some(part),
        // where that was left out, too, they may need each other
        Eligibility::Due => Some(
            part.into_iter()
                .chain(eligibility::due_packages(status, scope, rules))
                .collect(),
        ),
        _ => {
            let listed = eligibility::listed_updates(status.packages.as_ref());
            let stuck = suspects
                .iter()
                .filter(|other| *other != group)
                .flat_map(SuspectGroup::in_vain)
                .filter(|p| listed.iter().any(|item| item.name == **p))
                .filter(|p| rules.refusal(p, scope).is_none());
            Some(part.into_iter().chain(stuck.cloned()).collect())
        }
    }
}
