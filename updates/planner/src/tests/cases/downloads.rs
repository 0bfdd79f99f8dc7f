//! Downloads ahead of an update, and excluded packages.

use super::*;

const DOWNLOAD_ID: &str = "00000000000000d1";
const STARTS: &str = r#"h1 starts in 0: ["a-1-1.noarch"]"#;

/// Returns the planner's decision as text, based on the downloads that the test hosts report.
/// Unfinished downloads stay unfinished.
fn next_steps(spec: &Value, hosts: &[Host]) -> String {
    next_steps_during(&AlertState::Quiet, spec, hosts)
}

fn next_steps_during(alerts: &AlertState, spec: &Value, hosts: &[Host]) -> String {
    let spec: UpdateManagerSpec = serde_json::from_value(spec.clone()).unwrap();
    with_plan(alerts, &OperationState::Idle, &spec, hosts, describe_plan)
}

fn due(name: &'static str) -> Host {
    host(name, &lacks(&["a"]))
}

/// Returns an `UpdateManager` spec for tests whose maintenance window is closed and opens in two
/// hours.
fn closed_window() -> Value {
    json!({ "maintenanceWindows": [{ "schedule": "0 14 * * *", "duration": "1h" }] })
}

fn names(packages: &[&str]) -> Vec<String> {
    packages.iter().map(|name| package(name)).collect()
}

impl Host {
    /// Gives the test host a request to download `packages` that is `minutes` old.
    fn downloading(mut self, packages: &[&str], minutes: i64) -> Self {
        let since = now() - SignedDuration::from_mins(minutes);
        let request = json!({ "id": DOWNLOAD_ID, "packages": names(packages), "since": since });
        self.update.spec.download = serde_json::from_value(request).unwrap();
        self
    }

    fn with_download_result(mut self, outcome: &str, skipped: &[&str]) -> Self {
        let progress =
            json!({ "id": DOWNLOAD_ID, "outcome": outcome, "skippedPackages": names(skipped) });
        self.update.status.as_mut().unwrap().download = serde_json::from_value(progress).unwrap();
        self
    }

    /// Gives the test host a successfully finished download of the package `a`.
    fn downloaded(self) -> Self {
        self.downloading(&["a"], 5)
            .with_download_result("Done", &[])
    }

    /// Gives the test host an expired backoff that records two failures with the given reason.
    fn after_failures(mut self, reason: &str) -> Self {
        let at = now() - SignedDuration::from_hours(9);
        let failure = json!({ "reason": reason, "message": "m", "at": at });
        let retry = json!({ "failure": failure, "notBefore": at, "failureCount": 2 });
        self.update.spec.retry = serde_json::from_value(retry).unwrap();
        self
    }
}

#[test]
fn update_starts_only_after_a_current_download() {
    let step = |h1: Host| next_steps(&json!({}), &[h1]);
    let requested = |minutes| due("h1").downloading(&["a"], minutes);
    assert_eq!(step(due("h1")), "h1 downloads a");
    assert_eq!(step(requested(59)), "h1 Queued");
    let running = requested(5).with_download_result("Running", &[]);
    assert_eq!(step(running), "h1 Queued");
    assert_eq!(step(due("h1").downloaded()), STARTS);

    let expired = requested(24 * 60 + 1).with_download_result("Done", &[]);
    assert_eq!(step(expired), "h1 downloads a");
    let more_due = host("h1", &lacks(&["a", "b"])).downloaded();
    assert_eq!(step(more_due), "h1 downloads a b");
    let mut earlier_result = due("h1").downloaded();
    let request = earlier_result.update.spec.download.as_mut().unwrap();
    request.id = "00000000000000d2".parse().unwrap();
    assert_eq!(step(earlier_result), "h1 Queued");
}

#[test]
fn failed_download_backs_off_without_a_slot() {
    let step = |h1: Host| next_steps(&json!({}), &[h1]);
    let requested = |minutes| due("h1").downloading(&["a"], minutes);
    let failed = || requested(5).with_download_result("Failed", &[]);
    let first = "h1 backs off for 5m after DownloadFailed";
    assert_eq!(step(failed()), first);
    assert_eq!(step(requested(60)), first);
    let third = "h1 backs off for 20m after DownloadFailed";
    assert_eq!(step(failed().after_failures("DownloadFailed")), third);
    assert_eq!(step(failed().after_failures("Crashed")), third);
}

#[test]
fn update_that_can_install_nothing_does_not_start() {
    let step = |status: &Value, packages: &[&str]| {
        let h1 = host("h1", status)
            .downloading(packages, 5)
            .with_download_result("Done", &["a"])
            .after_failures("BlockedOnHost");
        next_steps(&json!({}), &[h1])
    };
    assert_eq!(
        step(&lacks(&["a"]), &["a"]),
        "h1 backs off for 20m after BlockedOnHost"
    );
    assert_eq!(
        step(&lacks(&["a", "b"]), &["a", "b"]),
        r#"h1 starts in 0: ["a-1-1.noarch", "b-1-1.noarch"]"#
    );
    let mut with_patch = lacks(&["a"]);
    let patch = json!({ "name": "1-2-r3", "since": "2026-11-01T00:00:00Z" });
    with_patch["patches"] = json!({ "checkedAt": now(), "available": [patch] });
    assert_eq!(
        step(&with_patch, &["a"]),
        r#"h1 starts in 0: ["a-1-1.noarch", "1-2-r3"]"#
    );
}

#[test]
fn skipped_packages_keep_the_backoff_of_a_blocked_drain() {
    let mut h1 = due("h1")
        .downloading(&["a"], 5)
        .with_download_result("Done", &["a"])
        .after_failures("PodDisruptionBudget");
    let retry = h1.update.spec.retry.as_mut().unwrap();
    retry.not_before.0 = now() + SignedDuration::from_hours(3);
    retry.due_digest = Some(DOWNLOAD_ID.parse().unwrap());

    let step = next_steps(&json!({}), &[h1]);
    assert!(step.starts_with("h1 backs off for 3h"), "{step}");
}

#[test]
fn server_downloads_k3s_after_the_update_of_another_server() {
    const RELEASE: &str = "k3s=1.37.3+k3s1";
    let step = |other_is_server: bool, outcome: Option<&str>| {
        let mut status = lacks(&["a"]);
        status["packages"]["available"][0]["name"] = json!(RELEASE);
        let mut s1 = host("s1", &status);
        s1.server = true;
        if let Some(outcome) = outcome {
            s1 = s1.downloading(&[], 5).with_download_result(outcome, &[]);
            s1.update.spec.download.as_mut().unwrap().packages = vec![RELEASE.parse().unwrap()];
        }
        let mut other = due("s2").in_phase("Installing", &["a"], &json!({}));
        other.server = other_is_server;
        let steps = next_steps(&json!({}), &[s1, other]);
        steps.split_once("; ").unwrap().0.to_owned()
    };
    assert_eq!(step(true, None), "s1 Queued");
    assert_eq!(step(true, Some("Running")), "s1 Queued");
    assert_eq!(step(true, Some("Failed")), "s1 withdraws its download");
    assert_eq!(step(false, None), "s1 downloads k3s");
    assert_eq!(
        step(false, Some("Failed")),
        "s1 backs off for 5m after DownloadFailed"
    );
}

#[test]
fn requested_update_downloads_first_and_starts_despite_a_failure() {
    let step = |h1: Host| {
        let run_requested = Some(now());
        next_steps(
            &closed_window(),
            &[Host {
                run_requested,
                ..h1
            }],
        )
    };
    let ended = |outcome: &str, skipped: &[&str]| {
        due("h1")
            .downloading(&["a"], 5)
            .with_download_result(outcome, skipped)
    };
    assert_eq!(step(due("h1")), "h1 downloads a");
    assert_eq!(step(ended("Running", &[])), "h1 Queued");
    assert_eq!(step(ended("Failed", &[])), STARTS);
    assert_eq!(step(ended("Done", &["a"])), STARTS);
}

#[test]
fn closed_window_allows_no_download() {
    let step = |h1: Host| next_steps(&closed_window(), &[h1]);
    let running = due("h1").downloading(&["a"], 5);
    assert_eq!(step(due("h1")), "h1 WindowClosed");
    assert_eq!(step(running), "h1 withdraws its download");
}

#[test]
fn max_unavailable_raises_the_limit_of_three_downloads() {
    let downloads = |max_unavailable: u32| {
        let spec = json!({ "maxUnavailable": max_unavailable });
        let steps = next_steps(&spec, &["h1", "h2", "h3", "h4", "h5"].map(due));
        steps.matches("downloads a").count()
    };
    assert_eq!([1, 4].map(downloads), [3, 4]);
}

#[test]
fn the_last_download_goes_to_the_node_with_priority() {
    let step = |h1: Host, h2: Host| {
        let [h3, h4] = ["h3", "h4"].map(|name| due(name).downloading(&["a"], 5));
        next_steps(&json!({}), &[h1, h2, h3, h4]).replace("; h3 Queued; h4 Queued", "")
    };
    let running = |name| due(name).downloading(&["a"], 5);
    let obsolete = |name| due(name).downloading(&["old"], 5);
    let requested = Host {
        run_requested: Some(now()),
        ..due("h2")
    };
    assert_eq!(step(due("h1"), due("h2")), "h1 downloads a; h2 Queued");
    assert_eq!(step(due("h1"), requested), "h1 Queued; h2 downloads a");
    assert_eq!(step(due("h1"), running("h2")), "h1 Queued; h2 Queued");
    assert_eq!(step(due("h1"), obsolete("h2")), "h1 Queued; h2 downloads a");
    assert_eq!(
        step(obsolete("h1"), running("h2")),
        "h1 withdraws its download; h2 Queued"
    );
    assert_eq!(
        step(due("h1").downloaded(), due("h2")),
        format!("{STARTS}; h2 downloads a")
    );
}

#[test]
fn downloads_and_updates_do_not_wait_for_each_other() {
    let installing = due("h1").in_phase("Installing", &["a"], &json!({}));
    assert_eq!(
        next_steps(&json!({}), &[installing, due("h2")]),
        "h1 Updating; h2 downloads a"
    );
    let slow = due("h0").downloading(&["a"], 5);
    assert_eq!(
        next_steps(&json!({}), &[slow, due("h1").downloaded()]),
        format!("h0 Queued; {STARTS}")
    );
    let spec = json!({ "alerts": { "blocking": { "prometheusUrl": "http://prometheus:9090" } } });
    let firing = AlertState::Firing(vec!["Smoke".into()]);
    assert_eq!(
        next_steps_during(&firing, &spec, &[due("h1").downloaded(), due("h2")]),
        "h1 ClusterUnhealthy; h2 downloads a"
    );
}

#[test]
fn a_ban_applies_to_downloads_before_it_is_stored() {
    let restored = |name, id: &str| {
        let failure = json!({ "reason": "HealthCheckFailed", "message": "m", "at": now() });
        let mut host = due(name).in_phase(
            "Finalizing",
            &["kernel"],
            &json!({ "id": id, "failure": failure }),
        );
        host.transaction().periods[0].indivisible = true;
        host.with_result(PeriodResult::NodeFailed)
            .with_period(Change::Rollback)
            .with_result(PeriodResult::Passed)
    };
    let hosts = [
        restored("h0", "0000000000000000"),
        restored("h1", "1111111111111111"),
        host("h2", &lacks(&["a", "kernel"])),
    ];
    let state = (&AlertState::Quiet, &OperationState::Idle);
    let (stored, spec) = (RolloutStatuses::default(), UpdateManagerSpec::default());
    assert_eq!(
        with_stored_plan(state, &stored, &spec, &hosts, describe_plan),
        r#"h0 Updating; h1 Updating; h2 downloads a; learns: bans ["kernel-1-1.noarch"]"#
    );
}

#[test]
fn obsolete_request_is_withdrawn_but_does_not_delay_a_start() {
    let withdrawn = "h1 withdraws its download";
    let suspended = json!({ "suspend": true });
    assert_eq!(next_steps(&suspended, &[due("h1").downloaded()]), withdrawn);
    let current = host("h1", &lacks(&[])).downloaded();
    assert_eq!(next_steps(&json!({}), &[current]), withdrawn);
    let reboot = json!({ "reboot": { "needed": "yes" } });
    let hosts = ["h1", "h2"].map(|name| host(name, &reboot).downloaded());
    assert_eq!(
        next_steps(&json!({}), &hosts),
        "h1 starts in 0: []; h2 withdraws its download"
    );
}

#[test]
fn server_with_the_vip_waits_for_a_server_that_still_downloads() {
    let server = |host: Host| Host {
        server: true,
        ..host
    };
    let mut status = lacks(&["a"]);
    status["hasVip"] = json!(true);
    let mut hosts = vec![
        server(host("s1", &status).downloaded()),
        server(due("s2").downloading(&["a"], 5)),
    ];
    assert_eq!(next_steps(&json!({}), &hosts), "s1 Queued; s2 Queued");
    hosts.push(server(due("s3").downloaded()));
    assert_eq!(
        next_steps(&json!({}), &hosts),
        r#"s1 Queued; s2 Queued; s3 starts in 0: ["a-1-1.noarch"]"#
    );
}

#[test]
fn excluded_packages_are_neither_downloaded_nor_installed() {
    let excluding = |pattern: &str| json!({ "excludedPackages": [pattern] });
    let hosts = [host("h1", &lacks(&["a", "nvidia-driver"]))];
    assert_eq!(next_steps(&excluding("nvidia-*"), &hosts), "h1 downloads a");
    assert_eq!(decided(&excluding("nvidia-*"), &hosts), STARTS);
    assert_eq!(decided(&excluding("*"), &hosts), "h1 Banned");
    assert_eq!(
        next_steps(&excluding("nvidia"), &hosts),
        "h1 downloads a nvidia-driver"
    );

    let names = [
        "k3s=1.37.3+k3s1",
        "k3s-certificates=2027.03.01",
        "k3s-selinux-1.6-1.noarch",
    ];
    let available = names.map(|name| json!({ "name": name, "since": "2026-11-01T00:00:00Z" }));
    let status = json!({ "packages": { "checkedAt": now(), "available": available } });
    assert_eq!(
        next_steps(&excluding("k3s*"), &[host("h1", &status)]),
        "h1 downloads k3s k3s-certificates"
    );
}

#[test]
fn exclusion_aborts_an_update_only_before_the_host_is_modified() {
    let step = |phase: &str| {
        let h1 = due("h1").in_phase_with(Drain::BeforeInstallation, phase, &["a"], &json!({}));
        next_steps(&json!({ "excludedPackages": ["a*"] }), &[h1])
    };
    for phase in ["Downloading", "ReleasingVip", "Draining"] {
        assert_eq!(step(phase), "h1 goes to Finalizing Some(Banned)");
    }
    assert_eq!(step("Installing"), "h1 Updating");
}

#[test]
fn backoff_of_a_download_delays_no_other_version() {
    for (outcome, waits) in [
        ("Failed", "h1 DownloadFailed"),
        ("Done", "h1 BlockedOnHost"),
    ] {
        let step = |packages: &[&str]| {
            let failed = due("h1").downloading(&["a"], 5);
            let mut h1 = host("h1", &lacks(packages));
            h1.update.spec.retry = resulting_backoff(failed.with_download_result(outcome, &["a"]));
            next_steps(&json!({}), &[h1])
        };
        assert_eq!(step(&["a"]), waits);
        assert_eq!(step(&["a", "b"]), "h1 downloads a b");
    }
}

#[test]
fn only_a_fix_or_a_request_ends_the_wait_for_a_rollback() {
    let optional = |spec: Value, minutes: i64, is_requested: bool| {
        let since = now() - SignedDuration::from_mins(minutes);
        let all = ["fix", "lib", "tool"];
        let mut status = lacks(&all);
        status["packages"]["available"][0]["security"] = json!({});
        status["packages"]["available"][0]["requires"] = json!([package("lib")]);
        let unprepared = all.map(|name| json!({ "name": name, "since": since }));
        status["rollbackForecast"] = json!({ "unprepared": unprepared });

        let mut h1 = host("h1", &status)
            .downloading(&all, 5)
            .with_download_result("Done", &all);
        h1.run_requested = is_requested.then(now);

        let spec: UpdateManagerSpec = serde_json::from_value(spec).unwrap();
        with_plan(
            &AlertState::Quiet,
            &OperationState::Idle,
            &spec,
            &[h1],
            |plan| match plan.nodes.into_iter().next().unwrap().1 {
                NextStep::Act(PlanAction::Start { transaction, .. }) => {
                    let builds = transaction.rollback_optional.iter();
                    builds.map(ToString::to_string).collect::<Vec<_>>()
                }
                NextStep::Act(PlanAction::FailDownload { .. }) => Vec::new(),
                other => panic!("{other:?}"),
            },
        )
    };
    let windows =
        || json!({ "maintenanceWindows": [{ "schedule": "0 6 * * *", "duration": "12h" }] });

    assert!(optional(json!({}), 179, false).is_empty());
    assert_eq!(optional(json!({}), 180, false), names(&["fix", "lib"]));
    assert!(optional(windows(), 5 * 60, false).is_empty());
    assert_eq!(optional(windows(), 19 * 60, false), names(&["fix", "lib"]));
    assert_eq!(optional(json!({}), 0, true), names(&["fix", "lib", "tool"]));
}
