//! The faults that the soak test injects into the cluster.

use std::fmt;

use anyhow::Result;
use clap::ValueEnum;
use integration::{Host, SeededRng};

use crate::site::Cluster;

/// The path of the file that the soak test writes to fill the k3s disk.
const FILLER: &str = "/var/lib/rancher/filler";

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    /// A host loses power
    Power,
    /// A host reboots
    Reboot,
    /// All processes of a host are suspended
    Freeze,
    /// The network cable of a host is disconnected
    Cable,
    /// All packets to and from a host are silently dropped
    Silence,
    /// All packets between two hosts are dropped
    Cut,
    /// k3s is killed (SIGKILL)
    K3s,
    /// keepalived is killed (SIGKILL)
    Keepalived,
    /// The disk that k3s writes to is full
    Disk,
    /// The system clock of a host jumps
    Clock,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            self.to_possible_value()
                .as_ref()
                .map_or("", clap::builder::PossibleValue::get_name),
        )
    }
}

impl Fault {
    pub fn title(self) -> &'static str {
        match self {
            Self::Power => "power cut",
            Self::Reboot => "reboot",
            Self::Freeze => "all processes frozen",
            Self::Cable => "cable unplugged",
            Self::Silence => "partition from all hosts",
            Self::Cut => "partition between two hosts",
            Self::K3s => "k3s killed (-9)",
            Self::Keepalived => "keepalived killed (-9)",
            Self::Disk => "k3s disk full",
            Self::Clock => "clock jump",
        }
    }

    /// Returns true if the fault persists until the test reverts the fault.
    pub fn is_persistent(self) -> bool {
        !matches!(self, Self::Reboot | Self::K3s | Self::Keepalived)
    }

    /// Returns true if exactly one host must hold the VIP during the fault. A frozen host cannot
    /// release the VIP. If two hosts cannot reach each other, VRRP cannot distinguish the partition
    /// from a failure of the peer.
    pub fn requires_single_vip_holder(self) -> bool {
        !matches!(self, Self::Freeze | Self::Cut)
    }
}

/// A fault together with the affected hosts.
#[derive(Debug)]
pub struct Case<'a> {
    /// The kind of fault that the soak test injects, for example a power cut.
    pub fault: Fault,
    host: &'a Host,
    /// The name of the k3s unit on the host that the fault affects: `k3s-server` or `k3s-agent`.
    k3s: &'static str,
    /// The second host of a partition between two hosts. `None` for all other faults.
    other: Option<&'a Host>,
    /// The offset of a clock jump in seconds. The offset is 0 for all other faults.
    jump: i64,
}

impl fmt::Display for Case<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.fault.title(), self.host.name())?;
        self.other
            .map_or(Ok(()), |other| write!(f, " and {}", other.name()))?;
        if self.jump == 0 {
            Ok(())
        } else {
            write!(f, " by {:+} s", self.jump)
        }
    }
}

impl<'a> Case<'a> {
    /// Randomly selects the affected hosts and the clock offset for `fault`.
    pub fn draw(fault: Fault, cluster: &'a Cluster, rng: &mut SeededRng) -> Self {
        let mut hosts: Vec<&Host> = match fault {
            // An agent node runs no keepalived, and a full disk does not affect its k3s
            // immediately.
            Fault::Keepalived | Fault::Disk => cluster.servers.iter().collect(),
            _ => cluster.hosts().collect(),
        };
        let mut draw = || rng.take(&mut hosts).unwrap_or(&cluster.agent);
        let host = draw();
        let other = (fault == Fault::Cut).then(draw);
        let jump = if fault == Fault::Clock { jump(rng) } else { 0 };
        let k3s = if host.name() == cluster.agent.name() {
            "k3s-agent"
        } else {
            "k3s-server"
        };
        Self {
            fault,
            host,
            k3s,
            other,
            jump,
        }
    }

    pub fn inject(&self) -> Result<()> {
        let kill = |unit: &str| {
            self.host
                .run([
                    "systemctl",
                    "kill",
                    "--kill-whom=main",
                    "--signal=KILL",
                    unit,
                ])
                .map(drop)
        };
        match self.fault {
            Fault::Power => self.host.power_cut(),
            Fault::Reboot => self.host.reboot(),
            Fault::Freeze => self.host.freeze(),
            Fault::Cable => self.host.cable_pull(),
            Fault::Silence => self.host.partition(),
            Fault::Cut => self.other.map_or(Ok(()), |other| self.host.cut(other)),
            Fault::K3s => kill(self.k3s),
            Fault::Keepalived => kill("keepalived"),
            Fault::Clock => self.host.shift_clock(self.jump),
            // Large blocks fill the disk quickly, and small blocks fill the remainder.
            Fault::Disk => self
                .host
                .sh(&format!(
                    "for b in 1M 4k; do dd if=/dev/zero bs=$b status=none >> {FILLER} || true; done"
                ))
                .map(drop),
        }
    }

    /// Reverts the injected fault. Does nothing for a reboot or a killed process, from which the
    /// host recovers without intervention.
    pub fn revert(&self) -> Result<()> {
        match self.fault {
            Fault::Power => self.host.power_on(),
            Fault::Freeze => self.host.thaw(),
            Fault::Cable => self.host.cable_plug(),
            Fault::Silence => self.host.heal(),
            Fault::Cut => self
                .other
                .map_or(Ok(()), |other| self.host.reconnect(other)),
            Fault::Disk => self.host.run(["rm", FILLER]).map(drop),
            Fault::Clock => self.host.shift_clock(0),
            Fault::Reboot | Fault::K3s | Fault::Keepalived => Ok(()),
        }
    }
}

/// Returns a random clock offset in seconds, from 30 s to two hours, forward or backward.
fn jump(rng: &mut SeededRng) -> i64 {
    let seconds = i64::try_from(30 + rng.below(7170)).unwrap_or(30);
    if rng.below(2) == 0 { seconds } else { -seconds }
}
