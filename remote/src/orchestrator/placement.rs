//! Chooses the first server, the VRRP settings and the etcd timing, and sends them to the hosts.

use std::collections::BTreeSet;
use std::net::IpAddr;

use system::Error;

use super::outcome::{HostId, HostOutcome};
use super::progress::{HostProgress, HostStage, TimingReport};
use super::{HostOrder, Operation, Orchestrator, PlacementStage};
use crate::protocol::{HostPlacement, ToNode, VrrpWire};

impl Orchestrator {
    /// Chooses the etcd timing and, for a new cluster, the server that initializes the cluster,
    /// after every server has reported its state or failed. Returns the resulting orders.
    pub(super) fn place_hosts(&mut self) -> Vec<HostOrder> {
        if self.placing == PlacementStage::Open {
            // After an unknown host key, also wait for the agent nodes to report all keys in one run.
            let awaits_all = self.progress.iter().any(HostProgress::has_unknown_key);
            if self
                .progress
                .iter()
                .filter(|s| s.state.is_none() && s.outcome.is_none())
                .any(|s| s.is_server() || (awaits_all && s.listed.selected))
            {
                return self.send_placements();
            }

            self.placing = PlacementStage::Done;
            if let Some(orders) = self.abort_for_invalid_host() {
                return orders;
            }

            if let Err(error) = self.decide_placement() {
                let is_explained = self.is_explained_by_servers();
                let mut error =
                    Some(error).filter(|e| !is_explained || e.kind != system::ErrorKind::Refused);
                for host_progress in self.progress.iter_mut().filter(|s| s.is_pending()) {
                    host_progress.outcome = Some(match error.take() {
                        Some(error) => HostOutcome::Failed {
                            error,
                            unknown: false,
                        },
                        None => HostOutcome::NotStarted(
                            "cannot determine which cluster this host belongs to".into(),
                        ),
                    });
                }
                return Vec::new();
            }

            // One restart is enough, because k3s shares the certificate names between the servers.
            // After an interruption, the server that has restarted may not have shared the name yet.
            let is_added = self.listed_servers().any(|(_, s)| {
                s.listed.runs_api() && s.cluster_ca().is_some() && !s.lacks_vip_san()
            });
            self.vip_san_server = self
                .listed_servers()
                .filter(|(_, s)| !is_added && s.is_pending() && s.lacks_vip_san())
                .min_by_key(|(_, s)| s.holds_vip())
                .map(|(host, _)| host);

            self.placing = PlacementStage::Measuring;
            let mut orders = self.request_timing();
            if !orders.is_empty() {
                orders.extend(self.send_placements());
                return orders;
            }
        }

        if self.placing == PlacementStage::Measuring {
            if self
                .progress
                .iter()
                .any(|s| s.timing_report == TimingReport::Requested && s.outcome.is_none())
            {
                return self.send_placements();
            }
            self.placing = PlacementStage::Done;
            let timing_report = self.progress.iter().filter_map(|s| {
                if let TimingReport::Known(timing) = s.timing_report {
                    Some(timing)
                } else {
                    None
                }
            });
            self.etcd = self.etcd.into_iter().chain(timing_report).max();
        }

        self.send_placements()
    }

    /// Returns true if the reported errors of the servers are the reason why no cluster can be
    /// created: no server has responded, or only unknown host keys prevent a response. A further
    /// refusal on an agent node would make the exit code depend on whether that node has finished.
    fn is_explained_by_servers(&self) -> bool {
        let servers = || self.listed_servers().map(|(_, s)| s);
        let silent: Vec<_> = servers().filter(|s| s.state.is_none()).collect();

        !silent.is_empty()
            && self.cluster_ca().is_none()
            && silent.iter().all(|s| s.listed.selected)
            && (silent.len() == servers().count() || silent.iter().all(|s| s.has_unknown_key()))
    }

    /// Requests from each server the etcd timing that the server can sustain. If a member already
    /// has a timing, all servers use that timing instead. All members must use the same timing, so
    /// the k3s default is kept unless this run can change every member.
    fn request_timing(&mut self) -> Vec<HostOrder> {
        if self.operation == Operation::Adopt {
            // A new timing would restart every server.
            return Vec::new();
        }

        let servers: Vec<&HostProgress> = self.progress.iter().filter(|s| s.is_server()).collect();
        self.etcd = servers
            .iter()
            .filter_map(|s| s.state.as_ref()?.member.as_ref()?.etcd)
            .max();
        if self.etcd.is_some() || servers.iter().any(|s| s.keeps_etcd_timing()) {
            return Vec::new();
        }

        let addresses: Vec<(HostId, IpAddr)> = self
            .listed_servers()
            .filter_map(|(host, s)| Some((host, s.state.as_ref()?.address?)))
            .collect();

        let mut orders = Vec::new();
        for (host, host_progress) in self
            .progress
            .iter_mut()
            .enumerate()
            .filter(|(_, s)| s.is_pending_server())
        {
            host_progress.timing_report = TimingReport::Requested;
            let others = addresses
                .iter()
                .filter(|(other, _)| *other != host)
                .map(|(_, address)| *address);
            orders.push(HostOrder {
                host,
                message: ToNode::Measure {
                    servers: others.collect(),
                },
            });
        }

        orders
    }

    /// Sends the placement to each host that has reported its state. Agent nodes receive the
    /// placement immediately. Servers receive the placement after the first server and the etcd
    /// timing are chosen.
    fn send_placements(&mut self) -> Vec<HostOrder> {
        let servers = self.server_addresses();
        let mut orders = Vec::new();

        for (host, host_progress) in self.progress.iter_mut().enumerate() {
            let waits = host_progress.listed.selected
                && host_progress.stage == HostStage::Job
                && host_progress.outcome.is_none()
                && (self.placing == PlacementStage::Done || !host_progress.is_server());
            if !waits {
                continue;
            }
            let Some(state) = &host_progress.state else {
                continue;
            };

            let initialized_cluster = state
                .member
                .as_ref()
                .is_some_and(|m| m.first && m.ca.is_some());
            let first = host_progress.is_server()
                && (Some(host) == self.first_server || initialized_cluster);
            let needs_vrrp = host_progress.listed.runs_api()
                && (host_progress.cluster_ca().is_none() || host_progress.moves());
            let vrrp = if needs_vrrp { self.vrrp.clone() } else { None };
            let etcd = if host_progress.is_server() {
                self.etcd
            } else {
                None
            };

            host_progress.stage = HostStage::Place;
            orders.push(HostOrder {
                host,
                message: ToNode::Begin(HostPlacement {
                    first,
                    vrrp,
                    etcd,
                    token: if first { self.token.clone() } else { None },
                    adds_vip_san: Some(host) == self.vip_san_server,
                    // Only servers issue join tokens.
                    servers: if host_progress.is_server() {
                        servers.clone()
                    } else {
                        Vec::new()
                    },
                }),
            });
        }

        orders
    }

    fn decide_placement(&mut self) -> Result<(), Error> {
        let members: Vec<(HostId, &HostProgress)> = self
            .listed_servers()
            .filter(|(_, s)| s.cluster_ca().is_some())
            .collect();
        let clusters: BTreeSet<&str> = members.iter().filter_map(|(_, s)| s.cluster_ca()).collect();
        if clusters.len() > 1 {
            let groups: Vec<String> = clusters.iter().map(|ca| self.member_names(ca)).collect();
            return Err(Error::refused(format!(
                "the servers belong to different clusters: {}",
                groups.join(" | ")
            ))
            .hint(
                "delete the hosts of the other cluster from cluster.yaml. To reuse those hosts \
                 instead, run `smartup reset --local` on each host, which deletes its k3s data",
            ));
        }

        let mut vrrp_settings: Vec<(&str, &VrrpWire)> = Vec::new();
        for (_, host_progress) in &members {
            if let Some(vrrp) = host_progress
                .state
                .as_ref()
                .and_then(|s| s.member.as_ref()?.vrrp.as_ref())
            {
                vrrp_settings.push((&host_progress.listed.name, vrrp));
            }
        }
        let differs = vrrp_settings.first().and_then(|(a, first)| {
            Some((
                a,
                vrrp_settings.iter().find(|(_, v)| !v.agrees_with(first))?,
            ))
        });
        if let Some((a, (b, _))) = differs {
            return Err(Error::refused(format!(
                "{a} and {b} have different VRRP settings, which can cause a split brain"
            ))
            .hint(
                "compare virtual_router_id, advert_int, the VRRP version and the password in \
                 /etc/keepalived/keepalived.conf on both servers",
            ));
        }

        let vrrp = vrrp_settings.first().map(|(_, v)| (*v).clone());
        if !members.is_empty() {
            self.vrrp = vrrp;
            return Ok(());
        }

        // No server belongs to a cluster, so one server must initialize a new cluster. All servers
        // must be reachable to rule out an existing cluster.
        let unreachable_servers: Vec<&str> = self
            .listed_servers()
            .filter(|(_, s)| s.state.is_none())
            .map(|(_, s)| s.listed.name.as_str())
            .collect();
        if !unreachable_servers.is_empty() {
            return Err(Error::refused(format!(
                "cannot create a new cluster: unable to check whether a cluster already exists on \
                 {}",
                unreachable_servers.join(" and ")
            ))
            .hint(
                "make all servers in cluster.yaml reachable, or delete permanently lost servers \
                 from cluster.yaml",
            ));
        }

        let initializing: Vec<HostId> = self
            .listed_servers()
            .filter(|(_, s)| {
                s.state
                    .as_ref()
                    .and_then(|s| s.member.as_ref())
                    .is_some_and(|m| m.first)
            })
            .map(|(n, _)| n)
            .collect();
        let first_server = match initializing.as_slice() {
            [] => self
                .listed_servers()
                .find(|(_, s)| s.listed.runs_api())
                .map(|(n, _)| n),
            [one] => Some(*one),
            [a, b, ..] => {
                let a = &self.progress[*a].listed.name;
                let b = &self.progress[*b].listed.name;
                return Err(Error::refused(format!(
                    "both {a} and {b} are configured as the first server of a cluster"
                ))
                .hint(format!(
                    "run `smartup reset --local` on {b}, which deletes the k3s data on that host"
                )));
            }
        };
        let Some(first_server) = first_server else {
            return Err(Error::invalid("cluster.yaml lists no server"));
        };
        if !self.progress[first_server].listed.selected {
            return Err(Error::refused(format!(
                "the cluster does not exist yet, and its first server {} is not selected",
                self.progress[first_server].listed.name
            ))
            .hint("run the command without --only, or add the first server to --only"));
        }

        self.first_server = Some(first_server);
        Ok(())
    }

    /// Returns the names of the servers whose cluster has the CA hash `ca`, joined with "and".
    fn member_names(&self, ca: &str) -> String {
        let names: Vec<&str> = self
            .listed_servers()
            .filter(|(_, s)| s.cluster_ca() == Some(ca))
            .map(|(_, s)| s.listed.name.as_str())
            .collect();
        names.join(" and ")
    }
}
