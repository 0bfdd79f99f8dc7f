//! Reads and changes the configuration of firewalld while firewalld is stopped.

use std::time::Duration;

use system::{CommandOutput, Error, Machine, Result};

use crate::FirewallRule;
use crate::binaries::find_binary;
use crate::firewalld::RuleAction;
use crate::hints::suggest_no_firewall;

/// The tool that edits the configuration files of a stopped firewalld, whose D-Bus interface is
/// unavailable.
const BINARY: &str = "firewall-offline-cmd";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn is_installed(machine: &Machine) -> Result<bool> {
    Ok(find_binary(machine, "firewalld")?.is_some())
}

async fn run_offline(machine: &Machine, args: &[String]) -> Result<CommandOutput> {
    machine.run(BINARY, args, COMMAND_TIMEOUT).await
}

fn checked_stdout(args: &[String], out: &CommandOutput) -> Result<String> {
    if out.success() {
        Ok(out.stdout.trim().to_owned())
    } else {
        let message = format!(
            "`{BINARY} {}` failed: {}",
            args.join(" "),
            out.last_lines(3)
        );
        Err(suggest_no_firewall(
            Error::failed(message).hint("fix the firewalld configuration"),
        ))
    }
}

/// Returns the zone that an interface is bound to, or the default zone if the interface is unbound.
pub(crate) async fn zone_of(machine: &Machine, interface: &str) -> Result<String> {
    let out = run_offline(machine, &[format!("--get-zone-of-interface={interface}")]).await?;
    // The command prints "no zone" and fails if the interface is unbound.
    if out.success() && !out.stdout.trim().is_empty() {
        return Ok(out.stdout.trim().to_owned());
    }
    default_zone(machine).await
}

/// Returns the default firewalld zone, which applies to traffic that no other zone matches.
pub(crate) async fn default_zone(machine: &Machine) -> Result<String> {
    let args = ["--get-default-zone".to_owned()];
    checked_stdout(&args, &run_offline(machine, &args).await?)
}

/// Returns true if `zone` allows the SSH port, either directly or through the service `ssh` for
/// port 22.
pub(crate) async fn allows_ssh(machine: &Machine, zone: &str, port: u16) -> Result<bool> {
    let zone = format!("--zone={zone}");
    if port == 22
        && run_offline(machine, &[zone.clone(), "--query-service=ssh".into()])
            .await?
            .success()
    {
        return Ok(true);
    }
    Ok(
        run_offline(machine, &[zone, format!("--query-port={port}/tcp")])
            .await?
            .success(),
    )
}

/// Returns true if the permanent configuration of `zone` has exactly this rule.
pub(crate) async fn has_rule(machine: &Machine, rule: &FirewallRule, zone: &str) -> Result<bool> {
    Ok(run_offline(
        machine,
        &[format!("--zone={zone}"), rule_option("query", rule)],
    )
    .await?
    .success())
}

/// Adds or removes a rule in the permanent configuration of `zone`.
pub(crate) async fn change_rule(
    machine: &Machine,
    action: RuleAction,
    rule: &FirewallRule,
    zone: &str,
) -> Result<()> {
    let verb = match action {
        RuleAction::Add => "add",
        RuleAction::Remove => "remove",
    };
    let args = [format!("--zone={zone}"), rule_option(verb, rule)];
    checked_stdout(&args, &run_offline(machine, &args).await?).map(|_| ())
}

fn rule_option(verb: &str, rule: &FirewallRule) -> String {
    match rule {
        FirewallRule::Port { ports, protocol } => format!("--{verb}-port={ports}/{protocol}"),
        FirewallRule::Vrrp => format!("--{verb}-rich-rule={}", FirewallRule::VRRP),
        FirewallRule::Source { net } => format!("--{verb}-source={net}"),
    }
}
