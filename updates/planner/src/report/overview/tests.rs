mod claims;

use jiff::SignedDuration;
use serde_json::{Value, from_value, json};
use updates_api::NodeCordon;
use updates_api::api::RolloutStatuses;

use super::*;
use crate::report::simulation::SimulatedNode;
use crate::{AlertState, EtcdState, NodeInput, OperationState, PlanInput, plan_and_assess};

/// A Wednesday.
const NOW: &str = "2026-11-18T12:00:00Z";
const FAILED: &str = "2026-11-15T01:00:00Z";
const OLD: &str = "2026-11-10T00:00:00Z";

fn fix(name: &str, source: &str, since: &str) -> Value {
    let (new, old) = (format!("{name}=2"), format!("{name}=1"));
    json!({ "name": new, "installed": old, "source": source, "since": since, "security": {} })
}

/// Returns a ready agent node with a recent check, after the merge of `packages` into its listing.
fn node(name: &str, packages: &Value, retry: Option<(&str, u32)>) -> SimulatedNode {
    let mut listing = json!({ "checkedAt": NOW, "available": [] });
    for (key, value) in packages.as_object().unwrap() {
        listing[key] = value.clone();
    }

    let retry = retry.map(|(reason, count)| {
        let failure = json!({ "reason": reason, "message": "the cause", "at": FAILED });
        json!({ "failure": failure, "notBefore": OLD, "failureCount": count })
    });
    let update = json!({
        "metadata": {},
        "spec": { "stage": "stable", "requestedStage": "auto", "check": "", "retry": retry },
        "status": {
            "agentVersion": "1", "reportedAt": NOW, "kernel": "6.1", "check": "", "packages": listing,
            "bootId": "00000000-0000-0000-0000-000000000001", "reboot": { "needed": "no" },
        },
    });
    SimulatedNode {
        name: name.into(),
        uid: name.into(),
        labels: BTreeMap::new(),
        ready: true,
        unready_since: None,
        server: false,
        cordon: NodeCordon::No,
        run_requested: None,
        update: Some(from_value(update).unwrap()),
    }
}

fn lacking(name: &str, fixes: &[Value]) -> SimulatedNode {
    node(name, &json!({ "available": fixes }), None)
}

/// Returns the overview of a cluster with a window on Sundays, and with the further settings `spec`.
fn overview_with(
    spec: Value,
    nodes: &[SimulatedNode],
    before: &[Finding],
    minutes: i64,
) -> Overview {
    pass(
        spec,
        nodes,
        before,
        minutes,
        &mut RolloutStatuses::default(),
    )
}

fn pass(
    mut spec: Value,
    nodes: &[SimulatedNode],
    before: &[Finding],
    minutes: i64,
    rollout_statuses: &mut RolloutStatuses,
) -> Overview {
    let now = NOW.parse::<Timestamp>().unwrap() + SignedDuration::from_mins(minutes);
    let window = json!({ "schedule": "0 1 * * 0", "duration": "4h", "timeZone": "Europe/Berlin" });
    spec.as_object_mut()
        .unwrap()
        .entry("maintenanceWindows")
        .or_insert(json!([window]));
    let spec: UpdateManagerSpec = from_value(spec).unwrap();

    let input = PlanInput {
        spec: Some(&spec),
        is_stopped: spec.is_stopped(),
        rollout_statuses,
        cluster_reports: &[],
        nodes: &nodes.iter().map(NodeInput::from).collect::<Vec<_>>(),
        locks: &[],
        etcd: &EtcdState::External,
        operation: &OperationState::Idle,
        alerts: &AlertState::Quiet,
        drain_pause: None,
    };
    let (_, assessments) = plan_and_assess(&input, now);
    let mut next = rollout_statuses.clone();
    crate::track_exposures(&mut next, &input, now);
    *rollout_statuses = next;
    let names = nodes.iter().map(|node| node.name.clone());

    let input = OverviewInput {
        cluster: "demo",
        spec: Ok(&spec),
        nodes: &names.zip(assessments).collect(),
        diagnosis: &DiagnosisStatus::default(),
        causes: Vec::new(),
        notices: &[],
        before,
    };
    overview(&input, now)
}

fn text(spec: Value, nodes: &[SimulatedNode]) -> String {
    let overview = overview_with(spec, nodes, &[], 0);
    let findings = overview
        .findings
        .iter()
        .map(|f| format!("\n  {}", overview.describe(f)));
    overview.headline() + &findings.collect::<String>()
}

#[test]
fn a_failing_check_needs_action_after_six_hours() {
    let in_future = "2026-12-01T00:00:00Z";
    for start in [json!(NOW), json!(null), json!(in_future)] {
        let listing = json!({ "error": "Hash Sum mismatch", "failingSince": start });
        let nodes = [node("h1", &listing, None)];
        let first = overview_with(json!({}), &nodes, &[], 0).findings;
        assert_eq!(first[0].reason, Some(Reason::CheckFailed));

        let needs_action = [0, 359, 360].map(|minutes| {
            overview_with(json!({}), &nodes, &first, minutes).findings[0].needs_action
        });
        assert_eq!(needs_action, [false, false, true], "{start}");
    }
}

#[test]
fn the_verdict_names_the_time_of_the_installation() {
    let ssl = [
        fix("libssl3", "openssl", OLD),
        fix("openssl", "openssl", OLD),
    ];
    let (new, sudo) = ([fix("curl", "curl", NOW)], [fix("sudo", "sudo", OLD)]);
    let any_time = || json!({ "maintenanceWindows": [] });

    let all = [
        text(json!({}), &[lacking("h1", &[]), lacking("h2", &[])]),
        text(json!({}), &[lacking("h1", &ssl), lacking("h2", &sudo)]),
        // The delay ends on Thursday, but nothing happens before the window.
        text(json!({}), &[lacking("h1", &new)]),
        text(
            json!({ "securityDelays": { "stable": 7 } }),
            &[lacking("h1", &new), lacking("h2", &sudo)],
        ),
        text(
            json!({ "suspension": { "until": "2026-11-23T00:00:00Z" } }),
            &[lacking("h1", &ssl)],
        ),
        text(any_time(), &[lacking("h1", &new)]),
        text(any_time(), &[lacking("h1", &ssl), lacking("h2", &ssl)]),
        text(any_time(), &[lacking("h1", &ssl), lacking("h2", &new)]),
    ];
    insta::assert_snapshot!(all.join("\n"), @"
    demo: All 2 nodes have every security fix. No action is needed.
    demo: 2 security fixes are missing on 2 nodes, and will be installed starting on Sunday 2026-11-22 at 01:00 CET. No action is needed.
    demo: 1 security fix is missing on 1 node, and will be installed starting on Sunday 2026-11-22 at 01:00 CET. No action is needed.
    demo: 2 security fixes are missing on 2 nodes: 1 will be installed starting on Sunday 2026-11-22 at 01:00 CET, and 1 will be installed in a later maintenance window. No action is needed.
    demo: 1 security fix is missing on 1 node, and will be installed starting on Sunday 2026-11-29 at 01:00 CET. No action is needed.
      ManuallySuspended: updates are suspended for the cluster until Mon 2026-11-23 01:00 CET. To end the suspension earlier, run `smartup updates resume`.
    demo: 1 security fix is missing on 1 node, and will be installed starting on Thursday 2026-11-19 at 12:00 UTC. No action is needed.
    demo: 1 security fix is missing on 2 nodes, and is being installed. No action is needed.
    demo: 2 security fixes are missing on 2 nodes: 1 is being installed, and 1 will be installed after the delay. No action is needed.
    ");
}

#[test]
fn the_verdict_asks_for_action_only_if_a_cause_does_not_end_by_itself() {
    let ssl = fix("openssl", "openssl", OLD);
    let both = json!({ "available": [fix("containerd", "containerd", OLD), ssl] });
    let later = json!({ "available": [fix("sudo", "sudo", "2026-11-16T00:00:00Z")] });
    let unclassified =
        json!({ "unclassified": true, "available": [{ "name": "vim=2", "since": OLD }] });
    let held = json!({ "blocked": [{ "update": ssl, "cause": "Held", "message": "run `apt-mark unhold openssl`" }] });

    let all = [
        text(
            json!({ "bannedPackages": ["openssl=2"] }),
            &[node("h1", &both, None)],
        ),
        text(
            json!({ "bannedPackages": ["vim=9"] }),
            &[lacking("h1", &[])],
        ),
        text(
            json!({ "excludedPackages": ["openssl"] }),
            &[node("h1", &both, None)],
        ),
        text(json!({ "suspend": true }), &[lacking("h1", &[])]),
        text(json!({ "suspend": true }), &[node("h1", &both, None)]),
        text(json!({ "approval": "manual" }), &[node("h1", &both, None)]),
        text(json!({}), &[node("h1", &held, None)]),
        text(
            json!({}),
            &[
                node(
                    "h1",
                    &json!({ "unreachable": ["vendor: 404"], "failingSince": OLD }),
                    None,
                ),
                lacking("h2", &[]),
            ],
        ),
        // The failure of the last window still applies while the window is closed.
        text(
            json!({}),
            &[node("h1", &both, Some(("PodDisruptionBudget", 2)))],
        ),
        text(json!({}), &[node("h1", &both, Some(("DownloadFailed", 6)))]),
        text(json!({}), &[node("h1", &both, Some(("DownloadFailed", 7)))]),
        text(
            json!({}),
            &[node("h1", &json!({}), Some(("PodDisruptionBudget", 2)))],
        ),
        // The administrator has installed the blocked update by hand, and another update is due.
        text(
            json!({}),
            &[node("h1", &later, Some(("PodDisruptionBudget", 2)))],
        ),
        text(
            json!({ "approval": "manual", "bannedPackages": ["openssl=2"] }),
            &[node("h1", &both, None)],
        ),
        text(json!({}), &[node("h1", &unclassified, None)]),
    ];
    insta::assert_snapshot!(all.join("\n"), @"
    demo: 2 security fixes are missing on 1 node: 1 will be installed starting on Sunday 2026-11-22 at 01:00 CET, and 1 is banned. No action is needed.
      Banned on h1: openssl=2. The next version of the package is installed as usual. To lift the ban, run `smartup updates unban openssl=2`.
    demo: The node has every security fix. No action is needed.
      Banned: vim=9. The next version of the package is installed as usual. To lift the ban, run `smartup updates unban vim=9`.
    demo: 2 security fixes are missing on 1 node: 1 will be installed starting on Sunday 2026-11-22 at 01:00 CET, and 1 is excluded. No action is needed.
      Banned on h1: `excludedPackages` withholds the fix of openssl. To install the fixes, remove the exclusion.
    demo: The node has every security fix. No action is needed.
      ManuallySuspended: updates are suspended for the cluster. Run `smartup updates resume`.
    demo: 2 security fixes are missing on 1 node, and are held up. Action is needed: a label or a setting suspends updates.
    Run `smartup updates resume`.
      ManuallySuspended: updates are suspended for the cluster.
    demo: 2 security fixes are missing on 1 node, and are held up. Action is needed on h1: the update is waiting for approval.
    Run `smartup updates plan`, then `smartup updates approve PLAN`.
      NotApproved on h1: `approval` is manual.
    demo: 1 security fix is missing on 1 node, and is held up. Action is needed on h1: something on the host blocks a package.
    Remove the cause on h1, then run `smartup updates check`.
      BlockedOnHost on h1: openssl=2: run `apt-mark unhold openssl`.
    demo: The patch status of 1 node is unknown, and no other node lacks a security fix. Action is needed on h1: the check for updates failed, or is incomplete.
    Repair the packages or repositories of h1, then run `smartup updates check`.
      CheckFailed on h1: vendor: 404.
    demo: 2 security fixes are missing on 1 node: 1 will be installed starting on Sunday 2026-11-22 at 01:00 CET, and 1 is held up. Action is needed on h1: a pod cannot be evicted without harm to its workload.
    Remove the cause, then update now with `smartup updates run h1`.
      PodDisruptionBudget on h1: the cause.
    demo: 2 security fixes are missing on 1 node, and will be installed starting on Sunday 2026-11-22 at 01:00 CET. No action is needed.
      DownloadFailed on h1: the cause. Remove the cause, then update now with `smartup updates run h1`.
    demo: 2 security fixes are missing on 1 node, and are held up. Action is needed on h1: the download of the updates failed.
    Remove the cause, then update now with `smartup updates run h1`.
      DownloadFailed on h1: the cause.
    demo: The node has every security fix. No action is needed.
    demo: 1 security fix is missing on 1 node, and will be installed starting on Sunday 2026-11-22 at 01:00 CET. No action is needed.
    demo: 2 security fixes are missing on 1 node: 1 is held up, and 1 is banned. Action is needed on h1: the update is waiting for approval.
    Run `smartup updates plan`, then `smartup updates approve PLAN`.
      NotApproved on h1: `approval` is manual.
      Banned on h1: openssl=2. The next version of the package is installed as usual. To lift the ban, run `smartup updates unban openssl=2`.
    demo: The patch status of 1 node is unknown. No action is needed.
    ");
}

#[test]
fn a_node_that_is_down_needs_action_after_ten_minutes() {
    let nodes = [SimulatedNode {
        ready: false,
        ..lacking("h1", &[])
    }];
    let first = overview_with(json!({}), &nodes, &[], 0);
    assert!(
        first.verdict.ends_with("No action is needed yet."),
        "{first:?}"
    );

    for (minutes, is_needed) in [(9, false), (10, true)] {
        let later = overview_with(json!({}), &nodes, &first.findings, minutes);
        assert_eq!(later.next_action().is_some(), is_needed, "{later:?}");
    }
}

#[test]
fn a_reboot_by_hand_does_not_hide_a_dead_node() {
    let down = |name, since: &str| SimulatedNode {
        ready: false,
        unready_since: since.parse().ok(),
        ..lacking(name, &[])
    };
    let overview = overview_with(json!({}), &[down("h1", NOW), down("h2", OLD)], &[], 0);
    assert_eq!(overview.next_action().unwrap().nodes, ["h2"]);
}

#[test]
fn a_closed_window_does_not_hide_what_stopped_the_last_window() {
    let ssl = [fix("openssl", "openssl", OLD)];
    let alert = json!({
        "reason": "ClusterUnhealthy", "nodes": ["h1"], "message": "alerts are firing", "remedy": "r",
        "since": FAILED, "needsAction": true, "lastsUntilAttempt": true,
    });
    let before = [from_value(alert).unwrap()];
    for (fixes, is_needed) in [(&ssl[..], true), (&[], false)] {
        let overview = overview_with(json!({}), &[lacking("h1", fixes)], &before, 0);
        assert_eq!(overview.next_action().is_some(), is_needed, "{overview:?}");
    }

    // A server that is down keeps the other servers from their updates in the next window, too.
    let server = |name, ready| SimulatedNode {
        server: true,
        ready,
        ..lacking(name, &ssl)
    };
    let servers = [server("s1", true), server("s2", true), server("s3", false)];
    let verdict = overview_with(json!({}), &servers, &[], 0).verdict;
    assert!(verdict.contains("on 3 nodes, and is held up"), "{verdict}");
}

#[test]
fn the_overview_of_a_large_cluster_stays_small_and_names_the_bans() {
    let failing = |n| {
        let error = format!("{n}\n{}", "x".repeat(5000));
        node(&format!("h{n}"), &json!({ "error": error }), None)
    };
    let nodes: Vec<_> = (0..500).map(failing).collect();
    let overview = overview_with(json!({ "bannedPackages": ["vim=9"] }), &nodes, &[], 0);

    assert!(serde_json::to_string(&overview).unwrap().len() < 20_000);
    assert!(overview.findings.iter().all(|f| !f.message.contains('\n')));
    assert_eq!(overview.findings.last().unwrap().message, "vim=9");
}

#[test]
fn the_source_packages_of_a_kernel_count_as_one_fix() {
    let kernel = [
        fix("linux-image-amd64", "linux-signed-amd64", OLD),
        fix("linux-image-generic", "linux-meta", OLD),
        fix("linux-libc-dev", "linux", OLD),
    ];
    let overview = overview_with(json!({}), &[lacking("h1", &kernel)], &[], 0);
    assert_eq!(overview.due_fixes, 1);
}

/// Returns `listing` as the result of a check on `day`.
fn checked_on(day: i64, mut listing: Value) -> Value {
    let at = NOW.parse::<Timestamp>().unwrap() + SignedDuration::from_hours(day * 24);
    listing["checkedAt"] = json!(at);
    listing
}

/// Returns the first day on which a fix is overdue at noon, and the finding. `state` returns the settings
/// and the listing of each day.
fn first_overdue(state: impl Fn(i64) -> (Value, Value)) -> Option<(i64, String)> {
    let mut rollout_statuses = RolloutStatuses::default();
    (0..80).find_map(|day| {
        let (spec, listing) = state(day);
        let overview = pass(
            spec,
            &[node("h1", &checked_on(day, listing), None)],
            &[],
            day * 24 * 60,
            &mut rollout_statuses,
        );
        let finding = overview
            .findings
            .iter()
            .find(|f| f.reason == Some(Reason::Overdue) && f.needs_action)?;
        Some((day, finding.describe_cause()))
    })
}

#[test]
fn a_fix_is_overdue_after_two_windows_and_a_week_by_the_clock_of_the_controller() {
    let windows =
        |schedule| json!({ "maintenanceWindows": [{ "schedule": schedule, "duration": "4h" }] });

    for date_on_host in ["2020-01-01T00:00:00Z", "2040-01-01T00:00:00Z"] {
        let mut update = fix("libssl3", "openssl", date_on_host);
        update["security"] = json!({ "names": ["CVE-2026-1000"] });

        for (spec, day) in [
            (json!({}), Some(11)),
            (json!({ "host": { "installer": "host" } }), Some(11)),
            (windows("0 1 * * *"), Some(8)),
            (windows("0 1 1 * *"), Some(44)),
            (json!({ "maintenanceWindows": [] }), Some(8)),
            (json!({ "bannedPackages": ["libssl3=2"] }), None),
            (json!({ "excludedPackages": ["libssl*"] }), None),
        ] {
            let expected = day.map(|day| (day, format!("Overdue on h1: the fix of openssl (CVE-2026-1000) has been available for {day} days.")));
            assert_eq!(
                first_overdue(|_| (spec.clone(), json!({ "available": [update] }))),
                expected,
                "{spec}"
            );
        }
    }
}

#[test]
fn only_an_installation_or_an_acknowledgement_restarts_the_age() {
    let listing = |installed: i64, offered: i64| {
        let mut update = fix("sudo", "sudo", NOW);
        update["installed"] = format!("sudo={installed}").into();
        update["name"] = format!("sudo={offered}").into();
        json!({ "available": [update] })
    };
    let day_of = |found: Option<(i64, String)>| found.map(|(day, _)| day);

    assert_eq!(
        day_of(first_overdue(|day| (json!({}), listing(1, 2 + day)))),
        Some(11)
    );
    assert_eq!(
        day_of(first_overdue(|day| (
            json!({}),
            listing(1 + day / 7, 2 + day)
        ))),
        None
    );

    let ban = json!({ "bannedPackages": ["sudo=2"] });
    assert_eq!(
        day_of(first_overdue(|day| (ban.clone(), listing(1, 2 + day / 21)))),
        Some(32)
    );
}

#[test]
fn only_a_reboot_restarts_the_age_of_kernel_fixes_that_keep_the_release() {
    // `state` returns the running build and the build that awaits a reboot.
    let overdue_day = |package: &str, state: fn(i64) -> (i64, Option<i64>)| {
        let mut rollout_statuses = RolloutStatuses::default();
        (0..80).find(|&day| {
            let (running, pending) = state(day);
            let blocked = pending.map(|build| {
                let name = format!("{package}={build}");
                let update =
                    json!({ "name": name, "source": "linux", "since": NOW, "security": {} });
                json!({ "update": update, "cause": "NotRunning", "message": "m" })
            });
            let listing = checked_on(day, json!({ "blocked": Vec::from_iter(blocked) }));
            let mut h1 = node("h1", &listing, None);
            let status = h1.update.as_mut().unwrap().status.as_mut().unwrap();
            status.kernel_build = format!("#1 SMP Debian {running}");

            let overview = pass(json!({}), &[h1], &[], day * 24 * 60, &mut rollout_statuses);
            let mut findings = overview.findings.iter();
            findings.any(|f| f.reason == Some(Reason::Overdue) && f.needs_action)
        })
    };

    for package in ["linux-image-6.1-unsigned", "linux-image-amd64"] {
        assert_eq!(overdue_day(package, |day| (1, Some(2 + day))), Some(11));

        let after_a_reboot = overdue_day(package, |day| match day {
            0..3 => (1, Some(2)),
            3..21 => (2, None),
            _ => (2, Some(3)),
        });
        assert_eq!(after_a_reboot, Some(32), "{package}");
    }
}

#[test]
fn the_printed_ban_ends_the_alarm_for_a_held_kernel_with_headers() {
    let bans = ["linux-image-amd64=2", "linux-headers-amd64=2"];
    let held = ["linux-headers-amd64", "linux-image-amd64"]
        .map(|name| json!({ "update": fix(name, "linux", NOW), "cause": "Held", "message": "m" }));
    let nodes = [node("h1", &json!({ "blocked": held }), None)];
    let mut rollout_statuses = RolloutStatuses::default();
    let mut on_day = |day: i64, spec: Value| {
        pass(spec, &nodes, &[], day * 24 * 60, &mut rollout_statuses).findings
    };

    on_day(0, json!({}));
    let command = format!("ban {}`", bans.join(" "));
    assert!(
        on_day(20, json!({}))
            .iter()
            .any(|f| f.remedy.contains(&command))
    );

    let after = on_day(20, json!({ "bannedPackages": bans }));
    assert!(
        !after
            .iter()
            .any(|f| matches!(f.reason, Some(Reason::Overdue | Reason::BlockedOnHost)))
    );
}

#[test]
fn long_listings_do_not_displace_the_age_of_another_nodes_fix() {
    let flood = |name: &str| {
        let sources = (0..600).map(|number| format!("{name}-{number}"));
        lacking(name, &sources.map(|s| fix(&s, &s, NOW)).collect::<Vec<_>>())
    };
    let mut rollout_statuses = RolloutStatuses::default();
    let mut sources_on = |day: i64, nodes: &[SimulatedNode]| {
        pass(json!({}), nodes, &[], day * 24 * 60, &mut rollout_statuses);
        rollout_statuses
            .exposures
            .iter()
            .map(|e| e.source.clone())
            .collect::<Vec<_>>()
    };

    assert_eq!(sources_on(0, &[flood("a1")]).len(), 512);
    let honest = lacking("h1", &[fix("sudo", "sudo", NOW)]);
    let nodes = vec![flood("a1"), flood("a2"), flood("a3"), honest];
    let sources = sources_on(1, &nodes);
    assert_eq!(sources.len(), 1024);
    assert!(sources.contains(&"sudo".to_owned()));

    let findings = pass(json!({}), &nodes, &[], 20 * 24 * 60, &mut rollout_statuses).findings;
    let overdue = findings.iter().find(|f| f.reason == Some(Reason::Overdue));
    assert!(overdue.unwrap().nodes.contains(&"h1".to_owned()));
}

#[test]
fn an_update_that_stays_in_its_phase_for_hours_needs_action() {
    let start: Timestamp = NOW.parse().unwrap();
    let hours = |hours| start + SignedDuration::from_hours(hours);
    let alarm = |timeout: i64, watched_since: i64, now: i64| {
        let transaction = json!({
            "id": "0123456789abcdef", "reboot": "never", "startedAt": NOW, "phase": "Installing",
            "since": NOW, "deadline": hours(timeout),
        });
        let mut node = lacking("h1", &[fix("sudo", "sudo", OLD)]);
        node.update.as_mut().unwrap().spec.transaction = Some(from_value(transaction).unwrap());
        let input = NodeInput {
            watched_since: Some(hours(watched_since)),
            ..NodeInput::from(&node)
        };
        crate::report::stalled::find(&input, hours(now)).map(|cause| cause.message)
    };

    assert_eq!(alarm(1, 0, 3), None);
    assert_eq!(
        alarm(1, 0, 4).unwrap(),
        "the phase Installing has lasted more than 3 hours"
    );
    assert_eq!(alarm(8, 0, 8), None, "the settings allow a long phase");
    assert_eq!(alarm(1, 9, 10), None, "no controller has run");
}

#[test]
fn a_fix_is_not_overdue_before_the_turn_of_its_group() {
    let listing = json!({ "available": [fix("sudo", "sudo", NOW)] });

    for (soak, day) in [("1h", 11), ("24h", 18)] {
        let groups = ["dev", "qa"]
            .map(|name| json!({ "name": name, "nodeSelector": { "env": name }, "soakTime": soak }));
        let found = first_overdue(|_| (json!({ "groups": groups }), listing.clone()));
        assert_eq!(found.unwrap().0, day, "{soak}");
    }
}

#[test]
fn a_new_fix_has_no_date_while_an_earlier_group_lacks_it() {
    let spec = json!({ "groups": [{ "name": "dev", "nodeSelector": { "env": "dev" } }] });
    let verdict = text(spec, &[lacking("h1", &[fix("curl", "curl", NOW)])]);
    assert!(
        verdict.ends_with("is held up. No action is needed yet."),
        "{verdict}"
    );
}

#[test]
fn a_phased_fix_needs_action_only_when_it_is_overdue() {
    let update = fix("openssl", "openssl", NOW);
    let listing =
        json!({ "blocked": [{ "update": update, "cause": "Phased", "message": "wait" }] });

    let first = overview_with(json!({}), &[node("h1", &listing, None)], &[], 0);
    assert_eq!(first.next_action(), None);
    assert_eq!(
        first_overdue(|_| (json!({}), listing.clone())).unwrap().0,
        11
    );
}

#[test]
fn the_other_nodes_do_not_hide_the_time_of_a_pilot() {
    let ssl = [fix("openssl", "openssl", OLD)];
    assert_eq!(
        text(
            json!({ "pilotNodes": ["h2"] }),
            &[lacking("h1", &ssl), lacking("h2", &ssl)]
        ),
        "demo: 1 security fix is missing on 1 node, and will be installed starting on Sunday 2026-11-22 at 01:00 CET. \
         1 security fix is missing on 1 other node, and is left to the hosts' own updaters. No action is needed."
    );
}

#[test]
fn the_verdict_and_the_report_name_a_lasting_blocker_before_the_window() {
    let mut nodes = [lacking("h1", &[fix("containerd", "containerd", OLD)])];
    let blocker = json!({ "reason": "DrainFailed", "message": "default/debug", "lasting": true });
    nodes[0].update.as_mut().unwrap().spec.drain_blocker = from_value(blocker).unwrap();

    let overview = overview_with(json!({}), &nodes, &[], 0);
    assert!(
        overview
            .verdict
            .contains("is held up. Action is needed on h1"),
        "{overview:?}"
    );

    let (spec, status) = (UpdateManagerSpec::default(), from_value(json!({})).unwrap());
    let reports =
        crate::simulation::current_fixes(&spec, &status, &nodes, &[], NOW.parse().unwrap());
    assert_eq!(
        reports["h1"].fixes[0].1.reason(),
        Some(&Reason::DrainFailed)
    );
}
