//! Decides whether an API server should receive traffic. This module performs no I/O.

use std::time::Duration;

use tokio::time::Instant;

/// The time for which `/readyz` can fail before the health endpoint of a live API server fails. An
/// etcd election fails `/readyz` on all servers, and must not empty the load balancer's pool.
pub(super) const ENDPOINT_UNREADY_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which `/readyz` can fail before a live API server releases the VIP. An etcd election
/// takes up to 10 s with the default timing of k3s, and moving the VIP would prolong the downtime.
pub(super) const VIP_UNREADY_TIMEOUT: Duration = Duration::from_secs(14);

/// The result of one check of the API server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Observation {
    /// `/readyz` succeeded.
    Ready,
    /// `/readyz` failed, but `/livez` without etcd succeeded.
    Unready,
    /// Both `/readyz` and `/livez` without etcd failed on the API server.
    Down,
}

/// The health state of an API server, derived from consecutive checks: healthy, suspect or
/// unhealthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    /// The server should receive no traffic until `/readyz` succeeds.
    Unhealthy,
    /// The last `/readyz` check of the API server succeeded.
    Healthy,
    /// `/readyz` is failing, but the server still receives traffic.
    Suspect {
        /// The time of the first of the consecutive `/readyz` failures.
        since: Instant,
        was_down: bool,
    },
}

impl Health {
    /// Returns the state after an observation. A server becomes unhealthy if it is down twice in a
    /// row, or if it has not been ready for `timeout`.
    pub(super) fn after(self, observation: Observation, now: Instant, timeout: Duration) -> Self {
        if observation == Observation::Ready {
            return Self::Healthy;
        }

        let (since, was_down) = match self {
            Self::Unhealthy => return Self::Unhealthy,
            Self::Healthy => (now, false),
            Self::Suspect { since, was_down } => (since, was_down),
        };
        let is_down = observation == Observation::Down;
        if (was_down && is_down) || now.saturating_duration_since(since) >= timeout {
            Self::Unhealthy
        } else {
            Self::Suspect {
                since,
                was_down: is_down,
            }
        }
    }

    pub(super) fn accepts_traffic(self) -> bool {
        self != Self::Unhealthy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies one observation per second: `r` is ready, `u` is unready and `d` is down. Returns
    /// `+` for each second in which the server accepts traffic, and `-` otherwise.
    fn timeline_with(timeout: Duration, observations: &str) -> String {
        let (mut health, mut now) = (Health::Unhealthy, Instant::now());
        let mut result = String::new();
        for letter in observations.chars() {
            let observation = match letter {
                'r' => Observation::Ready,
                'u' => Observation::Unready,
                _ => Observation::Down,
            };
            now += Duration::from_secs(1);
            health = health.after(observation, now, timeout);
            result.push(if health.accepts_traffic() { '+' } else { '-' });
        }
        result
    }

    fn timeline(observations: &str) -> String {
        timeline_with(ENDPOINT_UNREADY_TIMEOUT, observations)
    }

    #[test]
    fn the_vip_tolerates_a_longer_election_but_not_a_longer_hang() {
        let unready = format!("r{}r", "u".repeat(15));
        let expected = format!("{}-+", "+".repeat(15));
        assert_eq!(timeline_with(VIP_UNREADY_TIMEOUT, &unready), expected);
        assert_eq!(timeline_with(VIP_UNREADY_TIMEOUT, "rdrdd"), "++++-");
    }

    #[test]
    fn a_starting_server_is_unhealthy_until_it_is_ready() {
        assert_eq!(timeline("dduur"), "----+");
    }

    #[test]
    fn a_server_that_is_down_twice_in_a_row_is_unhealthy() {
        assert_eq!(timeline("rdrdr"), "+++++");
        assert_eq!(timeline("rdudr"), "+++++");
        assert_eq!(timeline("rdd"), "++-");
    }

    #[test]
    fn an_election_is_tolerated_but_a_loss_of_quorum_is_not() {
        assert_eq!(timeline("ruuuuruuuur"), "+++++++++++");
        assert_eq!(timeline("ruuuuuuur"), "++++++--+");
        assert_eq!(timeline("rududud"), "++++++-");
    }

    #[test]
    fn a_restarted_server_gets_no_grace_period() {
        assert_eq!(timeline("rdduur"), "++---+");
    }
}
