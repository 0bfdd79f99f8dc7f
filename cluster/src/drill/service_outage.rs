//! Computes how long requests to a Service failed during a fault. This module performs no I/O. All
//! input times are microseconds on the same clock.
//!
//! A Service with a dead endpoint fails only some requests. An outage therefore lasts from the
//! first to the last failure, and includes the successful requests in between.

use std::ops::Range;

use serde::Serialize;

use super::outage::{IN_FLIGHT_MARGIN_US, to_ms};

/// The period before the end of a fault, in microseconds, in which a failed request shows that the
/// outage has not ended. Each host sends ten requests in this period.
const FINAL_PERIOD_US: i64 = 2_000_000;

/// A request that a host sends to the cluster IP of a Service during a drill.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceProbe {
    /// The time at which the request was sent, in microseconds since the start of the drill.
    pub sent_at: i64,
    /// The reason why the request failed, or `None` if the request succeeded.
    pub error: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ServiceReport {
    /// The longest outage that any host measured, or `None` if no host could measure the Service.
    pub outage: Option<ServiceOutage>,
    /// The name and the reason for each host that could not measure the Service.
    pub not_measured: Vec<String>,
}

/// The failed requests from one host to a Service during a fault.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ServiceOutage {
    /// The name of the host that sent the requests.
    pub probed_from: String,
    /// The time from the first failed request until requests stopped failing or the fault ended, in
    /// milliseconds. 0 if no request failed during the fault.
    pub duration_ms: i64,
    /// True if requests from any host still failed at the end of the fault. A longer fault would
    /// have caused a longer outage.
    pub lower_bound: bool,
    /// The number of requests that were sent during the outage.
    pub requests: usize,
    pub failed: usize,
    /// The number of requests from all hosts that failed after the fault had ended.
    pub failed_after_fault: usize,
}

/// Measures the effect of a fault on a Service. `hosts` contains the name and the requests of each
/// host, and `fault` is the period in which the fault was active.
pub fn measure_service(hosts: &[(String, &[ServiceProbe])], fault: &Range<i64>) -> ServiceReport {
    let mut outages = Vec::new();
    let mut not_measured = Vec::new();
    for (host, probes) in hosts {
        match measure_host(host, probes, fault) {
            Ok(outage) => outages.push(outage),
            Err(reason) => not_measured.push(format!("{host}: {reason}")),
        }
    }

    let longest = outages.iter().max_by_key(|o| o.duration_ms);
    ServiceReport {
        outage: longest.map(|longest| ServiceOutage {
            lower_bound: outages.iter().any(|o| o.lower_bound),
            failed_after_fault: outages.iter().map(|o| o.failed_after_fault).sum(),
            ..longest.clone()
        }),
        not_measured,
    }
}

/// Returns the outage that one host measured, or the reason why its requests prove nothing.
fn measure_host(
    host: &str,
    probes: &[ServiceProbe],
    fault: &Range<i64>,
) -> Result<ServiceOutage, String> {
    let affected = fault.start - IN_FLIGHT_MARGIN_US..fault.end;
    let final_period = fault.end - FINAL_PERIOD_US..fault.end;
    let sent = || probes.iter().map(|p| p.sent_at);
    let failed = || {
        probes
            .iter()
            .filter(|p| p.error.is_some())
            .map(|p| p.sent_at)
    };

    let before = || probes.iter().filter(|p| p.sent_at < affected.start);
    if let Some(error) = before().find_map(|p| p.error.as_ref()) {
        return Err(format!("before the fault, {error}"));
    }
    if before().next().is_none() {
        return Err("the host sent no request before the fault".to_owned());
    }
    if !sent().any(|at| final_period.contains(&at)) {
        return Err("the host stopped reporting during the fault".to_owned());
    }

    let failures = || failed().filter(|at| affected.contains(at));
    let outage = failures()
        .min()
        .zip(failures().max())
        .map_or(0..0, |(first, last)| {
            let next_success = sent().filter(|at| *at > last).min();
            first..next_success.map_or(fault.end, |at| at.min(fault.end))
        });
    Ok(ServiceOutage {
        probed_from: host.to_owned(),
        duration_ms: to_ms(outage.end - outage.start),
        lower_bound: failures().any(|at| final_period.contains(&at)),
        requests: sent().filter(|at| outage.contains(at)).count(),
        failed: failures().count(),
        failed_after_fault: failed().filter(|at| *at >= fault.end).count(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures a fault from 2 s to 10 s. Each pattern belongs to one host, and has a character for
    /// each second. The request fails for `x`. The requests are reported in reverse order.
    fn measure(patterns: &[&str]) -> ServiceReport {
        let probes = |pattern: &&str| {
            let probe = |(n, c): (i64, char)| ServiceProbe {
                sent_at: n * 1_000_000,
                error: (c == 'x').then(|| "timed out".to_owned()),
            };
            let mut all: Vec<_> = (0..).zip(pattern.chars()).map(probe).collect();
            all.reverse();
            all
        };
        let all: Vec<_> = patterns.iter().map(probes).collect();
        let hosts: Vec<_> = (1..)
            .zip(&all)
            .map(|(n, p)| (format!("h{n}"), p.as_slice()))
            .collect();
        measure_service(&hosts, &(2_000_000..10_000_000))
    }

    #[test]
    fn an_outage_spans_all_failures_during_the_fault() {
        for (pattern, expected) in [
            ("............", (0, false, 0, 0, 0)),
            ("..x..x......", (4000, false, 2, 4, 0)),
            ("..x..x..x...", (7000, true, 3, 7, 0)),
            ("..xxxxxxxxxx", (8000, true, 8, 8, 2)),
            ("..x........x", (1000, false, 1, 1, 1)),
        ] {
            let o = measure(&[pattern]).outage.unwrap();
            let found = (
                o.duration_ms,
                o.lower_bound,
                o.failed,
                o.requests,
                o.failed_after_fault,
            );
            assert_eq!(found, expected, "{pattern}");
        }
    }

    #[test]
    fn reports_the_worst_case_of_all_hosts() {
        let outage = measure(&["............", "..xxx.......", ".........x.."])
            .outage
            .unwrap();
        assert_eq!(outage.probed_from, "h2");
        assert_eq!((outage.duration_ms, outage.lower_bound), (3000, true));
    }

    #[test]
    fn a_host_without_evidence_measures_nothing() {
        let report = measure(&["x...........", "", "....."]);
        assert_eq!(report.outage, None);
        insta::assert_snapshot!(report.not_measured.join("\n"), @"
        h1: before the fault, timed out
        h2: the host sent no request before the fault
        h3: the host stopped reporting during the fault
        ");

        let report = measure(&["xxxxxxxxxxxx", "..x........."]);
        assert_eq!(report.outage.unwrap().duration_ms, 1000);
        assert_eq!(report.not_measured.len(), 1);
    }
}
