//! Messages between both sides of a failover drill, carried by the lines of
//! [`crate::protocol`].
//!
//! All hosts take part at the same time, each in a conversation of its own that lasts as long as
//! the drill. Times are those of the host's monotonic clock, in microseconds; the control side asks
//! for it ([`DrillOrder::Time`]) and converts.
//!
//! ```text
//!   control                         node
//!   Job              →
//!                    ←              Ready       identifies the host. VipChanged follows whenever
//!                                               the host gains or loses the VIP
//!   any DrillOrder   →
//!                    ←              the reply, and ApiProbed for each request to the API
//!   (the end)        →              what was done to the host is undone, what it holds is given
//!                                   back
//!                    ←              Done
//! ```

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use cluster::Role;
use serde::{Deserialize, Serialize};

/// A fault that a drill injects on a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DrillFault {
    /// keepalived is stopped.
    StopKeepalived,
    /// k3s's main process is killed.
    KillK3s,
    /// k3s's main process is stopped (SIGSTOP), as if it hung.
    FreezeK3s,
    /// The network interface of the node is taken down.
    LinkDown,
    /// The host reboots.
    Reboot,
}

impl DrillFault {
    /// All, the least first.
    pub const ALL: [Self; 5] = [
        Self::StopKeepalived,
        Self::KillK3s,
        Self::FreezeK3s,
        Self::LinkDown,
        Self::Reboot,
    ];

    /// Name of the fault, as users write it.
    pub fn name(self) -> &'static str {
        match self {
            Self::StopKeepalived => "stop-keepalived",
            Self::KillK3s => "kill-k3s",
            Self::FreezeK3s => "freeze-k3s",
            Self::LinkDown => "link-down",
            Self::Reboot => "reboot",
        }
    }
}

impl fmt::Display for DrillFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for DrillFault {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL
            .into_iter()
            .find(|f| f.name() == text)
            .ok_or_else(|| format!("unknown fault {text:?}"))
    }
}

/// Makes a host take part in a failover drill.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DrillJob;

/// Order to a host that takes part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum DrillOrder {
    /// The host is asked for its clock.
    Time,
    /// The host is asked for its own health.
    CheckHost,
    /// The server is asked for the cluster's health.
    CheckCluster,
    /// Take the cluster's lease, for a fault of this kind.
    AcquireLease {
        /// Kind of the fault.
        fault: DrillFault,
    },
    /// Make sure that the lease is still ours.
    RenewLease,
    /// Give the lease back.
    ReleaseLease,
    /// Start or stop probing the API through the VIP or the endpoint.
    ProbeApi {
        /// True to begin, false to stop.
        on: bool,
    },
    /// Arm what undoes the fault, and let it happen.
    InjectFault {
        /// Kind of the fault.
        fault: DrillFault,
    },
    /// Undo the fault.
    Restore,
}

/// Reply or report of a host that takes part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "drill", rename_all = "snake_case")]
pub enum DrillReply {
    /// The host says what it is.
    Ready(ParticipantInfo),
    /// To [`DrillOrder::Time`].
    Time {
        /// Time on its clock, in microseconds.
        us: i64,
    },
    /// The VIP came, or went.
    VipChanged {
        /// Time at which that was seen.
        us: i64,
        /// True if it has it from then on.
        holds: bool,
    },
    /// A question to the API has come to its end.
    ApiProbed {
        /// The kind of request.
        request: ApiQuestion,
        /// The time at which the request was sent.
        sent_us: i64,
        /// The time of the response. `None` if the request failed or timed out.
        responded_us: Option<i64>,
    },
    /// To [`DrillOrder::CheckHost`].
    HostChecked(HostHealth),
    /// To [`DrillOrder::CheckCluster`].
    ClusterChecked(ClusterSurvey),
    /// To [`DrillOrder::AcquireLease`] and [`DrillOrder::RenewLease`].
    LeaseHeld,
    /// To [`DrillOrder::ReleaseLease`].
    LeaseReleased,
    /// To [`DrillOrder::InjectFault`].
    FaultInjected {
        /// Time at which it began.
        us: i64,
    },
    /// To [`DrillOrder::Restore`].
    Restored,
}

/// A question to the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ApiQuestion {
    /// `/version`: answered by an API server alone.
    Version,
    /// A write: needs etcd and its leader.
    Write,
}

/// Identity of a host that takes part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParticipantInfo {
    /// Name of its node.
    pub name: String,
    /// Server or agent.
    pub role: Role,
    /// Address of its node.
    pub address: IpAddr,
    /// Differs with each boot.
    pub boot: String,
    /// Time on its clock, in microseconds.
    pub us: i64,
}

/// Health of a host, as it sees itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostHealth {
    /// True if it has the VIP.
    pub holds: bool,
    /// Problems, as text for the user.
    pub problems: Vec<String>,
}

/// Health of the cluster, as a server sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSurvey {
    /// Problems, as text for the user.
    pub problems: Vec<String>,
    /// etcd's members with a vote.
    pub voters: usize,
    /// Those of them that are healthy.
    pub healthy: usize,
    /// The addresses of the members.
    pub servers: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{FromNode, ToNode};

    #[test]
    fn lines_come_back_as_they_went() {
        for line in [
            r#"{"type":"drill","action":"time"}"#,
            r#"{"type":"drill","action":"inject_fault","fault":"freeze-k3s"}"#,
        ] {
            let back: ToNode = serde_json::from_str(line).unwrap();
            assert_eq!(serde_json::to_string(&back).unwrap(), line);
        }
        let said = FromNode::Drill(DrillReply::ApiProbed {
            request: ApiQuestion::Write,
            sent_us: 5,
            responded_us: None,
        });
        let line = serde_json::to_string(&said).unwrap();
        assert_eq!(
            line,
            r#"{"type":"drill","drill":"api_probed","request":"write","sent_us":5,"responded_us":null}"#
        );
    }

    #[test]
    fn every_fault_is_known_by_its_name() {
        for fault in DrillFault::ALL {
            assert_eq!(fault.name().parse(), Ok(fault));
            assert_eq!(serde_json::to_value(fault).unwrap(), fault.name());
        }
        assert!("quake".parse::<DrillFault>().is_err());
    }
}
