//! Closes the ports that were removed from `firewall.allow`, or that belong to a former CNI plugin.
//!
//! The node filter no longer restricts such a port, so the rule would open the port to everyone.

use system::{Host, Result, StateChange};

use crate::change::{ChangeHistory, FirewallChange};
use crate::undo::remove_rule;
use crate::{Backend, FirewallRule, FirewallRules};

/// Returns the stale firewall changes, each with its rule: the optional additions to `backend` that
/// no required rule covers, and that smartup has not removed yet.
fn stale_additions<'a>(
    history: &'a ChangeHistory,
    backend: Backend,
    rules: &FirewallRules,
) -> Vec<(&'a FirewallChange, &'a FirewallRule)> {
    let required = rules.required_rules();
    let mut stale = Vec::new();
    for change in &history.0 {
        let (added_to, rule, optional) = match change {
            FirewallChange::Add { rule, optional, .. } => (Backend::Firewalld, rule, *optional),
            FirewallChange::Ufw { rule, optional, .. } => (Backend::Ufw, rule, *optional),
            _ => continue,
        };
        let is_required = required.iter().any(|wider| wider.covers(rule));
        if optional && added_to == backend && !is_required && !history.was_removed(change) {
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
    for (_, rule) in stale_additions(&history, backend, rules) {
        let change = StateChange::new(format!("remove the rule for {rule}"));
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
        remove_addition(host, addition).await?;
    }
    Ok(())
}

/// Removes the rule that `addition` added, and records the removal in the journal.
pub(crate) async fn remove_addition(host: &Host, addition: &FirewallChange) -> Result<()> {
    // The record follows the removal, so that an interrupted run repeats the removal.
    remove_rule(host, addition).await?;
    let addition = Box::new(addition.clone());
    host.journal
        .record(FirewallChange::Removed { addition }.to_record()?)
}

#[cfg(test)]
mod tests {
    use config::Role;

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
    fn a_vrrp_rule_remains_while_keepalived_has_its_previous_settings() {
        let history = ChangeHistory(vec![FirewallChange::Ufw {
            command: "allow to 224.0.0.18".into(),
            rule: FirewallRule::Vrrp,
            optional: false,
            generation: 0,
        }]);
        let mut unicast = allowing(Role::Server, &[], &[]);
        unicast.vrrp_peers = vec!["10.0.0.12".parse().unwrap()];

        assert!(stale_additions(&history, Backend::Ufw, &unicast).is_empty());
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
