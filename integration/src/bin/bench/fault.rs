//! What happens to the holder of the VIP, and how it ends.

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
    /// No process of the host runs on.
    Frozen,
    /// Nothing reaches the host or leaves it, and it does not notice.
    Partition,
    /// The interface loses its carrier.
    Cable,
    /// k3s's main process is killed; systemd starts it again.
    Killed,
    /// k3s's main process is stopped, as if it hung.
    Hung,
    /// The API server alone is stopped. (The lab's own k3s runs it as a process of its own.)
    ServerHung,
}

impl Fault {
    /// All, in the order of the table.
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

    /// What happens.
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

    /// How it ends.
    pub fn end(self) -> &'static str {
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
    pub fn begin(self, host: &Host, unit: &str) -> Result<()> {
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
    pub fn finish(self, host: &Host, unit: &str) -> Result<()> {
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

/// k3s may have ended meanwhile, and the API server with it: then there is nothing to continue.
fn signal_server(host: &Host, signal: &str) -> Result<()> {
    let line = "for p in /proc/[0-9]*; do
        [ \"$(cat $p/comm 2>/dev/null)\" != kube-apiserver ] || kill -$0 ${p#/proc/}
    done";
    host.run(["sh", "-c", line, signal]).map(drop)
}
