//! Shows that the invariants can fail. In these scripts, an administrator or a repository causes the violation.

use integration_simulation::updates::{Invariant, Script};

#[track_caller]
fn assert_violates(expected: &[Invariant], script: &str) {
    let outcome = script.parse::<Script>().unwrap().run();
    let violated = Vec::from_iter(crate::violated(&outcome));
    assert_eq!(violated, expected, "{}", outcome.timeline);
}

#[test]
fn detects_the_ban_of_a_good_version() {
    assert_violates(
        &[Invariant::NoFalseBlame],
        r#"cluster servers=1
           publish openssl
           set bannedPackages=["openssl=2"]"#,
    );
}

#[test]
fn detects_lasting_harm() {
    assert_violates(
        &[Invariant::HarmIsContained],
        "cluster servers=1
         set host.rollback=manual
         publish security resolver breaks=dns
         run until=s1:Broken",
    );
}

/// Neither a brief outage nor a notification that claims success is an excuse.
#[test]
fn detects_a_fix_that_is_late_and_unreported() {
    assert_violates(
        &[
            Invariant::FixesArrive,
            Invariant::DelaysAreReported,
            Invariant::GoodNewsIsTrue,
        ],
        "cluster servers=1 agents=1
         run 10m
         publish security openssl
         publish openssl no-changelog
         publish security sudo
         drop-old-builds
         run until=window
         run 3h
         partition a1
         run 20s
         heal a1
         run 1d",
    );
}

#[test]
fn detects_a_broken_budget() {
    assert_violates(
        &[Invariant::DisruptionIsSafe],
        "cluster servers=1 agents=1
         app ledger pdb=0 on=a1
         set drain.forceReboot=true
         set timeouts.drain=3m
         publish security kernel
         run until=a1:Rebooting",
    );
}

#[test]
fn detects_a_cordon_without_a_cause() {
    assert_violates(
        &[Invariant::NoNodeIsForgotten],
        "cluster servers=1 agents=1
         cordon a1",
    );
}

#[test]
fn detects_each_excess_over_a_baseline() {
    let script = "cluster servers=1
                  publish security kernel
                  publish tzdata
                  run 3d
                  baseline evictions=1 coredns=10s";
    let outcome = script.parse::<Script>().unwrap().run();

    let classes: Vec<_> = outcome.violations.iter().map(|found| found.class).collect();
    assert_eq!(classes, ["evictions", "incomplete", "outage", "reboots"]);
}

#[test]
fn detects_an_outage() {
    assert_violates(
        &[Invariant::OutagesAreLimited],
        "cluster servers=1
         app web
         publish security kernel
         run 3d
         no-outage web",
    );
}

#[test]
fn detects_an_update_outside_the_window_of_the_cluster() {
    assert_violates(
        &[Invariant::WindowsAreRespected],
        r#"cluster servers=1
           set groups=[{"name":"all","nodeSelector":{"kubernetes.io/hostname":"s1"},"maintenanceWindows":[{"schedule":"0\u002012\u0020*\u0020*\u0020*","duration":"4h"}]}]
           publish security openssl
           run 2d"#,
    );
}

#[test]
fn detects_an_overdue_fix_without_an_alarm() {
    let script = "cluster servers=1
                  run 10m
                  publish security openssl
                  publish openssl no-changelog
                  drop-old-builds
                  run 11d";
    let outcome = script.parse::<Script>().unwrap().run();
    assert!(crate::violated(&outcome).contains(&Invariant::OverdueFixesNeedAction));
}

#[test]
fn detects_an_alarm_in_a_cluster_that_works() {
    let script = "cluster servers=1
                  set reboot=never
                  publish security kernel
                  run 4d";
    let outcome = script.parse::<Script>().unwrap().run();
    assert!(crate::violated(&outcome).contains(&Invariant::AlarmsHaveACause));
}
