//! Decides what the results of the probe pods prove about the observed node. This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use updates_api::api::Probe;

use crate::compare::{ProbeResult, ProbeResults};
use crate::probe_targets::DnsPods;

/// The number of rounds in which a network probe must fail, without a success in between. Lost
/// packets or a busy host can fail a single round.
const MIN_FAILED_ROUNDS: u32 = 3;
/// The minimum duration of those rounds, which covers the restart of a network service.
const MIN_FAILURE: Duration = Duration::from_secs(25);

/// The facts that explain a failure in one round of probes.
#[derive(Debug, Default)]
pub(super) struct Circumstances {
    /// The results of the same probes between other nodes. Empty if those probes did not run.
    pub(super) control: ProbeResults,
    pub(super) dns: DnsPods,
    /// True if the observed node is an endpoint of the Service `kubernetes`.
    pub(super) runs_api: bool,
    /// True if another node can repeat a failed probe in the next round, and has not done so in this round.
    pub(super) awaits_control: bool,
    /// True in a watch, which also reports the name servers that no node reaches.
    pub(super) is_watch: bool,
}

impl Circumstances {
    /// Replaces the failures that have another explanation than the network of the observed node.
    pub(super) fn explain(&self, results: &mut ProbeResults) {
        // A server outside the cluster can fail for a long time, which must not fail or delay an update.
        results.retain(|probe, result| {
            !probe.is_external()
                || self.is_watch
                || !matches!(result, ProbeResult::Failed(_))
                || self.awaits_control
                || self.control.get(probe) == Some(&ProbeResult::Passed)
        });

        for (probe, result) in results {
            let ProbeResult::Failed(error) = &*result else {
                continue;
            };

            if *probe == Probe::Dns && self.dns.are_down {
                let message = "no pod of the cluster DNS is ready".into();
                *result = if self.dns.has_local_pod {
                    ProbeResult::Prevented(message)
                } else {
                    ProbeResult::Unknown(message)
                };
            } else if self.fails_elsewhere(*probe) {
                *result = ProbeResult::Unknown(format!("{error} (also on other nodes)"));
            }
        }
    }

    /// Returns true if `probe` also fails without the observed node. A Service with an endpoint on
    /// that node allows no such comparison.
    fn fails_elsewhere(&self, probe: Probe) -> bool {
        let counterpart = match probe {
            Probe::Dns if self.dns.has_local_pod => return false,
            Probe::Services if self.runs_api => return false,
            Probe::Inbound => Probe::Pods,
            probe => probe,
        };
        matches!(self.control.get(&counterpart), Some(ProbeResult::Failed(_)))
    }
}

/// The number of failed rounds since the last success of each network probe, and the start of the
/// first of those rounds.
#[derive(Debug, Default)]
pub(super) struct FailureStreaks(BTreeMap<Probe, (u32, Instant)>);

impl FailureStreaks {
    /// Adds a round that ran from `started_at` until `now`, and replaces each failure that is still
    /// too short with [`ProbeResult::Retrying`].
    pub(super) fn confirm(
        &mut self,
        results: &mut ProbeResults,
        started_at: Instant,
        now: Instant,
    ) {
        for (probe, result) in results {
            match &*result {
                ProbeResult::Passed => {
                    self.0.remove(probe);
                }
                ProbeResult::Failed(error)
                    if !matches!(probe, Probe::PodStart | Probe::PodStop) =>
                {
                    let (rounds, since) = self.0.entry(*probe).or_insert((0, started_at));
                    *rounds = rounds.saturating_add(1);
                    if *rounds < MIN_FAILED_ROUNDS || now - *since < MIN_FAILURE {
                        *result = ProbeResult::Retrying(error.clone());
                    }
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed() -> ProbeResult {
        ProbeResult::Failed("timed out".into())
    }

    #[test]
    fn a_failure_counts_unless_it_also_occurs_without_the_node() {
        let counting = |circumstances: Circumstances| {
            let mut results: ProbeResults = Probe::ALL.iter().map(|p| (*p, failed())).collect();
            circumstances.explain(&mut results);
            results.retain(|_, result| !matches!(result, ProbeResult::Unknown(_)));
            results.into_keys().collect::<Vec<_>>()
        };
        let everywhere = |are_down, is_endpoint| Circumstances {
            awaits_control: false,
            control: [
                Probe::Pods,
                Probe::Services,
                Probe::Dns,
                Probe::NewService,
                Probe::SubPath,
                Probe::PodStop,
            ]
            .map(|p| (p, failed()))
            .into(),
            dns: DnsPods {
                are_down,
                has_local_pod: is_endpoint,
            },
            runs_api: is_endpoint,
            is_watch: false,
        };

        let first_round = Circumstances {
            awaits_control: true,
            ..Circumstances::default()
        };
        assert_eq!(counting(first_round), Probe::ALL);
        for is_dns_down in [false, true] {
            assert_eq!(counting(everywhere(is_dns_down, false)), [Probe::PodStart]);
            assert_eq!(
                counting(everywhere(is_dns_down, true)),
                [Probe::PodStart, Probe::Services, Probe::Dns]
            );
        }
    }

    #[test]
    fn a_failure_needs_three_consecutive_rounds_and_some_time() {
        let first_failure = |seconds: u64, fails: fn(u32) -> bool| {
            let (mut streaks, start) = (FailureStreaks::default(), Instant::now());
            let at = |round: u32| start + Duration::from_secs(seconds) * round;
            (1..100).find(|round| {
                let result = if fails(*round) {
                    failed()
                } else {
                    ProbeResult::Passed
                };
                let mut results = [(Probe::Pods, result)].into();
                streaks.confirm(&mut results, at(round - 1), at(*round));
                results[&Probe::Pods] == failed()
            })
        };

        assert_eq!(first_failure(9, |_| true), Some(3));
        assert_eq!(first_failure(40, |_| true), Some(3));
        assert_eq!(first_failure(5, |_| true), Some(5));
        assert_eq!(first_failure(40, |round| round % 3 != 0), None);
    }
}
