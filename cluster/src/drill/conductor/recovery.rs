//! Waits until the API, the cluster and the endpoints have recovered from a fault.

use std::collections::BTreeSet;
use std::time::Duration;

use remote::drill::{DrillFault, DrillOrder, DrillReply};
use system::Result;
use tokio::time::Instant;

use super::{API_STABLE_PERIOD, API_UNSTABLE_MESSAGE, DrillSession, PeerLink, to_us};
use crate::drill::cluster_health::{ServerHealth, find_fault_target};
use crate::drill::outage::is_api_stable;

/// The timeout for a drill's health check of the systemd units, the API, the etcd members and the
/// layer 2 network.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum age of the last successful API probe for which a drill considers the API stable.
/// Probes are at most 200 ms apart, so a longer gap indicates an outage.
const OUTAGE_THRESHOLD: Duration = Duration::from_millis(500);
/// The period for which the cluster must stay healthy to count as recovered. A frozen k3s can exit
/// several seconds after resuming.
const RECOVERY_STABLE_PERIOD: Duration = Duration::from_secs(5);
/// The interval between health checks and between reconnection attempts while a drill waits for the
/// cluster to recover from a fault.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum time that a drill waits for the endpoints of a recovered server. The kubelet restores
/// withdrawn pods within 20s.
const ENDPOINTS_TIMEOUT: Duration = Duration::from_secs(45);

impl DrillSession<'_> {
    /// Waits until the API is stable and at least `min_duration` has passed after `since`. Stops
    /// waiting when `max_duration` has passed after `since`. Returns true if the API is stable.
    pub(super) async fn wait_for_stable_api(
        &mut self,
        probers: &[usize],
        since: i64,
        min_duration: Duration,
        max_duration: Duration,
    ) -> Result<bool> {
        loop {
            let elapsed =
                Duration::from_micros(u64::try_from(self.elapsed_us() - since).unwrap_or(0));
            let stable = self.is_api_stable(probers);
            if elapsed >= max_duration || (elapsed >= min_duration && stable) {
                return Ok(stable);
            }
            self.record_for(OUTAGE_THRESHOLD / 2).await?;
        }
    }

    /// Waits until the cluster has been healthy for [`RECOVERY_STABLE_PERIOD`]. Returns the time of
    /// the recovery in microseconds since the start of the drill, or `None` and the remaining
    /// problems after a timeout.
    pub(super) async fn wait_for_recovery(
        &mut self,
        fault: DrillFault,
        probers: &[usize],
        recovery_timeout: Duration,
    ) -> Result<(Option<i64>, Vec<String>)> {
        let deadline = Instant::now() + recovery_timeout;
        let mut since: Option<(i64, Instant)> = None;
        let mut last_reported = String::new();

        loop {
            for host in 0..self.links.len() {
                if self.links[host].orders.is_none() {
                    self.open_link(host);
                }
            }

            let at = self.elapsed_us();
            let now = Instant::now();
            let problems = match self.observe_cluster().await? {
                Ok(_) if !self.is_api_stable(probers) => vec![API_UNSTABLE_MESSAGE.to_owned()],
                Ok(_) => {
                    let (recovered_at, healthy_since) = *since.get_or_insert((at, now));
                    if now - healthy_since >= RECOVERY_STABLE_PERIOD {
                        return Ok((Some(recovered_at), Vec::new()));
                    }
                    Vec::new()
                }
                Err(problems) => problems,
            };

            if !problems.is_empty() {
                since = None;
            }
            if let Some(first) = problems.first().filter(|t| **t != last_reported) {
                self.report_waiting(
                    fault.name(),
                    &format!("waiting for the cluster to recover: {first}"),
                );
                last_reported.clone_from(first);
            }
            if !problems.is_empty() && Instant::now() >= deadline {
                return Ok((None, problems));
            }

            self.record_for(RECOVERY_POLL_INTERVAL).await?;
        }
    }

    /// Checks the health of the cluster. Returns the index of the server that receives the next
    /// fault, or the problems that prevent a fault.
    pub(super) async fn observe_cluster(&mut self) -> Result<Result<usize, Vec<String>>> {
        let all_hosts: Vec<usize> = (0..self.links.len()).collect();
        let health = self
            .collect_replies(
                &all_hosts,
                Some(DrillOrder::CheckHost),
                HEALTH_CHECK_TIMEOUT,
                |_, reply| match reply {
                    DrillReply::HostChecked(health) => Some(health),
                    _ => None,
                },
            )
            .await?;
        for (host, health) in &health {
            if let Ok(health) = health {
                self.links[*host].holds = health.holds;
            }
        }

        // Neither the target of a fault nor an unhealthy server can check the cluster reliably.
        let checker = health
            .iter()
            .filter(|(n, _)| self.links[**n].is_server())
            .filter_map(|(n, l)| Some((*n, l.as_ref().ok()?)))
            .filter(|(n, _)| !self.is_target(*n))
            .min_by_key(|(_, l)| !l.problems.is_empty())
            .map(|(n, _)| n);
        let survey = match checker {
            None => Err(
                "cannot check the cluster: the check requires a reachable server other than the \
                 target of the fault"
                    .to_owned(),
            ),
            Some(server) => self
                .query_host(
                    server,
                    DrillOrder::CheckCluster,
                    HEALTH_CHECK_TIMEOUT,
                    |reply| match reply {
                        DrillReply::ClusterChecked(survey) => Some(survey),
                        _ => None,
                    },
                )
                .await?
                .map_err(|e| format!("{}: {}", self.links[server].name(), e.chain())),
        };

        let names: Vec<String> = self.links.iter().map(PeerLink::name).collect();
        let servers: Vec<ServerHealth<'_>> = all_hosts
            .iter()
            .map(|n| ServerHealth {
                name: &names[*n],
                address: self.links[*n].participant.as_ref().map(|h| h.address),
                health: match health.get(n) {
                    Some(Ok(health)) => Ok(health),
                    Some(Err(e)) => Err(e.chain()),
                    None => Err("the host was not queried".to_owned()),
                },
            })
            .collect();

        Ok(find_fault_target(&servers, &survey, self.fixed_target))
    }

    pub(super) fn is_api_stable(&self, probers: &[usize]) -> bool {
        let now = self.elapsed_us();
        probers.iter().all(|n| {
            self.record.version.get(n).is_some_and(|q| {
                is_api_stable(q, now, to_us(API_STABLE_PERIOD), to_us(OUTAGE_THRESHOLD))
            })
        })
    }

    /// Waits until the pods and the API server of `target` receive traffic again, so that the next
    /// fault does not remove the remaining endpoints of a Service. Ignores the names that are known
    /// to have been unready before the fault. Only warns after [`ENDPOINTS_TIMEOUT`], because an
    /// application can be unready for other reasons.
    pub(super) async fn wait_for_endpoints(
        &mut self,
        fault: DrillFault,
        target: usize,
        unready_before: Option<&BTreeSet<String>>,
    ) -> Result<()> {
        let deadline = Instant::now() + ENDPOINTS_TIMEOUT;
        let name = self.links[target].name();
        let mut last_reported = String::new();
        loop {
            let is_new = |name: &String| unready_before.is_none_or(|all| !all.contains(name));
            let problem = match self.list_unready(target).await? {
                Ok(unready) => match unready.into_iter().find(is_new) {
                    Some(first) => format!("{name}: {first} receives no traffic yet"),
                    None => return Ok(()),
                },
                Err(reason) => format!("{name}: {reason}"),
            };

            if Instant::now() >= deadline {
                let hint = "check the pods with `kubectl get pods -A -o wide`";
                self.reporter.warn(problem, Some(hint.to_owned()));
                return Ok(());
            }
            if problem != last_reported {
                self.report_waiting(fault.name(), &problem);
                last_reported = problem;
            }
            self.record_for(RECOVERY_POLL_INTERVAL).await?;
        }
    }

    /// Returns the names of the pods and the API server on `server` that receive no traffic from
    /// Services, or the reason why the names are unknown.
    pub(super) async fn list_unready(
        &mut self,
        server: usize,
    ) -> Result<Result<BTreeSet<String>, String>> {
        let pick = |reply| match reply {
            DrillReply::UnreadyListed { names } => Some(names),
            _ => None,
        };
        let reply = self
            .query_host(server, DrillOrder::ListUnready, HEALTH_CHECK_TIMEOUT, pick)
            .await?;
        Ok(reply.unwrap_or_else(|e| Err(e.chain())))
    }
}
