//! Decides from the results of probes whether a host is silent. This module does no I/O.
//!
//! The kernel responds to both kinds of probe, so a host whose k3s is stopped or busy is not silent.

use std::time::Duration;

use tokio::time::Instant;

/// The time without an echo reply after which a host is probed at the higher rate.
const LATE_TIMEOUT: Duration = Duration::from_millis(400);
/// The time without an echo reply after which a TCP connection must confirm the silence.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(1);
/// The time without any response after which a host is silent.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of unanswered echo requests that silence requires, in case this process has stalled.
const MIN_LOST_PROBES: u32 = 10;
/// The time after which a silent host is left to Kubernetes.
const ACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which a silent host stays in doubt. Kubernetes keeps its endpoints for 50 s, plus a
/// failover of the controller manager.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(90);

/// What one server knows about another host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Liveness {
    /// Echo requests show nothing, because the host has never replied, drops them, or has been
    /// silent for a long time.
    #[default]
    Unknown,
    /// The host has replied to the last echo request.
    Responding,
    /// The host has replied before, but not since `since`.
    Waiting {
        since: Instant,
        lost_probes: u32,
        connection: Connection,
    },
}

/// The state of the TCP connection attempt that confirms a silence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connection {
    NotStarted,
    Started,
    Unanswered,
}

impl Liveness {
    /// Records that an echo request was sent.
    pub(super) fn record_probe(&mut self, now: Instant) {
        if self.has_waited(EXPIRY_TIMEOUT, now) {
            *self = Self::Unknown;
        }

        match self {
            Self::Unknown => {}
            Self::Waiting { lost_probes, .. } => *lost_probes += 1,
            Self::Responding => {
                *self = Self::Waiting {
                    since: now,
                    lost_probes: 0,
                    connection: Connection::NotStarted,
                };
            }
        }
    }

    /// Returns true if a TCP connection attempt is due, and records that the attempt has started.
    pub(super) fn start_connection(&mut self, now: Instant) -> bool {
        let is_doubtful = self.is_doubtful(now);
        match self {
            Self::Waiting { connection, .. }
                if is_doubtful && *connection == Connection::NotStarted =>
            {
                *connection = Connection::Started;
                true
            }
            _ => false,
        }
    }

    /// Records the result of the TCP connection attempt that started at `started`.
    pub(super) fn record_connection(&mut self, started: Instant, is_unanswered: bool) {
        match self {
            // The attempt belongs to an earlier silence.
            Self::Waiting { since, .. } if *since > started => {}
            Self::Waiting { connection, .. } if is_unanswered => {
                *connection = Connection::Unanswered;
            }
            Self::Waiting { .. } => *self = Self::Unknown,
            Self::Unknown | Self::Responding => {}
        }
    }

    /// Returns true if an echo reply is overdue, and the host is not yet left to Kubernetes.
    pub(super) fn is_late(&self, now: Instant) -> bool {
        self.has_waited(LATE_TIMEOUT, now) && !self.has_waited(ACTION_TIMEOUT, now)
    }

    /// Returns true if the host is silent, or may be silent soon.
    pub(super) fn is_doubtful(&self, now: Instant) -> bool {
        self.has_waited(DOUBT_TIMEOUT, now)
    }

    /// Returns true if the host has recently stopped responding to both kinds of probe.
    pub(super) fn is_silent(&self, now: Instant) -> bool {
        let is_confirmed = matches!(
            self,
            Self::Waiting { lost_probes, connection: Connection::Unanswered, .. }
                if *lost_probes >= MIN_LOST_PROBES
        );
        is_confirmed && self.is_late(now) && self.has_waited(SILENCE_TIMEOUT, now)
    }

    fn has_waited(&self, duration: Duration, now: Instant) -> bool {
        matches!(self, Self::Waiting { since, .. } if now.duration_since(*since) >= duration)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends `count` unanswered probes `interval_ms` apart. Returns the state and the final time.
    fn probe(
        mut state: Liveness,
        count: u32,
        interval_ms: u64,
        port_is_silent: bool,
    ) -> (Liveness, Instant) {
        let mut now = Instant::now();
        for _ in 0..count {
            state.record_probe(now);
            now += Duration::from_millis(interval_ms);
            if state.start_connection(now) {
                state.record_connection(now, port_is_silent);
            }
        }
        (state, now)
    }

    fn is_silent((state, now): (Liveness, Instant)) -> bool {
        state.is_silent(now)
    }

    #[test]
    fn a_host_is_silent_after_two_seconds_without_any_response() {
        assert!(!is_silent(probe(Liveness::Responding, 19, 100, true)));
        assert!(is_silent(probe(Liveness::Responding, 20, 100, true)));
    }

    #[test]
    fn a_host_that_drops_echo_requests_is_never_silent() {
        assert!(!is_silent(probe(Liveness::Unknown, 50, 100, true)));
        assert!(!is_silent(probe(Liveness::Responding, 50, 100, false)));
    }

    #[test]
    fn a_stalled_observer_reports_no_silent_node() {
        assert!(!is_silent(probe(Liveness::Responding, 3, 5000, true)));
    }

    #[test]
    fn a_long_silence_ends_the_fast_probes_but_not_the_doubt() {
        let (state, now) = probe(Liveness::Responding, 310, 100, true);
        assert!(!state.is_late(now) && !state.is_silent(now));
        assert!(state.is_doubtful(now));
    }

    #[test]
    fn a_connection_attempt_of_an_earlier_silence_confirms_nothing() {
        let earlier = Instant::now();
        let mut state = Liveness::Responding;
        for _ in 0..20 {
            state.record_probe(earlier + DOUBT_TIMEOUT);
        }

        state.record_connection(earlier, true);

        assert!(!state.is_silent(earlier + 2 * SILENCE_TIMEOUT));
    }
}
