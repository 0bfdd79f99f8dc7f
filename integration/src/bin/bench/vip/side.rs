//! The implementations of the VIP that the failover benchmark compares.

use anyhow::{Result, ensure};
use clap::ValueEnum;
use integration::{Host, Lab};

use crate::binary::Binary;
use crate::cluster::vip;
use crate::peers::ansible::stock_state_and_priority;
use crate::peers::kube_vip;
use crate::provision;

const CONFIG: &str = "/etc/keepalived/keepalived.conf";
const CHECK: &str = "/etc/keepalived/check_apiserver.sh";
const DROP_IN: &str = "/etc/systemd/system/keepalived.service.d/10-smartup.conf";
/// A shell script that prints the VRRP state that keepalived entered last, for example `MASTER`.
const VRRP_STATE: &str = "journalctl --boot --unit keepalived --output cat --lines 200 \
    | sed -n 's/.*Entering \\([A-Z]*\\) STATE.*/\\1/p' | tail -n 1";

/// An implementation of the VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Side {
    /// The sample keepalived configuration from the Kubernetes high availability guide
    Stock,
    /// keepalived with the configuration of smartup
    Smartup,
    /// kube-vip in ARP mode. Requires --kube-vip
    KubeVip,
}

impl Side {
    /// All VIP implementations that the failover benchmark compares, in the order of the table
    /// columns.
    pub const ALL: [Self; 3] = [Self::Stock, Self::Smartup, Self::KubeVip];

    /// Returns the label of the VIP implementation in report tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::Stock => "stock",
            Self::Smartup => "smartup",
            Self::KubeVip => "kube-vip",
        }
    }

    pub fn unit(self) -> &'static str {
        match self {
            Self::Stock | Self::Smartup => "keepalived",
            Self::KubeVip => kube_vip::UNIT,
        }
    }

    /// Fails unless the server `holder` will keep the VIP, and the other servers could take over.
    pub fn check_steady(self, servers: &[Host], holder: &str) -> Result<()> {
        ensure!(
            self != Self::Stock || holder == "h1",
            "h1 has the highest priority, but {holder} holds the VIP"
        );
        for server in servers {
            let (state, expected) = match self {
                Self::KubeVip => (
                    server.run(["systemctl", "is-active", self.unit()])?,
                    "active",
                ),
                _ if server.name() == holder => (server.sh(VRRP_STATE)?, "MASTER"),
                _ => (server.sh(VRRP_STATE)?, "BACKUP"),
            };
            ensure!(
                state.trim() == expected,
                "{} on {} has the state {state:?} instead of {expected}",
                self.unit(),
                server.name()
            );
        }
        Ok(())
    }
}

/// A VIP implementation for the failover benchmark, with the binaries that the implementation
/// requires.
#[derive(Debug)]
pub struct Setup<'a> {
    /// The VIP implementation to benchmark: stock keepalived, smartup or kube-vip.
    pub side: Side,
    smartup: &'a Binary,
    /// The kube-vip binary, which is set only for [`Side::KubeVip`].
    kube_vip: Option<&'a Binary>,
}

impl<'a> Setup<'a> {
    /// Selects the binaries for the VIP implementation `side`. Returns `None` if a required binary
    /// is not available.
    pub fn of(side: Side, smartup: &'a Binary, kube_vip: Option<&'a Binary>) -> Option<Self> {
        let kube_vip = match side {
            Side::Stock | Side::Smartup => None,
            Side::KubeVip => Some(kube_vip?),
        };
        Some(Self {
            side,
            smartup,
            kube_vip,
        })
    }

    /// Creates a cluster of three servers with smartup. For stock keepalived and for kube-vip, then
    /// replaces the VIP setup of smartup.
    pub fn create_cluster(&self) -> Result<Lab> {
        let lab = provision::create(self.smartup, 3)?;
        if self.side == Side::Smartup {
            return Ok(lab);
        }
        for server in lab.hosts() {
            server.run(["systemctl", "disable", "--now", "keepalived"])?;
        }
        for (index, server) in lab.hosts().iter().enumerate() {
            match self.kube_vip {
                Some(binary) => kube_vip::start(server, binary)?,
                None => start_stock(server, index == 0)?,
            }
        }
        Ok(lab)
    }
}

fn start_stock(server: &Host, first: bool) -> Result<()> {
    server.write(CONFIG, 0o644, stock_config(first))?;
    server.write(CHECK, 0o755, STOCK_CHECK)?;
    server.run(["rm", "-f", DROP_IN])?;
    server.sh("systemctl daemon-reload; systemctl enable --now keepalived")?;
    Ok(())
}

/// Returns the sample keepalived configuration, which uses VRRPv2 with one advertisement per
/// second. The health check runs every 3 s, and lowers the priority by 2 after ten failures. The
/// priority is 101 on the first server and 100 on the other servers.
fn stock_config(first: bool) -> String {
    let (state, priority) = stock_state_and_priority(first);
    let sample = include_str!("../../../../ansible/templates/keepalived.conf.j2");
    sample
        .replace("{{ state }}", state)
        .replace("{{ priority }}", &priority.to_string())
        .replace("{{ vip }}", &vip().to_string())
}

/// The sample health check script, which accepts any HTTP response of the API server, including 401
/// and 500.
const STOCK_CHECK: &str = include_str!("../../../../ansible/templates/check_apiserver.sh.j2");
