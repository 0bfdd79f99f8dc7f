//! Repeats a script with one injected fault at a time.

use std::collections::{BTreeMap, HashSet};

use super::script::Script;
use super::violation::Violation;
use crate::sweep::{describe, faults_by_priority, sample_size};

impl Script {
    /// Injects a fault at `sample` distinct positions within the command `faults`, and returns each
    /// violation with the faults that cause it. `SIM_SAMPLE`, `SIM_ALL` and `SIM_FAULT` select other
    /// faults, as for a [`crate::Sweep`]. `SIM_FAULT` also prints the timeline.
    ///
    /// Panics if the run without a fault has too few positions.
    pub fn sweep(&self, sample: usize) -> BTreeMap<Violation, Vec<String>> {
        let mut faults = faults_by_priority(&self.run().positions);
        let replay = std::env::var("SIM_FAULT").ok();
        let limit = if let Some(replay) = &replay {
            faults.retain(|fault| describe(fault) == *replay);
            1
        } else if std::env::var_os("SIM_ALL").is_some() {
            usize::MAX
        } else {
            let mut positions = HashSet::new();
            faults.retain(|(_, position)| positions.insert(position.clone()));
            sample_size(sample)
        };

        let mut violations: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut fired = 0;
        for fault in &faults {
            let outcome = self.run_with_fault(Some(fault));
            if replay.is_some() {
                println!("{}", outcome.timeline);
            }
            for violation in outcome.violations {
                violations
                    .entry(violation)
                    .or_default()
                    .push(describe(fault));
            }

            fired += usize::from(outcome.has_fired);
            if fired == limit {
                break;
            }
        }

        assert!(
            fired >= sample.min(limit),
            "only {fired} faults were reached"
        );
        violations
    }
}
