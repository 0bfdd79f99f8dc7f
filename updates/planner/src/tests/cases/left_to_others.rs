//! The packages of Kubernetes, and the nodes that the update agent does not understand.

use serde_json::from_value;
use updates_api::UpdateStage;
use updates_api::api::{Reason, UpdateManagerStatus};

use super::pauses::{assess, forecast, needing_reboot, steps, with_pause, with_request};
use super::*;
use crate::node_status::FixStatus;

const AT: &str = "2026-11-21T11:30:00Z";

fn build(name: &str) -> Value {
    json!({
        "name": format!("{name}=2"), "installed": format!("{name}=1"), "since": "2026-01-01T00:00:00Z",
        "security": {}, "disruptiveTrigger": name == "kubelet",
    })
}

/// Returns a node that has lacked a security fix of each of `packages` for months.
fn lacking(name: &'static str, packages: &[&str]) -> Host {
    let available: Vec<_> = packages.iter().copied().map(build).collect();
    let listing =
        json!({ "checkedAt": AT, "available": available, "kubernetesPackages": ["kubelet"] });
    host(name, &json!({ "packages": listing }))
}

/// Adds a request for `target`, for which the node has found the kubelet.
fn requesting(target: &str, mut host: Host) -> Host {
    let lookup =
        json!({ "request": AT, "targets": [{ "target": target, "missing": ["kubelet=2"] }] });
    let request = json!({ "at": AT, "packages": [target], "install": true });
    host.update.spec.fix = from_value(request).unwrap();
    host.update.status.as_mut().unwrap().fix = from_value(lookup).unwrap();
    host
}

fn step(spec: &Value, host: Host) -> String {
    steps(None, spec, &[host])
}

#[test]
fn the_kubelet_is_not_installed_and_holds_up_no_other_package() {
    let both = lacking("h1", &["bash", "kubelet"]);
    assert_eq!(step(&json!({}), both.clone()), "h1 downloads bash");
    assert_eq!(step(&json!({}), lacking("h1", &["kubelet"])), "h1 rests");

    let found = forecast(UpdateManagerStatus::default(), both);
    let planned = found.planned.iter().flat_map(|update| &update.packages);
    assert_eq!(
        planned.map(ToString::to_string).collect::<Vec<_>>(),
        ["bash=2"]
    );

    let found = forecast(UpdateManagerStatus::default(), lacking("h1", &["kubelet"]));
    assert!(found.planned.is_empty() && found.waiting.is_empty());
}

#[test]
fn a_fix_of_the_kubelet_is_listed_but_never_calls_a_person() {
    let held = json!({ "update": build("kubelet"), "cause": "Held", "message": "m" });
    let listing = json!({ "checkedAt": AT, "available": [], "blocked": [held], "kubernetesPackages": ["kubelet"] });

    for h1 in [
        lacking("h1", &["kubelet"]),
        host("h1", &json!({ "packages": listing })),
    ] {
        let hosts = [h1];
        for spec in [
            json!({}),
            json!({ "suspend": true }),
            json!({ "approval": "manual" }),
        ] {
            let node = assess(None, &spec, &hosts).remove(0);
            assert_eq!(node.fixes["kubelet"], FixStatus::ClusterManaged);
            assert!(node.due_fixes.is_empty() && node.oldest_missing_fix.is_none());

            let causes = &node.causes;
            assert!(causes.iter().any(|own| own.message.contains("kubelet=2")));
            assert!(
                causes.iter().all(|own| own.grace_period.is_none()),
                "{causes:?}"
            );
        }

        let mut statuses = RolloutStatuses::default();
        with_pause(None, &json!({}), &hosts, |input| {
            crate::track_exposures(&mut statuses, input, now());
        });
        assert!(statuses.exposures.is_empty());
    }
}

#[test]
fn only_its_exact_name_installs_the_kubelet() {
    for (target, expected) in [
        ("kubelet", "h1 downloads kubelet"),
        ("*", "h1 downloads bash"),
        ("kube*", "h1 downloads bash"),
        ("CVE-2026-1000", "h1 downloads bash"),
    ] {
        let h1 = requesting(target, lacking("h1", &["bash", "kubelet"]));
        assert_eq!(step(&json!({}), h1), expected, "{target}");
    }
}

#[test]
fn a_named_kubelet_needs_a_drain_and_its_approval() {
    let h1 = requesting("kubelet", lacking("h1", &["kubelet"]));
    let manual = json!({ "approval": "manual" });
    assert_eq!(step(&manual, h1.clone()), "h1 NotApproved");

    let spec = UpdateManagerSpec::default();
    let hosts = with_finished_downloads(&spec, &[h1]);
    let drains = with_pause(None, &json!({}), &hosts, |input| {
        matches!(
            &plan_updates(input, now()).nodes[0].1,
            NextStep::Act(PlanAction::Start { transaction, .. }) if transaction.will_drain()
        )
    });
    assert!(drains);
}

#[test]
fn a_named_kubelet_waits_for_no_earlier_node_that_would_never_install_it() {
    let mut first = lacking("h1", &["kubelet"]);
    first.labels.insert("group".into(), "first".into());
    let mut later = requesting("kubelet", lacking("h2", &["kubelet"]));
    later.update.spec.stage = UpdateStage::Stable;

    let groups = json!([{ "name": "first", "nodeSelector": { "group": "first" } }]);
    let spec = json!({ "groups": groups });
    let mut hosts = [first, later];
    assert_eq!(steps(None, &spec, &hosts), "h1 rests; h2 downloads kubelet");

    hosts[0] = requesting("kubelet", hosts[0].clone());
    assert_eq!(
        steps(None, &spec, &hosts),
        "h1 downloads kubelet; h2 WaitingForCanary"
    );
}

fn misunderstood(mut host: Host) -> Host {
    host.update.status.as_mut().unwrap().missing_fact = Some("set kubeletUnit".into());
    host
}

#[test]
fn a_node_with_a_missing_fact_is_left_alone() {
    let h1 = || misunderstood(needing_reboot(lacking("h1", &["bash"])));
    let run = Host {
        run_requested: Some(now()),
        ..h1()
    };
    assert_eq!(step(&json!({}), run), "h1 rests");

    let reboot = with_request(json!({ "reboot": true }), h1());
    assert_eq!(step(&json!({}), reboot), "h1 rests");

    let started = h1().in_phase("Downloading", &["a"], &json!({}));
    assert_eq!(
        step(&json!({}), started),
        "h1 goes to Finalizing Some(HostManaged)"
    );

    let hosts = [h1(), lacking("h2", &["bash"])];
    assert_eq!(
        steps(None, &json!({}), &hosts),
        "h1 rests; h2 downloads bash"
    );
}

#[test]
fn a_missing_fact_needs_action_unless_the_node_is_outside_the_pilot() {
    for (pilot, calls) in [(json!([]), true), (json!(["h2"]), false)] {
        let hosts = [misunderstood(lacking("h1", &["bash"]))];
        let node = assess(None, &json!({ "pilotNodes": pilot }), &hosts).remove(0);
        assert_eq!(node.fixes["bash"], FixStatus::HostManaged);

        let mut causes = node.causes.iter();
        let cause = causes
            .find(|own| own.message.ends_with("set kubeletUnit"))
            .unwrap();
        assert_eq!(cause.reason, Some(Reason::HostManaged));
        assert_eq!(cause.grace_period.is_some(), calls);
    }
}
