//! The implementations of the VIP that the failover benchmark compares.

use anyhow::{Result, ensure};
use clap::ValueEnum;
use integration::{Host, Lab};

use crate::binary::Binary;
use crate::cluster::{self, vip};
use crate::compared::ComparedBinaries;
use crate::kube_vip;

const CONFIG: &str = "/etc/keepalived/keepalived.conf";
const CHECK: &str = "/etc/keepalived/check_apiserver.sh";
const DROP_IN: &str = "/etc/systemd/system/keepalived.service.d/10-smartup.conf";
/// Prints the VRRP state that keepalived entered last.
const VRRP_STATE: &str = "journalctl --boot --unit keepalived --output cat --lines 200 \
    | sed -n 's/.*Entering \\([A-Z]*\\) STATE.*/\\1/p' | tail -n 1";

/// An implementation of the VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Side {
    /// The sample keepalived configuration from the Kubernetes high availability guide
    Stock,
    /// The baseline binary of smartup
    Baseline,
    /// The current build of smartup
    Smartup,
    /// kube-vip in ARP mode. Requires --kube-vip
    KubeVip,
}

impl Side {
    /// All sides, in the order of the table columns.
    pub const ALL: [Self; 4] = [Self::Stock, Self::Baseline, Self::Smartup, Self::KubeVip];

    /// Returns the label for tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::Stock => "stock",
            Self::Baseline => "baseline",
            Self::Smartup => "smartup",
            Self::KubeVip => "kube-vip",
        }
    }

    /// Returns the systemd unit that manages the VIP.
    pub fn unit(self) -> &'static str {
        match self {
            Self::Stock | Self::Baseline | Self::Smartup => "keepalived",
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

/// A side, with the binaries that the side requires.
#[derive(Debug)]
pub struct Setup<'a> {
    /// The implementation of the VIP.
    pub side: Side,
    smartup: &'a Binary,
    /// Set only for [`Side::KubeVip`].
    kube_vip: Option<&'a Binary>,
}

impl<'a> Setup<'a> {
    /// Returns `None` if a required binary is not available.
    pub fn of(
        side: Side,
        builds: ComparedBinaries<'a>,
        kube_vip: Option<&'a Binary>,
    ) -> Option<Self> {
        let (smartup, kube_vip) = match side {
            Side::Stock | Side::Smartup => (builds.current, None),
            Side::Baseline => (builds.baseline?, None),
            Side::KubeVip => (builds.current, Some(kube_vip?)),
        };
        Some(Self {
            side,
            smartup,
            kube_vip,
        })
    }

    /// Creates a cluster of three servers with smartup, and replaces the VIP setup if necessary.
    pub fn create_cluster(&self) -> Result<Lab> {
        let lab = cluster::create(self.smartup, 3)?;
        if matches!(self.side, Side::Baseline | Side::Smartup) {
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

/// Version 2, an advert each second, a check each 3 s that fails ten times before it counts, and
/// takes 2 from the priority then; 101 on the first server and 100 on the others.
fn stock_config(first: bool) -> String {
    let (state, priority) = stock_rank(first);
    let sample = include_str!("../../../ansible/templates/keepalived.conf.j2");
    sample
        .replace("{{ state }}", state)
        .replace("{{ priority }}", &priority.to_string())
        .replace("{{ vip }}", &vip().to_string())
}

/// How the first server, and each other, begins.
pub fn stock_rank(first: bool) -> (&'static str, u8) {
    if first {
        ("MASTER", 101)
    } else {
        ("BACKUP", 100)
    }
}

/// Whatever the API says is good enough, 401 and 500 too.
const STOCK_CHECK: &str = include_str!("../../../ansible/templates/check_apiserver.sh.j2");
