//! The preflight check `firewall`.

use std::collections::BTreeSet;

use config::{
    AllowedFrom, FirewallMode, HEALTH_PORT, PortProtocol, PortRange, PreflightCheck, Role,
};
use system::{Error, Host, OptionSyntax, PreflightFinding, Result};

use crate::backend::{FirewalldStatus, masked_error};
use crate::hints::mode_option;
use crate::{FirewallRules, other_firewalls, ssh, ufw};

const CHECK: PreflightCheck = PreflightCheck::Firewall;

/// Checks that the firewall mode fits the firewalls of this host. Returns one finding.
///
/// The check fails if the mode `firewalld` would add firewalld to another firewall, if ufw cannot
/// filter an address family of the cluster, or if `firewall.allow` would restrict SSH, the API or
/// the health endpoint to nodes. The check warns about a firewall that smartup does not configure.
pub async fn preflight(host: &Host, rules: &FirewallRules) -> Vec<PreflightFinding> {
    let finding = examine(host, rules).await;
    vec![finding.unwrap_or_else(|error| PreflightFinding::fail(CHECK, &error))]
}

async fn examine(host: &Host, rules: &FirewallRules) -> Result<PreflightFinding> {
    let allowed = &rules.settings.allow;
    if allowed.iter().any(|entry| entry.from == AllowedFrom::Nodes) {
        check_public_ports(rules, &ssh::ssh_ports(host).await?)?;
    }

    let firewalld = FirewalldStatus::of(host).await?;
    let ufw = ufw::is_active(host).await?;
    if rules.settings.mode() == FirewallMode::Firewalld && firewalld != FirewalldStatus::Running {
        // The step that starts firewalld would refuse only after other steps have changed the host.
        ssh::ssh_ports(host).await?;
    }
    let mut others = Vec::new();
    // The rules of firewalld and ufw would look like the administrator's own rules.
    if firewalld != FirewalldStatus::Running {
        if !ufw {
            others = other_firewalls::active_firewalls(host).await;
        } else if rules.settings.mode() == FirewallMode::Auto {
            ufw::check_ipv6(host, rules)?;
        }
    }

    let detected = HostFirewalls {
        firewalld,
        ufw,
        others,
        syntax: host.syntax,
    };
    detected.check(rules)
}

/// Fails with `Refused` if `firewall.allow` would restrict the port of SSH, the Kubernetes API or
/// the health endpoint to cluster nodes.
fn check_public_ports(rules: &FirewallRules, ssh_ports: &BTreeSet<u16>) -> Result<()> {
    let ssh = ssh_ports.iter().map(|port| ("SSH", *port));
    let api = (rules.role == Role::Server).then_some(("API", rules.port.get()));
    let health = rules.health.then_some(("health endpoint", HEALTH_PORT));
    let restricted = rules.node_only_ports();

    for (purpose, port) in ssh.chain(api).chain(health) {
        if restricted.iter().any(|spec| {
            spec.protocol == PortProtocol::Tcp && spec.ports.covers(PortRange::single(port))
        }) {
            return Err(Error::refused(format!(
                "`firewall.allow` would restrict the {purpose} port {port}/tcp to cluster nodes"
            ))
            .hint(format!(
                "in cluster.yaml, remove the port from `firewall.allow`, or add the entry \
                 `{{port: {port}/tcp, from: anywhere}}`"
            )));
        }
    }
    Ok(())
}

/// The firewalls that the preflight check detected on a host: firewalld, ufw and other rule sets.
struct HostFirewalls {
    syntax: OptionSyntax,
    firewalld: FirewalldStatus,
    ufw: bool,
    /// A description of each nftables or iptables rule set, other than firewalld and ufw, that
    /// filters incoming traffic.
    others: Vec<String>,
}

impl HostFirewalls {
    fn check(&self, rules: &FirewallRules) -> Result<PreflightFinding> {
        match rules.settings.mode() {
            FirewallMode::Auto => Ok(self.check_auto(rules)),
            FirewallMode::Firewalld => self.check_firewalld(rules),
            FirewallMode::None => Ok(self.check_none(rules)),
        }
    }

    fn check_auto(&self, rules: &FirewallRules) -> PreflightFinding {
        let required = rules.summary_text();
        match (self.firewalld, self.ufw) {
            (FirewalldStatus::Running, true) => PreflightFinding::warn(
                CHECK,
                "firewalld and ufw are both active, but smartup configures only firewalld",
                format!("run `ufw disable`, or make sure that ufw allows {required}"),
            ),
            (FirewalldStatus::Running, false) => {
                PreflightFinding::ok(CHECK, "firewalld is running")
            }
            (FirewalldStatus::Stopped, _) => PreflightFinding::warn(
                CHECK,
                "firewalld is stopped but starts at the next boot, and smartup does not configure \
                 a stopped firewalld",
                format!(
                    "run `systemctl disable firewalld`, or run `systemctl start firewalld` and \
                     then {}. The cluster requires {required}",
                    self.syntax.setup_command()
                ),
            ),
            (_, true) => PreflightFinding::ok(CHECK, "ufw is active"),
            _ if self.others.is_empty() => {
                PreflightFinding::ok(CHECK, "no firewall is active, and smartup installs none")
            }
            _ => PreflightFinding::warn(
                CHECK,
                format!(
                    "{}, but smartup can only configure firewalld and ufw",
                    self.others.join(" and ")
                ),
                format!("make sure that the firewall allows {required}"),
            ),
        }
    }

    fn check_firewalld(&self, rules: &FirewallRules) -> Result<PreflightFinding> {
        let auto = mode_option(FirewallMode::Auto);
        if self.ufw {
            return Err(
                Error::refused("cannot use firewalld: ufw is active").hint(format!(
                    "run `ufw disable`, or use {auto} to configure the active firewall"
                )),
            );
        }
        if !self.others.is_empty() {
            let message = format!("cannot use firewalld: {}", self.others.join(" and "));
            return Err(Error::refused(message).hint(format!(
                "allow the required traffic in the existing firewall ({}), and use {auto}",
                rules.summary_text()
            )));
        }

        let message = match self.firewalld {
            FirewalldStatus::Masked => return Err(masked_error()),
            FirewalldStatus::Running => "firewalld is running",
            FirewalldStatus::Absent => "firewalld will be installed and started with SSH allowed",
            FirewalldStatus::Stopped | FirewalldStatus::Disabled => {
                "firewalld will be started with SSH allowed"
            }
        };
        Ok(PreflightFinding::ok(CHECK, message))
    }

    fn check_none(&self, rules: &FirewallRules) -> PreflightFinding {
        let mut active: Vec<&str> = self.others.iter().map(String::as_str).collect();
        active
            .extend((self.firewalld == FirewalldStatus::Running).then_some("firewalld is running"));
        active.extend(self.ufw.then_some("ufw is active"));

        let disabled = format!(
            "firewall management is disabled ({})",
            mode_option(FirewallMode::None)
        );
        if active.is_empty() {
            return PreflightFinding::ok(CHECK, format!("no firewall is active, and {disabled}"));
        }
        PreflightFinding::warn(
            CHECK,
            format!("{}, but {disabled}", active.join(" and ")),
            format!(
                "make sure that the firewall allows {}",
                rules.summary_text()
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use system::{ErrorKind, PreflightOutcome};

    use super::*;
    use crate::requirements::tests::{allowing, rules};

    /// Returns the findings for the modes `auto`, `firewalld` and `none`.
    fn findings(firewalld: FirewalldStatus, ufw: bool, other: bool) -> [PreflightFinding; 3] {
        let other = other.then(|| "iptables filters incoming traffic".to_owned());
        let detected = HostFirewalls {
            firewalld,
            ufw,
            syntax: OptionSyntax::Flag,
            others: other.into_iter().collect(),
        };
        [
            FirewallMode::Auto,
            FirewallMode::Firewalld,
            FirewallMode::None,
        ]
        .map(|mode| {
            let mut rules = rules(Role::Agent);
            rules.settings.mode = Some(mode);
            detected
                .check(&rules)
                .unwrap_or_else(|error| PreflightFinding::fail(CHECK, &error))
        })
    }

    #[test]
    fn each_mode_has_an_outcome_for_each_host() {
        let (ok, warn, fail) = (
            PreflightOutcome::Ok,
            PreflightOutcome::Warn,
            PreflightOutcome::Fail,
        );
        for (firewalld, ufw, other, expected) in [
            (FirewalldStatus::Running, false, false, [ok, ok, warn]),
            (FirewalldStatus::Running, true, false, [warn, fail, warn]),
            (FirewalldStatus::Absent, true, false, [ok, fail, warn]),
            (FirewalldStatus::Absent, false, true, [warn, fail, warn]),
            (FirewalldStatus::Absent, false, false, [ok, ok, ok]),
            (FirewalldStatus::Disabled, false, false, [ok, ok, ok]),
            (FirewalldStatus::Stopped, false, false, [warn, ok, ok]),
            (FirewalldStatus::Masked, false, false, [ok, fail, ok]),
        ] {
            let findings = findings(firewalld, ufw, other);
            let outcomes: Vec<_> = findings.iter().map(|finding| finding.outcome).collect();
            assert_eq!(outcomes, expected, "{findings:#?}");
            for finding in findings {
                if finding.outcome == fail {
                    assert_eq!(finding.kind, ErrorKind::Refused);
                } else if finding.outcome == warn {
                    let hint = finding.hint.unwrap();
                    assert!(hint.contains("10250/tcp, 8472/udp"), "{hint}");
                    assert!(hint.contains("10.42.0.0/16"), "{hint}");
                }
            }
        }
    }

    #[test]
    fn public_ports_cannot_be_restricted_to_nodes() {
        let is_accepted = |role, nodes: &[&str], anywhere: &[&str]| {
            let rules = FirewallRules {
                health: role == Role::Server,
                ..allowing(role, nodes, anywhere)
            };
            check_public_ports(&rules, &BTreeSet::from([2222])).is_ok()
        };
        for port in ["2000-3000/tcp", "9443/tcp", "9440/tcp"] {
            assert!(!is_accepted(Role::Server, &[port], &[]), "{port}");
            assert!(is_accepted(Role::Server, &[], &[port]), "{port}");
        }
        assert!(is_accepted(Role::Server, &["2222/udp", "22/tcp"], &[]));
        assert!(is_accepted(Role::Server, &["2000-3000/tcp"], &["2222/tcp"]));
        assert!(is_accepted(Role::Agent, &["9440-9443/tcp"], &[]));
    }
}
