//! Compares a member with the identity and the settings that were recorded when it joined.

use std::net::IpAddr;

use config::{InterfaceName, Role, SetupMode};
use system::{NetworkLink, OptionSyntax, Result};

use super::{DoctorFinding, ExaminedHost};
use crate::membership::add_interface_facts;
use crate::setup::immutable::{check_cluster_settings, settings_differences};
use crate::setup::{check_datastore, generate_token};

const IDENTITY: &str = "identity";
const INTERFACE: &str = "interface";

/// Returns the findings `identity` and, on a server, `cluster-settings`.
pub(super) fn check_identity(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let member = examined.member()?;
    let facts = &examined.host.facts;

    let configured = examined.options().and_then(|options| options.node_ip);
    let address = configured.or(Some(member.node_ip).filter(|own| facts.has_address(*own)));
    let identity = member
        .check_address(address)
        .and(check_datastore(&examined.k3s, &examined.host))
        .and(member.node_name(&examined.k3s));
    let mut findings = vec![match identity {
        Ok(name) => DoctorFinding::ok(IDENTITY, format!("the host still matches node {name}")),
        Err(e) => DoctorFinding::fail(IDENTITY, e.chain(), e.hint.unwrap_or_default()),
    }];

    if member.role == Role::Server {
        // With cluster.yaml, the result is the same as in `plan`. Otherwise, the files on disk count.
        let options = examined.options();
        let config = options.map_or_default(|o| o.k3s_config.clone());
        let mode = options.map_or(SetupMode::Merge, |options| options.mode);
        let mut requested = member.k3s_settings(generate_token()?, config, mode);
        add_interface_facts(facts, &mut requested);
        requested.registered = true;
        let (_, differences) = settings_differences(&examined.k3s, Some(member), &requested)?;
        findings.push(
            check_cluster_settings(examined.host.syntax, &differences).map_or_else(
                || {
                    DoctorFinding::ok(
                        "cluster-settings",
                        "the cluster-wide k3s settings are unchanged",
                    )
                },
                DoctorFinding::from,
            ),
        );
    }

    Ok(findings)
}

/// Returns the finding `interface`.
pub(super) fn check_interface(examined: &ExaminedHost) -> Result<DoctorFinding> {
    let member = examined.member()?;
    let settings = k3s::effective_settings(&examined.k3s, member.role)?;
    let node = NodeInterface {
        recorded: &member.interface,
        address: member.node_ip,
        flannel: settings.value("flannel-iface"),
        runs_keepalived: examined.keepalived.is_some(),
    };
    Ok(node.check(examined.host.syntax, &examined.host.facts.links))
}

/// The interface of a node according to the last setup, and the services that depend on its name.
struct NodeInterface<'a> {
    recorded: &'a InterfaceName,
    address: IpAddr,
    /// The k3s setting `flannel-iface`.
    flannel: Option<&'a str>,
    runs_keepalived: bool,
}

impl NodeInterface<'_> {
    fn check(&self, syntax: OptionSyntax, links: &[NetworkLink]) -> DoctorFinding {
        let Self {
            recorded, address, ..
        } = *self;
        let owners: Vec<_> = links
            .iter()
            .filter(|link| link.addrs.iter().any(|own| own.addr() == address))
            .map(|link| &link.name)
            .collect();
        if owners.contains(&recorded) {
            return DoctorFinding::ok(INTERFACE, format!("{recorded} has the address {address}"));
        }

        let problem = if links.iter().any(|link| link.name == *recorded) {
            format!("interface {recorded} no longer has the node's address {address}")
        } else {
            format!("interface {recorded} no longer exists")
        };
        let Some(current) = owners.first() else {
            let hint =
                format!("assign {address} to an interface in the host's network configuration");
            return DoctorFinding::fail(INTERFACE, problem, hint);
        };

        let message = format!("{problem}, and {address} is now on {current}");
        let hint = format!(
            "run {} again. If your settings name {recorded}, replace it with {current} first",
            syntax.setup_command()
        );
        let users = match (
            self.flannel == Some(recorded.as_str()),
            self.runs_keepalived,
        ) {
            (true, true) => "k3s and keepalived need",
            (true, false) => "k3s needs",
            (false, true) => "keepalived needs",
            (false, false) => return DoctorFinding::warn(INTERFACE, message, hint),
        };
        DoctorFinding::fail(INTERFACE, format!("{message}; {users} the new name"), hint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::DoctorVerdict::{Fail, Ok, Warn};

    #[test]
    fn a_renamed_interface_is_a_failure_if_a_service_has_the_old_name() {
        for (name, address, flannel, runs_keepalived, verdict) in [
            ("eth0", "10.0.0.11/24", Some("eth0"), true, Ok),
            ("ens3", "10.0.0.11/24", None, false, Warn),
            ("ens3", "10.0.0.11/24", Some("eth0"), false, Fail),
            ("ens3", "10.0.0.11/24", None, true, Fail),
            ("ens3", "10.0.0.99/24", None, false, Fail),
        ] {
            let node = NodeInterface {
                recorded: &"eth0".parse().unwrap(),
                address: "10.0.0.11".parse().unwrap(),
                flannel,
                runs_keepalived,
            };
            let link = NetworkLink {
                name: name.parse().unwrap(),
                kind: None,
                mac: None,
                addrs: vec![address.parse().unwrap()],
            };

            let found = node.check(OptionSyntax::Flag, &[link]);
            assert_eq!(found.verdict, verdict, "{found:?}");
        }
    }
}
