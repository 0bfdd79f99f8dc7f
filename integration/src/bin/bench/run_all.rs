//! Runs the steps of a benchmark.

use std::fmt::Debug;

use anyhow::{Result, ensure};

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
}
