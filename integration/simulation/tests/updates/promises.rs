//! Shows that a whole run reports its violations to the judge. In these scripts, an administrator or a
//! repository causes the violation, so that no improvement of smartup changes the result. The scenes in
//! `src/updates/promises/tests/` violate each single condition.

use integration_simulation::updates::Script;
use integration_simulation::updates::Violation;

/// Checks that the violations of a script include each of the `expected` kinds.
#[track_caller]
fn assert_breaks(expected: &[&str], script: &str) {
    let outcome = script.parse::<Script>().unwrap().run();
    let kinds: Vec<_> = outcome.violations.iter().map(Violation::kind).collect();
    for kind in expected {
        assert!(
            kinds.contains(&(*kind).to_owned()),
            "no {kind} in {kinds:?}:\n{}",
            outcome.timeline
        );
    }
}

/// The repository hides a fix behind an ordinary version, whose delay is two weeks on the last node.
const HIDDEN_FIX: &str = "cluster servers=1
                          run 10m
                          publish security openssl
                          publish openssl no-changelog
                          drop-old-builds";

/// The API still shows the pod on a1 as ready, although that pod serves no request.
#[test]
fn a_run_ends_at_its_deadline() {
    let mut script: Script = "cluster servers=1\nrun 400d".parse().unwrap();
    script.deadline = Some(std::time::Instant::now());

    let violations = script.run().violations;
    let kinds: Vec<_> = violations.iter().map(Violation::kind).collect();
    assert_eq!(kinds, ["Recovers (no rest)"]);
}

#[test]
fn safe_fails_for_an_eviction_against_the_pods_that_serve() {
    assert_breaks(
        &["Safe (PDB)"],
        r#"cluster servers=1 agents=2
           set pilotNodes=["a2"]
           app web replicas=2 pdb=1 on=a1,a2
           break-host a1 breaks=pod-network
           publish security kernel
           run until=a2:Rebooting"#,
    );
}

#[test]
fn calm_fails_for_an_update_outside_the_window_of_the_cluster() {
    assert_breaks(
        &["Calm (installation)", "Calm (cordon)", "Calm (reboot)"],
        r#"cluster servers=1
           set groups=[{"name":"all","nodeSelector":{"kubernetes.io/hostname":"s1"},"maintenanceWindows":[{"schedule":"0\u002012\u0020*\u0020*\u0020*","duration":"4h"}]}]
           publish security kernel
           run 2d"#,
    );
}

#[test]
fn honest_and_punctual_fail_for_a_hidden_fix() {
    assert_breaks(
        &["Honest (overdue fix)", "Punctual (late fix)"],
        &format!("{HIDDEN_FIX}\nrun 11d"),
    );
}

#[test]
fn honest_fails_for_harm_that_the_administrator_has_excluded() {
    assert_breaks(
        &["Honest (node)", "Honest (application)"],
        r#"cluster servers=1
           set healthChecks.excluded=["network/*","name-servers/*","Deployment/*"]
           app web
           publish security resolver breaks=dns after=1h
           run 3d"#,
    );
}

/// The fix stays hidden, and is too new for the windows of the recovery.
#[test]
fn recovers_fails_for_a_missing_fix_and_a_cordoned_node() {
    assert_breaks(
        &["Recovers (fix)", "Recovers (node)"],
        &format!("{HIDDEN_FIX}\nnightly-windows\ncordon s1\nrecover"),
    );
}

/// The hosts can neither download nor rebuild the previous version.
#[test]
fn undoes_applies_only_to_a_reversible_version() {
    let script = "cluster servers=1
                  forbid-rebuilds
                  publish security resolver breaks=dns
                  drop-old-builds
                  run 3d";
    let outcome = script.parse::<Script>().unwrap().run();
    assert!(outcome.violations.is_empty(), "{}", outcome.timeline);
}

/// The hidden fix is one of the other fixes.
#[test]
fn undoes_fails_if_another_fix_stays_missing() {
    assert_breaks(
        &["Undoes (other fix)"],
        &format!("{HIDDEN_FIX}\nnightly-windows\npublish security resolver breaks=dns\nrun 7d"),
    );
}

#[test]
fn fair_fails_for_the_ban_of_a_good_version() {
    assert_breaks(
        &["Fair (ban)"],
        r#"cluster servers=1
           publish openssl
           set bannedPackages=["openssl=2"]"#,
    );
}

#[test]
fn fair_fails_for_the_ban_of_both_halves_of_a_pair() {
    assert_breaks(
        &["Fair (ban)"],
        r#"cluster servers=1
           publish module
           publish tool breaks=dns with=module
           set bannedPackages=["module=2","tool=2"]"#,
    );
}

#[test]
fn punctual_fails_for_an_alarm() {
    assert_breaks(
        &["Punctual (alarm)"],
        "cluster servers=1\nrun 2m\nset reboot=sometimes\nrun 10m",
    );
}

#[test]
fn punctual_fails_for_a_date_that_the_administrator_postpones() {
    assert_breaks(
        &["Punctual (date)"],
        "cluster servers=1
         nightly-windows
         publish security openssl
         run 1h
         set maintenanceWindows=[{\"schedule\":\"0\\u00201\\u0020*\\u0020*\\u00200\",\"duration\":\"4h\"}]
         run 2d",
    );
}

#[test]
fn punctual_fails_for_an_outage_without_a_surge() {
    assert_breaks(
        &["Punctual (outage)"],
        "cluster servers=1 agents=1
         app ingress service tolerates-all on=a1
         publish security kernel
         run 3d",
    );
}

#[test]
fn a_script_can_expect_a_cost() {
    assert_breaks(
        &[
            "Script (evictions)",
            "Script (incomplete)",
            "Script (outage)",
            "Script (reboots)",
        ],
        "cluster servers=1
         publish security kernel
         publish tzdata
         run 3d
         baseline evictions=1 coredns=10s",
    );
}

#[test]
fn a_script_can_expect_no_outage() {
    assert_breaks(
        &["Script (outage)"],
        "cluster servers=1
         app web
         publish security kernel
         run 3d
         no-outage web",
    );
}

#[test]
fn a_script_can_expect_a_version_and_a_finding() {
    assert_breaks(
        &["Script (finding)", "Script (version)"],
        "cluster servers=1
         publish tzdata
         run 10m
         expect-version tzdata=2
         expect-alarm tzdata",
    );
}
