//! Measurements that run once with the baseline and once with the current build.

use std::fmt::Debug;

use anyhow::{Result, ensure};
use integration::report::median_f64;

use crate::binary::Binary;

/// One of the two compared builds of smartup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Build {
    /// The older smartup build that the performance targets compare with.
    Baseline,
    /// The smartup build of this source tree, which is compared with the baseline.
    Current,
}

impl Build {
    /// Returns the label of the build in report tables: `baseline` or `this build`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Baseline => "baseline",
            Self::Current => "this build",
        }
    }
}

/// The smartup binaries that a benchmark compares: the baseline and the current build.
#[derive(Debug, Clone, Copy)]
pub struct ComparedBinaries<'a> {
    /// The binary of the older baseline build of smartup, or `None` if no such binary is available.
    pub baseline: Option<&'a Binary>,
    /// The current smartup binary, which `make` built from this source tree.
    pub current: &'a Binary,
}

/// The results of all runs of one benchmark, each labeled with the measured build: baseline or
/// current.
#[derive(Debug)]
pub struct Compared<T>(Vec<(Build, T)>);

impl<T> Default for Compared<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Debug> Compared<T> {
    /// Records a benchmark result for `build`, and prints the result to stderr.
    pub fn push(&mut self, build: Build, result: T) {
        eprintln!("{}: {result:.2?}", build.name());
        self.0.push((build, result));
    }

    /// Runs `measure` with the baseline binary, if available, and with the current binary, and
    /// records the results.
    ///
    /// # Errors
    /// Fails if a measurement fails. The other binary is still measured.
    pub fn measure(
        &mut self,
        builds: ComparedBinaries<'_>,
        measure: impl Fn(&Binary) -> Result<T>,
    ) -> Result<()> {
        run_all([Build::Baseline, Build::Current], |build| {
            let binary = match build {
                Build::Baseline => builds.baseline,
                Build::Current => Some(builds.current),
            };
            if let Some(binary) = binary {
                self.push(build, measure(binary)?);
            }
            Ok(())
        })
    }

    /// Returns one table row for each result. The first cell is the name of the build.
    pub fn rows<const N: usize>(&self, cells: impl Fn(&T) -> [String; N]) -> Vec<Vec<String>> {
        self.0
            .iter()
            .map(|(build, result)| {
                std::iter::once(build.name().to_owned())
                    .chain(cells(result))
                    .collect()
            })
            .collect()
    }

    /// Returns the median of `value` over the runs of `build`, or `None` if no run has a value.
    pub fn median(&self, build: Build, value: impl Fn(&T) -> Option<f64>) -> Option<f64> {
        let values: Vec<f64> = self
            .0
            .iter()
            .filter(|(measured, _)| *measured == build)
            .filter_map(|(_, result)| value(result))
            .collect();
        (!values.is_empty()).then(|| median_f64(&values))
    }
}

/// Runs every step, even after a failure, because a complete benchmark takes hours.
///
/// # Errors
/// Prints each error immediately, and finally returns an error that lists the failed steps.
pub fn run_all<S: Debug + Copy>(
    steps: impl IntoIterator<Item = S>,
    mut run: impl FnMut(S) -> Result<()>,
) -> Result<()> {
    let mut failed = Vec::new();
    for step in steps {
        if let Err(error) = run(step) {
            eprintln!("error: {step:?}: {error:#}");
            failed.push(step);
        }
    }
    ensure!(failed.is_empty(), "cannot measure {failed:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_step_does_not_stop_the_other_steps() {
        let mut started = Vec::new();
        let result = run_all([1, 2, 3], |step| {
            started.push(step);
            ensure!(step != 2, "broken");
            Ok(())
        });
        assert!(result.is_err());
        assert_eq!(started, [1, 2, 3]);
    }

    #[test]
    fn the_median_uses_only_the_runs_of_one_build() {
        let mut compared = Compared::<f64>::default();
        for value in [3.0, 1.0, 2.0] {
            compared.push(Build::Current, value);
        }
        let median = |build| compared.median(build, |value| Some(*value));
        assert_eq!(median(Build::Current), Some(2.0));
        assert_eq!(median(Build::Baseline), None);
    }
}
