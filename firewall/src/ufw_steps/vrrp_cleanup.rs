//! Deletes the ufw rules for former VRRP peers, for a former VRRP mode, and for a former VIP.

use async_trait::async_trait;
use config::FirewallMode;
use system::{Host, Result, StateChange, Step, StepPlan, StepState};

use crate::change::{ChangeHistory, FirewallChange};
use crate::ufw::command::UfwCommand;
use crate::{FirewallRule, FirewallRules, stale};

/// Returns the step that deletes smartup's outdated VRRP rules from ufw. The plan is empty if
/// smartup does not manage the firewall.
///
/// Run the plan only after keepalived has stopped or has loaded its new settings. A keepalived that
/// no longer receives advertisements claims the VIP as a second holder.
pub fn vrrp_cleanup_plan(rules: &FirewallRules) -> StepPlan {
    let mut plan = StepPlan::default();
    if rules.settings.mode() != FirewallMode::None {
        plan.push(VrrpCleanupStep {
            rules: rules.clone(),
        });
    }
    plan
}

/// Returns the additions of VRRP rules that `rules` no longer requires, each with its ufw command.
fn outdated_rules<'a>(
    history: &'a ChangeHistory,
    rules: &FirewallRules,
) -> Vec<(&'a FirewallChange, &'a str)> {
    let commands = UfwCommand::for_rule(&FirewallRule::Vrrp, rules);
    let is_required = |line: &str| rules.vrrp && commands.iter().any(|c| c.line == line);

    let mut outdated = Vec::new();
    for change in &history.0 {
        if let FirewallChange::Ufw { rule, command, .. } = change
            && *rule == FirewallRule::Vrrp
            && !is_required(command.as_str())
            && !history.was_removed(change)
        {
            outdated.push((change, command.as_str()));
        }
    }
    outdated
}

struct VrrpCleanupStep {
    rules: FirewallRules,
}

#[async_trait(?Send)]
impl Step for VrrpCleanupStep {
    fn name(&self) -> String {
        "outdated VRRP rules".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let history = ChangeHistory::of(host)?;
        let changes: Vec<StateChange> = outdated_rules(&history, &self.rules)
            .into_iter()
            .map(|(_, line)| StateChange::new(format!("run `ufw delete {line}`")))
            .collect();
        Ok(StepState::from_changes(changes))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let history = ChangeHistory::of(host)?;
        for (addition, _) in outdated_rules(&history, &self.rules) {
            stale::remove_addition(host, addition).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use config::Role;

    use super::*;
    use crate::requirements::tests::rules;

    #[test]
    fn the_rules_of_a_former_peer_mode_or_vip_are_outdated() {
        let lines = [
            "allow to 224.0.0.18",
            "allow from 10.0.0.12",
            "allow from 10.0.0.13",
        ];
        let additions = lines.map(|line| FirewallChange::Ufw {
            command: line.to_owned(),
            rule: FirewallRule::Vrrp,
            optional: false,
            generation: 0,
        });
        let mut history = ChangeHistory(additions.to_vec());
        let outdated = |history: &ChangeHistory, server: &FirewallRules| -> Vec<String> {
            outdated_rules(history, server)
                .into_iter()
                .map(|(_, line)| line.to_owned())
                .collect()
        };

        let mut server = rules(Role::Server);
        assert_eq!(outdated(&history, &server), [lines[1], lines[2]]);

        server.vrrp_peers = vec!["10.0.0.12".parse().unwrap()];
        assert_eq!(outdated(&history, &server), [lines[0], lines[2]]);

        server.vrrp = false;
        assert_eq!(outdated(&history, &server), lines);

        let addition = Box::new(additions[0].clone());
        history.0.push(FirewallChange::Removed { addition });
        assert_eq!(outdated(&history, &server), [lines[1], lines[2]]);
    }
}
