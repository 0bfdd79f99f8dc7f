//! Runs the episodes in `scripts/`. They are files, so a change of the generator does not replace them.

use std::collections::BTreeSet;
use std::fs;

use integration_simulation::updates::{Condition, Violation};

use crate::{path, read_script};

const DIRECTORY: &str = "episodes/scripts";

/// Checks that an episode violates exactly the `expected` conditions.
fn check(name: &str, expected: &[Condition]) {
    let file = path(DIRECTORY).join(name.replace('_', "-"));
    let outcome = read_script(&file.with_extension("script")).run();

    let found: BTreeSet<_> = outcome.violations.iter().map(Violation::kind).collect();
    let expected: BTreeSet<_> = expected.iter().map(Condition::to_string).collect();
    assert_eq!(found, expected, "\n{}", outcome.timeline);
}

macro_rules! episodes {
    (
        basic: [$($name:ident,)*],
        full: [$($full:ident,)*],
        known_failures: [$($failure:ident: [$($condition:ident),+],)*],
    ) => {
        $(#[test] fn $name() { check(stringify!($name), &[]); })*

        /// `make test` runs this module only with `FULL=1`.
        mod full {
            use super::{Condition, check};

            $(#[test] fn $full() { check(stringify!($full), &[]); })*
            $(#[test] fn $failure() { check(stringify!($failure), &[$(Condition::$condition),+]); })*
        }

        #[test]
        fn every_episode_has_a_test() {
            let found: BTreeSet<_> = fs::read_dir(path(DIRECTORY))
                .unwrap()
                .map(|entry| entry.unwrap().path())
                .map(|file| file.file_stem().unwrap().to_string_lossy().replace('-', "_"))
                .collect();
            let tested = [$(stringify!($name),)* $(stringify!($full),)* $(stringify!($failure),)*];
            assert_eq!(found, tested.map(str::to_owned).into());
        }
    };
}

episodes! {
    basic: [seed_8,],
    full: [
        seed_500, seed_501, seed_502, seed_503, seed_504, seed_505, seed_506, seed_507,
        seed_508, seed_509, seed_510, seed_511, seed_512, seed_513, seed_514, seed_515,
        seed_516, seed_517, seed_518, seed_519, seed_520, seed_521, seed_522, seed_523,
        seed_524, seed_525, seed_526, seed_527, seed_528, seed_529, seed_530, seed_531,
        seed_930876,
    ],
    // smartup breaks these conditions. After a fix, move the episode to `full`.
    known_failures: [
        // Only `updates rollback --offline` repairs the node, and the script runs no rollback.
        seed_700002: [NodeAfterRepair, FixAfterRepair, AlarmAfterRepair],
        // The judge reads the status at the deadline, and the alarm follows within that minute.
        seed_700003: [UnreportedFix],
    ],
}
