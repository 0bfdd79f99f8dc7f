//! firewalld's configuration while it does not run.

use std::time::Duration;

use engine::{CommandOutput, Error, Result, run_command};

use crate::FirewallRule;
use crate::backend::suggest_no_firewall;
use crate::binaries::find_binary;
use crate::firewalld::RuleAction;

/// Works on firewalld's files while it does not run; its D-Bus interface is not there then.
const BINARY: &str = "firewall-offline-cmd";
const LIMIT: Duration = Duration::from_secs(30);

/// True if firewalld is installed.
pub(crate) fn is_installed() -> bool {
    find_binary("firewalld").is_some()
}

async fn run_offline(args: &[String]) -> Result<CommandOutput> {
    run_command(BINARY, args, LIMIT).await
}

fn read_answer(args: &[String], out: &CommandOutput) -> Result<String> {
    if out.success() {
        Ok(out.stdout.trim().to_owned())
    } else {
        let what = format!(
            "`{BINARY} {}` failed: {}",
            args.join(" "),
            out.last_lines(3)
        );
        Err(suggest_no_firewall(
            Error::failed(what).hint("fix the firewalld configuration"),
        ))
    }
}

/// The zone that an interface will be in: the one that names it, or the default one.
pub(crate) async fn zone_of(interface: &str) -> Result<String> {
    let out = run_offline(&[format!("--get-zone-of-interface={interface}")]).await?;
    // says "no zone" and fails where none names it
    if out.success() && !out.stdout.trim().is_empty() {
        return Ok(out.stdout.trim().to_owned());
    }
    default_zone().await
}

/// The zone of all that no zone names.
pub(crate) async fn default_zone() -> Result<String> {
    let args = ["--get-default-zone".to_owned()];
    read_answer(&args, &run_offline(&args).await?)
}

/// True if ssh's port is let in, by itself or as the service of that name.
pub(crate) async fn lets_ssh_in(zone: &str, port: u16) -> Result<bool> {
    let zone = format!("--zone={zone}");
    if port == 22
        && run_offline(&[zone.clone(), "--query-service=ssh".into()])
            .await?
            .success()
    {
        return Ok(true);
    }
    Ok(run_offline(&[zone, format!("--query-port={port}/tcp")])
        .await?
        .success())
}

/// True if a rule is there, to the letter.
pub(crate) async fn has_rule(rule: &FirewallRule, zone: &str) -> Result<bool> {
    Ok(
        run_offline(&[format!("--zone={zone}"), rule_option("query", rule)])
            .await?
            .success(),
    )
}

/// Adds or removes a rule.
pub(crate) async fn change_rule(what: RuleAction, rule: &FirewallRule, zone: &str) -> Result<()> {
    let verb = match what {
        RuleAction::Add => "add",
        RuleAction::Remove => "remove",
    };
    let args = [format!("--zone={zone}"), rule_option(verb, rule)];
    read_answer(&args, &run_offline(&args).await?).map(|_| ())
}

fn rule_option(verb: &str, rule: &FirewallRule) -> String {
    match rule {
        FirewallRule::Port { ports, protocol } => format!("--{verb}-port={ports}/{protocol}"),
        FirewallRule::Vrrp => format!("--{verb}-rich-rule={}", FirewallRule::VRRP),
        FirewallRule::Source { net } => format!("--{verb}-source={net}"),
    }
}
