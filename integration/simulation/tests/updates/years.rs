//! Replays the real updates of a year.

use std::time::Duration;

use integration_simulation::updates::{Outcome, Script, Year};

const WEEKS_PER_YEAR: i32 = 53;

fn days(duration: Duration) -> f64 {
    duration.as_secs_f64() / 86_400.0
}

/// Replays the year `SIM_YEAR` of `SIM_DISTRO` on three servers, and prints what the year has cost.
#[test]
#[ignore = "takes minutes; run `make replay`"]
fn replay() {
    let option = |name: &str| std::env::var(name).unwrap_or_default();
    let (distribution, number) = (option("SIM_DISTRO"), option("SIM_YEAR"));
    let mut year = Year::of(
        &distribution,
        number.parse().expect("YEAR must be a number"),
    )
    .unwrap_or_else(|error| panic!("{error}"));
    if option("SIM_BAD_UPDATES") == "no" {
        year = year.without_bad_updates();
    }
    let windows = match option("SIM_WINDOWS").as_str() {
        "nightly" => "nightly-windows",
        "weekly" => "",
        other => panic!("WINDOWS must be nightly or weekly, not {other}"),
    };

    let script = format!(
        "cluster servers=3
         {windows}
         app ingress service
         app web replicas=3 pdb=1 service uses-host
         app db kind=statefulset pinned=s2
         {}run 9d",
        year.commands(WEEKS_PER_YEAR)
    );
    let outcome = script.parse::<Script>().unwrap().run();

    let path = concat!(env!("CARGO_TARGET_TMPDIR"), "/replay.timeline");
    std::fs::write(path, &outcome.timeline).unwrap();
    print_arrivals(&year, &outcome);
    println!(
        "\n{distribution} {number} on three servers, with {} windows",
        option("SIM_WINDOWS")
    );
    print_totals(&outcome);
    println!("The timeline is in {path}");
}

fn print_arrivals(year: &Year, outcome: &Outcome) {
    println!("\nPUBLISHED   FIX                       DAYS UNTIL ALL NODES RUN IT");
    for arrival in &outcome.arrivals {
        let delay = arrival.delay.map(|delay| format!("{:.1}", days(delay)));
        let date = year.date_of(arrival.published);
        println!(
            "{date}  {:24}  {}",
            arrival.fix,
            delay.as_deref().unwrap_or("missing")
        );
    }
}

fn print_totals(outcome: &Outcome) {
    let mut delays: Vec<_> = outcome
        .arrivals
        .iter()
        .filter_map(|arrival| arrival.delay)
        .collect();
    delays.sort();
    let (fixes, missing) = (
        outcome.arrivals.len(),
        outcome.arrivals.len() - delays.len(),
    );

    println!("  Security fixes         {fixes} ({missing} missing at the end)");
    if let Some(longest) = delays.last() {
        let (median, longest) = (days(delays[delays.len() / 2]), days(*longest));
        println!("  Days until a fix runs  median {median:.1}, maximum {longest:.1}");
    }
    println!("  Reboots                {}", outcome.cost.reboots);
    println!("  Evictions              {}", outcome.cost.evictions);
    println!("  Bad versions with harm {}", outcome.harmful_builds);
    println!("  Calls for a person     {}", outcome.calls);
    for violation in &outcome.violations {
        println!("  Breaks {}: {}", violation.promise, violation.text);
    }
}

#[test]
fn converts_every_year_of_the_data() {
    for (distribution, last) in [("debian", 2026), ("ubuntu", 2025)] {
        for number in 2019..=last {
            let commands = Year::of(distribution, number)
                .unwrap()
                .commands(WEEKS_PER_YEAR);
            assert!(commands.contains("publish security kernel"));
            commands.parse::<Script>().unwrap();
        }
        assert!(Year::of(distribution, last + 1).is_err());
    }

    // 2026 has started on a Thursday. A kernel of 10 January breaks volumes until 17 February.
    let commands = Year::of("debian", 2026).unwrap().commands(WEEKS_PER_YEAR);
    assert_eq!(commands.matches("publish ").count(), 145);
    assert!(
        commands.contains("publish kernel breaks=volume\n"),
        "{commands}"
    );
}

mod edge_cases {
    use integration_simulation::updates::{Script, Year};

    const CLUSTER: &str = "cluster servers=1 agents=1\napp web replicas=2 pdb=1 service\n";
    /// The first weeks of Debian's 2026 have a point release and three kernels.
    const FIRST_WEEKS: i32 = 8;
    /// The repetitions of those weeks after which every list has reached its limit.
    const WARM_UP: usize = 4;
    /// No run reaches the limits of the package cache and of the history, so unit tests check those limits.
    const LIMITED: [&str; 2] = ["/var/cache/apt/archives", "/var/log/smartup/updates"];

    #[test]
    fn debian_2026_is_punctual_without_its_bad_updates() {
        let year = Year::of("debian", 2026).unwrap().without_bad_updates();
        let script = format!("{CLUSTER}{}recover", year.commands(super::WEEKS_PER_YEAR));

        let outcome = script.parse::<Script>().unwrap().run();
        assert!(outcome.is_ordinary && outcome.arrivals.len() > 60);
        assert!(outcome.violations.is_empty(), "{}", outcome.timeline);
    }

    /// A ban lasts until a person lifts the ban, so the script lifts each obsolete ban.
    #[test]
    fn no_state_grows_without_a_limit() {
        let weeks = Year::of("debian", 2026)
            .unwrap()
            .without_bad_updates()
            .commands(FIRST_WEEKS);
        let round = format!(
            "{weeks}publish security resolver breaks=dns\nrun 7d\npublish security resolver\ndrop-old-builds\npower-off a1\npower-on a1\nrun 7d\nunban\nrun 2m\nmeasure-state\n"
        );
        let script = format!("{CLUSTER}{}", round.repeat(WARM_UP + 1));

        let outcome = script.parse::<Script>().unwrap().run();
        assert!(outcome.violations.is_empty(), "{}", outcome.timeline);
        assert_eq!(outcome.harmful_builds, WARM_UP + 1, "{}", outcome.timeline);

        let (first, last) = (
            &outcome.footprints[WARM_UP - 1],
            &outcome.footprints[WARM_UP],
        );
        let growing: Vec<_> = last
            .keys()
            .filter(|name| last.get(*name) > first.get(*name))
            .collect();
        assert_eq!(growing, LIMITED, "{first:#?} {last:#?}");
    }
}
