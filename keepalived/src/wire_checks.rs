//! Evaluates an observation of the layer 2 network for the preflight checks. This module performs
//! no I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use config::{PreflightCheck, VrrpVersion};
use system::{Error, HostOption, PreflightFinding, PreflightOutcome};

use crate::KeepalivedSettings;
use crate::wire::{AddressClaim, ClaimKind, MacAddress, ObservedRouter, VrrpAdvertisement};

/// The VIP claims and VRRP advertisements that a host observes on the layer 2 network before the
/// host becomes a server of the cluster.
#[derive(Debug, Clone, Default)]
pub struct WireObservation {
    /// True if the VIP is already assigned to this host, but is not managed by smartup.
    pub has_unmanaged_vip: bool,
    /// The hosts that hold the VIP or probe for the VIP.
    pub claims: Vec<AddressClaim>,
    /// The VRRP routers that advertise addresses of the same IP family as the VIP.
    pub routers: Vec<ObservedRouter>,
}

/// Evaluates an observation of the layer 2 network, and returns the findings of the preflight
/// checks `vip` and `router-id`, and also of `vrrp-match` if `joining` is true.
///
/// The first server requires an unused VIP. For a joining server, the existing servers must
/// advertise the VIP with the VRRP settings from the join token. If the versions, the passwords or
/// (in version 2) the intervals differ, every server claims the VIP.
pub fn check_wire(
    settings: &KeepalivedSettings,
    joining: bool,
    observation: &WireObservation,
) -> Vec<PreflightFinding> {
    let vip = settings.vip.addr();
    let (vip_routers, other_routers): (Vec<&ObservedRouter>, Vec<&ObservedRouter>) = observation
        .routers
        .iter()
        .partition(|router| router.advertisement.addresses.contains(&vip));
    let mut found = vec![if joining {
        check_vip_for_join(settings, observation, &vip_routers)
    } else {
        check_vip_for_init(vip, observation, &vip_routers)
    }];
    found.push(router_id(settings, &other_routers));
    if joining {
        found.push(vrrp_match(settings, &vip_routers));
    }
    found
}

/// The hint for a cluster whose VIP another tool manages.
pub(crate) const MIGRATION_HINT: &str = "first migrate the existing VIP setup (for example \
    kube-vip or keepalived) as described in docs/guides/setup/adopt.md";

/// Adapts the findings of [`check_wire`] to a server that smartup is about to take over. The cluster
/// of such a server has no join token, and normally no server that advertises the VIP.
pub(crate) fn for_existing_server(mut found: Vec<PreflightFinding>) -> Vec<PreflightFinding> {
    found.retain(|f| f.check != PreflightCheck::VrrpMatch || f.outcome != PreflightOutcome::Warn);
    for finding in &mut found {
        if finding.outcome == PreflightOutcome::Fail && finding.check != PreflightCheck::RouterId {
            finding.hint = Some(format!(
                "choose an unused address as the VIP, or {MIGRATION_HINT}. If smartup already \
                 manages the VIP on another server, check that VRRP traffic from that server \
                 reaches this host"
            ));
        }
    }
    found
}

fn vip_already_assigned(vip: IpAddr) -> PreflightFinding {
    let message =
        format!("the VIP {vip} is already assigned to this host, but is not managed by smartup");
    PreflightFinding::fail(
        PreflightCheck::Vip,
        &Error::refused(message).hint(
            "remove the address from the interface and from the network configuration, or choose \
             a different VIP",
        ),
    )
}

/// The hint for a joining server that is missing from the unicast peers of the existing servers.
const UNICAST_PEER_HINT: &str = "add this host to the unicast VRRP peers of every existing server first: \
    run `smartup apply` for all hosts. Without cluster.yaml: (1) run `smartup init` on the first \
    server with --unicast-peer and all server addresses, (2) repeat the `smartup join` command with a new \
    join token on the other existing servers, which updates their peer lists, (3) run the `smartup \
    join` command on this host";

fn check_vip_for_init(
    vip: IpAddr,
    observation: &WireObservation,
    vip_routers: &[&ObservedRouter],
) -> PreflightFinding {
    if observation.has_unmanaged_vip {
        return vip_already_assigned(vip);
    }

    if !vip_routers.is_empty() {
        let message = format!(
            "the VIP {vip} is already in use by a VRRP router: {}",
            join_routers(vip_routers)
        );
        let hint = "run `smartup join --role server --join-token-file FILE` to join the existing \
             cluster, or choose a different VIP for a new cluster";
        return PreflightFinding::fail(PreflightCheck::Vip, &Error::refused(message).hint(hint));
    }

    if !observation.claims.is_empty() {
        return vip_taken(vip, &observation.claims);
    }
    PreflightFinding::ok(
        PreflightCheck::Vip,
        format!("the VIP {vip} is not in use on the local network"),
    )
}

/// Returns the `vip` finding for a joining server. Ignores the probes of other hosts, because
/// several servers can join at the same time.
fn check_vip_for_join(
    settings: &KeepalivedSettings,
    observation: &WireObservation,
    vip_routers: &[&ObservedRouter],
) -> PreflightFinding {
    let vip = settings.vip.addr();
    if observation.has_unmanaged_vip {
        return vip_already_assigned(vip);
    }

    let advertisers: BTreeSet<MacAddress> = vip_routers.iter().map(|router| router.mac).collect();
    let replies: Vec<AddressClaim> = observation
        .claims
        .iter()
        .filter(|c| c.kind == ClaimKind::Holds)
        .cloned()
        .collect();
    let conflicts: Vec<AddressClaim> = replies
        .iter()
        .filter(|c| !advertisers.contains(&c.mac))
        .cloned()
        .collect();

    if replies.is_empty() && vip_routers.is_empty() {
        return PreflightFinding::ok(
            PreflightCheck::Vip,
            format!("the VIP {vip} is not in use on the local network"),
        );
    }
    if !settings.vrrp.unicast.is_empty() && vip_routers.is_empty() {
        let message = format!(
            "the VIP {vip} is held by {}, which does not send VRRP advertisements to this host, \
             so both hosts would claim the VIP",
            join_macs(&replies)
        );
        return PreflightFinding::fail(
            PreflightCheck::Vip,
            &Error::refused(message).hint(UNICAST_PEER_HINT),
        );
    }

    if vip_routers.is_empty() {
        let message = format!(
            "the VIP {vip} is held by {}, but no VRRP advertisements were received for the VIP",
            join_macs(&replies)
        );
        let hint = format!(
            "check that no unrelated host uses the VIP. If the network blocks multicast \
             (224.0.0.18, ff02::12), allow multicast or set up all servers with {}. Servers that \
             cannot receive VRRP traffic from each other would all claim the VIP",
            HostOption::Unicast.in_both_syntaxes(None)
        );
        return PreflightFinding::fail(PreflightCheck::Vip, &Error::refused(message).hint(hint));
    }
    if !conflicts.is_empty() {
        return vip_taken(vip, &conflicts);
    }

    let holders: BTreeSet<IpAddr> = vip_routers
        .iter()
        .filter(|router| router.advertisement.priority > 0)
        .map(|router| router.advertisement.source)
        .collect();
    if holders.len() > 1 {
        let all: Vec<String> = holders.iter().map(ToString::to_string).collect();
        let message = format!(
            "split brain: {} hosts advertise the VIP {vip}: {}",
            holders.len(),
            all.join(", ")
        );
        return PreflightFinding::warn(
            PreflightCheck::Vip,
            message,
            "check that the firewalls of these hosts allow VRRP (IP protocol 112)",
        );
    }

    PreflightFinding::ok(
        PreflightCheck::Vip,
        format!("the VIP {vip} is held by a server of the cluster"),
    )
}

fn vip_taken(vip: IpAddr, claims: &[AddressClaim]) -> PreflightFinding {
    let verb = if claims.iter().all(|c| c.kind == ClaimKind::Probes) {
        "is being claimed"
    } else {
        "is already in use"
    };
    let message = format!(
        "the VIP {vip} {verb} by another host (MAC address {})",
        join_macs(claims)
    );
    PreflightFinding::fail(
        PreflightCheck::Vip,
        &Error::refused(message)
            .hint("choose an unused address as the VIP, or remove the address from the other host"),
    )
}

fn router_id(settings: &KeepalivedSettings, other_routers: &[&ObservedRouter]) -> PreflightFinding {
    let id = settings.vrrp.router_id;
    let conflicting: Vec<&ObservedRouter> = other_routers
        .iter()
        .filter(|router| router.advertisement.router_id == id.get())
        .copied()
        .collect();
    if conflicting.is_empty() {
        return PreflightFinding::ok(
            PreflightCheck::RouterId,
            format!("VRRP router ID {id} is not used by another router on the local network"),
        );
    }

    let message = format!(
        "VRRP router ID {id} is already in use: {}",
        join_routers(&conflicting)
    );
    let hint = format!(
        "for a new cluster or a new VIP, choose an unused ID with {}. Otherwise, change the router \
         ID of the other VRRP router",
        HostOption::RouterId.in_both_syntaxes(None)
    );
    PreflightFinding::fail(
        PreflightCheck::RouterId,
        &Error::refused(message).hint(hint),
    )
}

fn vrrp_match(settings: &KeepalivedSettings, vip_routers: &[&ObservedRouter]) -> PreflightFinding {
    let vip = settings.vip.addr();
    let vrrp = &settings.vrrp;
    let differing: Vec<&ObservedRouter> = vip_routers
        .iter()
        .filter(|router| !settings_match(settings, &router.advertisement))
        .copied()
        .collect();

    if !differing.is_empty() {
        let wrong_password = differing.iter().any(|router| {
            router.advertisement.version == vrrp.version.number()
                && router.advertisement.password.is_some()
                && !password_matches(settings, &router.advertisement)
        });
        let mut message = format!(
            "the VRRP settings of this host (version {}, router ID {}, interval {}s) do not match \
             the existing servers: {}",
            vrrp.version.number(),
            vrrp.router_id,
            vrrp.advert_interval,
            join_routers(&differing)
        );
        if wrong_password {
            message.push_str("; the VRRP password differs");
        }
        let hint = "to avoid a split brain, use the VRRP settings of the cluster: run `smartup \
            apply` with all servers in cluster.yaml, or join with a token from `smartup token \
            create --role server`. If the cluster was installed without smartup, run the `smartup \
            join` command with --vip, and pass the keepalived password with --auth-pass-file";
        return PreflightFinding::fail(
            PreflightCheck::VrrpMatch,
            &Error::refused(message).hint(hint),
        );
    }

    if vip_routers.is_empty() {
        let hint = "run `smartup status --local` on the servers to check that a server holds the \
            VIP. Also check that the network allows multicast";
        return PreflightFinding::warn(
            PreflightCheck::VrrpMatch,
            format!(
                "no VRRP advertisements were received for the VIP {vip}: either no server holds \
                 the VIP, or multicast is blocked"
            ),
            hint,
        );
    }

    PreflightFinding::ok(
        PreflightCheck::VrrpMatch,
        format!(
            "the VRRP settings match the existing servers (version {}, interval {}s)",
            vrrp.version.number(),
            vrrp.advert_interval
        ),
    )
}

fn settings_match(settings: &KeepalivedSettings, advertisement: &VrrpAdvertisement) -> bool {
    let vrrp = &settings.vrrp;
    advertisement.version == vrrp.version.number()
        && advertisement.router_id == vrrp.router_id.get()
        && advertisement.interval == vrrp.advert_interval.centiseconds()
        && password_matches(settings, advertisement)
}

fn password_matches(settings: &KeepalivedSettings, advertisement: &VrrpAdvertisement) -> bool {
    match (&settings.vrrp.version, &advertisement.password) {
        (VrrpVersion::V2(ours), Some(theirs)) => theirs.matches(ours.expose()),
        (VrrpVersion::V2(_), None) => false,
        (VrrpVersion::V3, _) => true,
    }
}

fn join_macs(claims: &[AddressClaim]) -> String {
    let all: BTreeSet<MacAddress> = claims.iter().map(|c| c.mac).collect();
    all.iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Describes the routers in one line. Lists each router once, even if the priority changed between
/// advertisements.
fn join_routers(routers: &[&ObservedRouter]) -> String {
    let lines: BTreeSet<String> = routers
        .iter()
        .map(|router| {
            let a = &router.advertisement;
            let addresses: Vec<String> = a.addresses.iter().map(ToString::to_string).collect();
            let seconds = f64::from(a.interval) / 100.0;
            format!(
                "{} ({}) advertises {} with router ID {}, version {}, interval {seconds}s",
                a.source,
                router.mac,
                addresses.join(" "),
                a.router_id,
                a.version
            )
        })
        .collect();
    lines.into_iter().collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests;
