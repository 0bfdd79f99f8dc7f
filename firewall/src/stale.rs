//! Closes the ports that were removed from `firewall.allow`, or that belong to a former CNI plugin.
//!
//! The node filter no longer restricts such a port, so the rule would open the port to everyone.
//! Also deletes the ufw rules for former VRRP peers, whose addresses other hosts can reuse.

use engine::{Host, Result, StateChange};

use crate::change::{ChangeHistory, FirewallChange};
use crate::ufw::command::UfwCommand;
use crate::undo::remove_rule;
use crate::{Backend, FirewallRule, FirewallRules};

/// Returns the stale firewall changes, each with its rule: the optional additions to `backend` that
/// no required rule covers, and the outdated VRRP rules of ufw. Omits the rules that smartup has
/// already removed.
fn stale_additions<'a>(
    history: &'a ChangeHistory,
    backend: Backend,
    rules: &FirewallRules,
) -> Vec<(&'a FirewallChange, &'a FirewallRule)> {
    let required = rules.required_rules();
    let is_required = |rule: &FirewallRule| required.iter().any(|wider| wider.covers(rule));
    let vrrp = UfwCommand::for_rule(&FirewallRule::Vrrp, rules);

    let mut stale = Vec::new();
    for change in &history.0 {
        let (added_to, rule, is_stale) = match change {
            FirewallChange::Add { rule, optional, .. } => {
                (Backend::Firewalld, rule, *optional && !is_required(rule))
            }
            FirewallChange::Ufw { rule, command, .. } if *rule == FirewallRule::Vrrp => {
                // During a move to an endpoint, keepalived runs until the last step. Without its
                // rules, the server would claim the old VIP as a second holder.
                let is_outdated = rules.vrrp && vrrp.iter().all(|c| c.line != *command);
                (Backend::Ufw, rule, is_outdated)
            }
            FirewallChange::Ufw { rule, optional, .. } => {
                (Backend::Ufw, rule, *optional && !is_required(rule))
            }
            _ => continue,
        };
        if is_stale && added_to == backend && !history.was_removed(change) {
            stale.push((change, rule));
        }
    }
    stale
}

/// Returns a description of each stale firewall rule that [`remove`] would remove.
pub(crate) fn describe(
    host: &Host,
    backend: Backend,
    rules: &FirewallRules,
) -> Result<Vec<StateChange>> {
    let history = ChangeHistory::of(host)?;
    let mut changes = Vec::new();
    for (addition, rule) in stale_additions(&history, backend, rules) {
        let change = StateChange::new(match addition {
            FirewallChange::Ufw { command, .. } if *rule == FirewallRule::Vrrp => {
                format!("remove the rule `{command}` for {rule}")
            }
            _ => format!("remove the rule for {rule}"),
        });
        if !changes.contains(&change) {
            changes.push(change);
        }
    }
    Ok(changes)
}

/// Removes the firewall rules that smartup added but no longer requires. Each rule is removed only
/// once, so the administrator can then add the same rule.
pub(crate) async fn remove(host: &Host, backend: Backend, rules: &FirewallRules) -> Result<()> {
    let history = ChangeHistory::of(host)?;
    for (addition, _) in stale_additions(&history, backend, rules) {
        // The record follows the removal, so that an interrupted run repeats the removal.
        remove_rule(host, addition).await?;
        let addition = Box::new(addition.clone());
        host.journal
            .record(FirewallChange::Removed { addition }.to_record()?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cluster::Role;

    use super::*;
    use crate::requirements::tests::{allowing, port};

    fn addition(spec: &str, optional: bool, generation: usize) -> FirewallChange {
        FirewallChange::Add {
            zone: "public".into(),
            rule: port(spec),
            runtime: true,
            permanent: true,
            optional,
            generation,
        }
    }

    fn stale(history: &ChangeHistory, backend: Backend, allow: &[&str]) -> Vec<String> {
        let rules = allowing(Role::Agent, allow, &[]);
        let stale = stale_additions(history, backend, &rules);
        stale.iter().map(|(_, rule)| rule.to_string()).collect()
    }

    #[test]
    fn only_optional_rules_become_stale() {
        let history = ChangeHistory(vec![
            addition("2222/tcp", false, 0),
            addition("9100/tcp", true, 0),
            addition("8472/udp", true, 0),
        ]);
        assert_eq!(stale(&history, Backend::Firewalld, &[]), ["9100/tcp"]);
        assert!(stale(&history, Backend::Firewalld, &["9100/tcp"]).is_empty());
        assert!(stale(&history, Backend::Firewalld, &["9000-9200/tcp"]).is_empty());
        assert!(stale(&history, Backend::Ufw, &[]).is_empty());
    }

    #[test]
    fn the_ufw_rule_of_a_former_vrrp_peer_is_stale() {
        let changes = ["10.0.0.12", "10.0.0.13"].map(|peer| FirewallChange::Ufw {
            command: format!("allow from {peer}"),
            rule: FirewallRule::Vrrp,
            optional: false,
            generation: 0,
        });
        let history = ChangeHistory(changes.to_vec());
        let mut rules = allowing(Role::Server, &[], &[]);
        rules.vrrp_peers = vec!["10.0.0.12".parse().unwrap()];

        assert_eq!(
            stale_additions(&history, Backend::Ufw, &rules),
            [(&changes[1], &FirewallRule::Vrrp)]
        );

        // The server moves to an endpoint, and still runs keepalived.
        rules.vrrp = false;
        assert!(stale_additions(&history, Backend::Ufw, &rules).is_empty());
    }

    #[test]
    fn each_addition_is_removed_once() {
        let first = addition("9100/tcp", true, 0);
        let removal = FirewallChange::Removed {
            addition: Box::new(first.clone()),
        };
        let mut data = serde_json::to_value(&removal).unwrap();
        assert_eq!(FirewallChange::from_data(&data).unwrap(), removal);
        data["addition"].as_object_mut().unwrap().remove("optional");
        assert!(FirewallChange::from_data(&data).is_err());

        let mut history = ChangeHistory(vec![first.clone(), removal]);
        assert!(stale(&history, Backend::Firewalld, &[]).is_empty());

        let second = addition("9100/tcp", true, history.generation());
        assert_ne!(second, first);
        history.0.push(second);
        assert_eq!(stale(&history, Backend::Firewalld, &[]), ["9100/tcp"]);
    }
}
