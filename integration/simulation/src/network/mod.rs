//! Models of keepalived and the node daemon.

mod packets;

use std::collections::BTreeSet;

use crate::{Disk, HostId, OTHER_VIP, State};

const KEEPALIVED: &str = "keepalived.service";
const DAEMON: &str = "smartup-node.service";
const FILTER_MARKER: &str = "/var/lib/smartup/node-filter.enabled";
const CLUSTER_CA: &str = "/var/lib/smartup/server-ca.crt";
/// The time for which a server without quorum keeps the VIP, in seconds.
const UNREADY_TIMEOUT: u32 = 14;

/// The state of the VIP and of the kernels' nftables rulesets.
#[derive(Clone, Default)]
pub(crate) struct NetworkState {
    /// The server that held the VIP at the last tick.
    holder: Option<HostId>,
    /// The time for which the API of that server has not been ready, in seconds.
    unready_seconds: u32,
    /// The hosts whose keepalived has loaded a config for [`OTHER_VIP`].
    with_other_vip: BTreeSet<HostId>,
    /// True if the only backend of the load balancer is the VIP.
    balances_to_vip: bool,
    filtered: BTreeSet<HostId>,
    /// The hosts whose daemon has started with the health endpoint.
    with_endpoint: BTreeSet<HostId>,
    /// The hosts that run a faulty daemon. `None` while new daemons work.
    faulty: Option<BTreeSet<HostId>>,
}

/// Installs the packages keepalived, curl and nftables.
pub(crate) fn install(disk: &Disk) {
    for binary in ["/usr/sbin/keepalived", "/usr/bin/curl", "/usr/sbin/nft"] {
        disk.write(binary, "");
    }
    disk.write(
        format!("/usr/lib/systemd/system/{KEEPALIVED}"),
        "[Service]\nExecStart=/usr/sbin/keepalived\n[Install]\nWantedBy=multi-user.target\n",
    );
}

impl State {
    /// Returns the server that holds the VIP. A recovered server does not preempt that server.
    pub fn vip_holder(&self) -> Option<HostId> {
        let is_candidate = |host: &HostId| {
            self.is_vrrp_router(*host) && !self.network.with_other_vip.contains(host)
        };
        if self.network.unready_seconds < UNREADY_TIMEOUT
            && let Some(holder) = self.network.holder
            && is_candidate(&holder)
        {
            return Some(holder);
        }

        (0..self.hosts.len())
            .filter(is_candidate)
            .find(|host| self.serves_api(*host))
    }

    /// Returns the server that holds [`OTHER_VIP`].
    pub fn other_vip_holder(&self) -> Option<HostId> {
        self.network
            .with_other_vip
            .iter()
            .copied()
            .find(|host| self.is_vrrp_router(*host) && self.serves_api(*host))
    }

    fn is_vrrp_router(&self, host: HostId) -> bool {
        self.is_unit_active(host, KEEPALIVED) && self.is_live(host)
    }

    /// Returns the HTTP status of the health endpoint, or `None` if no daemon listens.
    pub fn health_status(&self, host: HostId) -> Option<u16> {
        let is_faulty = self
            .network
            .faulty
            .as_ref()
            .is_some_and(|all| all.contains(&host));
        let is_healthy = !is_faulty && self.is_live(host) && self.serves_api(host);
        (self.is_unit_active(host, DAEMON) && self.network.with_endpoint.contains(&host))
            .then_some(if is_healthy { 200 } else { 503 })
    }

    /// Makes the load balancer forward to the VIP if `to_vip` is true, and otherwise to the servers.
    pub fn balance_to_vip(&mut self, to_vip: bool) {
        self.network.balances_to_vip = to_vip;
    }

    pub(crate) fn load_balancer_backend(&self) -> Option<HostId> {
        if self.network.balances_to_vip {
            return self.vip_holder();
        }
        (0..self.hosts.len()).find(|host| self.health_status(*host) == Some(200))
    }

    /// Makes every node daemon that starts from now on report an unhealthy server.
    pub fn break_health_daemon(&mut self) {
        self.network.faulty = Some(BTreeSet::new());
    }

    /// Makes a unit read its config, at a start or at a reload.
    pub(crate) fn network_unit_started(&mut self, host: HostId, unit: &str) {
        if unit == KEEPALIVED {
            if self.hosts[host]
                .disk
                .read("/etc/keepalived/keepalived.conf")
                .is_some_and(|text| text.contains(&format!("{OTHER_VIP}/")))
            {
                self.network.with_other_vip.insert(host);
            } else {
                self.network.with_other_vip.remove(&host);
            }
        }
        if unit == DAEMON {
            let disk = &self.hosts[host].disk;
            if disk
                .list("/etc/systemd/system")
                .into_iter()
                .any(|drop_ins| disk.exists(drop_ins.join("10-smartup-health.conf")))
            {
                self.network.with_endpoint.insert(host);
            } else {
                self.network.with_endpoint.remove(&host);
            }

            if let Some(faulty) = &mut self.network.faulty {
                faulty.insert(host);
            }
        }
    }

    /// Returns true if k3s has started, and has a certificate that the health checks trust.
    fn is_live(&self, host: HostId) -> bool {
        let host = &self.hosts[host];
        let Some(cluster) = host
            .k3s
            .as_ref()
            .filter(|k3s| k3s.ready)
            .and_then(|k3s| k3s.cluster)
        else {
            return false;
        };

        // The usual case needs no file access.
        let ca = &self.clusters[cluster].ca;
        self.clusters.iter().all(|other| other.ca == *ca)
            || host
                .disk
                .read(CLUSTER_CA)
                .is_none_or(|recorded| ca.contains(&recorded))
    }

    pub(crate) fn tick_network(&mut self) {
        let holder = self.vip_holder();
        let is_unready = holder.is_some_and(|host| !self.serves_api(host));
        self.network.holder = holder;
        self.network.unready_seconds = if is_unready {
            self.network.unready_seconds + 1
        } else {
            0
        };

        for host in 0..self.hosts.len() {
            if !self.hosts[host].powered {
                self.network.filtered.remove(&host);
            } else if !self.network.filtered.contains(&host)
                && self.is_unit_active(host, DAEMON)
                && self.hosts[host].disk.exists(FILTER_MARKER)
            {
                self.network.filtered.insert(host);
            }
        }
    }

    /// Runs `keepalived` or `nft`. Returns `None` for any other command.
    pub fn run_network_tool(
        &mut self,
        host: HostId,
        binary: &str,
        args: &[&str],
    ) -> Option<Result<String, String>> {
        let has_table = self.network.filtered.contains(&host);
        let output = match (binary.trim_start_matches("/usr/sbin/"), args) {
            ("keepalived", ["--version"]) => "Keepalived v2.3.3",
            ("keepalived", ["--config-test", ..]) => "",
            ("nft", ["-j", "list", "ruleset" | "tables"]) => r#"{"nftables":[]}"#,
            ("nft", ["list", "table", "inet", "smartup_nodes"]) if has_table => {
                "tcp dport 10250 drop"
            }
            ("nft", ["delete", "table", "inet", "smartup_nodes"]) if has_table => {
                self.network.filtered.remove(&host);
                ""
            }
            ("nft", ["list" | "delete", "table", ..]) => {
                return Some(Err("Error: No such file or directory".into()));
            }
            _ => return None,
        };
        Some(Ok(output.into()))
    }
}
