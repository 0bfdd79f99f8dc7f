//! Adds rules to an active ufw. smartup never installs or enables ufw.
//!
//! ufw exits with 0 while its rules are not loaded, and after deleting a nonexistent rule. Every
//! result is therefore read back from ufw's configuration and from the kernel.

pub(crate) mod command;

use std::time::Duration;

use config::FirewallMode;
use system::{CommandOutput, Error, Host, Machine, Result, UnitState};

use crate::binaries::{command_error, find_binary};
use crate::hints::mode_option;
use crate::restrictions::{OmittedRules, of_ufw_rules};
use crate::ufw::command::{AddedRules, UfwCommand, chain_prefix, delete_line};
use crate::{FirewallRule, FirewallRules, RuleState};

const UNIT: &str = "ufw.service";
const CONFIG: &str = "/etc/ufw/ufw.conf";
const DEFAULTS: &str = "/etc/default/ufw";
/// The files in which ufw stores the added rules for IPv4 and IPv6.
const RULE_FILES: [&str; 2] = ["/etc/ufw/user.rules", "/etc/ufw/user6.rules"];
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns true if ufw is installed and enabled, even if its rules were flushed from the kernel.
///
/// `systemctl disable --now ufw` leaves `ENABLED=yes` in the config. Such a ufw is not active,
/// because a reload would turn the firewall back on and could block SSH.
///
/// # Errors
/// Fails if systemd does not respond.
pub(crate) async fn is_active(host: &Host) -> Result<bool> {
    if !is_enabled_in_file(host, CONFIG, "ENABLED")? || find_binary(host, "ufw")?.is_none() {
        return Ok(false);
    }
    let unit = host.systemd.unit_state(UNIT).await?;
    // `ufw enable` loads the rules without starting the unit.
    Ok(!is_turned_off(&unit) || matches!(is_loaded(host, false).await, Ok(true)))
}

/// Returns true if the ufw unit exists, is stopped, and does not start at the next boot.
fn is_turned_off(unit: &UnitState) -> bool {
    unit.exists() && !unit.is_enabled() && !unit.is_running()
}

fn is_enabled_in_file(machine: &Machine, path: &str, key: &str) -> Result<bool> {
    Ok(machine
        .fs
        .read_text(path)?
        .is_some_and(|text| is_yes(&text, key)))
}

/// Returns true if the last assignment of `key` in a shell-style file of ufw is `yes`.
pub(crate) fn is_yes(text: &str, key: &str) -> bool {
    text.lines()
        .rev()
        .find_map(|line| line.trim().strip_prefix(key)?.strip_prefix('='))
        .is_some_and(|value| value.trim_matches(['"', '\'']).eq_ignore_ascii_case("yes"))
}

/// Refuses a cluster with IPv6 if ufw has `IPV6=no`, because ufw then drops all IPv6 traffic.
pub(crate) fn check_ipv6(machine: &Machine, rules: &FirewallRules) -> Result<()> {
    let uses_ipv6 = rules.ipv6 || rules.trusted.iter().any(|net| net.addr().is_ipv6());
    if !uses_ipv6 || is_enabled_in_file(machine, DEFAULTS, "IPV6")? {
        return Ok(());
    }
    Err(
        Error::refused("the cluster uses IPv6, but ufw drops all IPv6 traffic").hint(format!(
            "set `IPV6=yes` in {DEFAULTS}, then run `ufw reload`"
        )),
    )
}

pub(crate) async fn run_ufw(machine: &Machine, line: &str) -> Result<String> {
    let binary = find_binary(machine, "ufw")?.unwrap_or_else(|| "ufw".to_owned());
    let args: Vec<&str> = line.split(' ').collect();
    let output = machine.run(&binary, &args, TIMEOUT).await?;
    if output.success() {
        return Ok(output.stdout);
    }
    Err(command_error("ufw", &args, &output).hint("check `ufw status verbose`"))
}

async fn added_rules(machine: &Machine) -> Result<AddedRules> {
    AddedRules::parse(&run_ufw(machine, "show added").await?)
}

fn iptables_name(ipv6: bool) -> &'static str {
    if ipv6 { "ip6tables" } else { "iptables" }
}

async fn run_iptables(machine: &Machine, ipv6: bool, args: &[&str]) -> Result<CommandOutput> {
    let name = iptables_name(ipv6);
    let binary = find_binary(machine, name)?.unwrap_or_else(|| name.to_owned());
    machine.run(&binary, args, TIMEOUT).await
}

/// Returns true if the kernel has the iptables rule `rule`, which starts with the name of a chain.
async fn is_in_kernel(machine: &Machine, ipv6: bool, rule: &str) -> Result<bool> {
    let args: Vec<&str> = ["-w", "-C"].into_iter().chain(rule.split(' ')).collect();
    let output = run_iptables(machine, ipv6, &args).await?;
    match output.code {
        Some(0) => Ok(true),
        // The exit code is 2 if the target of the rule is a missing chain.
        Some(1 | 2) => Ok(false),
        _ => Err(command_error(iptables_name(ipv6), &args, &output)),
    }
}

/// Returns true if the chain INPUT jumps to ufw's chains.
async fn is_attached(machine: &Machine, ipv6: bool) -> Result<bool> {
    let jump = format!("INPUT -j {}-before-input", chain_prefix(ipv6));
    is_in_kernel(machine, ipv6, &jump).await
}

/// Returns true if incoming packets reach the rules that were added to ufw.
async fn is_loaded(machine: &Machine, ipv6: bool) -> Result<bool> {
    let prefix = chain_prefix(ipv6);
    let jump = format!("{prefix}-before-input -j {prefix}-user-input");
    Ok(is_attached(machine, ipv6).await? && is_in_kernel(machine, ipv6, &jump).await?)
}

/// Refuses a reload after `iptables -F`. While its empty chains exist, ufw restores the policy
/// DROP but not the jumps to the chains, which would also block SSH.
pub(crate) async fn check_reload_is_safe(machine: &Machine) -> Result<()> {
    for ipv6 in [false, true] {
        let chain = format!("{}-before-input", chain_prefix(ipv6));
        let listing = run_iptables(machine, ipv6, &["-w", "-S", &chain]).await?;
        if listing.success() && !is_attached(machine, ipv6).await? {
            let message = format!(
                "cannot reload ufw: the {} chain INPUT was flushed, so a reload would block all \
                 incoming traffic",
                iptables_name(ipv6)
            );
            return Err(Error::refused(message)
                .hint("reboot the host, or run `/lib/ufw/ufw-init flush-all && ufw reload`"));
        }
    }
    Ok(())
}

/// A ufw command for a required firewall rule, and whether the command's rule is in the kernel and
/// in ufw's configuration.
pub(crate) struct CommandState {
    pub rule: FirewallRule,
    pub command: UfwCommand,
    runtime: bool,
    permanent: bool,
}

/// The state of ufw on a host: the configured rules, and the state of each required ufw command.
pub(crate) struct UfwState {
    /// True if incoming packets reach ufw's rules in the kernel. False if ufw's chains were
    /// flushed.
    loaded: bool,
    added: AddedRules,
    commands: Vec<CommandState>,
    pub omitted: OmittedRules,
}

impl UfwState {
    pub(crate) async fn read(machine: &Machine, rules: &FirewallRules) -> Result<Self> {
        let added = added_rules(machine).await?;
        let loaded = is_loaded(machine, rules.ipv6).await?;
        let mut commands = Vec::new();
        for rule in rules.required_rules() {
            for command in UfwCommand::for_rule(&rule, rules) {
                commands.push(CommandState {
                    rule: rule.clone(),
                    runtime: loaded
                        && is_in_kernel(machine, command.ipv6, &command.iptables_rule()).await?,
                    permanent: added.contains(&command.line),
                    command,
                });
            }
        }

        let mut restrictions = Vec::new();
        for path in RULE_FILES {
            restrictions.extend(of_ufw_rules(
                &machine.fs.read_text(path)?.unwrap_or_default(),
            ));
        }
        let mut missing = rules.implicit_public_rules();
        missing.retain(|rule| commands.iter().any(|c| c.rule == *rule && !c.permanent));
        let omitted = OmittedRules::select(missing, &restrictions);
        commands.retain(|c| !omitted.contains(&c.rule));

        Ok(Self {
            loaded,
            added,
            commands,
            omitted,
        })
    }

    /// Returns true if the kernel lacks a part of ufw's configuration.
    pub(crate) fn needs_reload(&self) -> bool {
        !self.loaded || self.commands.iter().any(|c| c.permanent && !c.runtime)
    }

    /// Returns the commands that ufw's configuration lacks.
    ///
    /// # Errors
    /// Refuses if a command would replace a rule of the administrator.
    pub(crate) fn missing(&self) -> Result<Vec<&CommandState>> {
        let missing: Vec<_> = self.commands.iter().filter(|c| !c.permanent).collect();
        for state in &missing {
            if let Some(other) = self.added.conflict(&state.command.line) {
                let message = format!(
                    "cannot allow {}: ufw has the conflicting rule `{other}`",
                    state.rule
                );
                return Err(Error::refused(message).hint(format!(
                    "run `ufw {}`, or use {} to manage the rules yourself",
                    delete_line(&other),
                    mode_option(FirewallMode::None)
                )));
            }
        }
        Ok(missing)
    }
}

/// Returns the state of each required firewall rule in ufw. A rule is present if all its ufw
/// commands are present.
pub(crate) async fn rule_states(
    machine: &Machine,
    rules: &FirewallRules,
) -> Result<Vec<RuleState>> {
    let UfwState {
        commands, omitted, ..
    } = UfwState::read(machine, rules).await?;
    let mut required = rules.required_rules();
    required.retain(|rule| !omitted.contains(rule));

    let states = required.into_iter().map(|rule| {
        let own: Vec<_> = commands.iter().filter(|c| c.rule == rule).collect();
        RuleState {
            zone: None,
            runtime: Some(own.iter().all(|c| c.runtime)),
            permanent: Some(own.iter().all(|c| c.permanent)),
            rule,
        }
    });
    Ok(states.collect())
}

/// Deletes the rule that the command `line` added. Returns false if ufw has no such rule.
pub(crate) async fn delete_rule(machine: &Machine, line: &str) -> Result<bool> {
    if find_binary(machine, "ufw")?.is_none() || !added_rules(machine).await?.contains(line) {
        return Ok(false);
    }
    // After a flush, ufw saves the deletion for one address family, fails to update the kernel,
    // and exits. The second attempt deletes the rule for the other family.
    let mut deletion = Ok(());
    for _ in 0..2 {
        deletion = run_ufw(machine, &delete_line(line)).await.map(drop);
        if !added_rules(machine).await?.contains(line) {
            return Ok(true);
        }
    }
    deletion?;
    Err(
        Error::failed(format!("ufw did not delete the rule `{line}`"))
            .hint("find the rule with `ufw show added`, and delete the rule with `ufw delete`"),
    )
}

#[cfg(test)]
mod tests {
    use config::Role;
    use system::ErrorKind;

    use super::*;
    use crate::requirements::tests::{port, rules};

    fn state(added: &str, loaded: bool, runtime: bool) -> UfwState {
        let (added, rule) = (AddedRules::parse(added).unwrap(), port("9443/tcp"));
        let command = UfwCommand::for_rule(&rule, &rules(Role::Server)).remove(0);
        UfwState {
            loaded,
            commands: vec![CommandState {
                rule,
                runtime,
                permanent: added.contains(&command.line),
                command,
            }],
            omitted: OmittedRules::default(),
            added,
        }
    }

    #[test]
    fn settings() {
        let is_enabled = |text: &str| is_yes(text, "ENABLED");
        assert!(is_enabled("# comment\nENABLED=yes\nLOGLEVEL=low\n"));
        assert!(is_enabled("ENABLED=no\nENABLED=\"YES\"\n"));
        assert!(!is_enabled("ENABLED=no\n") && !is_enabled("#ENABLED=yes\n") && !is_enabled(""));
    }

    #[test]
    fn a_disabled_and_stopped_unit_turns_ufw_off() {
        let is_off = |load: &str, file: &str, active: &str| {
            is_turned_off(&UnitState {
                load: load.parse().unwrap(),
                active: active.parse().unwrap(),
                sub: String::new(),
                file: file.parse().unwrap_or(system::UnitFileState::NotEnabled),
                fragment: None,
                stale: false,
                drop_ins: Vec::new(),
                restarts: 0,
                pid: 0,
            })
        };
        assert!(is_off("loaded", "disabled", "inactive"));
        assert!(is_off("masked", "masked", "inactive"));
        assert!(!is_off("loaded", "enabled", "inactive"));
        assert!(!is_off("loaded", "disabled", "active"));
        assert!(!is_off("not-found", "", "inactive"));
    }

    #[test]
    fn only_a_flush_requires_a_reload() {
        assert!(!state("ufw allow 9443/tcp", true, true).needs_reload());
        assert!(!state("(None)", true, false).needs_reload());
        assert!(state("ufw allow 9443/tcp", true, false).needs_reload());
        assert!(state("(None)", false, false).needs_reload());
    }

    #[test]
    fn a_rule_of_the_administrator_is_not_replaced() {
        let missing = |added: &str| state(added, true, false).missing().map(|all| all.len());
        assert_eq!(missing("ufw allow 9443/tcp").unwrap(), 0);
        assert_eq!(missing("ufw deny 9443/udp").unwrap(), 1);
        assert_eq!(
            missing("ufw deny 9443/tcp").unwrap_err().kind,
            ErrorKind::Refused
        );
    }
}
