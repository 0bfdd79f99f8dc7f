//! Measures DNS and the Service of `fixtures/web.yaml` from client pods.

use std::fmt;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::clock::now;
use integration::outage::{Request, longest_pause};
use integration::requests::{POD_LOG, from_pods};
use integration::{Host, until};
use serde_json::Value;

use super::WAIT_TIMEOUT;
use super::updating::{Admin, text};

/// The period without failures that starts and ends a measurement. The period is longer than the
/// clients' timeout of 2 s.
const STABLE_PERIOD: Duration = Duration::from_secs(4);
/// The maximum percentage of requests to the Service that may fail. Losing one of the three pods
/// without a drain would fail a third of the requests until the pod is replaced.
const MAX_FAILED_PERCENT: usize = 1;

/// Gives the lab's DNS image the name that the `deployment` of the cluster DNS expects. A real k3s
/// can name another version.
pub fn tag_dns_image(deployment: &dyn Fn() -> Result<Value>, nodes: &[&Host]) -> Result<()> {
    let spec = until("CoreDNS is deployed", WAIT_TIMEOUT, || {
        Ok(Some(deployment()?["spec"]["template"]["spec"].clone()))
    })?;

    let image = text(&spec["containers"][0]["image"]);
    for host in nodes {
        host.sh(&format!(
            "k3s ctr images list -q | grep -qF {image} ||
             k3s ctr images tag docker.io/library/coredns:test docker.io/{image}"
        ))?;
    }
    Ok(())
}

/// Calls [`tag_dns_image`], and waits until the cluster DNS is ready.
pub fn wait_for_dns(admin: &Admin<'_>, nodes: &[&Host]) -> Result<()> {
    let deployment = || admin.get("-n kube-system deployment coredns");
    tag_dns_image(&deployment, nodes)?;

    until("CoreDNS is ready", WAIT_TIMEOUT, || {
        let found = deployment()?;
        let (status, replicas) = (&found["status"], &found["spec"]["replicas"]);
        // smartup adds a preStop hook to several replicas, which replaces all pods.
        let container = &found["spec"]["template"]["spec"]["containers"][0];
        let is_scaled = found["metadata"]["annotations"]["smartup/replicas"].is_string();
        let awaits_hook = is_scaled && *replicas != 1 && container["lifecycle"].is_null();

        let counts = ["replicas", "updatedReplicas", "readyReplicas"];
        let is_ready = status["observedGeneration"] == found["metadata"]["generation"]
            && counts.iter().all(|count| status[count] == *replicas);
        Ok((is_ready && !awaits_hook).then_some(()))
    })
}

/// The running client pods of `fixtures/clients.yaml`.
pub struct PodClients<'a> {
    admin: &'a Admin<'a>,
    nodes: &'a [&'a Host],
    started_at: Duration,
}

impl<'a> PodClients<'a> {
    /// Deploys the clients, and starts the measurement when their requests succeed. `nodes` must
    /// contain all nodes of the cluster.
    pub fn start(admin: &'a Admin<'a>, nodes: &'a [&'a Host]) -> Result<Self> {
        wait_for_dns(admin, nodes)?;
        for host in nodes {
            host.write(POD_LOG, 0o644, "")?;
        }

        admin.deploy(include_str!("../../fixtures/clients.yaml"))?;
        admin.kubectl("rollout status -n default deployment client --timeout=120s")?;
        wait_until_stable(nodes)?;
        Ok(Self {
            admin,
            nodes,
            started_at: now(),
        })
    }

    /// Waits until the requests succeed again, deletes the clients, and returns their requests.
    pub fn finish(self) -> Result<PodRequests> {
        wait_until_stable(self.nodes)?;
        let requests = PodRequests::read(self.nodes, self.started_at)?;

        self.admin.kubectl("delete -n default deployment client")?;
        Ok(requests)
    }
}

fn wait_until_stable(nodes: &[&Host]) -> Result<()> {
    let earliest = now() + STABLE_PERIOD;
    until(
        "the client pods reach DNS and the Service",
        WAIT_TIMEOUT,
        || {
            let recent = PodRequests::read(nodes, now().saturating_sub(STABLE_PERIOD))?;
            for requests in [&recent.dns, &recent.service] {
                ensure!(!requests.is_empty() && failed(requests) == 0, "{recent}");
            }
            Ok((now() >= earliest).then_some(()))
        },
    )
}

fn failed(requests: &[Request]) -> usize {
    requests.iter().filter(|request| !request.succeeded).count()
}

/// The requests of all client pods in a period. `Display` prints a summary.
pub struct PodRequests {
    dns: Vec<Request>,
    service: Vec<Request>,
    longest_dns_gap: Duration,
}

impl PodRequests {
    fn read(nodes: &[&Host], since: Duration) -> Result<Self> {
        let (mut dns, mut service, end) = (Vec::new(), Vec::new(), now());
        for host in nodes {
            for request in from_pods(host, since)? {
                let requests = match request.check.as_str() {
                    "dns" => &mut dns,
                    _ => &mut service,
                };
                requests.push(Request {
                    sent_at: request.sent_at,
                    succeeded: request.error.is_none(),
                });
            }
        }

        let answers = dns.iter().filter(|r| r.succeeded).map(|r| r.sent_at);
        Ok(Self {
            longest_dns_gap: longest_pause(answers, since, end),
            dns,
            service,
        })
    }

    /// Fails if too many requests to the Service failed. DNS lookups are only reported.
    pub fn ensure_service_available(&self) -> Result<()> {
        let limit = self.service.len() * MAX_FAILED_PERCENT / 100;
        ensure!(failed(&self.service) <= limit, "{self}");
        Ok(())
    }
}

impl fmt::Display for PodRequests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "from pods, {} of {} Service requests and {} of {} DNS lookups failed; the longest gap \
             between DNS answers was {:.1?}",
            failed(&self.service),
            self.service.len(),
            failed(&self.dns),
            self.dns.len(),
            self.longest_dns_gap
        )
    }
}
