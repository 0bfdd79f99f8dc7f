//! Computes outage durations from API probes and VIP changes. This module performs no I/O. All
//! input times are microseconds on the same clock.

use std::collections::BTreeSet;

use serde::Serialize;

/// A request that a host sends to the Kubernetes API through the VIP or the endpoint during a
/// drill, to measure downtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ApiProbe {
    /// The time at which the API probe was sent, in microseconds since the start of the drill.
    pub sent_at: i64,
    /// The time at which the response to the API probe arrived, in microseconds since the start of
    /// the drill. `None` if the request failed or timed out.
    pub responded_at: Option<i64>,
}

/// An event in which a host acquired or released the VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HolderChange {
    /// The index of the host that acquired or released the VIP, in the drill's list of hosts.
    pub host: usize,
    /// The time at which the host observed that it acquired or released the VIP, in microseconds
    /// since the start of the drill.
    pub at: i64,
    /// True if the host acquired the VIP, and false if the host released the VIP.
    pub holds: bool,
}

/// The downtime of the Kubernetes API that a drill measured during one fault.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct OutageTime {
    /// The duration of the longest API outage during a fault, in milliseconds.
    pub longest_ms: i64,
    /// The measurement error of the longest outage, in milliseconds. An outage shorter than this
    /// value may have gone undetected.
    pub error_ms: i64,
    /// The total duration of all API outages during a fault, in milliseconds.
    pub total_ms: i64,
    /// The number of separate API outages during a fault.
    pub count: usize,
    /// True if every API outage during a fault ended before the measurement stopped.
    pub recovered: bool,
}

/// The period before a fault, in microseconds, in which a request can still fail because of the
/// fault.
pub(super) const IN_FLIGHT_MARGIN_US: i64 = 200_000;

/// A period in which the API did not respond.
struct ResponseGap {
    start: i64,
    end: i64,
    error: i64,
    recovered: bool,
}

/// Measures the outages between `from`, the start of the fault, and `until`.
///
/// An outage lasts from the first failed probe until the response to any later probe arrives. The
/// real outage starts at some point after the last successful probe before the outage was sent. The
/// real outage ends at some point after the last probe that would have received an earlier
/// response. These two intervals determine the measurement error.
pub fn measure_outage(probes: &[ApiProbe], from: i64, until: i64) -> OutageTime {
    let mut all: Vec<ApiProbe> = probes
        .iter()
        .copied()
        .filter(|q| q.sent_at < until)
        .collect();
    all.sort_by_key(|q| q.sent_at);

    let latency = median_latency(&all);

    // For each probe, find the earliest response to that probe or to any later probe.
    let mut next = vec![None; all.len() + 1];
    for (n, q) in all.iter().enumerate().rev() {
        next[n] = [q.responded_at, next[n + 1]].into_iter().flatten().min();
    }

    let mut gaps: Vec<ResponseGap> = Vec::new();
    for (n, q) in all.iter().enumerate() {
        let in_known_gap = gaps.last().is_some_and(|g| q.sent_at < g.end);
        if q.responded_at.is_some() || q.sent_at < from - IN_FLIGHT_MARGIN_US || in_known_gap {
            continue;
        }

        let last_success = all[..n]
            .iter()
            .rev()
            .find(|b| b.responded_at.is_some())
            .map_or(q.sent_at, |b| b.sent_at);
        let start_error = (q.sent_at - last_success).max(latency);
        let gap = match next[n] {
            Some(end) => {
                let last = all
                    .iter()
                    .rev()
                    .find(|l| l.sent_at < end - latency)
                    .map_or(q.sent_at, |l| l.sent_at);
                ResponseGap {
                    start: q.sent_at.max(from),
                    end,
                    error: start_error.max(end - last),
                    recovered: true,
                }
            }
            None => ResponseGap {
                start: q.sent_at.max(from),
                end: until,
                error: start_error,
                recovered: false,
            },
        };

        if gap.end > gap.start {
            gaps.push(gap);
        }
    }

    let Some(longest) = gaps.iter().max_by_key(|g| g.end - g.start) else {
        return OutageTime {
            error_ms: to_ms(longest_undetectable_gap(&all, from)),
            recovered: true,
            ..OutageTime::default()
        };
    };
    OutageTime {
        longest_ms: to_ms(longest.end - longest.start),
        error_ms: to_ms(longest.error),
        total_ms: to_ms(gaps.iter().map(|g| g.end - g.start).sum()),
        count: gaps.len(),
        recovered: gaps.iter().all(|g| g.recovered),
    }
}

/// Returns the longest time after `from` between sending a probe and the response to the next
/// probe. A shorter outage may have gone undetected.
fn longest_undetectable_gap(probes: &[ApiProbe], from: i64) -> i64 {
    let pairs = probes.iter().zip(probes.iter().skip(1));
    pairs
        .filter(|(_, next)| next.sent_at >= from)
        .filter_map(|(previous, next)| Some(next.responded_at? - previous.sent_at))
        .max()
        .unwrap_or(0)
}

/// Returns the median latency of the successful API probes in microseconds, or 0 if no probe
/// succeeded.
fn median_latency(probes: &[ApiProbe]) -> i64 {
    let mut latencies: Vec<i64> = probes
        .iter()
        .filter_map(|q| Some(q.responded_at? - q.sent_at))
        .collect();
    latencies.sort_unstable();
    latencies.get(latencies.len() / 2).copied().unwrap_or(0)
}

/// Returns true if no probe is known to have failed within `period` before `now`, and a probe
/// succeeded before that period. The last successful probe must be at most `max_gap` old.
pub fn is_api_stable(probes: &[ApiProbe], now: i64, period: i64, max_gap: i64) -> bool {
    let covers_period = probes
        .iter()
        .any(|q| q.responded_at.is_some() && q.sent_at <= now - period);
    covers_period
        && last_sent_at(probes, true).is_some_and(|l| now - l <= max_gap)
        && last_sent_at(probes, false).is_none_or(|l| l < now - period)
}

/// Returns the send time of the last successful probe if `succeeded` is true, and of the last
/// failed probe otherwise.
fn last_sent_at(probes: &[ApiProbe], succeeded: bool) -> Option<i64> {
    probes
        .iter()
        .filter(|q| q.responded_at.is_some() == succeeded)
        .map(|q| q.sent_at)
        .max()
}

/// Returns the total time before `until` during which several hosts held the VIP, in microseconds.
/// `first` is the index of the only host that held the VIP at the start.
pub fn split_brain_time(first: usize, changes: &[HolderChange], until: i64) -> i64 {
    let mut changes = changes.to_vec();
    changes.sort_by_key(|c| c.at);

    let mut holders = BTreeSet::from([first]);
    let mut total = 0;
    let mut since = None;
    for change in changes.iter().filter(|c| c.at < until) {
        total += since.take().map_or(0, |since| change.at - since);
        if change.holds {
            holders.insert(change.host);
        } else {
            holders.remove(&change.host);
        }
        if holders.len() > 1 {
            since = Some(change.at);
        }
    }

    total + since.map_or(0, |since| until - since)
}

/// Returns the longest outage and the host that measured the outage, or `None` if no host probed
/// the API.
///
/// Hosts that never acquired the VIP are preferred, because a host that acquires the VIP reaches
/// the VIP earlier than all other hosts.
pub fn worst_outage(
    outages: &[(usize, OutageTime)],
    changes: &[HolderChange],
) -> Option<(usize, OutageTime)> {
    longest_outage(
        outages
            .iter()
            .filter(|(host, _)| !has_held_vip(changes, *host)),
    )
    .or_else(|| longest_outage(outages.iter()))
}

fn has_held_vip(changes: &[HolderChange], host: usize) -> bool {
    changes.iter().any(|c| c.host == host && c.holds)
}

/// Returns the longest outage and the host that measured the outage. An outage that has not ended
/// takes precedence.
fn longest_outage<'a>(
    all: impl Iterator<Item = &'a (usize, OutageTime)>,
) -> Option<(usize, OutageTime)> {
    all.max_by_key(|(_, a)| (!a.recovered, a.longest_ms))
        .copied()
}

/// Converts microseconds to milliseconds, rounded to the nearest millisecond.
pub fn to_ms(us: i64) -> i64 {
    (us + 500).div_euclid(1000)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Creates a probe for each character, 20ms apart and starting at time 0. The probe fails for
    /// `x`. Otherwise, the response arrives after 4ms.
    fn probes(pattern: &str) -> Vec<ApiProbe> {
        let probe = |(n, c): (i64, char)| ApiProbe {
            sent_at: 20_000 * n,
            responded_at: (c != 'x').then_some(20_000 * n + 4000),
        };
        (0..).zip(pattern.chars()).map(probe).collect()
    }

    fn measure(pattern: &str) -> (i64, i64, i64, usize, bool) {
        let a = measure_outage(&probes(pattern), 0, 1_000_000);
        (a.longest_ms, a.error_ms, a.total_ms, a.count, a.recovered)
    }

    #[test]
    fn an_outage_spans_from_the_first_failed_probe_to_the_next_response() {
        assert_eq!(measure("..xxx..."), (64, 24, 64, 1, true));
        assert_eq!(measure("..x..xx."), (44, 24, 68, 2, true));
        assert_eq!(
            measure("........"),
            (0, 24, 0, 0, true),
            "an outage between two probes is not detected"
        );
        assert_eq!(
            measure("......xx"),
            (880, 20, 880, 1, false),
            "the outage lasts until the end of the measurement"
        );
    }

    #[test]
    fn a_delayed_response_extends_the_outage() {
        let mut late = probes("..x....");
        // These probes were sent during the outage. The new server responded to the probes late.
        late[3].responded_at = Some(150_000);
        late[4].responded_at = Some(151_000);
        late[5].responded_at = Some(150_500);
        late[6].responded_at = Some(152_000);
        let a = measure_outage(&late, 0, 1_000_000);
        assert_eq!((a.longest_ms, a.count), (110, 1));
    }

    #[test]
    fn ignores_downtime_before_the_fault() {
        assert_eq!(
            measure_outage(&probes("xx....x.."), 60_000, 1_000_000).count,
            1
        );
        assert_eq!(
            measure_outage(&probes("..xx...."), 50_000, 1_000_000).longest_ms,
            34,
            "the outage starts with the fault"
        );
    }

    #[test]
    fn the_api_is_stable_after_a_period_without_failures() {
        let stable = |pattern: &str, now| is_api_stable(&probes(pattern), now, 60_000, 50_000);
        assert!(stable("......", 120_000));
        assert!(stable("x.....", 120_000));
        assert!(
            !stable("...x..", 120_000) && !stable("..", 40_000),
            "the period without failures is too short"
        );
        assert!(!stable("......", 1_000_000), "the last probe is too old");
        assert!(!stable("", 0));
    }

    #[test]
    fn prefers_hosts_that_never_acquired_the_vip() {
        let a = |ms| OutageTime {
            longest_ms: ms,
            recovered: true,
            ..OutageTime::default()
        };
        let change = |host, holds| HolderChange { host, at: 0, holds };
        assert_eq!(
            worst_outage(
                &[(1, a(90)), (2, a(70))],
                &[change(0, false), change(1, true)]
            ),
            Some((2, a(70)))
        );
        assert_eq!(
            worst_outage(&[(1, a(90)), (2, a(70))], &[]),
            Some((1, a(90)))
        );
        assert_eq!(
            worst_outage(&[(1, a(90))], &[change(1, true)]),
            Some((1, a(90))),
            "falls back to a host that acquired the VIP"
        );
        assert_eq!(worst_outage(&[], &[]), None);
    }

    proptest! {
        /// The API is unavailable from `a` to `b` and is probed at arbitrary times. The measured
        /// outage must match the real outage within the reported error.
        #[test]
        fn the_measured_outage_is_within_the_reported_error(
            gaps in prop::collection::vec(1_i64..60_000, 30..200),
            a in 400_000_i64..1_000_000,
            duration in 1_i64..1_500_000,
            latency in 1_i64..20_000,
            is_held: bool,
        ) {
            let b = a + duration;
            let mut sent_at = 0;
            let mut all = Vec::new();
            for gap in gaps {
                sent_at += gap;
                // In some networks, a request sent during the outage is held for up to 0.2s.
                let responded_at = if sent_at < a || sent_at >= b {
                    Some(sent_at + latency)
                } else {
                    (is_held && b - sent_at < 200_000).then_some(b + latency)
                };
                all.push(ApiProbe { sent_at, responded_at });
            }
            let end = sent_at + 1_000_000;
            let outage = measure_outage(&all, a, end);
            prop_assert!(outage.count <= 1);
            if outage.count == 0 && all.last().is_some_and(|q| q.sent_at >= b) {
                prop_assert!(duration <= outage.error_ms * 1000 + 1000, "{:?} of {} to {}", outage, a, b);
            }
            if outage.count == 1 && outage.recovered {
                let deviation = outage.longest_ms * 1000 - duration;
                prop_assert!(deviation.abs() <= outage.error_ms * 1000 + 1000, "{:?} of {} to {}", outage, a, b);
            }
            if all.iter().any(|q| q.responded_at.is_none()) && all.last().is_some_and(|q| q.responded_at.is_some()) {
                prop_assert!(outage.count == 1 && outage.recovered);
            }
        }

        /// For any sequence of VIP changes, the split-brain time equals the number of time steps in
        /// which several hosts hold the VIP.
        #[test]
        fn overlapping_split_brain_periods_count_once(moves in prop::collection::vec((0_usize..3, 0_i64..200, any::<bool>()), 0..20)) {
            let changes: Vec<HolderChange> = moves.iter().map(|(host, at, holds)| HolderChange { host: *host, at: *at, holds: *holds }).collect();
            let mut sorted = changes.clone();
            sorted.sort_by_key(|c| c.at);
            let holds = |host: usize, t: i64| sorted.iter().rfind(|c| c.host == host && c.at <= t).map_or(host == 0, |c| c.holds);
            let counted = (0..150).filter(|t| (0..3).filter(|h| holds(*h, *t)).count() > 1).count();
            prop_assert_eq!(split_brain_time(0, &changes, 150), i64::try_from(counted).unwrap());
        }

        /// The measured outage does not depend on the order in which the probes are reported.
        #[test]
        fn the_outage_does_not_depend_on_the_probe_order(pattern in "[.x]{0,60}", rotation in 0_usize..60) {
            let in_order = probes(&pattern);
            let mut rotated = in_order.clone();
            if !rotated.is_empty() {
                let n = rotation % rotated.len();
                rotated.rotate_left(n);
            }
            prop_assert_eq!(measure_outage(&in_order, 0, 2_000_000), measure_outage(&rotated, 0, 2_000_000));
        }
    }
}
