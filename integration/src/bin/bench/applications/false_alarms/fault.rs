//! The faults of the false alarm test. The pods of the affected node keep running in each fault.

use std::fmt;
use std::time::Duration;

use anyhow::Result;
use integration::Host;

/// The nftables rules that hide a node from smartup's probes, and leave the pod network intact.
const BLOCK_PROBES: &str = "table inet lab_fault {
    chain input {
        type filter hook input priority -10
        iifname eth0 icmp type echo-request drop
        iifname eth0 tcp dport 10250 drop
    }
}
";
/// nft fails to delete a missing table, so the commands add the table first.
const UNBLOCK_PROBES: &str = "add table inet lab_fault\ndelete table inet lab_fault\n";

/// What happens to the victim of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The victim drops pings and connections to the kubelet, which forces a wrong verdict.
    ProbesBlocked,
    /// k3s is stopped, and is started again.
    K3sStopped,
    /// The victim loses this percentage of its packets in each direction.
    Loss(u8),
    /// The packets from one peer to the victim are dropped.
    FromPeer,
    /// The packets from all other hosts to the victim are dropped.
    Inbound,
    /// The packets from the victim to all other hosts are dropped.
    Outbound,
}

/// A kind of fault, and its duration in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault(pub Kind, pub u64);

/// The faults of one round, in the order of the test and of the table rows.
pub const FAULTS: [Fault; 12] = [
    Fault(Kind::ProbesBlocked, 20),
    Fault(Kind::K3sStopped, 0),
    Fault(Kind::Loss(10), 20),
    Fault(Kind::Outbound, 20),
    Fault(Kind::Inbound, 10),
    Fault(Kind::Outbound, 1),
    Fault(Kind::Loss(40), 20),
    Fault(Kind::K3sStopped, 20),
    Fault(Kind::FromPeer, 20),
    Fault(Kind::Inbound, 1),
    Fault(Kind::FromPeer, 1),
    Fault(Kind::Loss(25), 20),
];

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Kind::K3sStopped if self.1 == 0 => return f.write_str("k3s restarted"),
            Kind::K3sStopped => f.write_str("k3s stopped"),
            Kind::ProbesBlocked => f.write_str("Probes blocked"),
            Kind::Loss(percent) => write!(f, "{percent}% packet loss"),
            Kind::FromPeer => f.write_str("No packets from one host"),
            Kind::Inbound => f.write_str("No inbound packets"),
            Kind::Outbound => f.write_str("No outbound packets"),
        }?;
        write!(f, " for {} s", self.1)
    }
}

/// A fault on a specific node.
#[derive(Debug, Clone)]
pub struct Injection {
    /// The kind and the duration of the fault.
    pub fault: Fault,
    /// The name of the affected node.
    pub victim: String,
    /// The name of another node, which only [`Kind::FromPeer`] uses.
    pub peer: String,
}

impl Injection {
    /// Returns how long the fault lasts.
    pub fn duration(&self) -> Duration {
        Duration::from_secs(self.fault.1)
    }

    /// Returns true if the fault drops requests or responses between pods on the nodes `a` and `b`.
    pub fn separates(&self, a: &str, b: &str) -> bool {
        let involves = |node: &str| a != b && (a == node || b == node);
        match self.fault.0 {
            Kind::ProbesBlocked | Kind::K3sStopped => false,
            Kind::FromPeer => involves(&self.victim) && involves(&self.peer),
            Kind::Loss(_) | Kind::Inbound | Kind::Outbound => involves(&self.victim),
        }
    }

    /// Starts or ends the fault. `unit` is the k3s unit of `victim`. Both are safe to repeat.
    pub fn set(&self, active: bool, victim: &Host, unit: &str, hosts: &[Host]) -> Result<()> {
        let mut others = hosts.iter().filter(|host| host.name() != self.victim);
        match self.fault.0 {
            Kind::ProbesBlocked => {
                let rules = if active { BLOCK_PROBES } else { UNBLOCK_PROBES };
                let outcome = victim.exec_with(["nft", "-f", "-"], rules.as_bytes())?;
                outcome.checked().map(drop)
            }
            Kind::K3sStopped => {
                let verb = if active { "stop" } else { "start" };
                let command = ["timeout", "180", "systemctl", verb, unit];
                victim.run(command).map(drop)
            }
            Kind::Loss(percent) => victim.lose(if active { percent } else { 0 }),
            Kind::FromPeer => others
                .filter(|host| host.name() == self.peer)
                .try_for_each(|peer| peer.drop_packets_to(victim, active)),
            Kind::Inbound => others.try_for_each(|other| other.drop_packets_to(victim, active)),
            Kind::Outbound => others.try_for_each(|other| victim.drop_packets_to(other, active)),
        }
    }
}
