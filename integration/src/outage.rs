//! Computes downtime and VIP statistics from recorded requests and VIP changes. All times come from
//! [`crate::clock`].

use std::time::Duration;

/// The start time and result of a request that a test client sent to measure downtime.
#[derive(Debug, Clone, Copy)]
pub struct Request {
    /// The time at which the test client sent the request, according to [`crate::clock`].
    pub sent_at: Duration,
    /// Whether a successful response arrived within the timeout.
    pub succeeded: bool,
}

/// An event in which a host acquired or released the VIP.
#[derive(Debug, Clone)]
pub struct Change {
    /// The name of the host that acquired or released the VIP.
    pub host: String,
    /// The time at which the VIP change was observed.
    pub at: Duration,
    /// Whether the host holds the VIP after the change.
    pub holds: bool,
}

/// Returns the longest API downtime. An outage lasts from the sending of the first failed request
/// to the sending of the next successful request, so a hanging request counts from its start.
///
/// `interval` is the time between two requests. Only outages that start in `from..until` count. An
/// outage that has not ended counts up to the last recorded request.
pub fn longest(
    requests: &[Request],
    interval: Duration,
    from: Duration,
    until: Duration,
) -> Duration {
    let mut requests = requests.to_vec();
    requests.sort_by_key(|request| request.sent_at);
    let mut longest = Duration::ZERO;
    let mut outage_start = None;
    for request in requests {
        if request.succeeded {
            outage_start = None;
            continue;
        }
        if outage_start.is_none() && request.sent_at >= from && request.sent_at < until {
            outage_start = Some(request.sent_at);
        }
        if let Some(since) = outage_start {
            longest = longest.max((request.sent_at + interval).saturating_sub(since));
        }
    }
    longest
}

/// Returns the longest time between two consecutive `moments` in `from..until`. `from` and `until`
/// also count as moments.
pub fn longest_pause(
    moments: impl IntoIterator<Item = Duration>,
    from: Duration,
    until: Duration,
) -> Duration {
    let mut moments: Vec<_> = moments
        .into_iter()
        .filter(|moment| (from..until).contains(moment))
        .chain([from, until])
        .collect();
    moments.sort_unstable();
    moments
        .windows(2)
        .map(|pair| pair[1].saturating_sub(pair[0]))
        .max()
        .unwrap_or_default()
}

/// Returns whether all requests succeeded during the last `period` for which all results are known.
/// A request that was sent within `timeout` before `now` can still be pending. Any known failure
/// since the start of the period results in `false`.
pub fn all_succeeded_for(
    requests: &[Request],
    period: Duration,
    timeout: Duration,
    now: Duration,
) -> bool {
    let completed_until = now.saturating_sub(timeout);
    let recent = || {
        requests
            .iter()
            .filter(|request| request.sent_at >= completed_until.saturating_sub(period))
    };
    recent().any(|request| request.sent_at < completed_until)
        && recent().all(|request| request.succeeded)
}

/// Returns the total time between `from` and `until` during which more than one host held the VIP.
pub fn shared(changes: &[Change], from: Duration, until: Duration) -> Duration {
    let mut changes = changes.to_vec();
    changes.sort_by_key(|change| change.at);
    let mut holders = std::collections::BTreeSet::new();
    let mut total = Duration::ZERO;
    let mut since = None;
    for change in changes {
        let at = change.at.clamp(from, until);
        if let Some(since) = since.take() {
            total += at.saturating_sub(since);
        }
        if change.holds {
            holders.insert(change.host)
        } else {
            holders.remove(&change.host)
        };
        if holders.len() > 1 {
            since = Some(at);
        }
    }
    total + since.map_or(Duration::ZERO, |since| until.saturating_sub(since))
}

/// Returns how often a host acquired the VIP between `from` and `until`.
pub fn taken(changes: &[Change], from: Duration, until: Duration) -> usize {
    changes
        .iter()
        .filter(|change| change.holds && (from..until).contains(&change.at))
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Returns a request for each character of `results`, 20 ms apart and starting at time 0. `x`
    /// is a failure.
    fn requests(results: &str) -> Vec<Request> {
        (0..)
            .zip(results.chars())
            .map(|(n, result)| Request {
                sent_at: ms(20 * n),
                succeeded: result != 'x',
            })
            .collect()
    }

    #[test]
    fn an_outage_lasts_from_the_first_failure_to_the_next_success() {
        assert_eq!(
            longest(&requests("..xxx.."), ms(20), ms(0), ms(1000)),
            ms(60)
        );
        assert_eq!(
            longest(&requests("..x.xx.x"), ms(20), ms(0), ms(1000)),
            ms(40)
        );
        assert_eq!(longest(&requests("......"), ms(20), ms(0), ms(1000)), ms(0));
    }

    #[test]
    fn ignores_the_order_of_responses() {
        let mut late = requests(".xx..");
        late.swap(1, 4);
        assert_eq!(longest(&late, ms(20), ms(0), ms(1000)), ms(40));
    }

    #[test]
    fn counts_only_outages_that_start_in_the_window() {
        assert_eq!(
            longest(&requests("xx..xxx..x"), ms(20), ms(60), ms(160)),
            ms(60)
        );
    }

    #[test]
    fn counts_pauses_at_both_ends_of_the_window() {
        let pause = |moments: &[u64]| {
            longest_pause(moments.iter().copied().map(ms), ms(100), ms(200)).as_millis()
        };
        assert_eq!(pause(&[190, 110, 150, 130]), 40);
        assert_eq!(pause(&[160, 180]), 60);
        assert_eq!(pause(&[20, 120, 900]), 80);
        assert_eq!(pause(&[]), 100);
    }

    #[test]
    fn requires_recent_requests_without_a_known_failure() {
        // The requests are sent from 0 to 180 ms, with a timeout of 60 ms.
        let healthy =
            |results: &str, now| all_succeeded_for(&requests(results), ms(60), ms(60), ms(now));
        assert!(
            healthy("..........", 200) && healthy("xxx.......", 200) && !healthy("....x.....", 200)
        );
        assert!(!healthy("..........", 310), "there is no recent request");
        assert!(
            !healthy(".........x", 200),
            "the last request has already failed"
        );
    }

    #[test]
    fn counts_shared_vip_time_only_within_the_window() {
        let change = |host: &str, at, holds| Change {
            host: host.to_owned(),
            at: ms(at),
            holds,
        };
        let changes = [
            change("h1", 0, true),
            change("h2", 100, true),
            change("h1", 150, false),
            change("h3", 300, true),
        ];
        assert_eq!(shared(&changes, ms(0), ms(350)), ms(50 + 50));
        assert_eq!(shared(&changes, ms(120), ms(200)), ms(30));
        assert_eq!(taken(&changes, ms(50), ms(350)), 2);
    }
}
