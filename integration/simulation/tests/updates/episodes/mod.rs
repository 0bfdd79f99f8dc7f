//! Runs random episodes, and shrinks their failures.

mod generator;
mod plot;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic::catch_unwind;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use integration_simulation::updates::{Script, Violation, Vocabulary};
use proptest::strategy::{Strategy as _, ValueTree};
use proptest::test_runner::{Config, RngSeed, TestCaseError, TestError, TestRunner};

use self::generator::Kind;
use crate::setting;

fn runner(seed: u64) -> TestRunner {
    TestRunner::new(Config {
        rng_seed: RngSeed::Fixed(seed),
        failure_persistence: None,
        // Most steps change a part that the script does not use, and need no run.
        max_shrink_iters: 100_000,
        // In milliseconds. A run that does not come to rest takes half a minute.
        max_shrink_time: 60_000,
        ..Config::default()
    })
}

fn episode(seed: u64) -> impl ValueTree<Value = String> {
    generator::scripts(Kind::of_seed(seed))
        .new_tree(&mut runner(seed))
        .unwrap()
}

struct Report {
    /// The promise and the condition of each violation.
    failures: BTreeSet<String>,
    bad_builds: usize,
    harmful_builds: usize,
    is_ordinary: bool,
    has_rolled_back: bool,
    has_banned: bool,
    timeline: String,
    duration: Duration,
}

/// Runs a script. A panic is a failure, so that the panic can be shrunk.
fn run(text: &str, stop_at: Option<&str>) -> Report {
    let mut script: Script = text.parse().unwrap();
    script.stop_at = stop_at.map(str::to_owned);

    let started = Instant::now();
    let outcome = catch_unwind(|| script.run()).ok();
    let is_bad = |line: &&str| line.starts_with("publish") && line.contains("breaks=");
    Report {
        failures: outcome.as_ref().map_or_else(
            || ["panic".to_owned()].into(),
            |outcome| outcome.violations.iter().map(Violation::kind).collect(),
        ),
        bad_builds: text.lines().filter(is_bad).count(),
        harmful_builds: outcome.as_ref().map_or(0, |outcome| outcome.harmful_builds),
        is_ordinary: outcome.as_ref().is_some_and(|outcome| outcome.is_ordinary),
        has_rolled_back: outcome.as_ref().is_some_and(|o| o.has_rolled_back),
        has_banned: outcome.as_ref().is_some_and(|o| o.has_banned),
        timeline: outcome.map_or_default(|outcome| outcome.timeline),
        duration: started.elapsed(),
    }
}

/// Returns a short variant of an episode for which `fails` is still true.
fn shrink(seed: u64, fails: impl Fn(&str) -> bool) -> String {
    let results = RefCell::new(BTreeMap::new());
    let result = runner(seed).run_one(episode(seed), |script| {
        let mut results = results.borrow_mut();
        if *results
            .entry(script)
            .or_insert_with_key(|script| fails(script))
        {
            return Err(TestCaseError::fail("the failure remains"));
        }
        Ok(())
    });

    match result {
        Err(TestError::Fail(_, script)) => script,
        _ => panic!("the failure of seed {seed} is not reproducible"),
    }
}

pub fn on_all_cores<T>(items: impl Iterator<Item = T> + Send, work: impl Fn(T) + Sync) {
    let items = Mutex::new(items);
    let next = || items.lock().unwrap().next();
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().unwrap().get() {
            scope.spawn(|| std::iter::from_fn(next).for_each(&work));
        }
    });
}

/// Runs `SIM_EPISODES` episodes from the seed `SIM_SEED`, whose [`Kind`] starts with `SIM_KIND`. Then shrinks
/// the fastest episode of each kind of failure whose name contains `SIM_SHRINK`.
#[test]
#[ignore = "takes a long time; run `make episodes`"]
fn search() {
    let first = setting("SIM_SEED").unwrap_or(0);
    let count = setting("SIM_EPISODES").unwrap_or(100);
    let selected = std::env::var("SIM_SHRINK").unwrap_or_default();

    let kind = std::env::var("SIM_KIND").unwrap_or_default();
    let is_selected = |seed: &u64| format!("{:?}", Kind::of_seed(*seed)).starts_with(&kind);
    assert!(
        (0..4).any(|seed| is_selected(&seed)),
        "KIND must be Ordinary, OneBadVersion or Anything"
    );

    let directory = concat!(env!("CARGO_TARGET_TMPDIR"), "/episodes");
    std::fs::create_dir_all(directory).unwrap();
    println!("the script and the timeline of each failure are stored in {directory}");

    let reports = Mutex::new(BTreeMap::new());
    let seeds = (first..)
        .filter(is_selected)
        .take(usize::try_from(count).unwrap());
    on_all_cores(seeds, |seed| {
        let script = episode(seed).current();
        if count == 1 {
            println!("{script}");
        }

        let report = run(&script, None);
        println!(
            "seed {seed} took {:.1?}: {:?}",
            report.duration, report.failures
        );
        if !report.failures.is_empty() {
            std::fs::write(format!("{directory}/{seed}.script"), &script).unwrap();
            std::fs::write(format!("{directory}/{seed}.timeline"), &report.timeline).unwrap();
        }
        reports.lock().unwrap().insert(seed, report);
    });
    let reports = reports.into_inner().unwrap();

    let mut seeds: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (seed, report) in &reports {
        for failure in &report.failures {
            seeds.entry(failure).or_default().push(*seed);
        }
    }
    let total = |count: fn(&Report) -> usize| reports.values().map(count).sum::<usize>();
    let failed = total(|report| usize::from(!report.failures.is_empty()));
    println!(
        "\n{failed} of {count} episodes failed. {} had no fault and no delay. {} of {} bad versions showed their effect.",
        total(|report| usize::from(report.is_ordinary)),
        total(|report| report.harmful_builds),
        total(|report| report.bad_builds),
    );
    println!(
        "Of {} episodes without a bad version, {} had a rollback, and {} had a ban.",
        total(|report| usize::from(report.bad_builds == 0)),
        total(|report| usize::from(report.bad_builds == 0 && report.has_rolled_back)),
        total(|report| usize::from(report.bad_builds == 0 && report.has_banned)),
    );
    for (failure, seeds) in &seeds {
        println!("{:5}  {failure}", seeds.len());
    }

    seeds.retain(|failure, _| failure.contains(&selected));
    on_all_cores(seeds.into_iter(), |(failure, seeds)| {
        let seed = seeds
            .into_iter()
            .min_by_key(|seed| reports[seed].duration)
            .unwrap();
        let script = shrink(seed, |script| {
            run(script, Some(failure)).failures.contains(failure)
        });
        println!("\n# Seed {seed}, shrunk: {failure}\n{script}");
    });
    assert_eq!(failed, 0, "episodes have failed");
}

fn assert_keep_the_promises(seeds: Range<u64>) {
    on_all_cores(seeds, |seed| {
        let failures = run(&episode(seed).current(), None).failures;
        assert!(
            failures.is_empty(),
            "{failures:?}; run `make episodes EPISODES=1 SEED={seed}`"
        );
    });
}

#[test]
fn a_short_episode_keeps_the_promises() {
    assert_keep_the_promises(8..9);
}

mod edge_cases {
    /// Takes about five minutes on two cores.
    #[test]
    fn a_fixed_set_keeps_the_promises() {
        super::assert_keep_the_promises(500..532);
    }
}

#[test]
fn the_generator_uses_the_whole_language() {
    // These words control a test, or belong to the replay of a year. A cordon and a missing changelog are faults
    // that no repair ends.
    let of_tests = [
        "attend",
        "baseline",
        "cordon",
        "faults",
        "measure-state",
        "no-outage",
        "patched",
        "publish no-changelog",
        "run until",
        "unban",
        "uncordon",
    ];
    let is_rejected = |word: &str| {
        let line = word
            .replace("break-app", "break-app coredns")
            .replace("break-host", "break-host s1");
        word.starts_with("break-")
            && word.contains('=')
            && ["", " after=1h"]
                .iter()
                .all(|rest| format!("{line}{rest}").parse::<Script>().is_err())
    };

    let (mut all, mut bad, mut clusters) = (Vocabulary::default(), 0, BTreeSet::new());
    for seed in 0..600 {
        let text = episode(seed).current();
        let script: Script = text
            .parse()
            .unwrap_or_else(|error| panic!("{error}\n{text}"));
        bad += usize::from(script.vocabulary.used.contains("publish breaks"));
        clusters.insert(text.lines().next().unwrap().to_owned());
        all.accepted.extend(script.vocabulary.accepted);
        all.used.extend(script.vocabulary.used);
    }

    let unused: Vec<_> = all
        .accepted
        .difference(&all.used)
        .filter(|word| !is_rejected(word))
        .collect();
    assert_eq!(unused, of_tests);
    assert_eq!(clusters.len(), 5);
    assert!(
        (320..=390).contains(&bad),
        "{bad} episodes have a bad version"
    );
}

#[test]
fn shrinking_keeps_only_the_cause() {
    let fails = |script: &str| script.contains("app db") && script.contains("sudo");
    let seed = (0..300)
        .step_by(4)
        .find(|seed| fails(&episode(*seed).current()))
        .unwrap();

    assert_eq!(
        shrink(seed, fails),
        "cluster servers=1 agents=0\napp db kind=statefulset pinned=s1\npublish security sudo\nrun 10d\nrecover\n"
    );
}
