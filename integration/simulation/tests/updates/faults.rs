//! Shows that each kind of fault also occurs without an update.

use integration_simulation::updates::Script;

const REBOOT: &str = "power-off s1\npower-on s1\nrun 3m";

/// Runs `commands` on a single node, and returns the timeline.
fn timeline(commands: &str) -> String {
    let script: Script = format!("cluster servers=1\nrun 2m\n{commands}")
        .parse()
        .unwrap();
    let outcome = script.run();
    assert!(outcome.violations.is_empty(), "{}", outcome.timeline);
    outcome.timeline
}

#[track_caller]
fn assert_shows(commands: &str, expected: &str) {
    let timeline = timeline(commands);
    assert!(timeline.contains(expected), "{timeline}");
}

#[test]
fn an_application_fails_by_itself_or_because_of_its_host() {
    for cause in ["break-app db", "break-host s1"] {
        let broken = format!("app db kind=statefulset uses-host\n{cause}");
        assert_shows(
            &format!("{broken} breaks=application"),
            "pod db-0: not ready",
        );
        assert_shows(
            &format!("{broken} breaks=process"),
            "pod db-0: CrashLoopBackOff",
        );

        assert!(!timeline(&format!("{broken} breaks=volume")).contains("pod db-0"));
        assert_shows(
            &format!("{broken} breaks=volume\n{REBOOT}"),
            "pod db-0: ContainerCreating",
        );
    }
}

#[test]
fn the_fault_of_a_host_waits_for_its_condition() {
    let expected = "15:02  s1  the host breaks dns";
    assert_shows("break-host s1 breaks=dns after=3h\nrun 4h", expected);
    assert_shows(
        "break-host s1 breaks=dns under-load\nrun 3h\napp web",
        expected,
    );
    assert_shows(
        &format!("break-host s1 breaks=dns after-boot\nrun 3h\n{REBOOT}"),
        expected,
    );
}

#[test]
fn the_fault_of_a_host_can_need_a_package() {
    assert_shows(
        "break-host s1 breaks=volume with=mount\npublish security mount\nrun 4d",
        "s1  the host no longer breaks volume",
    );
}

#[test]
fn a_host_crashes_until_its_repair() {
    let timeline = timeline("break-host s1 breaks=uptime after=2h\nrun 5h\nrepair-host s1\nrun 5h");
    assert_eq!(timeline.matches("s1  crash").count(), 2, "{timeline}");
}
