//! The samples and the report tables of the applications benchmark.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use integration::report::{NOT_MEASURED, Table, row};

use super::scene::{DNS, SINGLE, Side, WEB};

/// The Services whose requests count during a rollout, in the order of the table columns.
pub const ROLLOUT_SERVICES: [&str; 3] = [DNS, SINGLE, WEB];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Measurement {
    Dns,
    Service,
    Api,
    Scheduling,
}

impl Measurement {
    const ALL: [Self; 4] = [Self::Dns, Self::Service, Self::Api, Self::Scheduling];

    fn name(self) -> &'static str {
        match self {
            Self::Dns => "Power cut: DNS lookups fail",
            Self::Service => "Power cut: requests to a replicated Service fail",
            Self::Api => "Planned stop: API connections from pods fail",
            Self::Scheduling => "Planned stop: no pod is scheduled",
        }
    }

    /// Returns the highest ratio of smartup's outage to the plain outage that meets the target.
    fn max_ratio(self) -> f64 {
        match self {
            Self::Dns => 0.02,
            Self::Service | Self::Api => 0.1,
            Self::Scheduling => 0.3,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Outage {
    /// The time from the first to the last failed request, or the longest scheduling delay.
    pub duration: Duration,
    /// Whether the outage had not ended when the measurement ended.
    pub is_lower_bound: bool,
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = if self.is_lower_bound { "at least " } else { "" };
        write!(f, "{prefix}{:.2} s", self.duration.as_secs_f64())
    }
}

/// The effects of one rolling reboot.
#[derive(Debug)]
pub struct Rollout {
    pub duration: Duration,
    /// The numbers of failed requests and of all requests, for each of [`ROLLOUT_SERVICES`].
    pub counts: [(usize, usize); 3],
    /// The number of deleted pods of each Deployment.
    pub evictions: BTreeMap<String, usize>,
}

/// The samples of all runs of the applications benchmark.
#[derive(Debug, Default)]
pub struct ApplicationResults {
    outages: BTreeMap<(Measurement, Side), Vec<Outage>>,
    rollouts: Vec<(Side, Rollout)>,
}

impl ApplicationResults {
    /// Records the outages of one fault, and prints the outages to stderr.
    pub fn add_outages(&mut self, side: Side, outages: [(Measurement, Outage); 2]) {
        for (measurement, outage) in outages {
            eprintln!("{side:?}: {}: {outage}", measurement.name());
            let samples = self.outages.entry((measurement, side)).or_default();
            samples.push(outage);
        }
    }

    /// Records a rolling reboot, and prints the result to stderr.
    pub fn add_rollout(&mut self, side: Side, rollout: Rollout) {
        eprintln!("{side:?}: failed and sent requests to {ROLLOUT_SERVICES:?}: {rollout:.1?}");
        self.rollouts.push((side, rollout));
    }

    pub fn tables(&self) -> Vec<Table> {
        let outages = Measurement::ALL.map(|measurement| self.outage_row(measurement));
        let rollouts = self.rollouts.iter().map(|(side, rollout)| {
            let [dns, single, web] = rollout.counts.map(|(bad, all)| format!("{bad} of {all}"));
            let evictions: Vec<_> = rollout
                .evictions
                .iter()
                .map(|(name, n)| format!("{name} {n}"))
                .collect();
            row([
                &format!("{side:?}"),
                &format!("{:.0} s", rollout.duration.as_secs_f64()),
                &dns,
                &single,
                &web,
                &evictions.join(", "),
            ])
        });

        vec![
            Table {
                title: "Outages of applications (medians)",
                head: row(["Event", "Plain", "smartup", "Ratio", "Target", "Result"]),
                rows: outages.into_iter().flatten().collect(),
            },
            Table {
                title: "Failed requests during a rolling reboot",
                head: row([
                    "Side",
                    "Duration",
                    "DNS",
                    "One replica",
                    "Three replicas",
                    "Evictions",
                ]),
                rows: rollouts.collect(),
            },
        ]
    }

    fn outage_row(&self, measurement: Measurement) -> Option<Vec<String>> {
        let samples = |side: Side| self.outages.get(&(measurement, side));
        let [plain, smartup] = [Side::Plain, Side::Smartup].map(|side| median(samples(side)?));
        plain.or(smartup)?;

        let cell = |side: Side, median: Option<Outage>| match median.zip(samples(side)) {
            Some((median, samples)) => format!("{median} (runs: {})", samples.len()),
            None => NOT_MEASURED.to_owned(),
        };
        let (ratio, result) = match plain.zip(smartup) {
            Some((plain, smartup)) => compare(plain, smartup, measurement.max_ratio()),
            None => (String::new(), NOT_MEASURED),
        };
        Some(row([
            measurement.name(),
            &cell(Side::Plain, plain),
            &cell(Side::Smartup, smartup),
            &ratio,
            &format!("≤ {}", measurement.max_ratio()),
            result,
        ]))
    }
}

/// Returns the median, which is a lower bound if an unfinished outage could have raised it.
fn median(samples: &[Outage]) -> Option<Outage> {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable();
    let lower_half = sorted.get(..=sorted.len() / 2)?;
    Some(Outage {
        duration: lower_half.last()?.duration,
        is_lower_bound: lower_half.iter().any(|outage| outage.is_lower_bound),
    })
}

/// Returns the table cells for the ratio and for the result.
fn compare(plain: Outage, smartup: Outage, max_ratio: f64) -> (String, &'static str) {
    let ratio = smartup.duration.as_secs_f64() / plain.duration.as_secs_f64();
    let prefix = match (plain.is_lower_bound, smartup.is_lower_bound) {
        (true, false) if ratio.is_finite() => "at most ",
        (false, true) if ratio.is_finite() => "at least ",
        (false, false) if ratio.is_finite() => "",
        _ => return (String::new(), "unknown"),
    };
    let result = if ratio <= max_ratio && !smartup.is_lower_bound {
        "met"
    } else if ratio > max_ratio && !plain.is_lower_bound {
        "**missed**"
    } else {
        "unknown"
    };
    (format!("{prefix}{ratio:.3}"), result)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exactly(seconds: u64) -> Outage {
        Outage {
            duration: Duration::from_secs(seconds),
            is_lower_bound: false,
        }
    }

    fn at_least(seconds: u64) -> Outage {
        Outage {
            is_lower_bound: true,
            ..exactly(seconds)
        }
    }

    #[test]
    fn an_unfinished_outage_above_the_median_does_not_affect_the_median() {
        let samples = [at_least(9), exactly(1), exactly(2)];
        assert_eq!(median(&samples), Some(exactly(2)));
        let samples = [exactly(9), at_least(1), exactly(2)];
        assert_eq!(median(&samples), Some(at_least(2)));
        assert_eq!(median(&[]), None);
    }

    #[test]
    fn a_lower_bound_decides_a_target_in_only_one_direction() {
        let result = |plain, smartup| compare(plain, smartup, 0.1).1;
        assert_eq!(result(at_least(100), exactly(5)), "met");
        assert_eq!(result(at_least(100), exactly(20)), "unknown");
        assert_eq!(result(exactly(100), at_least(5)), "unknown");
        assert_eq!(result(exactly(100), at_least(20)), "**missed**");
        assert_eq!(result(exactly(0), exactly(0)), "unknown");
    }
}
