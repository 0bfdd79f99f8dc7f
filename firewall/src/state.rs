//! The rules that a host needs, and whether they are there.

use engine::{Host, Result};

use crate::firewalld::{Firewalld, UNIT};
use crate::{FirewallRule, FirewallRules};

/// A rule in a zone, and whether it is there: by itself or because something wider covers it.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct RuleState {
    /// The zone; None = unknown, since firewalld does not run.
    pub zone: Option<String>,
    /// The rule.
    pub rule: FirewallRule,
    /// True if it holds now; None = unknown.
    pub runtime: Option<bool>,
    /// True if it holds after a reload and after a boot; None = unknown.
    pub permanent: Option<bool>,
}

impl RuleState {
    /// Known to be missing, now or after a reload.
    pub(crate) fn is_missing(&self) -> bool {
        self.runtime == Some(false) || self.permanent == Some(false)
    }
}

/// Each rule, and whether it is there. Where firewalld does not run that is unknown: nothing may be
/// blocked, or something else may do it.
///
/// # Errors
/// When firewalld runs but does not answer.
pub async fn firewall_state(host: &Host, rules: &FirewallRules) -> Result<Vec<RuleState>> {
    if host.systemd.active_state(UNIT).await? == "active" {
        return required_states(&Firewalld::connect(host).await?, host, rules).await;
    }
    Ok(unknown_states(rules))
}

/// Each rule that the role needs, and whether this firewalld has it.
pub(crate) async fn required_states(
    firewalld: &Firewalld<'_>,
    host: &Host,
    rules: &FirewallRules,
) -> Result<Vec<RuleState>> {
    let (required, subnets) = (rules.required_rules(), node_subnets(host, rules));
    firewalld
        .rule_states(&required, rules.interface.as_str(), &subnets)
        .await
}

pub(crate) fn unknown_states(rules: &FirewallRules) -> Vec<RuleState> {
    rules
        .required_rules()
        .into_iter()
        .map(|rule| RuleState {
            zone: None,
            rule,
            runtime: None,
            permanent: None,
        })
        .collect()
}

/// The subnets that other nodes are in.
pub(crate) fn node_subnets(host: &Host, rules: &FirewallRules) -> Vec<cluster::Subnet> {
    let link = host.facts.links.iter().find(|l| l.name == rules.interface);
    link.into_iter()
        .flat_map(|l| l.addrs.iter().map(cluster::Subnet::trunc))
        .collect()
}
