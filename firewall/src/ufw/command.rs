//! Translates rules to ufw commands, and to the iptables rules that ufw creates for the commands.
//! The formats are those of ufw 0.36.1 and 0.36.2.

use std::collections::BTreeSet;

use config::FirewallMode;
use system::{Error, Result};

use crate::hints::mode_option;
use crate::{FirewallRule, FirewallRules};

/// The multicast groups of VRRP for IPv4 and IPv6 (RFC 5798, section 5.1).
const VRRP_GROUP_V4: &str = "224.0.0.18";
const VRRP_GROUP_V6: &str = "ff02::12";

/// A ufw command that adds one rule, with the iptables rule that ufw creates for the command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UfwCommand {
    /// The arguments of `ufw`, exactly as `ufw show added` prints them.
    pub line: String,
    /// True if the ufw rule is looked up in the kernel with `ip6tables` instead of `iptables`.
    pub ipv6: bool,
    /// The suffix of the name of the iptables chain that holds the ufw rule: `input` or `forward`.
    chain: &'static str,
    /// The match options of the iptables rule that ufw creates, for example `-p tcp --dport 10250`.
    matches: String,
}

impl UfwCommand {
    /// Returns the ufw commands that implement `rule` on the host that `rules` describes.
    ///
    /// A network also needs two `route` rules, because ufw drops forwarded packets by default.
    pub fn for_rule(rule: &FirewallRule, rules: &FirewallRules) -> Vec<Self> {
        let ipv6 = match rule {
            FirewallRule::Source { net } => net.addr().is_ipv6(),
            _ => rules.ipv6,
        };
        let command = |line: String, chain: &'static str, matches: String| Self {
            line,
            ipv6,
            chain,
            matches,
        };

        match rule {
            FirewallRule::Port { ports, protocol } => {
                let (ports, option) = if ports.first == ports.last {
                    (ports.first.to_string(), "--dport")
                } else {
                    let range = format!("{}:{}", ports.first, ports.last);
                    (range, "-m multiport --dports")
                };
                let matches = format!("-p {protocol} {option} {ports}");
                vec![command(
                    format!("allow {ports}/{protocol}"),
                    "input",
                    matches,
                )]
            }
            // ufw 0.36.1 (Ubuntu 22.04) rejects both `proto vrrp` and the protocol number, so the
            // rules match addresses.
            FirewallRule::Vrrp if rules.vrrp_peers.is_empty() => {
                let group = if ipv6 { VRRP_GROUP_V6 } else { VRRP_GROUP_V4 };
                vec![command(
                    format!("allow to {group}"),
                    "input",
                    format!("-d {group}"),
                )]
            }
            FirewallRule::Vrrp => rules
                .vrrp_peers
                .iter()
                .map(|peer| command(format!("allow from {peer}"), "input", format!("-s {peer}")))
                .collect(),
            FirewallRule::Source { net } => {
                let from = format!("-s {net}");
                let to = format!("-d {net}");
                vec![
                    command(format!("allow from {net}"), "input", from.clone()),
                    command(format!("route allow from {net}"), "forward", from),
                    command(format!("route allow to {net}"), "forward", to),
                ]
            }
        }
    }

    /// Returns the rule in the syntax of `iptables -C`.
    pub fn iptables_rule(&self) -> String {
        let prefix = chain_prefix(self.ipv6);
        format!("{prefix}-user-{} {} -j ACCEPT", self.chain, self.matches)
    }
}

/// Returns the name prefix of ufw's iptables chains: `ufw6` for IPv6, and `ufw` for IPv4.
pub(crate) fn chain_prefix(ipv6: bool) -> &'static str {
    if ipv6 { "ufw6" } else { "ufw" }
}

/// Returns the `ufw` arguments that delete the rule that the arguments in `line` added.
pub(crate) fn delete_line(line: &str) -> String {
    match line.strip_prefix("route ") {
        Some(rule) => format!("route delete {rule}"),
        None => format!("delete {line}"),
    }
}

/// The rules in ufw's configuration, without their comments and log options.
#[derive(Debug)]
pub(crate) struct AddedRules(BTreeSet<String>);

impl AddedRules {
    /// Parses the output of `ufw show added`, which is a heading followed by the rules or by `(None)`.
    ///
    /// # Errors
    /// Fails for any other output. smartup would otherwise replace rules of the administrator.
    pub fn parse(output: &str) -> Result<Self> {
        let rules: BTreeSet<_> = output
            .lines()
            .filter_map(|line| line.strip_prefix("ufw "))
            .map(|rule| {
                let words: Vec<&str> = rule
                    .split_whitespace()
                    .take_while(|word| *word != "comment")
                    .filter(|word| !matches!(*word, "log" | "log-all"))
                    .collect();
                words.join(" ")
            })
            .collect();

        // ufw translates the word.
        let says_none = |line: &str| line.starts_with('(') && line.ends_with(')');
        if rules.is_empty() && !output.lines().any(says_none) {
            let last = output.lines().last().unwrap_or_default();
            return Err(Error::failed(format!(
                "cannot parse the output of `ufw show added`: '{last}'"
            ))
            .hint(format!(
                "use {} to manage the rules yourself",
                mode_option(FirewallMode::None)
            )));
        }
        Ok(Self(rules))
    }

    pub fn contains(&self, line: &str) -> bool {
        self.0.contains(line)
    }

    /// Returns the rule that has another action for the same traffic as `line`. ufw would silently
    /// replace that rule.
    pub fn conflict(&self, line: &str) -> Option<String> {
        ["deny", "reject", "limit"]
            .into_iter()
            .map(|action| line.replacen("allow", action, 1))
            .find(|other| self.contains(other))
    }
}

#[cfg(test)]
mod tests {
    use config::Role;

    use super::*;
    use crate::requirements::tests::rules;

    fn describe(required: &[FirewallRule], host: &FirewallRules) -> Vec<String> {
        required
            .iter()
            .flat_map(|rule| UfwCommand::for_rule(rule, host))
            .map(|command| format!("{} = {}", command.line, command.iptables_rule()))
            .collect()
    }

    #[test]
    fn commands_of_a_server() {
        let mut server = rules(Role::Server);
        server.trusted = vec!["fd00:42::/56".parse().unwrap()];
        assert_eq!(
            describe(&server.required_rules(), &server),
            [
                "allow to 224.0.0.18 = ufw-user-input -d 224.0.0.18 -j ACCEPT",
                "allow 9443/tcp = ufw-user-input -p tcp --dport 9443 -j ACCEPT",
                "allow 2379:2380/tcp = ufw-user-input -p tcp -m multiport --dports 2379:2380 -j ACCEPT",
                "allow 10250/tcp = ufw-user-input -p tcp --dport 10250 -j ACCEPT",
                "allow 8472/udp = ufw-user-input -p udp --dport 8472 -j ACCEPT",
                "allow from fd00:42::/56 = ufw6-user-input -s fd00:42::/56 -j ACCEPT",
                "route allow from fd00:42::/56 = ufw6-user-forward -s fd00:42::/56 -j ACCEPT",
                "route allow to fd00:42::/56 = ufw6-user-forward -d fd00:42::/56 -j ACCEPT",
            ]
        );
    }

    #[test]
    fn vrrp_is_allowed_by_address() {
        let mut server = rules(Role::Server);
        server.ipv6 = true;
        assert_eq!(
            describe(&[FirewallRule::Vrrp], &server),
            ["allow to ff02::12 = ufw6-user-input -d ff02::12 -j ACCEPT"]
        );

        server.vrrp_peers = vec!["fd00::2".parse().unwrap(), "fd00::3".parse().unwrap()];
        assert_eq!(
            describe(&[FirewallRule::Vrrp], &server),
            [
                "allow from fd00::2 = ufw6-user-input -s fd00::2 -j ACCEPT",
                "allow from fd00::3 = ufw6-user-input -s fd00::3 -j ACCEPT",
            ]
        );
    }

    #[test]
    fn delete_follows_route() {
        assert_eq!(delete_line("allow 9443/tcp"), "delete allow 9443/tcp");
        assert_eq!(
            delete_line("route allow to 10.42.0.0/16"),
            "route delete allow to 10.42.0.0/16"
        );
    }

    #[test]
    fn added_rules_ignore_comments_and_logging() {
        let added = AddedRules::parse(
            "Added user rules (see 'ufw status' for running firewall):\n\
             ufw limit 22/tcp\n\
             ufw allow 9443/tcp comment 'the API'\n\
             ufw allow log 10250/tcp\n\
             ufw route deny to 10.42.0.0/16\n",
        )
        .unwrap();
        assert!(added.contains("allow 9443/tcp") && added.contains("allow 10250/tcp"));
        assert!(!added.contains("allow 22/tcp") && !added.contains("allow 443/tcp"));
        assert_eq!(added.conflict("allow 9443/tcp"), None);
        assert_eq!(
            added.conflict("allow 22/tcp").as_deref(),
            Some("limit 22/tcp")
        );
        assert!(added.conflict("route allow to 10.42.0.0/16").is_some());
        assert!(
            AddedRules::parse("Added user rules:\n(None)\n")
                .unwrap()
                .0
                .is_empty()
        );
    }

    #[test]
    fn unrecognized_output_is_not_an_empty_list_of_rules() {
        for output in ["", "Added user rules:\n1: limit 22/tcp\n"] {
            assert!(AddedRules::parse(output).is_err(), "{output}");
        }
    }
}
