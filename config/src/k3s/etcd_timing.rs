//! Selects the heartbeat interval and the election timeout of etcd from the measured latency of a
//! server. Performs no I/O.

use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Serialize};

/// The heartbeat interval and the election timeout of etcd.
///
/// If the leader sends no heartbeat for the election timeout, the other members elect a new leader.
/// etcd accepts no writes until the election is complete. All servers of a cluster use the same
/// values. Greater values tolerate slower hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display("heartbeat interval {heartbeat_ms} ms, election timeout {election_ms} ms")]
pub struct EtcdTiming {
    /// The etcd setting `election-timeout`, in milliseconds.
    pub election_ms: u32,
    /// The etcd setting `heartbeat-interval`, in milliseconds.
    pub heartbeat_ms: u32,
}

/// The network latency, disk latency and CPU capacity of one server, which determine the
/// [`EtcdTiming`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerLatency {
    /// The longest round-trip time from the server to any other server, or `None` if unknown.
    pub round_trip: Option<Duration>,
    /// The 99th percentile of the fsync latency of the server's disk.
    pub fsync: Duration,
    /// The number of CPU cores of the server, which etcd shares with the API server and all pods.
    pub cpu_cores: usize,
    /// True if the 1-minute load average exceeds twice the number of CPU cores.
    pub busy: bool,
}

impl ServerLatency {
    /// Returns true if the round-trip time and the fsync latency are within the given limits in
    /// milliseconds. An unknown round-trip time counts as 10 ms.
    fn is_within_millis(self, round_trip: u64, fsync: u64) -> bool {
        self.round_trip.unwrap_or(Duration::from_millis(10)) <= Duration::from_millis(round_trip)
            && self.fsync <= Duration::from_millis(fsync)
    }
}

impl EtcdTiming {
    /// The default etcd timing of k3s (`pkg/etcd/etcd.go`).
    pub const K3S: Self = Self {
        election_ms: 5000,
        heartbeat_ms: 500,
    };

    /// The default timing of upstream etcd, which suits a network within one site.
    const ETCD: Self = Self {
        election_ms: 1000,
        heartbeat_ms: 100,
    };

    const FAST: Self = Self {
        election_ms: 500,
        heartbeat_ms: 50,
    };

    /// Returns the shortest etcd timing that a server with the given latency tolerates.
    ///
    /// The etcd tuning guide requires an election timeout of at least ten round-trip times. The
    /// etcd hardware guide requires an fsync latency of at most 10 ms. The thresholds keep a large
    /// margin for both, because a timing that is measured on an idle host must also work under
    /// load.
    ///
    /// A CPU shortage delays etcd itself. With an election timeout of 1 s, eight lab hosts that
    /// shared two CPU cores elected a new leader repeatedly. k3s exits whenever an election takes
    /// too long.
    pub fn for_latency(latency: ServerLatency) -> Self {
        if latency.busy {
            Self::K3S
        } else if latency.is_within_millis(5, 10) && latency.cpu_cores >= 4 {
            Self::FAST
        } else if latency.is_within_millis(20, 50) {
            Self::ETCD
        } else {
            Self::K3S
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_hosts_get_longer_election_timeouts() {
        let election_ms = |busy, cpu_cores, round_trip: Option<u64>, fsync| {
            let latency = ServerLatency {
                round_trip: round_trip.map(Duration::from_millis),
                fsync: Duration::from_millis(fsync),
                cpu_cores,
                busy,
            };
            EtcdTiming::for_latency(latency).election_ms
        };
        let with_cores =
            |cpu_cores, round_trip, fsync| election_ms(false, cpu_cores, round_trip, fsync);
        let with_latency = |round_trip, fsync| with_cores(4, round_trip, fsync);
        assert_eq!(
            [with_latency(Some(0), 2), with_latency(Some(5), 10)],
            [500, 500]
        );
        assert_eq!(
            [
                with_latency(None, 2),
                with_latency(Some(6), 2),
                with_latency(Some(1), 13)
            ],
            [1000, 1000, 1000]
        );
        assert_eq!(
            [
                with_cores(2, Some(0), 2),
                with_cores(2, Some(21), 2),
                election_ms(true, 4, Some(0), 2)
            ],
            [1000, 5000, 5000]
        );
        assert_eq!(
            [with_latency(Some(21), 2), with_latency(Some(1), 51)],
            [5000, 5000]
        );
        assert!(EtcdTiming::K3S > EtcdTiming::ETCD && EtcdTiming::ETCD > EtcdTiming::FAST);
    }
}
