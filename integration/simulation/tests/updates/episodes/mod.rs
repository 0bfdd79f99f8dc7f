//! Runs random episodes, and shrinks their failures.

mod gate;
mod generator;
mod plot;
mod stored;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::panic::catch_unwind;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use integration_simulation::updates::{Script, Violation, Vocabulary};
use proptest::strategy::{Strategy as _, ValueTree};
use proptest::test_runner::{Config, RngSeed, TestCaseError, TestError, TestRunner};

use self::gate::{BASELINE, Rate, SIGNIFICANCE_LEVEL, is_forbidden};
use self::generator::Kind;
use crate::setting;

/// An episode that comes to rest takes less than a minute in the optimized build.
const EPISODE_TIMEOUT: Duration = Duration::from_mins(5);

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

#[expect(clippy::struct_excessive_bools, reason = "the fields are independent")]
struct Report {
    /// The promise and the condition of each violation.
    failures: BTreeSet<String>,
    bad_builds: usize,
    harmful_builds: usize,
    is_ordinary: bool,
    /// False after a panic, which leaves the faults unknown.
    lacks_fault: bool,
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
    script.deadline = Some(started + EPISODE_TIMEOUT);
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
        lacks_fault: outcome.as_ref().is_some_and(|outcome| !outcome.has_fault),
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
/// the fastest episode of each class of failure whose name contains `SIM_SHRINK`. Fails on a forbidden
/// failure, and on a significant rise above [`BASELINE`].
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
        if !report.failures.is_empty() {
            std::fs::write(format!("{directory}/{seed}.script"), &script).unwrap();
            std::fs::write(format!("{directory}/{seed}.timeline"), &report.timeline).unwrap();
        }

        let mut reports = reports.lock().unwrap();
        print_result(seed, &report, reports.len() + 1, count);
        reports.insert(seed, report);
    });
    let reports = reports.into_inner().unwrap();

    let mut classes = seeds_by_failure(&reports);
    classes.retain(|failure, _| failure.contains(&selected));
    on_all_cores(classes.into_iter(), |(failure, seeds)| {
        let seed = seeds
            .into_iter()
            .min_by_key(|seed| reports[seed].duration)
            .unwrap();
        let script = shrink(seed, |script| {
            run(script, Some(failure)).failures.contains(failure)
        });
        println!("\n# Seed {seed}, shrunk: {failure}\n{script}");
    });

    print_coverage(&reports);
    print_rates(&reports);

    let mut problems = forbidden_failures(&reports);
    // The baseline has all kinds.
    if kind.is_empty() {
        let rate = failure_rate(reports.values());
        let p_value = rate.p_value_above(BASELINE);
        println!(
            "The baseline is {BASELINE}. The p-value of a rise is {p_value:.4}, and fails below {SIGNIFICANCE_LEVEL}."
        );
        if rate.is_significantly_above(BASELINE) {
            problems.push(format!("the failures have risen to {rate}"));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// Runs the episodes whose seeds `SIM_SEEDS` lists, and prints their scripts and timelines. Fails on any violation.
#[test]
#[ignore = "needs SIM_SEEDS; run `make planner SEEDS=N`"]
fn named_seeds() {
    let seeds = std::env::var("SIM_SEEDS").unwrap();
    let failures = Mutex::new(BTreeMap::new());
    on_all_cores(seeds.split_whitespace(), |seed| {
        let script = episode(seed.parse().unwrap()).current();
        let report = run(&script, None);
        println!("# Seed {seed}\n{script}\n{}", report.timeline);
        if !report.failures.is_empty() {
            failures.lock().unwrap().insert(seed, report.failures);
        }
    });
    assert_eq!(failures.into_inner().unwrap(), BTreeMap::new());
}

/// Writes directly to stdout, because the test harness can hold back the output of `println!`.
fn print_result(seed: u64, report: &Report, finished: usize, count: u64) {
    let failures: Vec<_> = report.failures.iter().map(String::as_str).collect();
    let result = if failures.is_empty() {
        "ok".to_owned()
    } else {
        format!("FAILED {}", failures.join(", "))
    };

    let (kind, duration) = (Kind::of_seed(seed), report.duration);
    let mut stdout = std::io::stdout().lock();
    writeln!(
        stdout,
        "[{finished}/{count}] seed {seed}, {kind:?}, {duration:.1?}: {result}"
    )
    .unwrap();
    stdout.flush().unwrap();
}

fn seeds_by_failure(reports: &BTreeMap<u64, Report>) -> BTreeMap<&str, Vec<u64>> {
    let mut seeds: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (seed, report) in reports {
        for failure in &report.failures {
            seeds.entry(failure).or_default().push(*seed);
        }
    }
    seeds
}

fn failure_rate<'a>(reports: impl IntoIterator<Item = &'a Report>) -> Rate {
    let mut rate = Rate {
        failures: 0,
        episodes: 0,
    };
    for report in reports {
        rate.failures += u32::from(!report.failures.is_empty());
        rate.episodes += 1;
    }
    rate
}

fn forbidden_failures(reports: &BTreeMap<u64, Report>) -> Vec<String> {
    let mut found = Vec::new();
    for (seed, report) in reports {
        let has_fault = !report.lacks_fault && Kind::of_seed(*seed) != Kind::Ordinary;
        for failure in &report.failures {
            if is_forbidden(failure, has_fault) {
                found.push(format!("seed {seed} has the forbidden failure {failure}"));
            }
        }
    }
    found
}

/// Prints how often the episodes have tested the promises.
fn print_coverage(reports: &BTreeMap<u64, Report>) {
    let total = |count: fn(&Report) -> usize| reports.values().map(count).sum::<usize>();
    println!(
        "\n{} episodes had no fault and no delay. {} of {} bad versions showed their effect.",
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
}

/// Prints the rate of each kind of episode, and within that kind the rate of each class of failure.
fn print_rates(reports: &BTreeMap<u64, Report>) {
    let classes = seeds_by_failure(reports);
    let mut kinds: BTreeMap<Kind, Vec<&Report>> = BTreeMap::new();
    for (seed, report) in reports {
        kinds.entry(Kind::of_seed(*seed)).or_default().push(report);
    }

    println!("\nFailed episodes: {}", failure_rate(reports.values()));
    for (kind, reports) in kinds {
        let of_kind = failure_rate(reports);
        println!("  {kind:?}: {of_kind}");

        for (failure, seeds) in &classes {
            let seeds = seeds.iter().filter(|seed| Kind::of_seed(**seed) == kind);
            let seeds: Vec<_> = seeds.map(u64::to_string).collect();
            if !seeds.is_empty() {
                let rate = Rate {
                    failures: u32::try_from(seeds.len()).unwrap(),
                    ..of_kind
                };
                println!("    {failure}: {rate}, seeds {}", seeds.join(" "));
            }
        }
    }
}

#[test]
fn the_generator_uses_the_whole_language() {
    // These words control a test, or belong to the replay of a year. A cordon and a missing changelog are faults
    // that no repair ends. Only scenarios request all security fixes.
    let of_tests = [
        "attend",
        "baseline",
        "cordon",
        "expect-alarm",
        "expect-note",
        "expect-version",
        "fail-old-builds",
        "faults",
        "measure-state",
        "no-outage",
        "patched",
        "publish no-changelog",
        "run until",
        "unban",
        "uncordon",
        "update-now security",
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
