//! The packet filter that refuses everybody but nodes where only nodes have business: etcd, the
//! kubelet, and the pods' network, whose packets nothing authenticates.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use engine::{Context as _, Error, FileStep, Result, replace_file, run_command};
use ipnet::IpNet;
use templates::firewall::{NodeFilterRules, NodeFilterUnit, SourceNetwork};

/// Program of nftables, where all distributions have it.
const NFT: &str = "/usr/sbin/nft";
/// Rules on their way into the kernel; thousands of nodes are too many for a command line.
const RULES: &str = "/run/smartup-nodes.nft";
const LIMIT: Duration = Duration::from_secs(10);

/// Sources that may reach what is for nodes only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFilter {
    /// Addresses of the cluster's nodes.
    pub nodes: BTreeSet<IpAddr>,
    /// Networks of pods and services.
    pub pods: Vec<IpNet>,
    /// Networks in which servers are, and may reach etcd before they are nodes.
    pub servers: Vec<IpNet>,
    /// True if the filter also restricts flannel's VXLAN port.
    pub flannel: bool,
}

impl NodeFilter {
    /// Table of nftables that holds the filter.
    pub(crate) const TABLE: &'static str = "smartup_nodes";
    /// Name of the unit that keeps the filter right.
    pub const UNIT: &'static str = "smartup-node-filter.service";

    /// True if this host has nftables' program.
    pub fn is_possible() -> bool {
        Path::new(NFT).exists()
    }

    /// The step that writes the unit, which runs `program node-filter`.
    ///
    /// # Errors
    /// None in practice.
    pub fn unit_step(program: &str) -> Result<FileStep> {
        let unit = NodeFilterUnit {
            program,
            nft: NFT,
            table: Self::TABLE,
        };
        let text = unit.render()?;
        Ok(FileStep::new(format!("/etc/systemd/system/{}", Self::UNIT), text).read_by(Self::UNIT))
    }

    /// Puts the filter into the kernel, in the place of an older one.
    ///
    /// # Errors
    /// When nftables does not take it; what was there before then stays.
    pub async fn load(&self) -> Result<()> {
        let rules = self.rules().render()?;
        replace_file(Path::new(RULES), 0o600, |file| {
            file.write_all(rules.as_bytes())
        })
        .context(format!("cannot write {RULES}"))?;
        let out = run_command(NFT, &["-f", RULES], LIMIT).await?;
        if out.success() {
            return Ok(());
        }
        let what = format!(
            "cannot load the nftables rules that restrict the etcd, kubelet and VXLAN ports to \
             cluster nodes: {}",
            out.last_lines(3)
        );
        Err(Error::failed(what).hint(format!(
            "check `systemctl status {}`. Until the rules are loaded, hosts outside the cluster \
             may be able to reach the etcd, kubelet and VXLAN ports",
            Self::UNIT
        )))
    }

    fn rules(&self) -> NodeFilterRules<'static> {
        let (nodes4, nodes6) = self.nodes.iter().partition(|a| a.is_ipv4());
        NodeFilterRules {
            table: Self::TABLE,
            nodes4,
            nodes6,
            pods: self.pods.iter().map(source_network).collect(),
            servers: self.servers.iter().map(source_network).collect(),
            flannel: self.flannel,
        }
    }
}

fn source_network(network: &IpNet) -> SourceNetwork {
    SourceNetwork {
        family: if network.addr().is_ipv4() {
            "ip"
        } else {
            "ip6"
        },
        network: network.trunc().to_string(),
    }
}
