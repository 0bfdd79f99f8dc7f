//! The unit that keeps others than nodes away from what only nodes need, and what it runs.

use std::time::Duration;

use cluster::NodeService;
use engine::{Host, HostFacts, OnChange, Result, StepPlan, UnitStep};
use firewall::NodeFilter;
use futures::StreamExt as _;
use ipnet::IpNet;

use crate::membership::Membership;
use crate::program_copy::ProgramCopyStep;

/// Path of the program that the unit runs.
const PROGRAM: &str = "/usr/local/sbin/smartup-node-filter";

/// The steps that install and start the filter; none where the firewall is not smartup's, or the
/// host cannot have it.
///
/// # Errors
/// When systemd does not answer.
pub async fn node_filter_plan(host: &Host, membership: &Membership) -> Result<StepPlan> {
    let mut plan = StepPlan::default();
    if !membership.firewall || firewall::is_left_alone(host).await? {
        return Ok(plan);
    }
    if !NodeFilter::is_possible() {
        host.reporter.warn(
            "nftables is not installed, so any machine that can reach this host can send packets \
             into the pod network",
            Some("install the nftables package, and run the same command again".into()),
        );
        return Ok(plan);
    }
    plan.push(ProgramCopyStep::new(PROGRAM, NodeFilter::UNIT)?);
    plan.push(NodeFilter::unit_step(PROGRAM)?);
    plan.push(UnitStep {
        unit: NodeFilter::UNIT.into(),
        on_change: OnChange::Restart,
        wait: true,
    });
    Ok(plan)
}

/// Time until the API is asked again that has not answered.
const RETRY: Duration = Duration::from_secs(5);

/// Keeps the filter as the cluster's nodes are, for ever. While nobody can tell, it stays as it is.
///
/// # Errors
/// When this host is in no cluster, or nftables refuses.
pub async fn follow_nodes() -> Result<()> {
    let membership = Membership::require()?;
    let facts = HostFacts::gather().await?;
    let link = facts.links.iter().find(|l| l.name == membership.interface);
    let servers: Vec<IpNet> = link.into_iter().flat_map(|l| l.addrs.clone()).collect();
    let mut loaded = None;
    loop {
        let kubeconfig = &k3s::paths::agent_kubeconfig();
        match k3s::watch_node_addresses(kubeconfig).await {
            Ok(changes) => {
                let mut changes = std::pin::pin!(changes);
                while let Some(mut nodes) = changes.next().await {
                    // its holder may speak from it
                    nodes.insert(membership.vip.addr());
                    let filter = NodeFilter {
                        nodes,
                        pods: membership.networks.clone(),
                        servers: servers.clone(),
                        flannel: !membership.services.contains(&NodeService::ExternalCni),
                    };
                    if loaded.as_ref() != Some(&filter) {
                        filter.load().await?;
                        tracing::info!(
                            nodes = filter.nodes.len(),
                            "loaded the nftables rules that allow only cluster nodes"
                        );
                        loaded = Some(filter);
                    }
                }
            }
            Err(e) => tracing::warn!("{}", e.chain()),
        }
        tokio::time::sleep(RETRY).await;
    }
}
