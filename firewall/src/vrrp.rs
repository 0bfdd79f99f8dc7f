//! Allows VRRP on a host whose firewall smartup does not otherwise manage.

use async_trait::async_trait;
use engine::{Host, Result, Step, StepPlan, StepState};

use crate::firewalld::{Firewalld, UNIT};
use crate::state::{RuleState, node_subnets};
use crate::steps::{add_rules, describe_missing};
use crate::{FirewallRule, FirewallRules};

/// Returns the step that allows VRRP in firewalld, or an empty plan if firewalld is not active.
///
/// The step never installs, starts or reloads firewalld, because starting or reloading firewalld
/// deletes the hostPort rules of running pods.
///
/// # Errors
/// Fails if systemd does not respond.
pub async fn vrrp_plan(host: &Host, rules: &FirewallRules) -> Result<StepPlan> {
    let mut plan = StepPlan::default();
    if host.systemd.active_state(UNIT).await? == "active" {
        plan.push(AllowVrrpStep {
            rules: rules.clone(),
        });
    }
    Ok(plan)
}

struct AllowVrrpStep {
    rules: FirewallRules,
}

impl AllowVrrpStep {
    /// Returns the rule for each zone that receives advertisements and does not allow VRRP.
    async fn missing(&self, host: &Host, firewalld: &Firewalld<'_>) -> Result<Vec<RuleState>> {
        let (interface, subnets) = (&self.rules.interface, node_subnets(host, &self.rules));
        let mut states = firewalld
            .rule_states(&[FirewallRule::Vrrp], interface.as_str(), &subnets)
            .await?;
        states.retain(RuleState::is_missing);
        Ok(states)
    }
}

#[async_trait(?Send)]
impl Step for AllowVrrpStep {
    fn name(&self) -> String {
        "firewall rule for VRRP".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let firewalld = Firewalld::connect(host).await?;
        let missing = self.missing(host, &firewalld).await?;
        Ok(StepState::from_changes(
            missing.iter().map(describe_missing).collect(),
        ))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let firewalld = Firewalld::connect(host).await?;
        let missing = self.missing(host, &firewalld).await?;
        add_rules(host, &firewalld, missing).await
    }
}
