//! Finds the host that holds the VIP by probing the layer 2 network.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use config::{AdvertInterval, InterfaceName, VrrpSettings};
use serde::Deserialize;
use system::{Context as _, Error, Machine, Result};

use crate::wire::{self, ClaimKind, MacAddress, ObservedRouter, ProbePace};

/// The hosts on the layer 2 network that hold the VIP. More than one host indicates a split brain,
/// or a former VRRP master that has just recovered from a network partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VipHolders {
    /// The source addresses of the VRRP advertisements for the VIP.
    pub advertised_by: BTreeSet<IpAddr>,
    /// The MAC addresses that reply to ARP or neighbor discovery for the VIP.
    pub claimed_by: BTreeSet<MacAddress>,
}

/// Returns the other hosts on the layer 2 network that hold the VIP. Probes the VIP and listens for
/// VRRP advertisements, which takes at least 1.2 s. Pass `None` as `vrrp` if the VRRP settings are
/// unknown, as on agent nodes.
///
/// # Errors
/// Fails if the interface cannot be used to send or receive raw packets.
pub async fn find_vip_holders(
    machine: &Machine,
    interface: &InterfaceName,
    vip: IpAddr,
    vrrp: Option<&VrrpSettings>,
) -> Result<VipHolders> {
    let (claimed_by, routers) = observe_vip(machine, interface, vip, listen_duration(vrrp)).await?;
    Ok(VipHolders {
        advertised_by: routers
            .iter()
            .filter(|router| claims_vip(router, vip))
            .map(|router| router.advertisement.source)
            .collect(),
        claimed_by,
    })
}

/// Returns the MAC addresses of the other hosts that hold the VIP, and the VRRP routers that advertise
/// within `duration`.
///
/// # Errors
/// Fails if the interface cannot be used to send or receive raw packets.
pub async fn observe_vip(
    machine: &Machine,
    interface: &InterfaceName,
    vip: IpAddr,
    duration: Duration,
) -> Result<(BTreeSet<MacAddress>, Vec<ObservedRouter>)> {
    let (claims, routers) = tokio::try_join!(
        wire::who_has(machine, interface, vip, ProbePace::Careful),
        wire::listen_for_advertisements(machine, interface, vip.is_ipv6(), duration, |_| false)
    )?;
    let claims = wire::without_sibling_nics(machine, interface, vip, claims, &routers).await?;
    // Other hosts can be probing at the same time. A host that probes for the VIP does not hold the
    // VIP.
    let responders = claims
        .into_iter()
        .filter(|c| c.kind == ClaimKind::Holds)
        .map(|c| c.mac)
        .collect();
    Ok((responders, routers))
}

/// Returns the node address of the other host that holds the VIP, or `None` if no other host holds
/// the VIP. Takes one advertisement interval if a VRRP advertisement arrives, and about 1.5 s
/// otherwise.
///
/// # Errors
/// Fails if the interface cannot be used to send or receive raw packets, or if the IP address of
/// the replying host is unknown.
pub async fn find_vip_holder(
    machine: &Machine,
    interface: &InterfaceName,
    vip: IpAddr,
    vrrp: Option<&VrrpSettings>,
) -> Result<Option<IpAddr>> {
    let routers = wire::listen_for_advertisements(
        machine,
        interface,
        vip.is_ipv6(),
        listen_duration(vrrp),
        move |router| claims_vip(router, vip),
    )
    .await?;
    if let Some(router) = routers.iter().find(|router| claims_vip(router, vip)) {
        // A link-local address is not a node address.
        return match router.advertisement.source {
            IpAddr::V6(a) if a.is_unicast_link_local() => {
                find_neighbour(machine, interface, vip, router.mac)
                    .await
                    .map(Some)
            }
            source => Ok(Some(source)),
        };
    }

    match wire::who_has(machine, interface, vip, ProbePace::Quick)
        .await?
        .into_iter()
        .find(|c| c.kind == ClaimKind::Holds)
    {
        None => Ok(None),
        Some(claim) => find_neighbour(machine, interface, vip, claim.mac)
            .await
            .map(Some),
    }
}

fn claims_vip(router: &ObservedRouter, vip: IpAddr) -> bool {
    router.advertisement.addresses.contains(&vip) && router.advertisement.priority > 0
}

fn listen_duration(vrrp: Option<&VrrpSettings>) -> Duration {
    vrrp.map_or(AdvertInterval::SECOND, |v| v.advert_interval)
        .listen_duration()
}

/// Looks up the IP address for a MAC address in the kernel's neighbor table. The table normally has
/// an entry for each node, because the nodes exchange traffic.
async fn find_neighbour(
    machine: &Machine,
    interface: &InterfaceName,
    vip: IpAddr,
    mac: MacAddress,
) -> Result<IpAddr> {
    let family = if vip.is_ipv6() { "-6" } else { "-4" };
    let out = machine
        .run(
            "ip",
            &["-j", family, "neigh", "show", "dev", interface.as_str()],
            Duration::from_secs(10),
        )
        .await?;

    let text = if out.stdout.trim().is_empty() {
        "[]"
    } else {
        out.stdout.as_str()
    };
    pick_neighbour(text, vip, mac)?.ok_or_else(|| {
        Error::failed(format!(
            "cannot determine the IP address of the host that holds the VIP {vip} (MAC address \
             {mac})"
        ))
    })
}

fn pick_neighbour(json: &str, vip: IpAddr, mac: MacAddress) -> Result<Option<IpAddr>> {
    #[derive(Deserialize)]
    struct NeighbourEntry {
        dst: Option<IpAddr>,
        lladdr: Option<String>,
    }
    let entries: Vec<NeighbourEntry> =
        serde_json::from_str(json).context("cannot parse the output of `ip -j neigh`")?;
    Ok(entries
        .into_iter()
        .filter(|e| e.lladdr.as_deref() == Some(mac.to_string().as_str()))
        .filter_map(|e| e.dst)
        .filter(|a| *a != vip && !is_link_local(*a))
        .min())
}

fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(a) if a.is_unicast_link_local())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn picks_the_node_address_of_a_neighbour() {
        let json = r#"[{"dst":"10.0.0.10","lladdr":"02:79:00:00:00:01","state":["REACHABLE"]},{"dst":"10.0.0.13","state":["FAILED"]},
            {"dst":"10.0.0.12","lladdr":"02:79:00:00:00:02","state":["STALE"]},{"dst":"10.0.0.11","lladdr":"02:79:00:00:00:01","state":["STALE"]}]"#;
        let lookup = |mac| {
            pick_neighbour(
                json,
                "10.0.0.10".parse().unwrap(),
                MacAddress([2, 0x79, 0, 0, 0, mac]),
            )
            .unwrap()
        };
        assert_eq!(lookup(1), Some("10.0.0.11".parse().unwrap()));
        assert_eq!(lookup(3), None);
        let json = r#"[{"dst":"fe80::1","lladdr":"02:79:00:00:00:01"},{"dst":"fd00::11","lladdr":"02:79:00:00:00:01"}]"#;
        assert_eq!(
            pick_neighbour(
                json,
                "fd00::10".parse().unwrap(),
                MacAddress([2, 0x79, 0, 0, 0, 1])
            )
            .unwrap(),
            Some("fd00::11".parse().unwrap())
        );
        assert!(
            pick_neighbour("nonsense", "10.0.0.10".parse().unwrap(), MacAddress([0; 6])).is_err()
        );
    }
}
