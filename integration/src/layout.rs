//! The on-disk layout of a lab: the lab ID, the plan of the hosts, their addresses and their paths.

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

/// The IPv4 network of a lab. All labs use the same network, in separate network namespaces.
pub const NETWORK: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 0);
pub const PREFIX: u8 = 24;
/// The IPv6 network of a lab, on the same link as [`NETWORK`].
pub const NETWORK6: Ipv6Addr = Ipv6Addr::new(0xfd79, 0, 0, 0, 0, 0, 0, 0);
pub const PREFIX6: u8 = 64;
/// The IPv4 network of the lab hosts behind the router. The prefix length is [`PREFIX`].
const ROUTED_NETWORK: Ipv4Addr = Ipv4Addr::new(10, 80, 0, 0);
/// The IPv6 network of the lab hosts behind the router. The prefix length is [`PREFIX6`].
const ROUTED_NETWORK6: Ipv6Addr = Ipv6Addr::new(0xfd80, 0, 0, 0, 0, 0, 0, 0);
/// The offset that is added to a host's number to get the last part of the host's addresses.
const HOST_OFFSET: u8 = 10;
/// The maximum number of hosts in a lab. In a lab with fewer than 90 hosts, the addresses from .100
/// upward are reserved for the probe and for VIPs.
pub(crate) const MAX_HOSTS: u8 = 100;
const GATEWAY: u8 = 1;
const PROBE: u8 = 100;

/// A pair of IPv4 and IPv6 addresses in the lab network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) v4: Ipv4Addr,
    pub(crate) v6: Ipv6Addr,
}

/// A layer 2 network of the lab.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Segment {
    /// The lab's main network segment, which contains the probe and by default all hosts.
    #[default]
    Main,
    /// The lab's second network segment, which is behind the router.
    Routed,
}

impl Segment {
    /// Returns the IPv4 and IPv6 addresses that end in the same digits, for example `10.79.0.11`
    /// and `fd79::11`.
    fn ending_in(self, number: u8) -> Address {
        let (network, network6) = match self {
            Self::Main => (NETWORK, NETWORK6),
            Self::Routed => (ROUTED_NETWORK, ROUTED_NETWORK6),
        };
        let [a, b, c, _] = network.octets();
        let mut groups = network6.segments();
        groups[7] = u16::from(number / 100) << 8
            | u16::from(number / 10 % 10) << 4
            | u16::from(number % 10);
        Address {
            v4: Ipv4Addr::new(a, b, c, number),
            v6: Ipv6Addr::from(groups),
        }
    }

    /// Returns the IPv4 and IPv6 network addresses of the segment, for example `10.79.0.0` and
    /// `fd79::`.
    pub(crate) fn network(self) -> Address {
        self.ending_in(0)
    }

    pub(crate) fn gateway(self) -> Address {
        self.ending_in(GATEWAY)
    }

    pub(crate) fn host(self, number: u8) -> Address {
        let ending = HOST_OFFSET + number;
        self.ending_in(if ending < PROBE { ending } else { ending + 1 })
    }

    /// Returns the name of the segment's bridge in the network namespace of the lab's switch.
    pub(crate) fn bridge(self) -> &'static str {
        match self {
            Self::Main => "br0",
            Self::Routed => "br1",
        }
    }
}

impl Address {
    pub(crate) fn probe() -> Self {
        Segment::Main.ending_in(PROBE)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HostPlan {
    /// The host's number, for example 1 for h1.
    pub(crate) number: u8,
    /// The lower layers of the host's root overlay, topmost first.
    pub(crate) layers: Vec<PathBuf>,
    /// The size of a dedicated disk for k3s, in MiB. If `None`, k3s uses the machine's disk.
    pub(crate) k3s_disk: Option<u32>,
    /// Whether the host runs a real k3s, which bundles containerd, instead of the stand-in.
    pub(crate) real_k3s: bool,
    /// The network segment that the host's `eth0` is attached to: the main segment or the segment
    /// behind the router.
    #[serde(default)]
    pub(crate) segment: Segment,
}

impl HostPlan {
    pub(crate) fn name(&self) -> String {
        format!("h{}", self.number)
    }

    pub(crate) fn address(&self) -> Address {
        self.segment.host(self.number)
    }
}

/// The stored configuration of a lab (`lab.json`): the hosts, and whether the lab outlives its
/// owner process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// Whether the lab keeps running after the process that created the lab exits.
    pub(crate) kept: bool,
    pub(crate) hosts: Vec<HostPlan>,
}

#[derive(Debug, Clone)]
pub(crate) struct LabLayout {
    pub(crate) id: String,
    pub(crate) directory: PathBuf,
}

impl LabLayout {
    /// Returns the layout of the lab `id`, whose directory does not have to exist. Fails unless the
    /// ID is short and simple enough for the names of namespaces and cgroups.
    pub(crate) fn new(state: &Path, id: &str) -> Result<Self> {
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        ensure!(
            !id.is_empty() && id.len() <= 20 && id.chars().all(is_allowed),
            "invalid lab name {id:?}: use 1 to 20 characters from a-z, 0-9 and '-'"
        );
        Ok(Self {
            id: id.to_owned(),
            directory: state.join(id),
        })
    }

    pub(crate) fn at(directory: &Path) -> Result<Self> {
        let state = directory
            .parent()
            .context("the lab directory has no parent")?;
        let id = directory
            .file_name()
            .and_then(|name| name.to_str())
            .context("the lab directory has no name")?;
        Self::new(state, id)
    }

    pub(crate) fn plan(&self) -> Result<Plan> {
        let file = self.directory.join("lab.json");
        let text =
            fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        serde_json::from_str(&text)
            .with_context(|| format!("{} is not a valid lab plan", file.display()))
    }

    pub(crate) fn write_plan(&self, plan: &Plan) -> Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(&self.directory)
            .context("cannot write the lab's plan")?;
        serde_json::to_writer(&mut file, plan).context("cannot write the lab's plan")?;
        file.persist(self.directory.join("lab.json"))
            .context("cannot save the lab's plan")?;
        Ok(())
    }

    /// Returns the path of the lock file that the lab's owner process holds.
    pub(crate) fn lock(&self) -> PathBuf {
        self.directory.join("lock")
    }

    /// Returns the path of the private SSH key for all hosts.
    pub(crate) fn key(&self) -> PathBuf {
        self.directory.join("key")
    }

    /// Returns the path of the topmost overlay file system layer that all hosts of the lab share.
    pub(crate) fn layer(&self) -> PathBuf {
        self.directory.join("layer")
    }

    pub(crate) fn host(&self, host: &str) -> PathBuf {
        self.directory.join("hosts").join(host)
    }

    /// Returns the path of a host's console log, which contains the boot messages and the exit
    /// status.
    pub(crate) fn console(&self, host: &str) -> PathBuf {
        self.directory.join(format!("{host}.console"))
    }

    /// Returns the path of the marker file that exists while a host's cable is unplugged. The
    /// marker survives reboots.
    pub(crate) fn unplugged(&self, host: &str) -> PathBuf {
        self.directory.join(format!("{host}.unplugged"))
    }

    /// Returns the name of the network namespace for `part` of the lab, which is a host, the probe
    /// or the switch.
    pub(crate) fn namespace(&self, part: &str) -> String {
        format!("lab.{}.{part}", self.id)
    }

    pub(crate) fn namespace_file(&self, part: &str) -> PathBuf {
        Path::new("/run/netns").join(self.namespace(part))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_and_ipv6_addresses_match_and_hosts_skip_the_probe_address() {
        assert_eq!(Segment::Main.host(1).v4.to_string(), "10.79.0.11");
        assert_eq!(Segment::Main.host(1).v6.to_string(), "fd79::11");
        assert_eq!(Segment::Main.host(100).v6.to_string(), "fd79::111");
        assert_eq!(Address::probe().v6.to_string(), "fd79::100");
    }

    #[test]
    fn routed_hosts_have_their_own_network_and_gateway() {
        let (host, gateway) = (Segment::Routed.host(2), Segment::Routed.gateway());
        assert_eq!(host.v4.to_string(), "10.80.0.12");
        assert_eq!(host.v6.to_string(), "fd80::12");
        assert_eq!(gateway.v4.to_string(), "10.80.0.1");
        assert_eq!(Segment::Routed.network().v6.to_string(), "fd80::");
    }

    #[test]
    fn rejects_invalid_lab_ids() {
        let state = Path::new("/state");
        assert!(LabLayout::new(state, "demo-2").is_ok());
        for bad in ["", "a.b", "a/b", "Demo", "a-name-that-is-far-too-long"] {
            assert!(LabLayout::new(state, bad).is_err(), "{bad}");
        }
    }
}
