//! Decides whether smartup's withdrawals of endpoints did harm.
//!
//! A withdrawal only removes endpoints from a Service. A failed request is therefore suspect only
//! if a pod of its Service was withdrawn at that time. A suspect request is excused only if the
//! fault separated the client from a pod of the Service, because plain k3s sends requests to that
//! pod too. A refused connection is never excused, because kube-proxy refuses the connections to a
//! Service without endpoints, and no fault does. The client on a withdrawn node must also keep
//! reaching its local pod.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use integration::requests::{CLIENT_TIMEOUT, PodRequest};
use serde_json::Value;

use super::fault::Injection;
use crate::applications::history::{
    Event, application, elements, is_ready, overlap, periods, ready_condition, service, text,
};
use crate::applications::scene::{DNS, KUBERNETES, node_of};

/// The time that kube-proxy on a busy node can need to apply a change of the endpoints.
const PROPAGATION_DELAY: Duration = Duration::from_secs(5);
/// The time that ARP can need to recover after a network fault.
const ARP_DELAY: Duration = Duration::from_secs(3);
/// The time within which every withdrawal must be undone, after the fault has ended and the node is
/// ready. A partitioned server exits when it loses a Lease, and only its kubelet can restore its pods.
const UNDO_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of consecutive failures that shows that a client has lost its local pod. Plain k3s
/// sends one in three requests to that pod, so chance explains such a series with a probability of
/// 0.000005.
const MAX_FAILURES: usize = 30;
/// The same number for the cluster DNS, whose local pod receives all requests.
const MAX_DNS_FAILURES: usize = 4;

/// The period in which smartup kept a pod out of its Service.
#[derive(Debug)]
pub struct Withdrawal {
    /// The name of the pod's Service.
    pub service: String,
    /// The name of the pod's node.
    pub node: String,
    /// The time from smartup's change until both the pod and its endpoint were ready again.
    pub period: Range<Duration>,
}

/// The reason why a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The fault explains the failure, and no pod of the Service was withdrawn.
    Fault,
    /// Neither the fault nor a withdrawal explains the failure. The CPU load is the likely cause.
    Other,
    /// A pod of the Service was withdrawn, but the fault explains the failure.
    Excused,
    /// A pod of the Service was withdrawn, and the fault does not explain the failure.
    Unexcused,
}

/// The faults of a test, and the reactions of the cluster.
#[derive(Debug)]
pub struct Evidence {
    /// The faults with their periods, in chronological order.
    pub faults: Vec<(Injection, Range<Duration>)>,
    /// The withdrawals of all pods that have an endpoint.
    pub withdrawals: Vec<Withdrawal>,
    /// The name of each Service, with each node that ran a pod of the Service.
    placements: BTreeSet<(String, String)>,
    /// The periods in which a Service had no ready endpoint.
    empty_services: Vec<(String, Range<Duration>)>,
    /// The periods in which a node was not ready, with the name of the node.
    unready_nodes: Vec<(String, Range<Duration>)>,
}

impl Evidence {
    /// Extracts the evidence from the recorded changes of the nodes, pods and endpoints.
    pub fn new(
        faults: Vec<(Injection, Range<Duration>)>,
        nodes: &[Event],
        pods: &[Event],
        slices: &[Event],
    ) -> Self {
        let name = |object: &Value| text(&object["name"]).to_owned();
        let placement = |pod: &Value| (application(pod).to_owned(), node_of(pod).to_owned());
        let services: BTreeSet<&str> = slices.iter().map(|event| service(&event.object)).collect();

        let unready = periods::<String>(slices, |slice| {
            let endpoints = elements(&slice["endpoints"]).iter();
            let unready = endpoints.filter(|endpoint| !is_ready(endpoint));
            unready
                .map(|endpoint| name(&endpoint["targetRef"]))
                .collect()
        });
        let marked = periods(pods, |pod| {
            let ready = ready_condition(pod);
            let is_marked = ready["status"] == "False" && ready["reason"] == "NodeUnreachable";
            let counts = is_marked && services.contains(application(pod));
            Vec::from_iter(counts.then(|| (name(&pod["metadata"]), placement(pod))))
        });
        let withdrawals = marked.into_iter().map(|((pod, (service, node)), marked)| {
            // smartup edits the endpoint after the pod, which the kubelet may already have restored.
            let window = marked.start..marked.end.saturating_add(PROPAGATION_DELAY);
            let period = unready
                .iter()
                .filter(|(name, period)| *name == pod && overlap(period, &window))
                .fold(marked, |all, (_, period)| {
                    all.start.min(period.start)..all.end.max(period.end)
                });
            Withdrawal {
                service,
                node,
                period,
            }
        });

        Self {
            faults,
            withdrawals: withdrawals.collect(),
            placements: pods
                .iter()
                .map(|event| placement(&event.object))
                .filter(|(_, node)| !node.is_empty())
                .collect(),
            empty_services: periods(slices, |slice| {
                let is_empty = !elements(&slice["endpoints"]).iter().any(is_ready);
                Vec::from_iter(is_empty.then(|| service(slice).to_owned()))
            }),
            unready_nodes: periods(nodes, |node| {
                let is_unready = ready_condition(node)["status"] != "True";
                Vec::from_iter(is_unready.then(|| name(&node["metadata"])))
            }),
        }
    }

    /// Returns the last fault that started at or before `time`.
    pub fn fault_before(&self, time: Duration) -> Option<&(Injection, Range<Duration>)> {
        self.faults.iter().rfind(|(_, period)| period.start <= time)
    }

    /// Returns the reason why `request` failed, or `None` if the request succeeded.
    pub fn cause(&self, request: &PodRequest) -> Option<Cause> {
        let error = request.error.as_ref()?;
        let lifetime = request.sent_at..request.sent_at + CLIENT_TIMEOUT;
        let during = |period: &Range<Duration>, delay: Duration| {
            overlap(&lifetime, &(period.start..period.end.saturating_add(delay)))
        };

        let is_suspect = self.withdrawals.iter().any(|withdrawal| {
            withdrawal.service == request.check && during(&withdrawal.period, PROPAGATION_DELAY)
        });
        let is_separated = self.faults.iter().any(|(injection, period)| {
            during(period, ARP_DELAY)
                && self.placements.iter().any(|(service, node)| {
                    *service == request.check && injection.separates(&request.node, node)
                })
        });
        let is_explained = is_separated && !error.contains("connection refused");

        Some(match (is_suspect, is_explained) {
            (false, true) => Cause::Fault,
            (false, false) => Cause::Other,
            (true, true) => Cause::Excused,
            (true, false) => Cause::Unexcused,
        })
    }

    /// Describes each withdrawal during which the client on the withdrawn node stopped reaching its
    /// local pod, with its start time.
    pub fn lost_local_pods(&self, requests: &[PodRequest]) -> Vec<(Duration, String)> {
        let lost = self.withdrawals.iter().filter(|withdrawal| {
            let mut local: Vec<&PodRequest> = requests
                .iter()
                .filter(|sent| sent.node == withdrawal.node && sent.check == withdrawal.service)
                .filter(|sent| withdrawal.period.contains(&sent.sent_at))
                .collect();
            local.sort_by_key(|sent| sent.sent_at);

            let is_dns = withdrawal.service == DNS;
            let limit = if is_dns {
                MAX_DNS_FAILURES
            } else {
                MAX_FAILURES
            };
            let mut series = local.split(|sent| sent.error.is_none());
            series.any(|failures| failures.len() >= limit)
        });

        lost.map(
            |Withdrawal {
                 service,
                 node,
                 period,
             }| {
                let problem = format!("the client on {node} lost its local pod of {service}");
                (period.start, problem)
            },
        )
        .collect()
    }

    /// Describes each withdrawal that emptied a Service or lasted too long, with its start time.
    pub fn harmful_withdrawals(&self) -> Vec<(Duration, String)> {
        let mut harmful = Vec::new();
        for Withdrawal {
            service,
            node,
            period,
        } in &self.withdrawals
        {
            let subject = format!("the withdrawal of {service} on {node}");
            for (empty, empty_period) in &self.empty_services {
                if (empty == service || empty == KUBERNETES) && overlap(period, empty_period) {
                    let problem = format!("{empty} had no ready endpoint during {subject}");
                    harmful.push((period.start, problem));
                }
            }

            let fault = self.fault_before(period.start);
            let fault_end = fault.map_or(period.start, |(_, fault)| fault.end.max(period.start));
            let outages = self.unready_nodes.iter();
            let recovered_at = outages
                .filter(|(name, outage)| name == node && outage.start <= fault_end + UNDO_TIMEOUT)
                .map(|(_, outage)| outage.end)
                .filter(|end| *end != Duration::MAX)
                .fold(fault_end, Duration::max);
            if period.end > recovered_at + UNDO_TIMEOUT {
                let problem = format!("{subject} was not undone within {UNDO_TIMEOUT:?}");
                harmful.push((period.start, problem));
            }
        }
        harmful
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::fault::{Fault, Kind};
    use super::*;

    /// Returns the evidence for a fault on h1 from second 100 to second 120. `web` runs on `nodes`.
    /// The pod on h1 is marked from second 103 to second 110, and its endpoint is not ready until
    /// `restored_at`.
    fn evidence(kind: Kind, nodes: &[&str], restored_at: u64) -> Evidence {
        let pod = |second, node: &str, status: &str| {
            let ready = json!({"type": "Ready", "status": status, "reason": "NodeUnreachable"});
            let object = json!({
                "metadata": {"uid": node, "name": node, "labels": {"app": "web"}},
                "spec": {"nodeName": node},
                "status": {"conditions": [ready]},
            });
            Event::at_second(second, object)
        };
        let slice = |second, unready: &str| {
            let endpoint = |node: &&str| {
                let conditions = json!({"ready": *node != unready});
                json!({"targetRef": {"name": node}, "conditions": conditions})
            };
            let object = json!({
                "metadata": {"labels": {"kubernetes.io/service-name": "web"}},
                "endpoints": nodes.iter().map(endpoint).collect::<Vec<_>>(),
            });
            Event::at_second(second, object)
        };

        let mut pods: Vec<Event> = nodes.iter().map(|node| pod(0, node, "True")).collect();
        pods.extend([pod(103, "h1", "False"), pod(110, "h1", "True")]);
        let slices = [slice(0, ""), slice(104, "h1"), slice(restored_at, "")];
        let injection = Injection {
            fault: Fault(kind, 20),
            victim: "h1".to_owned(),
            peer: "h2".to_owned(),
        };
        let period = Duration::from_secs(100)..Duration::from_secs(120);
        Evidence::new(vec![(injection, period)], &[], &pods, &slices)
    }

    fn cause(kind: Kind, node: &str, second: u64, error: &str) -> Cause {
        let request = PodRequest {
            node: node.to_owned(),
            check: "web".to_owned(),
            sent_at: Duration::from_secs(second),
            error: Some(error.to_owned()),
        };
        evidence(kind, &["h1", "h2"], 130).cause(&request).unwrap()
    }

    #[test]
    fn only_a_fault_on_the_path_of_the_client_excuses_a_failure() {
        assert_eq!(cause(Kind::FromPeer, "h2", 105, "timeout"), Cause::Excused);
        for (kind, node, second, error) in [
            (Kind::FromPeer, "h3", 105, "timeout"),
            (Kind::FromPeer, "h2", 128, "timeout"),
            (Kind::FromPeer, "h2", 105, "connection refused"),
            (Kind::ProbesBlocked, "h1", 105, "timeout"),
        ] {
            assert_eq!(cause(kind, node, second, error), Cause::Unexcused);
        }
    }

    #[test]
    fn a_failure_without_a_withdrawal_is_not_suspect() {
        assert_eq!(cause(Kind::Inbound, "h2", 100, "timeout"), Cause::Fault);
        assert_eq!(cause(Kind::Inbound, "h2", 140, "timeout"), Cause::Other);
    }

    #[test]
    fn the_withdrawn_node_must_keep_reaching_its_local_pod() {
        let lost = |node: &str, success_interval: u32| {
            let request = |number: u32| PodRequest {
                node: node.to_owned(),
                check: "web".to_owned(),
                sent_at: Duration::from_secs(105) + Duration::from_millis(250) * number,
                error: (!number.is_multiple_of(success_interval)).then(|| "timeout".to_owned()),
            };
            let requests: Vec<PodRequest> = (1..50).map(request).collect();
            let evidence = evidence(Kind::Outbound, &["h1", "h2"], 130);
            evidence.lost_local_pods(&requests).len()
        };

        assert_eq!(lost("h1", 3), 0);
        assert_eq!(lost("h1", 100), 1);
        assert_eq!(lost("h2", 100), 0);
    }

    #[test]
    fn a_withdrawal_must_leave_an_endpoint_and_must_end() {
        let harmful = |nodes: &[&str], restored_at| {
            let evidence = evidence(Kind::Inbound, nodes, restored_at);
            evidence.harmful_withdrawals().len()
        };
        assert_eq!(harmful(&["h1", "h2"], 180), 0);
        assert_eq!(harmful(&["h1", "h2"], 181), 1);
        assert_eq!(harmful(&["h1"], 130), 1);
    }

    #[test]
    fn a_withdrawal_can_last_until_its_node_is_ready() {
        let harmful = |node: &str, end: Duration| {
            let mut evidence = evidence(Kind::Inbound, &["h1", "h2"], 250);
            evidence.unready_nodes = vec![(node.to_owned(), Duration::from_secs(150)..end)];
            evidence.harmful_withdrawals().len()
        };

        assert_eq!(harmful("h1", Duration::from_secs(190)), 0);
        assert_eq!(harmful("h1", Duration::from_secs(189)), 1);
        assert_eq!(harmful("h1", Duration::MAX), 1);
        assert_eq!(harmful("h2", Duration::from_secs(190)), 1);
    }
}
