//! Decides whether a search through new episodes fails.

use std::fmt;

use integration_simulation::updates::Condition;

/// The failed episodes among new episodes of all kinds. To measure the numbers again, see "Random episodes"
/// in docs/development/simulation.md.
pub const BASELINE: Rate = Rate {
    failures: 8,
    episodes: 300,
};
/// The highest probability with which an unchanged rate may count as a rise.
pub const SIGNIFICANCE_LEVEL: f64 = 0.01;

#[derive(Debug, Clone, Copy)]
pub struct Rate {
    pub failures: u32,
    pub episodes: u32,
}

impl Rate {
    /// Returns the p-value of Fisher's exact test for the claim that this rate is above `baseline`.
    ///
    /// The test treats both rates as samples. If they have the same cause, each failure is as likely in
    /// any of the episodes. The p-value is the probability that this sample then has at least its failures.
    pub fn p_value_above(self, baseline: Self) -> f64 {
        let failures = self.failures + baseline.failures;
        let ln_all = ln_binomial(self.episodes + baseline.episodes, failures);

        (self.failures..=failures.min(self.episodes))
            .map(|own| {
                let ln_ways = ln_binomial(self.episodes, own)
                    + ln_binomial(baseline.episodes, failures - own);
                (ln_ways - ln_all).exp()
            })
            .sum()
    }

    pub fn is_significantly_above(self, baseline: Self) -> bool {
        self.p_value_above(baseline) < SIGNIFICANCE_LEVEL
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = 100.0 * f64::from(self.failures) / f64::from(self.episodes.max(1));
        write!(f, "{} of {} ({percent:.1}%)", self.failures, self.episodes)
    }
}

/// Returns the natural logarithm of the number of ways to choose `k` of `n` items.
fn ln_binomial(n: u32, k: u32) -> f64 {
    (0..k)
        .map(|i| (f64::from(n - i) / f64::from(k - i)).ln())
        .sum()
}

/// Returns true if no rate is acceptable for a class of failure.
pub fn is_forbidden(failure: &str, has_fault: bool) -> bool {
    let is = |condition: Condition| failure == condition.to_string();
    if has_fault {
        is(Condition::Quorum) || is(Condition::EmergencyStop) || is(Condition::Kubelet)
    } else {
        !is(Condition::Date)
    }
}

fn rate(failures: u32, episodes: u32) -> Rate {
    Rate { failures, episodes }
}

#[test]
fn the_p_value_matches_exact_fractions() {
    for (sample, baseline, expected) in [
        // Fisher's tea tasting.
        (rate(3, 4), rate(1, 4), 17.0 / 70.0),
        (rate(4, 4), rate(0, 4), 1.0 / 70.0),
        (rate(1, 1), rate(9, 300), 10.0 / 301.0),
        (rate(0, 2000), rate(9, 300), 1.0),
        (rate(0, 2000), rate(0, 300), 1.0),
        (rate(5, 5), rate(300, 300), 1.0),
    ] {
        let found = sample.p_value_above(baseline);
        assert!((found - expected).abs() < 1e-9, "{sample}: {found}");
    }
}

#[test]
fn only_a_significant_rise_fails() {
    let baseline = rate(9, 300);
    assert!(!rate(0, 2000).is_significantly_above(baseline));
    assert!(!rate(127, 2000).is_significantly_above(baseline));
    assert!(rate(128, 2000).is_significantly_above(baseline));
    assert!(rate(2000, 2000).is_significantly_above(baseline));
}

#[test]
fn a_small_baseline_needs_a_larger_rise() {
    let sample = rate(100, 2000);
    assert!(!sample.is_significantly_above(rate(9, 300)));
    assert!(sample.is_significantly_above(rate(90, 3000)));
}

#[test]
fn the_quorum_the_stop_and_the_kubelet_hold_despite_faults() {
    for has_fault in [false, true] {
        assert!(is_forbidden("Safe (quorum)", has_fault));
        assert!(is_forbidden("Safe (emergency stop)", has_fault));
        assert!(is_forbidden("Safe (kubelet)", has_fault));
    }
}

#[test]
fn only_a_date_may_fail_without_a_fault() {
    assert!(!is_forbidden("Punctual (date)", false));
    for failure in ["Punctual (late fix)", "Safe (PDB)", "panic"] {
        assert!(is_forbidden(failure, false));
        assert!(!is_forbidden(failure, true));
    }
}
