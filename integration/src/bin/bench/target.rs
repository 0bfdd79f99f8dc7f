//! The performance targets, and the table that shows whether the current build meets them.

use std::fmt::Debug;

use integration::report::{NOT_MEASURED, Table, row};

use crate::compared::{Build, Compared};

/// The unit of a measured value.
#[derive(Debug, Clone, Copy)]
pub enum Unit {
    Count,
    Megabytes,
    Mebibytes,
    Minutes,
    PercentOfCore,
    Seconds,
}

impl Unit {
    /// Formats a value of this unit. An infinite value means that a cluster did not recover.
    pub fn format(self, value: Option<f64>) -> String {
        let Some(value) = value else {
            return NOT_MEASURED.to_owned();
        };
        match self {
            _ if value.is_infinite() => "no recovery".to_owned(),
            Self::Count => format!("{value:.0}"),
            Self::Megabytes => format!("{value:.1} MB"),
            Self::Mebibytes => format!("{value:.1} MiB"),
            Self::Minutes => format!("{value:.1} min"),
            Self::PercentOfCore => format!("{value:.2}% of a core"),
            Self::Seconds => format!("{value:.2} s"),
        }
    }
}

/// The rule that determines the highest measured value that meets a performance target.
#[derive(Debug, Clone, Copy)]
pub enum Limit {
    /// A limit that is the baseline's measured value, multiplied by this factor.
    TimesBaseline(f64),
    /// A limit that is the baseline's measured value, plus this tolerance.
    BaselinePlus(f64),
    /// A limit that is the value of another measurement in the same lab, multiplied by `factor`.
    Times {
        factor: f64,
        name: &'static str,
        value: Option<f64>,
    },
}

/// A performance target with its measured values and its limit. Lower values are better.
#[derive(Debug)]
pub struct Target {
    /// The name of the measurement in the table of performance targets.
    pub name: String,
    /// The unit of the measured values of the performance target.
    pub unit: Unit,
    /// The benchmark result of the baseline build, or `None` if the baseline was not measured.
    pub baseline: Option<f64>,
    /// The benchmark result of the current build, or `None` if the current build was not measured.
    pub current: Option<f64>,
    /// The upper limit that the result of the current build must not exceed.
    pub limit: Limit,
}

impl Target {
    /// Creates a performance target that compares the medians of `value` over the runs of the
    /// baseline and of the current build.
    pub fn of<T: Debug>(
        name: &str,
        unit: Unit,
        limit: Limit,
        results: &Compared<T>,
        value: impl Fn(&T) -> f64,
    ) -> Self {
        let median = |build| results.median(build, |result| Some(value(result)));
        Self {
            name: name.to_owned(),
            unit,
            baseline: median(Build::Baseline),
            current: median(Build::Current),
            limit,
        }
    }

    /// Returns the measured value from which the limit is computed: the result of the baseline or
    /// of another measurement. Returns `None` if that value was not measured.
    fn reference(&self) -> Option<f64> {
        match self.limit {
            Limit::TimesBaseline(_) | Limit::BaselinePlus(_) => self.baseline,
            Limit::Times { value, .. } => value,
        }
    }

    /// Returns whether the current build meets the target, or `None` if a required value was not
    /// measured.
    fn is_met(&self) -> Option<bool> {
        let (current, reference) = (self.current?, self.reference()?);
        let limit = match self.limit {
            Limit::TimesBaseline(factor) | Limit::Times { factor, .. } => reference * factor,
            Limit::BaselinePlus(tolerance) => reference + tolerance,
        };
        Some(current.is_finite() && current <= limit)
    }

    fn ratio(&self) -> Option<f64> {
        let (current, reference) = (self.current?, self.reference()?);
        let ratio = current / reference;
        (reference.is_finite() && ratio.is_finite()).then_some(ratio)
    }

    fn cells(&self) -> Vec<String> {
        let limit = match self.limit {
            Limit::TimesBaseline(factor) => format!("≤ {factor} × baseline"),
            Limit::BaselinePlus(tolerance) if tolerance > 0.0 => {
                format!("≤ baseline + {}", self.unit.format(Some(tolerance)))
            }
            Limit::BaselinePlus(_) => "≤ baseline".to_owned(),
            Limit::Times {
                factor,
                name,
                value,
            } => format!("≤ {factor} × {name} ({})", self.unit.format(value)),
        };
        let ratio = self.ratio().map(|ratio| format!("{ratio:.2}"));
        let result = match self.is_met() {
            Some(true) => "met",
            Some(false) => "**missed**",
            None => NOT_MEASURED,
        };
        vec![
            self.name.clone(),
            self.unit.format(self.baseline),
            self.unit.format(self.current),
            ratio.unwrap_or_default(),
            limit,
            result.to_owned(),
        ]
    }
}

/// Returns the report table that shows whether the current build meets each performance target.
pub fn table(targets: &[Target]) -> Table {
    Table {
        title: "Targets",
        head: row([
            "Measurement",
            "Baseline",
            "This build",
            "Ratio",
            "Target",
            "Result",
        ]),
        rows: targets.iter().map(Target::cells).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(baseline: Option<f64>, current: f64, limit: Limit) -> Target {
        Target {
            name: "time".to_owned(),
            unit: Unit::Seconds,
            baseline,
            current: Some(current),
            limit,
        }
    }

    #[test]
    fn a_value_at_the_limit_meets_the_target() {
        let is_met = |current, limit| target(Some(10.0), current, limit).is_met();
        assert_eq!(is_met(5.0, Limit::TimesBaseline(0.5)), Some(true));
        assert_eq!(is_met(5.1, Limit::TimesBaseline(0.5)), Some(false));
        assert_eq!(is_met(11.0, Limit::BaselinePlus(1.0)), Some(true));
        assert_eq!(is_met(11.1, Limit::BaselinePlus(1.0)), Some(false));
    }

    #[test]
    fn a_missing_reference_gives_no_result() {
        assert_eq!(target(None, 1.0, Limit::TimesBaseline(0.5)).is_met(), None);
    }

    #[test]
    fn a_cluster_that_does_not_recover_misses_the_target() {
        let both = target(Some(f64::INFINITY), f64::INFINITY, Limit::BaselinePlus(0.1));
        assert_eq!((both.is_met(), both.ratio()), (Some(false), None));
    }

    #[test]
    fn the_ratio_refers_to_the_value_in_the_limit() {
        let limit = Limit::Times {
            factor: 1.5,
            name: "logins",
            value: Some(4.0),
        };
        assert_eq!(
            target(Some(10.0), 8.0, limit).cells().join("|"),
            "time|10.00 s|8.00 s|2.00|≤ 1.5 × logins (4.00 s)|**missed**"
        );
    }
}
