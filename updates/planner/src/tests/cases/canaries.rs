//! Canaries, the order of the stages, and suspects after a failure.

use updates_api::UpdateStage;
use updates_api::api::{Phase, Reason, RebootNeed, Version};

use super::*;

const NEW_BOOT: &str = "00000000-0000-0000-0000-000000000002";

/// A cluster with enough slots for all nodes, whose controller stores the results of each pass.
struct Cluster {
    spec: UpdateManagerSpec,
    stored: RolloutStatuses,
}

impl Cluster {
    fn new() -> Self {
        Self {
            spec: serde_json::from_value(
                json!({ "maxUnavailable": 9, "stageDelays": { "slow": 0, "stable": 0 } }),
            )
            .unwrap(),
            stored: RolloutStatuses::default(),
        }
    }

    fn plan(&self, hosts: &[Host]) -> (Vec<NextStep>, RolloutStatuses) {
        let state = (&AlertState::Quiet, &OperationState::Idle);
        with_stored_plan(state, &self.stored, &self.spec, hosts, |plan| {
            let steps = plan.nodes.into_iter().map(|(_, next)| next).collect();
            (steps, plan.rollout_statuses)
        })
    }

    /// Runs the transaction of the first host to its end, and returns the evidence of that host. Every
    /// further step succeeds, and a reboot starts the kernel in `status.kernel`.
    fn finish(&mut self, hosts: &[Host]) -> Vec<Period> {
        let mut hosts = hosts.to_vec();
        hosts[0].drain_observation = Some(DrainObservation {
            at: now(),
            progressed_at: None,
            resources: None,
            arrivals: Vec::new(),
            blockers: Vec::new(),
            left: 0,
            ready: 0,
        });

        for _ in 0..20 {
            let (mut steps, stored) = self.plan(&hosts);
            self.stored = stored;

            let host = &mut hosts[0];
            match steps.remove(0) {
                NextStep::Act(PlanAction::SetTransaction(t)) => {
                    let status = host.update.status.as_mut().unwrap();
                    if t.phase() == Phase::Rebooting {
                        (status.boot_id, status.reboot) =
                            (NEW_BOOT.parse().ok(), RebootNeed::default());
                    }
                    *host.transaction() = *t;
                    *host = host.clone().reports("Done", &json!({}));
                }
                NextStep::Act(PlanAction::Cordon) => host.cordon = NodeCordon::Ours,
                NextStep::Act(PlanAction::Uncordon) => host.cordon = NodeCordon::No,
                NextStep::Act(PlanAction::Finish { retry, .. }) => {
                    return host.update.spec.after_update(retry).evidence;
                }
                _ => {}
            }
        }
        panic!("{:?}", self.plan(&hosts).0)
    }

    /// Stores that another node has completed the package `name`.
    fn prove(&mut self, name: &str) {
        let mut canary = host("canary", &json!({})).in_phase("Finalizing", &[name], &json!({}));
        self.stored
            .diagnosis
            .evidence
            .append(&mut canary.transaction().periods);
    }

    /// Records unplanned boots, finishes the downloads and runs one pass. Returns the steps without slots
    /// and versions.
    fn pass(&mut self, hosts: &[Host]) -> String {
        let mut hosts = hosts.to_vec();
        for at in (0..hosts.len()).cycle().take(2 * hosts.len()) {
            match self.plan(&hosts).0.remove(at) {
                NextStep::Act(PlanAction::SetDownload(request)) => {
                    hosts[at].update.spec.download = request;
                    finish_download(&mut hosts[at].update);
                }
                NextStep::Act(PlanAction::RecordPeriod(period)) => {
                    hosts[at].update.spec.add_evidence([*period]);
                }
                _ => {}
            }
        }

        let (steps, rollout_statuses) = self.plan(&hosts);
        self.stored = serde_json::from_value(json!(rollout_statuses)).unwrap();
        let steps = steps.iter().map(|step| match step {
            NextStep::Act(PlanAction::Start { .. }) => "starts".into(),
            NextStep::Act(action) => describe_action(action),
            NextStep::Wait(wait) => wait.reason.to_string(),
            NextStep::Banned => "Banned".into(),
            NextStep::UpToDate => "rests".into(),
        });
        steps.collect::<Vec<_>>().join(", ")
    }

    fn release(&mut self) -> String {
        let versions = self.suspects().into_iter().map(|v| v.parse().unwrap());
        let annotation = self
            .stored
            .diagnosis
            .release_annotation(&versions.collect(), "");
        self.stored.diagnosis.apply_release(&annotation);
        annotation
    }

    fn suspects(&self) -> Vec<String> {
        self.stored
            .diagnosis
            .suspects
            .iter()
            .flat_map(|suspect| &suspect.versions)
            .map(Version::to_string)
            .collect()
    }
}

fn idle(name: &'static str) -> Host {
    host(name, &lacks(&["a"]))
}

fn in_stage(mut host: Host, stage: UpdateStage) -> Host {
    host.update.spec.stage = stage;
    host
}

fn server(host: Host) -> Host {
    Host {
        server: true,
        ..host
    }
}

fn suspended(mut host: Host) -> Host {
    host.labels
        .insert(updates_api::names::SUSPEND_LABEL.into(), String::new());
    host
}

fn failure(reason: &str) -> Value {
    let check = (reason == "HealthCheckFailed").then_some("network/dns");
    json!({ "reason": reason, "check": check, "message": "network/dns: timed out", "at": now() })
}

/// Returns the node h1 at the end of an update without a reboot.
fn ending(status: &Value, packages: &[&str], transaction: &Value) -> Host {
    host("h1", status)
        .in_phase("Finalizing", packages, transaction)
        .booted(false)
        .reports("Done", &json!({}))
}

fn failed(packages: &[&str], reason: &str) -> Host {
    ending(&json!({}), packages, &json!({ "failure": failure(reason) }))
}

fn failed_on(name: &'static str, packages: &[&str], reason: &str) -> Host {
    let mut host = Host {
        name,
        ..failed(packages, reason)
    };
    host.transaction().periods[0].node = name.into();
    host
}

#[test]
fn one_node_completes_a_version_first() {
    let mut cluster = Cluster::new();
    let mut pass = |h1| cluster.pass(&[h1, idle("h2"), idle("h3")]);
    let done = ending(&json!({}), &["a"], &json!({}));

    assert_eq!(
        pass(idle("h1")),
        "starts, WaitingForCanary, WaitingForCanary"
    );
    // The watch has delivered the Lease, but not the transaction.
    assert!(
        !pass(Host {
            locked: true,
            ..idle("h1")
        })
        .contains("starts")
    );
    assert_eq!(
        pass(done.clone()),
        "Updating, WaitingForCanary, WaitingForCanary"
    );
    assert_eq!(pass(done), "ends None, starts, starts");

    cluster.pass(&[host("h1", &json!({}))]);
    assert_eq!(cluster.stored, RolloutStatuses::default());
}

#[test]
fn stages_go_in_order_and_an_agent_node_is_the_canary() {
    let pass = |hosts: &[Host]| Cluster::new().pass(hosts);
    let stable = || in_stage(idle("h1"), UpdateStage::Stable);
    assert_eq!(
        pass(&[stable(), server(idle("h2"))]),
        "WaitingForCanary, starts"
    );
    assert_eq!(
        pass(&[server(idle("h1")), idle("h2")]),
        "WaitingForCanary, starts"
    );

    let requested = Host {
        run_requested: Some(now()),
        ..stable()
    };
    assert_eq!(pass(&[requested, idle("h2")]), "starts, WaitingForCanary");
}

#[test]
fn the_server_with_the_vip_goes_first_only_in_a_chosen_stage() {
    let mut hosts = [idle("h1"), in_stage(idle("h2"), UpdateStage::Stable)].map(server);
    hosts[0].update.status.as_mut().unwrap().has_vip = true;
    assert_eq!(Cluster::new().pass(&hosts), "starts, WaitingForCanary");

    hosts[0].update.spec.requested_stage = updates_api::NodePolicy::Auto;
    assert_eq!(Cluster::new().pass(&hosts), "Queued, starts");
}

#[test]
fn a_canary_that_cannot_start_holds_up_no_other_node() {
    let stable = || in_stage(idle("h1"), UpdateStage::Stable);
    let mut deferred = idle("h2");
    let retry = json!({ "failure": failure("DrainFailed"), "notBefore": "2027-01-01T00:00:00Z", "failureCount": 1 });
    deferred.update.spec.retry = serde_json::from_value(retry).unwrap();
    let down = Host {
        ready: false,
        ..idle("h2")
    };
    for fast in [
        suspended(idle("h2")),
        down,
        deferred,
        host("h2", &lacks(&["b"])),
    ] {
        assert!(Cluster::new().pass(&[stable(), fast]).starts_with("starts"));
    }

    let mut cluster = Cluster::new();
    cluster.spec.stage_delays.fast = 100;
    assert_eq!(
        cluster.pass(&[stable(), idle("h2")]),
        "starts, WaitingForStageDelay"
    );
}

#[test]
fn a_failure_without_a_rollback_withholds_its_versions_until_a_release() {
    for reason in ["NodeNotReady", "HealthCheckFailed"] {
        let mut cluster = Cluster::new();
        cluster.prove("a");
        let untouched = idle("h3").in_phase("Downloading", &["a"], &json!({}));
        assert_eq!(
            cluster.pass(&[
                failed(&["a"], reason),
                idle("h2"),
                untouched,
                host("h4", &lacks(&["b"]))
            ]),
            "Updating, Suspect, goes to Finalizing Some(Suspect), starts"
        );

        // The failed node is deleted, and `smartup updates run` does not override the suspect.
        let rest = [
            Host {
                run_requested: Some(now()),
                ..idle("h2")
            },
            idle("h3"),
        ];
        assert_eq!(cluster.pass(&rest), "Suspect, Suspect");
        cluster.release();
        assert_eq!(cluster.pass(&rest), "starts, WaitingForCanary");
    }
}

#[test]
fn a_release_applies_to_a_failure_in_progress_but_to_no_later_failure() {
    let mut cluster = Cluster::new();
    let mut hosts = [failed(&["a"], "HealthCheckFailed"), idle("h2")];
    cluster.pass(&hosts);
    let annotation = cluster.release();
    for _ in 0..2 {
        assert!(cluster.pass(&hosts).ends_with("starts"));
    }

    let mut later = json!({ "id": "1111111111111111", "failure": failure("HealthCheckFailed") });
    later["failure"]["at"] = json!(now() + SignedDuration::from_secs(1));
    hosts[0] = ending(&json!({}), &["a"], &later);
    cluster.pass(&hosts);
    cluster.stored.diagnosis.apply_release(&annotation);
    assert!(cluster.pass(&hosts).ends_with("Suspect"));
}

#[test]
fn only_the_failed_node_repeats_a_failed_installation() {
    for reason in ["InstallFailed", "Crashed", "Crashed"] {
        let mut cluster = Cluster::new();
        cluster.pass(&[failed(&["a"], reason), idle("h0")]);

        let mut h1 = idle("h1");
        h1.update.spec.retry = resulting_backoff(failed(&["a"], reason));
        assert_eq!(cluster.pass(&[h1, idle("h0")]), "starts, Suspect");
        assert!(!cluster.stored.diagnosis.suspects[0].needs_person());
    }
}

#[test]
fn a_ban_resolves_only_the_banned_version() {
    let mut cluster = Cluster::new();
    cluster.pass(&[failed(&["a", "b"], "HealthCheckFailed")]);
    cluster
        .spec
        .banned_packages
        .push(package("b").parse().unwrap());
    assert_eq!(cluster.pass(&[idle("h2")]), "Suspect");

    let suspect = &cluster.stored.diagnosis.suspects[0];
    assert_eq!(suspect.failure.check.as_deref(), Some("network/dns"));
    insta::assert_snapshot!(suspect.describe(), @"a-1-1.noarch became suspect after a failure on node h1 (HealthCheckFailed: network/dns: timed out). No automatic rollback has tested the cause. To try again on one node, run `smartup updates unban a-1-1.noarch`. To skip the version, run `smartup updates ban a-1-1.noarch`");

    cluster
        .spec
        .banned_packages
        .push(package("a").parse().unwrap());
    assert_eq!(cluster.pass(&[idle("h2")]), "Banned");
    assert!(cluster.stored.diagnosis.suspects.is_empty());
}

#[test]
fn only_attempted_versions_are_proven_or_suspect() {
    let skips =
        |host: Host, outcome| host.reports(outcome, &json!({ "skippedPackages": [package("a")] }));
    let mut cluster = Cluster::new();
    let h1 = host("h1", &json!({})).in_phase("Installing", &["a", "b"], &json!({}));
    cluster.finish(&[skips(h1, "Done"), idle("h2")]);
    assert_eq!(
        cluster.pass(&[idle("h2"), idle("h3")]),
        "starts, WaitingForCanary"
    );

    let packages = [
        package("a"),
        package("b"),
        "k3s-certificates=2027.03.01".into(),
    ];
    let h1 =
        host("h1", &lacks(&["c"])).in_phase("Installing", &[], &json!({ "packages": packages }));
    cluster.finish(&[skips(h1, "Failed")]);
    assert_eq!(cluster.suspects(), [package("b")]);
}

#[test]
fn a_problem_of_the_host_neither_stops_nor_proves_a_version() {
    let mut cluster = Cluster::new();
    let full = idle("h1")
        .in_phase("Installing", &["a"], &json!({}))
        .reports("Failed", &json!({ "cause": "HostProblem" }));
    assert_eq!(cluster.pass(&[full]), "goes to Verifying Some(HostProblem)");

    cluster.pass(&[failed(&["a"], "HostProblem"), idle("h2")]);
    assert_eq!(
        cluster.pass(&[idle("h2"), idle("h3")]),
        "starts, WaitingForCanary"
    );
}

#[test]
fn invented_versions_do_not_displace_a_suspect() {
    let mut cluster = Cluster::new();
    for n in 0..100 {
        let name = if n == 80 { "a".into() } else { format!("p{n}") };
        let transaction =
            json!({ "id": format!("{n:016}"), "failure": failure("HealthCheckFailed") });
        cluster.pass(&[ending(&json!({}), &[&name], &transaction), idle("h2")]);
    }
    assert_eq!(cluster.stored.diagnosis.evidence.len(), 64);
    assert_eq!(cluster.pass(&[idle("h2")]), "Suspect");
    assert_eq!(cluster.suspects().len(), 64);
}

#[test]
fn a_deferred_reboot_decides_the_result() {
    let pending = json!({ "reboot": { "needed": "yes", "kernel": "6.2" } });
    let after = |h1: Host| {
        let mut cluster = Cluster::new();
        let deferred = json!({ "failure": failure("DrainFailed") });
        let mut h1 = h1.with_evidence(&cluster.finish(&[ending(&pending, &["a"], &deferred)]));
        if h1.update.spec.transaction.is_some() {
            let evidence = cluster.finish(&[h1, idle("h2")]);
            h1 = host("h1", &json!({ "bootId": NEW_BOOT })).with_evidence(&evidence);
        }
        let hosts = [idle("h2"), idle("h3"), h1];
        cluster.pass(&hosts);
        cluster.pass(&hosts).rsplit_once(", ").unwrap().0.to_owned()
    };
    let booted = |kernel| json!({ "bootId": NEW_BOOT, "kernel": kernel });
    let reboot = |kernel: &str| {
        let mut status = pending.clone();
        status["kernel"] = json!(kernel);
        host("h1", &status).in_phase("Draining", &[], &json!({ "id": "1111111111111111" }))
    };

    assert_eq!(
        after(host("h1", &pending)),
        "WaitingForCanary, WaitingForCanary"
    );
    assert_eq!(
        after(suspended(host("h1", &pending))),
        "starts, WaitingForCanary"
    );
    assert_eq!(after(reboot("6.2")), "starts, starts");
    assert_eq!(after(reboot("6.1")), "Suspect, Suspect");

    // An administrator reboots the host.
    assert_eq!(
        after(host("h1", &booted("6.2"))),
        "starts, WaitingForCanary"
    );
    assert_eq!(after(host("h1", &booted("6.1"))), "Suspect, Suspect");
}

#[test]
fn a_rescue_with_the_old_kernel_fails_the_update() {
    let installed = host(
        "h1",
        &json!({ "reboot": { "needed": "yes", "kernel": "6.2" } }),
    )
    .in_phase_with(Drain::BeforeInstallation, "Installing", &["a"], &json!({}))
    .reports("Done", &json!({}));
    let rebooting = Host {
        cordon: NodeCordon::Ours,
        ..installed
    }
    .advanced();
    let booted = |kernel: &str, phase: &str| {
        let mut h1 = rebooting.clone().skip_to(phase);
        h1.update.status = host("h1", &json!({ "bootId": NEW_BOOT, "kernel": kernel }))
            .update
            .status;
        h1
    };

    assert_eq!(next_transaction(booted("6.2", "Rebooting")).failure, None);
    for phase in ["Rebooting", "Verifying", "Recovering", "Finalizing"] {
        let mut h1 = booted("6.1", phase);
        let transaction = next_transaction(h1.clone());
        assert_eq!(
            transaction.failure.as_ref().unwrap().reason,
            Reason::RebootFailed
        );
        h1.update.spec.transaction = Some(transaction);

        let mut cluster = Cluster::new();
        cluster.spec.rollout.share_status = true;
        cluster.pass(&[h1]);
        cluster.pass(&[host("h1", &json!({}))]);
        assert_eq!(cluster.suspects(), [package("a")]);
        // Downstream clusters wait, although no node lists the version.
        assert_eq!(cluster.stored.cluster.unwrap().updates[0].since, None);
    }
}

#[test]
fn requests_start_on_nodes_whose_package_listing_fails() {
    let status =
        json!({ "packages": { "error": "a release upgrade is pending", "available": [] } });

    for request in [
        json!({ "at": now(), "reboot": true }),
        json!({ "at": now(), "command": "debian-13", "reboot": true }),
    ] {
        let hosts = ["h2", "h3"].map(|name| Host {
            request: serde_json::from_value(request.clone()).unwrap(),
            ..host(name, &status)
        });
        assert_eq!(Cluster::new().pass(&hosts), "starts, WaitingForCanary");
    }
}

#[test]
fn plans_and_requests_have_a_canary_and_stop_at_the_first_failure() {
    let plan = DuePlan {
        concurrency: 9,
        ..due_plan("p")
    };
    let request: NodeRequest =
        serde_json::from_value(json!({ "at": now(), "command": "clean" })).unwrap();
    let node = |name| host(name, &json!({}));
    let planned = ["h2", "h3"].map(|name| Host {
        plan: Some(plan.clone()),
        ..node(name)
    });
    let requested = ["h2", "h3"].map(|name| Host {
        request: Some(request.clone()),
        ..node(name)
    });

    for (mut hosts, mut transaction, reason, stopped, revised) in [
        (
            planned,
            json!({ "plan": plan.run }),
            "CommandFailed",
            "Suspect, Suspect",
            "starts, WaitingForCanary",
        ),
        (
            requested,
            json!({ "request": request }),
            "CommandFailed",
            "rests, rests",
            "rests, rests",
        ),
    ] {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.pass(&hosts), "starts, WaitingForCanary");
        cluster.pass(&[ending(&json!({}), &[], &transaction)]);
        assert_eq!(cluster.pass(&hosts), "starts, starts");

        transaction["failure"] = failure(reason);
        cluster.pass(&[ending(&json!({}), &[], &transaction)]);
        assert_eq!(cluster.pass(&hosts), stopped);

        for plan in hosts.iter_mut().filter_map(|host| host.plan.as_mut()) {
            plan.run.hash = "new".into();
        }
        assert_eq!(cluster.pass(&hosts), revised);
        assert!(cluster.suspects().is_empty());
    }
}

fn history(id: &str, failure: &Value) -> Value {
    json!([{ "transaction": id, "startedAt": now(), "finishedAt": now(), "packages": 0, "patches": 0, "rebooted": false, "failure": failure }])
}

#[test]
fn a_package_that_is_expected_in_the_listing_is_no_failure() {
    let renewal = "k3s-certificates=2027.03.01";
    let mut k3s = lacks(&["a"]);
    k3s["packages"]["available"][0]["name"] = json!(renewal);
    let listed = || ending(&lacks(&["a"]), &["a", "b"], &json!({ "deadline": now() }));

    for h1 in [
        ending(&k3s, &[], &json!({ "packages": [renewal] })),
        listed().reports("Done", &json!({ "skippedPackages": [package("a")] })),
        listed().reports("Running", &json!({})),
    ] {
        let (mut cluster, hosts) = (Cluster::new(), [h1]);
        cluster.pass(&hosts);
        assert_eq!(cluster.pass(&hosts), "ends None");
    }
}

#[test]
fn a_late_failure_reaches_the_history() {
    let late = failure("HealthCheckFailed");
    let mut cluster = Cluster::new();
    for recorded in [&Value::Null, &Value::Null, &late] {
        let status = json!({ "history": history("0123456789abcdef", recorded) });
        let step = cluster.pass(&[ending(&status, &["a"], &json!({ "failure": late }))]);
        assert_eq!(step == "Updating", recorded.is_null());
    }
}

#[test]
fn an_earlier_reboot_blocker_holds_no_version() {
    let status = json!({ "reboot": { "needed": "yes", "blockedBy": "no initrd" } });
    let baseline = Baseline {
        reboot_blocked: true,
        ..Baseline::empty(now())
    };
    let transaction = json!({ "baseline": baseline });
    let h1 = host("h1", &status).in_phase("Installing", &["a"], &transaction);
    let mut cluster = Cluster::new();
    assert_eq!(
        cluster.pass(&[h1.reports("Done", &json!({}))]),
        "goes to Verifying Some(RebootBlocked)"
    );

    let evidence = cluster.finish(&[ending(
        &status,
        &["a"],
        &json!({ "failure": failure("RebootBlocked") }),
    )]);
    assert_eq!(
        cluster.pass(&[host("h1", &status).with_evidence(&evidence), idle("h2")]),
        "RebootBlocked, starts"
    );
}

#[test]
fn a_canary_that_is_deferred_again_hands_over_and_respects_a_suspect() {
    let mut status = json!({ "reboot": { "needed": "yes" } });
    let deferral = failure("DrainFailed");
    let mut cluster = Cluster::new();
    let evidence = cluster.finish(&[ending(&status, &["a"], &json!({ "failure": deferral }))]);
    for (id, step) in [
        ("0123456789abcdef", "WaitingForCanary"),
        ("1111111111111111", "starts"),
    ] {
        status["history"] = history(id, &deferral);
        assert!(
            cluster
                .pass(&[host("h1", &status).with_evidence(&evidence), idle("h2")])
                .ends_with(step)
        );
    }

    let h2 = failed_on("h2", &["a"], "HealthCheckFailed");
    assert_eq!(
        cluster.pass(&[host("h1", &status).with_evidence(&evidence), h2]),
        "Suspect, Updating"
    );
}

#[test]
fn a_failed_kernel_stops_automatic_reboots() {
    let pending = |kernel| {
        host(
            "h2",
            &json!({ "reboot": { "needed": "yes", "kernel": kernel } }),
        )
    };
    for (drain, packages) in [(Drain::AsListed, &[][..]), (Drain::BeforeReboot, &["a"])] {
        let mut cluster = Cluster::new();
        let h1 = Host {
            name: "h1",
            ..pending("6.2")
        }
        .in_phase_with(drain, "Draining", packages, &json!({}));
        cluster.finish(&[h1, pending("6.2")]);
        assert_eq!(cluster.pass(&[pending("6.2")]), "Suspect");
        assert_eq!(cluster.pass(&[pending("6.3")]), "starts");

        let h2 = pending("6.2").in_phase("Installing", &["b"], &json!({}));
        assert_eq!(
            cluster.pass(&[h2.reports("Done", &json!({}))]),
            "goes to Verifying Some(Suspect)"
        );
        cluster.release();
        assert_eq!(cluster.pass(&[pending("6.2")]), "starts");
    }
}

#[test]
fn a_banned_kernel_prevents_automatic_reboots_until_a_newer_kernel_is_installed() {
    let pending = |kernel: &str| json!({ "reboot": { "needed": "yes", "kernel": kernel } });
    for is_proven in [false, true] {
        let mut cluster = Cluster::new();
        let banned = package("kernel");
        cluster.spec.banned_packages.push(banned.parse().unwrap());
        if is_proven {
            cluster.prove("kernel");
        }

        let aborted = json!({ "failure": failure("Banned") });
        let evidence = cluster.finish(&[ending(&pending("6.2"), &["a", "kernel"], &aborted)]);
        assert_eq!(
            cluster.pass(&[
                host("h1", &pending("6.2")).with_evidence(&evidence),
                idle("h2")
            ]),
            "Banned, starts"
        );

        let id = "1111111111111111";
        let deferred = json!({ "id": id, "failure": failure("DrainFailed") });
        let h1 = ending(&pending("6.3"), &["kernel-rt"], &deferred);
        let evidence = cluster.finish(&[h1.with_evidence(&evidence)]);
        assert_eq!(
            cluster.pass(&[host("h1", &pending("6.3")).with_evidence(&evidence)]),
            "starts"
        );
    }
}

#[test]
fn a_reboot_that_is_both_suspect_and_banned_waits_for_the_ban() {
    let pending = json!({ "reboot": { "needed": "yes", "kernel": "6.2" } });
    let mut cluster = Cluster::new();
    let deferred = json!({ "failure": failure("DrainFailed") });
    let evidence = cluster.finish(&[ending(&pending, &["a", "kernel"], &deferred)]);

    let failed = json!({ "failure": failure("InstallFailed") });
    let h2 = host("h2", &lacks(&["a"])).in_phase("Verifying", &["a"], &failed);
    let hosts = [host("h1", &pending).with_evidence(&evidence), h2];
    assert!(cluster.pass(&hosts).starts_with("Suspect,"));

    let banned = package("kernel");
    cluster.spec.banned_packages.push(banned.parse().unwrap());
    assert!(cluster.pass(&hosts).starts_with("Banned,"));
}

#[test]
fn host_problems_on_several_nodes_blame_no_version() {
    let mut cluster = Cluster::new();
    for name in ["h1", "h2"] {
        let full = failed_on(name, &["a"], "HostProblem");
        cluster.pass(&[full, idle("h3")]);
    }
    assert_eq!(cluster.pass(&[idle("h3")]), "starts");
}

#[test]
fn a_release_applies_only_to_the_suspects_with_the_version() {
    let mut cluster = Cluster::new();
    for (id, packages) in [(1, ["a", "b"]), (2, ["c", "d"]), (3, ["e", "f"])] {
        let mut transaction =
            json!({ "id": format!("{id:016}"), "failure": failure("HealthCheckFailed") });
        transaction["failure"]["at"] = json!(now() + SignedDuration::from_secs(id));
        cluster.pass(&[ending(&json!({}), &packages, &transaction)]);
    }

    // The second release must not replace a release that the controller has not stored yet.
    let canary = &mut cluster.stored.diagnosis;
    let annotation = ["a", "c"].iter().fold(String::new(), |previous, name| {
        canary.release_annotation(&[package(name).parse().unwrap()].into(), &previous)
    });
    canary.apply_release(&annotation);
    assert_eq!(cluster.suspects(), [package("e"), package("f")]);
}

#[test]
fn a_locked_package_manager_blames_no_version_on_any_number_of_nodes() {
    let mut cluster = Cluster::new();
    let locked = idle("h1")
        .in_phase("Installing", &["a"], &json!({}))
        .reports("Failed", &json!({ "cause": "Locked" }));
    assert_eq!(
        cluster.pass(&[locked]),
        "goes to Verifying Some(PackageManagerLocked)"
    );

    for name in ["h1", "h2"] {
        cluster.pass(&[failed_on(name, &["a"], "PackageManagerLocked")]);
    }
    assert!(cluster.suspects().is_empty() && cluster.stored.diagnosis.evidence.is_empty());
}

#[test]
fn only_the_suspect_delays_the_failed_node() {
    let after = |reason, packages: &[&str]| {
        let mut h1 = host("h1", &lacks(packages));
        h1.update.spec.retry = resulting_backoff(failed(&["a"], reason));
        [h1]
    };
    let mut cluster = Cluster::new();
    cluster.pass(&[failed(&["a"], "HealthCheckFailed")]);

    assert_eq!(cluster.pass(&after("HealthCheckFailed", &["a"])), "Suspect");
    assert_eq!(
        cluster.pass(&after("HealthCheckFailed", &["a", "b"])),
        "starts"
    );
    cluster.release();
    assert_eq!(cluster.pass(&after("HealthCheckFailed", &["a"])), "starts");
    assert_eq!(cluster.pass(&after("HostProblem", &["b"])), "HostProblem");
}

#[test]
fn power_cut_before_a_trial_boot_stops_no_version() {
    for (boot, is_suspect) in [(json!({}), false), (json!({ "noFallback": "LVM" }), true)] {
        let mut cluster = Cluster::new();
        let pending = json!({ "reboot": { "needed": "yes", "kernel": "6.2" } });
        let blocked = json!({ "failure": failure("PodDisruptionBudget") });
        let evidence = cluster.finish(&[ending(&pending, &["a"], &blocked), idle("h2")]);
        assert_eq!(evidence[0].result, PeriodResult::AwaitsReboot);

        let restarted = host("h1", &json!({ "bootId": NEW_BOOT, "boot": boot }));
        let mut hosts = [restarted.with_evidence(&evidence), idle("h2")];
        let NextStep::Act(PlanAction::RecordPeriod(period)) = cluster.plan(&hosts).0.remove(0)
        else {
            panic!("the boot is not recorded")
        };
        hosts[0].update.spec.add_evidence([*period]);

        cluster.pass(&hosts);
        assert_eq!(cluster.suspects().is_empty(), !is_suspect);
        assert_eq!(
            hosts[0].input().software().unbooted().is_empty(),
            is_suspect
        );
    }
}

#[test]
fn a_trial_avoids_a_server_that_the_quorum_needs() {
    let mut status = lacks(&["a"]);
    status["rollbackForecast"] = json!({});
    let transaction = json!({ "failure": failure("HealthCheckFailed") });

    for (servers, expected) in [
        (&["s2", "s3"][..], "a1"),
        (&["s2", "s3", "s4", "s5"][..], "s2"),
    ] {
        let mut hosts = vec![
            server(
                host("s1", &json!({}))
                    .in_phase("Verifying", &["a"], &transaction)
                    .with_period(Change::Repair),
            ),
            in_stage(host("a1", &status), UpdateStage::Stable),
        ];
        hosts.extend(servers.iter().map(|&name| server(host(name, &status))));

        let mut cluster = Cluster::new();
        cluster.pass(&hosts);
        let next = cluster.stored.diagnosis.suspects[0].trial_node.as_ref();
        assert_eq!(next.unwrap(), expected);
    }
}

#[test]
fn a_crashed_installation_without_a_record_holds_no_unrelated_kernel() {
    for (crashed, is_held) in [("a", false), ("kernel", true)] {
        let mut cluster = Cluster::new();
        cluster.pass(&[failed(&[crashed], "Crashed")]);

        let mut status = lacks(&[crashed]);
        status["reboot"] = json!({ "needed": "yes", "kernel": "6.2" });
        let id = "1111111111111111";
        let transaction = json!({ "id": id });
        let h1 = host("h1", &status).in_phase("Installing", &["kernel-rt"], &transaction);
        let step = cluster.pass(&[h1.reports("Done", &json!({}))]);

        assert_eq!(cluster.suspects(), [package(crashed)]);
        assert_eq!(step.contains("Suspect"), is_held, "{crashed}: {step}");
    }
}
