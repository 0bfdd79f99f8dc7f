//! Reports whether the host firewall has the required rules.

use system::{Host, Result};

use crate::change::{ChangeHistory, FirewallChange};
use crate::firewalld::{Firewalld, UNIT, was_flushed};
use crate::restrictions::{OmittedRules, Restriction};
use crate::{Backend, FirewallRules, RuleState, ufw};

/// The host firewall that smartup configures, and the state of the required rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallState {
    /// The firewall that smartup configures. `None` in the mode `none`, and in the mode `auto`
    /// without an active firewall.
    pub backend: Option<Backend>,
    /// The state of each required firewall rule. Empty if smartup configures no firewall.
    pub rules: Vec<RuleState>,
}

/// Compares the required rules with the firewall's configuration and with the kernel. In the mode
/// `firewalld`, the states are unknown while firewalld is stopped.
///
/// # Errors
/// Fails if systemd or the active firewall does not respond.
pub async fn firewall_state(host: &Host, rules: &FirewallRules) -> Result<FirewallState> {
    let backend = Backend::detect(host, rules.settings.mode()).await?;
    let rules = match backend {
        None => Vec::new(),
        Some(Backend::Ufw) => ufw::rule_states(host, rules).await?,
        Some(Backend::Firewalld) => firewalld_states(host, rules).await?,
    };
    Ok(FirewallState { backend, rules })
}

async fn firewalld_states(host: &Host, rules: &FirewallRules) -> Result<Vec<RuleState>> {
    if !host.systemd.is_active(UNIT).await? {
        return Ok(unknown_states(rules));
    }
    let (mut states, _) = required_states(&Firewalld::connect(host).await?, host, rules).await?;
    if was_flushed(host).await {
        for state in &mut states {
            state.runtime = Some(false);
        }
    }
    Ok(states)
}

/// Returns the state of each required rule in a running firewalld. The rules that would widen a
/// restriction of the administrator are returned separately.
pub(crate) async fn required_states(
    firewalld: &Firewalld<'_>,
    host: &Host,
    rules: &FirewallRules,
) -> Result<(Vec<RuleState>, OmittedRules)> {
    let required = rules.required_rules();
    let subnets = node_subnets(host, rules);
    let interface = rules.interface.as_str();
    let mut states = firewalld
        .rule_states(&required, interface, &subnets)
        .await?;

    let mut missing = rules.implicit_public_rules();
    missing.retain(|rule| states.iter().any(|s| s.rule == *rule && s.is_missing()));
    if missing.is_empty() {
        return Ok((states, OmittedRules::default()));
    }

    let history = ChangeHistory::of(host)?;
    let is_own = |name: &str, open: &Restriction| {
        history.0.iter().any(|change| {
            matches!(change, FirewallChange::Add { zone, rule, .. }
                if zone == name && open.is_widened_by(rule))
        })
    };
    let omitted = OmittedRules::select(missing, &firewalld.restrictions(interface, is_own).await?);

    states.retain(|state| !omitted.contains(&state.rule));
    Ok((states, omitted))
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

/// Returns the subnets of the network interface through which the host reaches the other nodes.
pub(crate) fn node_subnets(host: &Host, rules: &FirewallRules) -> Vec<config::Subnet> {
    let link = host.facts.links.iter().find(|l| l.name == rules.interface);
    link.into_iter()
        .flat_map(|l| l.addrs.iter().map(config::Subnet::trunc))
        .collect()
}
