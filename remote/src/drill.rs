//! The messages between the control side and the hosts in a failover drill. The messages are sent
//! as lines of [`crate::protocol`].
//!
//! All hosts participate concurrently, each in a separate session that stays open for the whole
//! drill. Times are in microseconds on the host's monotonic clock. The control side reads that
//! clock with [`DrillOrder::Time`] and converts the times.
//!
//! ```text
//!   control                         node
//!   Job              →
//!                    ←              Ready       identifies the host. VipChanged follows whenever
//!                                               the host gains or loses the VIP
//!   any DrillOrder   →
//!                    ←              the reply, and ApiProbed or ServiceProbed for each probe
//!   (the end)        →              the host reverts the injected fault and releases
//!                                   the lease
//!                    ←              Done
//! ```

use std::collections::BTreeSet;
use std::net::IpAddr;

use config::Role;
use serde::{Deserialize, Serialize};
use strum::{Display, EnumString, IntoStaticStr, VariantArray};

#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    Display,
    EnumString,
    IntoStaticStr,
    VariantArray,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum DrillFault {
    StopKeepalived,
    /// The drill fault that kills the main process of k3s.
    KillK3s,
    /// The drill fault that suspends the main process of k3s with SIGSTOP, as if the process hung.
    FreezeK3s,
    /// The drill fault that takes down the network interface of the node.
    LinkDown,
    Reboot,
}

impl DrillFault {
    /// All faults, ordered from the least to the most disruptive.
    pub const ALL: &'static [Self] = Self::VARIANTS;

    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The job that makes a host participate in a failover drill.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DrillJob;

/// A command to a host that participates in a failover drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum DrillOrder {
    /// Requests the current time of the host's monotonic clock.
    Time,
    /// Requests a health check of the host during a failover drill.
    CheckHost,
    CheckCluster,
    /// Acquires the cluster's lease before a fault is injected.
    AcquireLease {
        /// The drill fault for which the cluster's lease is acquired.
        fault: DrillFault,
    },
    /// Renews the cluster's lease and verifies that the drill still holds the lease.
    RenewLease,
    ReleaseLease,
    /// Starts or stops probing the API through the VIP or the endpoint.
    ProbeApi {
        /// True to start probing the Kubernetes API during the drill, false to stop probing.
        on: bool,
    },
    /// Starts or stops probing each [`ProbedService`] through its cluster IP.
    ProbeServices {
        /// True to start probing the Services during the drill, false to stop probing.
        on: bool,
    },
    /// Requests the pods and the API server of a server that receive no traffic from Services.
    ListUnready,
    /// Arms the automatic recovery from a fault, and then injects the fault.
    InjectFault {
        fault: DrillFault,
    },
    Restore,
}

/// A reply or an unsolicited report from a host in a failover drill.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "drill", rename_all = "snake_case")]
pub enum DrillReply {
    Ready(ParticipantInfo),
    /// The current time on the host's monotonic clock, in reply to [`DrillOrder::Time`].
    Time {
        /// The time on the host's monotonic clock, in microseconds.
        us: i64,
    },
    VipChanged {
        /// The time at which the host observed that it gained or lost the VIP, in microseconds on
        /// the host's monotonic clock.
        us: i64,
        /// True if the host holds the VIP after the change.
        holds: bool,
    },
    /// A probe request to the API has succeeded, failed or timed out.
    ApiProbed {
        /// The kind of the API probe request: a request for `/version`, or a write.
        request: ApiRequestKind,
        /// The time at which the API probe request was sent, in microseconds on the host's
        /// monotonic clock.
        sent_us: i64,
        /// The time of the response to the API probe, in microseconds on the host's monotonic
        /// clock. `None` if the request failed or timed out.
        responded_us: Option<i64>,
    },
    /// A request to a Service has succeeded, failed or timed out.
    ServiceProbed {
        /// The Service to which the request was sent.
        service: ProbedService,
        /// The time at which the request to the Service was sent, in microseconds on the host's
        /// monotonic clock.
        sent_us: i64,
        /// The reason why the request to the Service failed, or `None` if the request succeeded.
        error: Option<String>,
    },
    /// The reply to [`DrillOrder::ListUnready`].
    UnreadyListed {
        /// A user-facing name for each unready pod or API server, or the reason why the query
        /// failed.
        names: Result<BTreeSet<String>, String>,
    },
    /// The reply to [`DrillOrder::CheckHost`].
    HostChecked(HostHealth),
    /// The reply to [`DrillOrder::CheckCluster`].
    ClusterChecked(ClusterSurvey),
    /// The confirmation that the drill holds the cluster's lease, in reply to
    /// [`DrillOrder::AcquireLease`] and [`DrillOrder::RenewLease`].
    LeaseHeld,
    /// The reply to [`DrillOrder::ReleaseLease`].
    LeaseReleased,
    /// The reply to [`DrillOrder::InjectFault`].
    FaultInjected {
        /// The time at which the injected fault started, in microseconds on the host's monotonic
        /// clock.
        us: i64,
    },
    /// The confirmation that the injected fault was reverted, in reply to [`DrillOrder::Restore`].
    Restored,
}

/// The kind of request with which a drill probes the Kubernetes API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ApiRequestKind {
    /// A request for `/version`, which an API server serves without etcd.
    Version,
    /// A write request, which requires etcd to have a leader.
    Write,
}

/// A Service that every cluster has, and that a drill probes to show what applications notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbedService {
    /// The Service `kube-system/kube-dns`, which provides the cluster DNS.
    Dns,
    /// The Service `default/kubernetes`, through which pods reach the Kubernetes API.
    Api,
}

/// The identity of a host that participates in a failover drill.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParticipantInfo {
    pub name: String,
    pub role: Role,
    pub address: IpAddr,
    /// The boot ID of the host, which changes with each boot.
    pub boot: String,
    /// The time on the host's monotonic clock, in microseconds.
    pub us: i64,
}

/// The result of the health check that a host runs on itself in a failover drill.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostHealth {
    /// True if the host holds the VIP.
    pub holds: bool,
    /// A user-facing message for each problem on the host.
    pub problems: Vec<String>,
}

/// The health of the cluster, as reported by one server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSurvey {
    /// A user-facing message for each problem in the cluster.
    pub problems: Vec<String>,
    /// The number of voting etcd members.
    pub voters: usize,
    /// The number of voting etcd members that are healthy.
    pub healthy: usize,
    /// The addresses of the etcd members.
    pub servers: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{FromNode, ToNode};

    #[test]
    fn drill_messages_round_trip_through_json() {
        for line in [
            r#"{"type":"drill","action":"time"}"#,
            r#"{"type":"drill","action":"inject_fault","fault":"freeze-k3s"}"#,
        ] {
            let parsed: ToNode = serde_json::from_str(line).unwrap();
            assert_eq!(serde_json::to_string(&parsed).unwrap(), line);
        }
        let reply = FromNode::Drill(DrillReply::ApiProbed {
            request: ApiRequestKind::Write,
            sent_us: 5,
            responded_us: None,
        });
        let line = serde_json::to_string(&reply).unwrap();
        assert_eq!(
            line,
            r#"{"type":"drill","drill":"api_probed","request":"write","sent_us":5,"responded_us":null}"#
        );
    }

    #[test]
    fn every_fault_is_parsed_from_its_name() {
        for &fault in DrillFault::ALL {
            assert_eq!(fault.name().parse(), Ok(fault));
            assert_eq!(serde_json::to_value(fault).unwrap(), fault.name());
        }
        assert!("quake".parse::<DrillFault>().is_err());
    }
}
