//! The step that updates the rules of ufw.

use async_trait::async_trait;
use system::{Host, Result, StateChange, Step, StepState};

use crate::backend::RULES_STEP;
use crate::change::{ChangeHistory, FirewallChange};
use crate::ufw::{CommandState, UfwState, check_reload_is_safe, run_ufw};
use crate::{Backend, FirewallRules, stale};

/// Adds the required rules to ufw, and deletes the rules that are no longer required.
pub(crate) struct UfwRulesStep {
    pub rules: FirewallRules,
}

#[async_trait(?Send)]
impl Step for UfwRulesStep {
    fn name(&self) -> String {
        RULES_STEP.into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let state = UfwState::read(host, &self.rules).await?;
        let mut changes = Vec::new();
        if state.needs_reload() {
            check_reload_is_safe(host).await?;
            changes.push(StateChange::new(
                "reload ufw (rules are missing from the kernel)",
            ));
        }
        changes.extend(stale::describe(host, Backend::Ufw, &self.rules)?);
        for missing in state.missing()? {
            let line = &missing.command.line;
            changes.push(StateChange::new(format!("run `ufw {line}`")));
        }

        if !changes.is_empty() {
            state.omitted.warn(&host.reporter);
        }
        Ok(StepState::from_changes(changes))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let state = UfwState::read(host, &self.rules).await?;
        let missing = state.missing()?;

        // ufw cannot add a rule while its chains are missing.
        if state.needs_reload() {
            run_ufw(host, "reload").await?;
        }
        stale::remove(host, Backend::Ufw, &self.rules).await?;

        let generation = ChangeHistory::of(host)?.generation();
        for CommandState { rule, command, .. } in missing {
            let change = FirewallChange::Ufw {
                command: command.line.clone(),
                rule: rule.clone(),
                optional: self.rules.is_optional(rule),
                generation,
            };
            host.journal.record(change.to_record()?)?;
            run_ufw(host, &command.line).await?;
        }
        Ok(())
    }
}
