//! The steps that install and start firewalld, and open the ports.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use engine::{
    Error, Host, HostOption, PackageStep, ProbeResult, Result, StateChange, Step, StepPlan,
    StepState, UndoRecord, UnitState,
};

use crate::change::FirewallChange;
use crate::firewalld::{ConfigTarget, Firewalld, RuleAction, UNIT};
use crate::state::{RuleState, required_states};
use crate::{FirewallRule, FirewallRules, PortProtocol, PortRange, mask, offline, ssh, zone_file};

const PACKAGE: &str = "firewalld";
/// File where firewalld writes why it does not work; its unit keeps that out of the journal.
const LOG: &str = "/var/log/firewalld";

/// systemd takes a unit for inactive until its start has come to the front of the queue.
const QUEUED: Duration = Duration::from_secs(5);

/// The steps that install firewalld where it is missing, start it with ssh let in, and let in what
/// the role needs.
///
/// A firewalld that the administrator disabled blocks nothing: it is left alone, and so are its
/// rules. No reload anywhere: it would wipe what k3s added by itself.
pub fn plan(rules: &FirewallRules) -> StepPlan {
    let mut plan = StepPlan::default();
    plan.push(InstallStep(PackageStep {
        package: PACKAGE,
        program: "firewalld",
        unit: None,
    }));
    plan.push(StartStep {
        rules: rules.clone(),
    });
    plan.push(OpenPortsStep {
        rules: rules.clone(),
    });
    plan
}

/// Situation of firewalld on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FirewallSituation {
    /// firewalld will be installed.
    Absent,
    /// firewalld runs, or is on its way.
    Runs,
    /// firewalld is enabled, or smartup installed it: it will be started.
    WillStart,
    /// The administrator does not want it.
    LeftAlone,
}

pub(crate) async fn examine_firewall(host: &Host) -> Result<FirewallSituation> {
    // the usual case, and several steps ask
    if host.systemd.is_running(UNIT).await? {
        return Ok(FirewallSituation::Runs);
    }
    Ok(judge_unit(host, &host.systemd.unit_state(UNIT).await?))
}

/// True if firewalld is there and its administrator does not want it: no rules are added then.
///
/// # Errors
/// When systemd does not answer.
pub async fn is_left_alone(host: &Host) -> Result<bool> {
    Ok(examine_firewall(host).await? == FirewallSituation::LeftAlone)
}

fn judge_unit(host: &Host, unit: &UnitState) -> FirewallSituation {
    let ours = is_ours(host);
    if unit.is_running() {
        FirewallSituation::Runs
    } else if !offline::is_installed() {
        FirewallSituation::Absent
    } else if (unit.load == "masked" && !mask::is_ours(host)) || !(ours || unit.is_enabled()) {
        FirewallSituation::LeftAlone
    } else {
        FirewallSituation::WillStart
    }
}

/// True if smartup installed firewalld.
fn is_ours(host: &Host) -> bool {
    host.journal
        .entries()
        .iter()
        .any(|e| matches!(&e.undo, UndoRecord::Package { package } if package == PACKAGE))
}

/// The package, which must not start by itself.
struct InstallStep(PackageStep);

#[async_trait(?Send)]
impl Step for InstallStep {
    fn name(&self) -> String {
        self.0.name()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        self.0.check(host).await.map_err(suggest_no_firewall)
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        mask::mask_firewalld(host).await?;
        let done = self.0.apply(host).await;
        if done.is_err() && !offline::is_installed() {
            // whoever installs it by hand must be able to start it
            host.systemd.unmask_unit(UNIT).await?;
        }
        done.map_err(suggest_no_firewall)
    }
}

/// Adds the alternative to the hint of an error that prevents the use of firewalld.
pub(crate) fn suggest_no_firewall(error: Error) -> Error {
    let alternative = format!(
        "use {} to continue without firewalld",
        HostOption::NoFirewall
    );
    let hint = match &error.hint {
        Some(hint) => format!("{hint}; alternatively, {alternative}"),
        None => alternative,
    };
    error.hint(hint)
}

/// firewalld runs, with ssh let in from its first moment on.
struct StartStep {
    rules: FirewallRules,
}

impl StartStep {
    /// Lets ssh in in firewalld's files, while it does not run.
    async fn let_ssh_in(&self, host: &Host, ports: &BTreeSet<u16>) -> Result<()> {
        let (own, other) = tokio::join!(
            offline::zone_of(self.rules.interface.as_str()),
            offline::default_zone()
        );
        let zones = BTreeSet::from([own?, other?]);
        for zone in &zones {
            for port in ports {
                if !offline::lets_ssh_in(zone, *port).await? {
                    let rule = ssh_rule(*port);
                    // not in the runtime: there it goes with firewalld itself
                    let did = FirewallChange::Add {
                        zone: zone.clone(),
                        rule: rule.clone(),
                        runtime: false,
                        permanent: true,
                    };
                    zone_file::record_zone_files(host, zone)?;
                    host.journal.record(did.to_record()?)?;
                    offline::change_rule(RuleAction::Add, &rule, zone).await?;
                }
            }
        }
        Ok(())
    }

    async fn wait_until_running(&self, host: &Host) -> Result<()> {
        let began = Instant::now();
        host.wait_for(&self.name(), UNIT, async || {
            let unit = host.systemd.unit_state(UNIT).await?;
            match unit.active.as_str() {
                // systemctl says that it started, and then it dies: only its own word counts
                "active" => match Firewalld::connect(host)
                    .await?
                    .daemon_state()
                    .await?
                    .as_str()
                {
                    "RUNNING" => Ok(ProbeResult::Done(())),
                    "FAILED" => Err(broken_error("firewalld failed to load its rules")),
                    other => Ok(ProbeResult::still_missing(other)),
                },
                "failed" => Err(broken_error("firewalld exited after startup")),
                "inactive" if began.elapsed() > QUEUED => {
                    Err(broken_error("firewalld exited after startup"))
                }
                other => Ok(ProbeResult::still_missing(other)),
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

fn broken_error(what: &str) -> Error {
    let log = std::fs::read_to_string(LOG).unwrap_or_default();
    let lines: Vec<&str> = log.lines().collect();
    let last = lines[lines.len().saturating_sub(4)..].join("\n");
    let what = if last.is_empty() {
        what.to_owned()
    } else {
        format!("{what}:\n{last}")
    };
    suggest_no_firewall(Error::failed(what).hint(format!("check {LOG} and `journalctl -u {UNIT}`")))
}

#[async_trait(?Send)]
impl Step for StartStep {
    fn name(&self) -> String {
        format!("unit {UNIT}")
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        Ok(match examine_firewall(host).await? {
            FirewallSituation::LeftAlone => StepState::InSync,
            FirewallSituation::Absent | FirewallSituation::WillStart => {
                StepState::drifted(format!("allow SSH and start {UNIT}"))
            }
            FirewallSituation::Runs => match host.systemd.active_state(UNIT).await?.as_str() {
                "active" => match Firewalld::connect(host)
                    .await?
                    .daemon_state()
                    .await?
                    .as_str()
                {
                    "RUNNING" => StepState::InSync,
                    "FAILED" => {
                        return Err(broken_error("firewalld failed to load its rules"));
                    }
                    _ => StepState::drifted(format!("wait for {UNIT}")),
                },
                _ => StepState::drifted(format!("wait for {UNIT}")),
            },
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        if examine_firewall(host).await? == FirewallSituation::Runs {
            return self.wait_until_running(host).await;
        }
        let ports = ssh::ssh_ports().await;
        self.let_ssh_in(host, &ports).await?;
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
        if unit.load == "masked" {
            host.systemd.unmask_unit(UNIT).await?;
        }
        host.systemd.enable_unit(UNIT).await?;
        host.systemd.start_unit(UNIT).await?;
        self.wait_until_running(host).await?;
        // the zone may be another one than its files say: NetworkManager has a word in it
        let firewalld = Firewalld::connect(host).await?;
        let ssh: Vec<FirewallRule> = ports.into_iter().map(ssh_rule).collect();
        let interface = self.rules.interface.as_str();
        let states = firewalld.rule_states(&ssh, interface, &[]).await?;
        add_rules(host, &firewalld, states).await
    }
}

/// Step that lets in what the role needs.
struct OpenPortsStep {
    rules: FirewallRules,
}

#[async_trait(?Send)]
impl Step for OpenPortsStep {
    fn name(&self) -> String {
        "firewall rules".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        match examine_firewall(host).await? {
            FirewallSituation::LeftAlone => Ok(StepState::InSync),
            FirewallSituation::Absent | FirewallSituation::WillStart => {
                let interface = &self.rules.interface;
                let each = self
                    .rules
                    .required_rules()
                    .into_iter()
                    .map(|rule| match rule {
                        FirewallRule::Source { .. } => StateChange::new(format!("allow {rule}")),
                        _ => StateChange::new(format!("allow {rule} on {interface}")),
                    });
                Ok(StepState::from_changes(each.collect()))
            }
            FirewallSituation::Runs => {
                let firewalld = Firewalld::connect(host).await?;
                let missing = missing_rules(&firewalld, host, &self.rules).await?;
                for state in &missing {
                    refuse_conflict(&firewalld, state).await?;
                }
                Ok(StepState::from_changes(
                    missing.iter().map(describe_missing).collect(),
                ))
            }
        }
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let firewalld = Firewalld::connect(host).await?;
        let missing = missing_rules(&firewalld, host, &self.rules).await?;
        add_rules(host, &firewalld, missing).await
    }
}

async fn missing_rules(
    firewalld: &Firewalld<'_>,
    host: &Host,
    rules: &FirewallRules,
) -> Result<Vec<RuleState>> {
    let mut states = required_states(firewalld, host, rules).await?;
    states.retain(RuleState::is_missing);
    Ok(states)
}

pub(crate) fn describe_missing(state: &RuleState) -> StateChange {
    let zone = state.zone.as_deref().unwrap_or_default();
    let when = match (state.runtime, state.permanent) {
        (Some(true), _) => " (permanent configuration)",
        (_, Some(true)) => " (runtime configuration)",
        _ => "",
    };
    StateChange::new(format!("allow {} in zone {zone}{when}", state.rule))
}

/// A network can be in one zone only; another one's must be taken out by whoever put it there.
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

/// Adds what is missing where it is missing, each written to the journal first.
pub(crate) async fn add_rules(
    host: &Host,
    firewalld: &Firewalld<'_>,
    missing: Vec<RuleState>,
) -> Result<()> {
    for state in missing.into_iter().filter(RuleState::is_missing) {
        let RuleState {
            zone: Some(zone),
            rule,
            runtime,
            permanent,
        } = state
        else {
            continue;
        };
        let (runtime, permanent) = (runtime == Some(false), permanent == Some(false));
        if permanent {
            zone_file::record_zone_files(host, &zone)?;
        }
        host.journal.record(
            FirewallChange::Add {
                zone: zone.clone(),
                rule: rule.clone(),
                runtime,
                permanent,
            }
            .to_record()?,
        )?;
        if runtime {
            firewalld
                .change_rule(RuleAction::Add, &rule, &zone, ConfigTarget::Runtime)
                .await?;
        }
        if permanent {
            firewalld
                .change_rule(RuleAction::Add, &rule, &zone, ConfigTarget::Permanent)
                .await?;
        }
    }
    Ok(())
}
