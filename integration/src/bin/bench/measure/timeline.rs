//! Measures the timeline of a cluster creation, and the share of that time that k3s itself needs.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};

use crate::cluster::{ClusterHosts, api, node_ready, unit_start};
use integration::clock::now;

/// A script that prints the time at which the local API server becomes ready. A single curl process
/// polls every 100 ms, because a new process for each request would use a fifth of a CPU core per
/// server.
const WAIT_FOR_API: &str = r#"t=/var/lib/rancher/k3s/server/tls
    exec < <(exec curl -s -m 2 --rate 10/s -w '%{stderr}%{http_code}\n' \
        --cacert $t/server-ca.crt --cert $t/client-admin.crt --key $t/client-admin.key \
        "https://127.0.0.1:$0/readyz?[1-99999]" 2>&1 >/dev/null)
    grep -qx 200 && date +%s.%N
    kill $!"#;

/// The durations of a cluster creation, measured from the start of the command.
#[derive(Debug, Clone, Copy)]
pub struct Timeline {
    /// The time from the start of the cluster creation until the API of every server is ready.
    pub api: Duration,
    /// The time from the start of the cluster creation until every node is Ready. Kubernetes rounds
    /// the time of the Ready condition down to whole seconds.
    pub nodes: Duration,
    pub end: Duration,
    /// The duration of the cluster creation, excluding the time in which any k3s unit was starting.
    pub excluding_units: Duration,
    /// The duration of the cluster creation, excluding the time in which any k3s unit was starting
    /// or any started node was not yet Ready.
    pub overhead: Duration,
}

/// Runs a `command` that creates a cluster on `hosts`. Returns the timeline and the result of the
/// command.
pub fn record_timeline<T>(
    hosts: &ClusterHosts<'_>,
    command: impl FnOnce() -> Result<T>,
) -> Result<(Timeline, T)> {
    let port = api().port().to_string();
    let watchers = hosts
        .servers
        .iter()
        .map(|server| server.spawn(["bash", "-c", WAIT_FOR_API, &port]))
        .collect::<Result<Vec<_>>>()?;
    let (start, wall) = (now(), SystemTime::now());
    let result = command()?;
    let end = now();
    let mut ready = Duration::ZERO;
    for mut watcher in watchers {
        let timestamp = watcher
            .line()?
            .context("the time at which the API became ready is unknown")?;
        ready = ready.max(since(wall, &timestamp)?);
    }
    let (mut units, mut nodes) = (Vec::new(), Vec::new());
    for (host, role) in hosts.roles() {
        let unit = unit_start(host, role)?;
        nodes.push(unit.end..node_ready(hosts.first()?, host)?.max(unit.end));
        units.push(unit);
    }
    let last = nodes.iter().map(|node| node.end).max().unwrap_or_default();
    let excluding = |spans: &[Range<Duration>]| {
        end.saturating_sub(start)
            .saturating_sub(covered(spans, &(start..end)))
    };
    let timeline = Timeline {
        api: ready,
        nodes: last.saturating_sub(start),
        end: end.saturating_sub(start),
        excluding_units: excluding(&units),
        overhead: excluding(&[units, nodes].concat()),
    };
    Ok((timeline, result))
}

/// Returns the time from `start` to `timestamp`, which has the format of `date +%s.%N`.
fn since(start: SystemTime, timestamp: &str) -> Result<Duration> {
    let parsed = || {
        timestamp
            .trim()
            .split_once('.')
            .and_then(|(s, ns)| Some(Duration::new(s.parse().ok()?, ns.parse().ok()?)))
    };
    let at = UNIX_EPOCH + parsed().with_context(|| format!("invalid timestamp {timestamp:?}"))?;
    Ok(at.duration_since(start).unwrap_or_default())
}

/// Returns how much of the range `all` is covered by `spans`. Overlapping spans count once.
fn covered(spans: &[Range<Duration>], all: &Range<Duration>) -> Duration {
    let mut spans: Vec<_> = spans
        .iter()
        .map(|span| span.start.max(all.start)..span.end.min(all.end))
        .collect();
    spans.sort_by_key(|span| span.start);
    let (mut total, mut reached) = (Duration::ZERO, all.start);
    for span in spans {
        total += span.end.saturating_sub(span.start.max(reached));
        reached = reached.max(span.end);
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(range: Range<u64>) -> Range<Duration> {
        Duration::from_secs(range.start)..Duration::from_secs(range.end)
    }

    #[test]
    fn overlapping_spans_count_once() {
        let covered = |spans: &[Range<u64>]| {
            covered(
                &spans.iter().cloned().map(span).collect::<Vec<_>>(),
                &span(10..20),
            )
            .as_secs()
        };
        assert_eq!(covered(&[12..15, 14..18]), 6);
        assert_eq!(covered(&[14..15, 12..18]), 6);
        assert_eq!(covered(&[5..11, 19..30]), 2);
        assert_eq!(covered(&[30..40, 1..2]), 0);
    }

    #[test]
    fn converts_a_timestamp_to_the_time_since_the_start() {
        let start = UNIX_EPOCH + Duration::from_millis(1_700_000_000_500);
        assert_eq!(
            since(start, "1700000002.250000000\n").unwrap(),
            Duration::from_millis(1750)
        );
        assert!(since(start, "soon").is_err());
    }
}
