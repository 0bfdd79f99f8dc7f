//! The faults that the failover benchmark injects into the server that holds the VIP.

use anyhow::Result;
use clap::ValueEnum;
use integration::Host;

/// A fault of one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    /// The unit that manages the VIP is stopped.
    Stopped,
    /// The power is cut.
    Power,
    /// All processes of the host are suspended.
    Frozen,
    /// All packets to and from the host are dropped, while the link stays up.
    Partition,
    /// The interface loses its carrier.
    Cable,
    /// The main process of k3s is killed, and systemd restarts k3s.
    Killed,
    /// The main process of k3s is suspended to simulate a hang.
    Hung,
    /// Only the API server is suspended. The lab's k3s runs the API server as a separate process.
    ServerHung,
}

impl Fault {
    pub const ALL: [Self; 8] = [
        Self::Stopped,
        Self::Power,
        Self::Frozen,
        Self::Partition,
        Self::Cable,
        Self::Killed,
        Self::Hung,
        Self::ServerHung,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Stopped => "VIP service stopped",
            Self::Power => "power cut",
            Self::Frozen => "all processes frozen",
            Self::Partition => "network partition",
            Self::Cable => "cable unplugged",
            Self::Killed => "k3s killed (SIGKILL)",
            Self::Hung => "k3s hung (SIGSTOP)",
            Self::ServerHung => "API server hung (SIGSTOP)",
        }
    }

    pub fn recovery_name(self) -> &'static str {
        match self {
            Self::Stopped => "VIP service started",
            Self::Power => "server booted",
            Self::Frozen => "processes thawed",
            Self::Partition => "partition healed",
            Self::Cable => "cable plugged in",
            Self::Killed => "k3s restarted",
            Self::Hung => "k3s resumed",
            Self::ServerHung => "API server resumed",
        }
    }

    /// Causes the fault. `unit` is the systemd unit that manages the VIP.
    pub fn inject(self, host: &Host, unit: &str) -> Result<()> {
        match self {
            Self::Stopped => host.run(["systemctl", "stop", unit]).map(drop),
            Self::Power => host.power_cut(),
            Self::Frozen => host.freeze(),
            Self::Partition => host.partition(),
            Self::Cable => host.cable_pull(),
            Self::Killed => signal(host, "KILL"),
            Self::Hung => signal(host, "STOP"),
            Self::ServerHung => signal_server(host, "STOP"),
        }
    }

    /// Ends the fault. `unit` is the systemd unit that manages the VIP.
    pub fn revert(self, host: &Host, unit: &str) -> Result<()> {
        match self {
            Self::Stopped => host.run(["systemctl", "start", unit]).map(drop),
            Self::Power => host.power_on(),
            Self::Frozen => host.thaw(),
            Self::Partition => host.heal(),
            Self::Cable => host.cable_plug(),
            Self::Killed => Ok(()),
            Self::Hung => signal(host, "CONT"),
            Self::ServerHung => signal_server(host, "CONT"),
        }
    }
}

fn signal(host: &Host, signal: &str) -> Result<()> {
    host.run([
        "systemctl",
        "kill",
        "--kill-whom=main",
        "--signal",
        signal,
        "k3s-server",
    ])
    .map(drop)
}

/// Sends `signal` to the API server. Does nothing if the API server has already exited together
/// with k3s.
fn signal_server(host: &Host, signal: &str) -> Result<()> {
    let line = "for p in /proc/[0-9]*; do
        [ \"$(cat $p/comm 2>/dev/null)\" != kube-apiserver ] || kill -$0 ${p#/proc/}
    done";
    host.run(["sh", "-c", line, signal]).map(drop)
}
