//! The plan for the host firewall, and the steps for firewalld.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use config::FirewallMode;
use system::{
    ActiveState, Error, Host, LoadState, Machine, PackageStep, ProbeResult, Result, StateChange,
    Step, StepPlan, StepState, UndoRecord,
};
use tokio::time::Instant;

use crate::backend::{FirewalldStatus, RULES_STEP, masked_error};
use crate::change::{ChangeHistory, FirewallChange};
use crate::closing_ports::closing_ports;
use crate::firewalld::verified::Fingerprint;
use crate::firewalld::{
    ConfigTarget, Firewalld, RuleAction, UNIT, is_registered, kernel_rules, was_flushed,
};
use crate::hints::{mode_option, suggest_no_firewall};
use crate::requirements::subtract;
use crate::state::{node_subnets, required_states};
use crate::ufw_steps::rules::UfwRulesStep;
use crate::{
    Backend, FirewallRule, FirewallRules, PortProtocol, PortRange, RuleState, firewalld::offline,
    firewalld::zone_file, mask, ssh, stale,
};

const PACKAGE: &str = "firewalld";
/// The log file of firewalld. The unit of firewalld does not send error output to the systemd
/// journal.
const LOG: &str = "/var/log/firewalld";

/// The time for which the firewalld unit may remain inactive before the start counts as failed.
/// systemd reports a unit as inactive while the start job is queued.
const QUEUE_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Returns the steps that add the required rules to the host firewall. Only the mode `firewalld`
/// installs and starts a firewall. The plan is empty if there is no firewall to configure.
///
/// A firewall is reloaded or restarted only if the kernel has lost its rules, because firewalld
/// can then delete the rules of k3s.
///
/// # Errors
/// Fails if systemd does not respond.
pub async fn plan(host: &Host, rules: &FirewallRules) -> Result<StepPlan> {
    let mut plan = StepPlan::default();
    let rules = rules.clone();

    match Backend::detect(host, rules.settings.mode()).await? {
        None => {}
        Some(Backend::Ufw) => plan.push(UfwRulesStep { rules }),
        Some(Backend::Firewalld) => {
            if rules.settings.mode() == FirewallMode::Firewalld {
                plan.push(InstallStep(PackageStep {
                    package: PACKAGE,
                    binary: "firewalld",
                    unit: None,
                }));
            }
            plan.push(StartStep {
                rules: rules.clone(),
            });
            plan.push(OpenPortsStep { rules });
        }
    }

    Ok(plan)
}

/// Returns true if smartup installed firewalld.
fn is_ours(host: &Host) -> bool {
    host.journal
        .entries()
        .iter()
        .any(|e| matches!(&e.undo, UndoRecord::Package { package } if package == PACKAGE))
}

/// The step that installs firewalld. The step masks the unit first, so that the package cannot
/// start firewalld.
struct InstallStep(PackageStep);

#[async_trait(?Send)]
impl Step for InstallStep {
    fn name(&self) -> String {
        self.0.name()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        if FirewalldStatus::of(host).await? == FirewalldStatus::Masked {
            return Err(masked_error());
        }
        self.0.check(host).await.map_err(suggest_no_firewall)
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        mask::mask_firewalld(host).await?;
        let result = self.0.apply(host).await;
        if result.is_err() && !offline::is_installed(host)? {
            // The administrator must be able to start firewalld after a manual installation.
            host.systemd.unmask_unit(UNIT).await?;
        }
        result.map_err(suggest_no_firewall)
    }
}

/// The step that allows SSH in the firewalld configuration, and then starts firewalld.
struct StartStep {
    rules: FirewallRules,
}

impl StartStep {
    /// Allows the SSH ports in the permanent configuration of a stopped firewalld.
    async fn allow_ssh(&self, host: &Host, ports: &BTreeSet<u16>) -> Result<()> {
        let (interface_zone, default_zone) = tokio::join!(
            offline::zone_of(host, self.rules.interface.as_str()),
            offline::default_zone(host)
        );
        let zones = BTreeSet::from([interface_zone?, default_zone?]);

        for zone in &zones {
            for port in ports {
                if !offline::allows_ssh(host, zone, *port).await? {
                    let rule = ssh_rule(*port);
                    // The runtime rule needs no undo, because the rule disappears when firewalld
                    // stops.
                    let change = FirewallChange::Add {
                        zone: zone.clone(),
                        rule: rule.clone(),
                        runtime: false,
                        permanent: true,
                        optional: false,
                        generation: ChangeHistory::of(host)?.generation(),
                    };
                    zone_file::record_zone_files(host, zone)?;
                    host.journal.record(change.to_record()?)?;
                    offline::change_rule(host, RuleAction::Add, &rule, zone).await?;
                }
            }
        }

        Ok(())
    }

    async fn wait_until_running(&self, host: &Host) -> Result<()> {
        let started_at = Instant::now();
        host.wait_for(&self.name(), UNIT, async || {
            let unit = host.systemd.unit_state(UNIT).await?;
            match unit.active {
                ActiveState::Active if !is_registered(host).await? => {
                    Ok(ProbeResult::still_missing("firewalld is not on D-Bus yet"))
                }
                // firewalld can still fail after systemd reports the unit as active. Only the state
                // that firewalld reports is reliable.
                ActiveState::Active => match Firewalld::connect(host)
                    .await?
                    .daemon_state()
                    .await?
                    .as_str()
                {
                    "RUNNING" => Ok(ProbeResult::Done(())),
                    "FAILED" => Err(startup_error(host, "firewalld failed to load its rules")),
                    other => Ok(ProbeResult::still_missing(other)),
                },
                ActiveState::Failed => Err(startup_error(host, "firewalld exited after startup")),
                ActiveState::Inactive if started_at.elapsed() > QUEUE_GRACE_PERIOD => {
                    Err(startup_error(host, "firewalld exited after startup"))
                }
                other => Ok(ProbeResult::still_missing(other.to_string())),
            }
        })
        .await
    }
}

fn ssh_rule(port: u16) -> FirewallRule {
    FirewallRule::Port {
        ports: PortRange::single(port),
        protocol: PortProtocol::Tcp,
    }
}

fn startup_error(machine: &Machine, message: &str) -> Error {
    let log = machine.fs.read_to_string(LOG).unwrap_or_default();
    let lines: Vec<&str> = log.lines().collect();
    let last = lines[lines.len().saturating_sub(4)..].join("\n");
    let message = if last.is_empty() {
        message.to_owned()
    } else {
        format!("{message}:\n{last}")
    };
    Error::failed(message).hint(format!(
        "check {LOG} and `journalctl -u {UNIT}`. To continue without configuring firewalld, use {}",
        mode_option(FirewallMode::None)
    ))
}

#[async_trait(?Send)]
impl Step for StartStep {
    fn name(&self) -> String {
        format!("unit {UNIT}")
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        Ok(match FirewalldStatus::of(host).await? {
            FirewalldStatus::Masked => return Err(masked_error()),
            FirewalldStatus::Absent | FirewalldStatus::Stopped | FirewalldStatus::Disabled => {
                let mut changes = vec![StateChange::new(format!("allow SSH and start {UNIT}"))];
                changes.extend(closing_ports(host, &self.rules).await?);
                StepState::Drifted(changes)
            }
            FirewalldStatus::Running => match host.systemd.active_state(UNIT).await? {
                ActiveState::Active => match Firewalld::connect(host)
                    .await?
                    .daemon_state()
                    .await?
                    .as_str()
                {
                    "RUNNING" => StepState::InSync,
                    "FAILED" => {
                        return Err(startup_error(host, "firewalld failed to load its rules"));
                    }
                    _ => StepState::waiting(format!("wait for {UNIT}"), None),
                },
                _ => StepState::waiting(format!("wait for {UNIT}"), None),
            },
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        if FirewalldStatus::of(host).await? == FirewalldStatus::Running {
            return self.wait_until_running(host).await;
        }

        let ports = ssh::ssh_ports(host).await?;
        self.allow_ssh(host, &ports).await?;

        let unit = host.systemd.unit_state(UNIT).await?;
        if !host
            .journal
            .entries()
            .iter()
            .any(|e| matches!(&e.undo, UndoRecord::Unit { unit, .. } if unit == UNIT))
        {
            let enabled = unit.is_enabled() && !is_ours(host);
            host.journal.record(UndoRecord::Unit {
                unit: UNIT.into(),
                enabled,
                active: false,
            })?;
        }
        if unit.load == LoadState::Masked {
            host.systemd.unmask_unit(UNIT).await?;
        }

        host.systemd.enable_unit(UNIT).await?;
        host.systemd.start_unit(UNIT).await?;
        self.wait_until_running(host).await?;

        // NetworkManager can assign the interface to a different zone than the configuration files
        // specify.
        let firewalld = Firewalld::connect(host).await?;
        let ssh: Vec<FirewallRule> = ports.into_iter().map(ssh_rule).collect();
        let interface = self.rules.interface.as_str();
        let states = firewalld.rule_states(&ssh, interface, &[]).await?;
        for state in states {
            add_rule(host, &firewalld, state, false).await?;
        }

        Ok(())
    }
}

/// The step that adds the required rules to firewalld, and removes the rules that are no longer
/// required.
struct OpenPortsStep {
    rules: FirewallRules,
}

#[async_trait(?Send)]
impl Step for OpenPortsStep {
    fn name(&self) -> String {
        RULES_STEP.into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let mut changes = stale::describe(host, Backend::Firewalld, &self.rules)?;

        if FirewalldStatus::of(host).await? != FirewalldStatus::Running {
            let interface = &self.rules.interface;
            changes.extend(self.rules.required_rules().iter().map(|rule| match rule {
                FirewallRule::Source { .. } => StateChange::new(format!("allow {rule}")),
                _ => StateChange::new(format!("allow {rule} on {interface}")),
            }));
            return Ok(StepState::from_changes(changes));
        }

        let subnets = node_subnets(host, &self.rules);
        let fingerprint = kernel_rules(host)
            .await
            .map(|listing| Fingerprint::of_host(host, &self.rules, &subnets, &listing));
        if fingerprint
            .as_ref()
            .is_some_and(|known| known.is_verified(host))
        {
            return Ok(StepState::from_changes(changes));
        }

        let firewalld = Firewalld::connect(host).await?;
        let (mut missing, omitted) = required_states(&firewalld, host, &self.rules).await?;
        missing.retain(RuleState::is_missing);
        if !missing.is_empty() {
            omitted.warn(&host.reporter);
        }

        for state in &missing {
            refuse_conflict(&firewalld, state).await?;
            changes.push(describe_missing(state));
        }

        if let Some(fingerprint) = fingerprint {
            if missing.is_empty() {
                fingerprint.mark_verified(host);
            }
        } else if was_flushed(host).await {
            // The first listing is not enough, because firewalld may have been starting.
            let restart = "restart firewalld (its rules are missing from the kernel)";
            changes.insert(0, StateChange::new(restart));
        }

        Ok(StepState::from_changes(changes))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let firewalld = Firewalld::connect(host).await?;

        if was_flushed(host).await {
            // After a flush, a reload of firewalld 1.3.3 fails and leaves a table that drops all
            // new connections, including SSH.
            host.systemd.restart_unit(UNIT).await?;
            host.wait_for(&self.name(), "firewalld to load its rules", async || {
                // D-Bus calls fail until the new process has registered its name.
                Ok(match firewalld.daemon_state().await {
                    Ok(state) if state == "RUNNING" && !was_flushed(host).await => {
                        ProbeResult::Done(())
                    }
                    Ok(state) => ProbeResult::still_missing(state),
                    Err(error) => ProbeResult::Missing(error.chain()),
                })
            })
            .await?;
        }

        // The removal comes first, because a stale range can contain a required port.
        stale::remove(host, Backend::Firewalld, &self.rules).await?;

        let (states, _) = required_states(&firewalld, host, &self.rules).await?;
        for state in states.into_iter().filter(RuleState::is_missing) {
            let optional = self.rules.is_optional(&state.rule);
            add_rule(host, &firewalld, state, optional).await?;
        }
        Ok(())
    }
}

fn describe_missing(state: &RuleState) -> StateChange {
    let zone = state.zone.as_deref().unwrap_or_default();
    let when = match (state.runtime, state.permanent) {
        (Some(true), _) => " (permanent configuration)",
        (_, Some(true)) => " (runtime configuration)",
        _ => "",
    };
    StateChange::new(format!("allow {} in zone {zone}{when}", state.rule))
}

/// Refuses to add a source network that is bound to another zone. A network can be in only one
/// zone, and the administrator must remove the existing binding.
async fn refuse_conflict(firewalld: &Firewalld<'_>, state: &RuleState) -> Result<()> {
    let (FirewallRule::Source { net }, Some(false), Some(zone)) =
        (&state.rule, state.runtime, &state.zone)
    else {
        return Ok(());
    };
    match firewalld.zone_of_source(net).await? {
        Some(other) if &other != zone => Err(Error::refused(format!(
            "cannot add {net} to firewalld zone {zone}: the network is already assigned to zone \
             {other}"
        ))
        .hint(format!(
            "if zone {other} does not need the network, run `firewall-cmd --zone={other} \
             --remove-source={net}` twice, with and without --permanent. Then run smartup again"
        ))),
        _ => Ok(()),
    }
}

/// Adds a rule to each firewalld configuration (runtime or permanent) that lacks the rule. Records
/// the change in the journal first.
async fn add_rule(
    host: &Host,
    firewalld: &Firewalld<'_>,
    state: RuleState,
    optional: bool,
) -> Result<()> {
    let Some(zone) = &state.zone else {
        return Ok(());
    };

    let targets: Vec<ConfigTarget> = [
        (ConfigTarget::Runtime, state.runtime),
        (ConfigTarget::Permanent, state.permanent),
    ]
    .into_iter()
    .filter_map(|(target, present)| (present == Some(false)).then_some(target))
    .collect();

    let mut additions = Vec::new();
    match state.rule {
        // firewalld merges overlapping ranges. Removing the whole range later would also close the
        // ports that were open before, possibly the SSH port. Add only the gaps.
        FirewallRule::Port { ports, protocol } if optional && ports.first != ports.last => {
            for target in targets {
                let open = firewalld.open_ports(zone, protocol, target).await?;
                for ports in subtract(ports, &open) {
                    additions.push((FirewallRule::Port { ports, protocol }, vec![target]));
                }
            }
        }
        _ if targets.is_empty() => {}
        rule => additions.push((rule, targets)),
    }

    for (rule, targets) in additions {
        let permanent = targets.contains(&ConfigTarget::Permanent);
        if permanent {
            zone_file::record_zone_files(host, zone)?;
        }
        let change = FirewallChange::Add {
            zone: zone.clone(),
            rule: rule.clone(),
            runtime: targets.contains(&ConfigTarget::Runtime),
            permanent,
            optional,
            generation: ChangeHistory::of(host)?.generation(),
        };
        host.journal.record(change.to_record()?)?;
        for target in targets {
            firewalld
                .change_rule(RuleAction::Add, &rule, zone, target)
                .await?;
        }
    }

    Ok(())
}
