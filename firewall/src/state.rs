//! The rules that a host needs, and whether they are there.

use engine::{Host, Result};

use crate::firewalld::{Firewalld, UNIT, was_flushed};
use crate::{Backend, FirewallRule, FirewallRules, ufw};

/// The host firewall that smartup configures, and the state of the required rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallState {
    /// `None` in the mode `none`, and in the mode `auto` without an active firewall.
    pub backend: Option<Backend>,
    /// The required rules. Empty without a backend.
    pub rules: Vec<RuleState>,
}

/// A rule in a zone, and whether it is there: by itself or because something wider covers it.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct RuleState {
    /// The firewalld zone. `None` with ufw, and while firewalld is stopped.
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

/// Compares the required rules with the firewall's configuration and with the kernel. In the mode
/// `firewalld`, the states are unknown while firewalld is stopped.
///
/// # Errors
/// Fails if systemd or the active firewall does not respond.
pub async fn firewall_state(host: &Host, rules: &FirewallRules) -> Result<FirewallState> {
    let backend = Backend::detect(host, rules.settings.mode).await?;
    let rules = match backend {
        None => Vec::new(),
        Some(Backend::Ufw) => ufw::rule_states(rules).await?,
        Some(Backend::Firewalld) => firewalld_states(host, rules).await?,
    };
    Ok(FirewallState { backend, rules })
}

async fn firewalld_states(host: &Host, rules: &FirewallRules) -> Result<Vec<RuleState>> {
    if host.systemd.active_state(UNIT).await? != "active" {
        return Ok(unknown_states(rules));
    }
    let mut states = required_states(&Firewalld::connect(host).await?, host, rules).await?;
    if was_flushed().await {
        for state in &mut states {
            state.runtime = Some(false);
        }
    }
    Ok(states)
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

fn unknown_states(rules: &FirewallRules) -> Vec<RuleState> {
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
