//! The job of `smartup doctor -f`.

use std::sync::Arc;

use config::Role;
use remote::job::Payload;
use remote::protocol::{DoctorJob, FromNode, HostExamination, HostPort, ToNode};
use system::{OptionSyntax, Result};

use super::host::k3s_runs;
use super::setup::member_of;
use super::{Job, JobContext};
use crate::doctor::port_probe::{self, OpenPorts};
use crate::doctor::{self, ExaminedHost};

/// Runs the checks of this host, and then responds to clock and port probes until the workstation
/// disconnects.
impl Job for DoctorJob {
    type Output = ();
    const RUNS_IN_ANY_CLUSTER: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<()> {
        context.k3s = context.k3s.with_syntax(OptionSyntax::ClusterFile);
        let only = self.only.clone();
        let password = self.password.clone();
        let examined = Arc::new(
            ExaminedHost::this_host(&context.k3s, Some(self), context.stop.clone()).await?,
        );

        // The port check must run before smartup listens on the ports.
        let findings = doctor::examine_host(&examined, &only).await;

        let password = password.unwrap_or_default();
        let listeners = match &examined.place {
            Some((_, address)) if !password.is_empty() && !k3s_runs(&examined.k3s).await? => {
                let required = port_probe::required_ports(
                    examined.role().unwrap_or(Role::Agent),
                    examined.port(),
                    doctor::uses_external_cni(&examined),
                );
                Some(OpenPorts::open(&examined.k3s, *address, &required, &password).await)
            }
            _ => None,
        };

        let open = listeners
            .as_ref()
            .map_or_default(|ports| ports.open.clone());
        context.send(FromNode::Examined(Box::new(
            describe_examined(&examined, Payload::encode(&findings)?, open).await?,
        )));

        while let Some(message) = context.incoming.recv().await {
            match message {
                ToNode::Clock => context.send(FromNode::Clock {
                    unix_ms: examined.k3s.now().as_millisecond(),
                }),
                ToNode::ProbePorts { at } => context.send(FromNode::PortsProbed {
                    answers: port_probe::probe_ports(&examined.k3s, &at, &password).await,
                }),
                _ => break,
            }
        }
        drop(listeners);
        Ok(())
    }
}

/// Returns the data that the workstation compares between hosts.
async fn describe_examined(
    examined: &ExaminedHost,
    findings: Payload,
    listening_ports: Vec<HostPort>,
) -> Result<HostExamination> {
    let facts = system::HostFacts::gather(&examined.k3s).await?;
    let saved = examined.membership.as_ref();
    let ipv6 = examined.own_address().is_ipv6();
    let external_cni = doctor::uses_external_cni(examined);
    let pod_network = if external_cni {
        None
    } else {
        let interface = if ipv6 { "flannel-v6.1" } else { "flannel.1" };
        facts
            .links
            .iter()
            .find(|link| link.name.as_str() == interface)
    };

    Ok(HostExamination {
        findings,
        member: match examined.api() {
            Some(api) => member_of(&examined.k3s, &examined.host, saved, api)?,
            None => None,
        },
        cluster: saved.map(|m| (m.api.clone(), m.port)),
        networks: saved.map_or_default(|m| m.networks.clone()),
        holds_vip: examined
            .vip()
            .is_some_and(|vip| facts.has_address(vip.addr())),
        address: examined.place.as_ref().map(|(_, address)| *address),
        pod_network: pod_network
            .and_then(|l| l.addrs.first())
            .map(ipnet::IpNet::addr),
        external_cni,
        runs: k3s_runs(&examined.k3s).await?,
        blocked_ports: blocked_ports(examined, &listening_ports).await?,
        listening_ports,
    })
}

/// Returns the listening ports that this host's firewall blocks.
async fn blocked_ports(
    examined: &ExaminedHost,
    listening_ports: &[HostPort],
) -> Result<Vec<HostPort>> {
    if listening_ports.is_empty() {
        return Ok(Vec::new());
    }
    let missing: Vec<firewall::RuleState> =
        firewall::firewall_state(&examined.host, &examined.rules()?)
            .await?
            .rules
            .into_iter()
            .filter(|r| r.runtime == Some(false))
            .collect();
    Ok(listening_ports
        .iter()
        .filter(|port| missing.iter().any(|r| rule_covers_port(&r.rule, **port)))
        .copied()
        .collect())
}

fn rule_covers_port(rule: &firewall::FirewallRule, port: HostPort) -> bool {
    match rule {
        firewall::FirewallRule::Port { ports, protocol } => {
            *protocol == port.transport && ports.covers(firewall::PortRange::single(port.port))
        }
        _ => false,
    }
}
