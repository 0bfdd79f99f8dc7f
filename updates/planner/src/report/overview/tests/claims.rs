//! Tests that the verdict claims only what the reports of the nodes show.

use updates_api::api::{Step, UpdateTransaction};

use super::*;

#[test]
fn a_stale_index_or_the_end_of_support_dates_the_claim() {
    let dated = |date: &str, is_declared: bool, fixes: &[Value]| {
        let coverage =
            json!({ "indexDate": format!("{date}T00:00:00Z"), "declaredMirror": is_declared });
        let listing = json!({ "coverage": coverage, "available": fixes });
        let nodes = [node("h1", &listing, None), lacking("h2", &[])];
        overview_with(json!({}), &nodes, &[], 0).verdict
    };
    let mut unsupported = lacking("h1", &[]);
    let status = unsupported.update.as_mut().unwrap().status.as_mut();
    status.unwrap().distribution =
        from_value(json!({ "name": "Debian 11", "supportEnd": "2026-08-31T00:00:00Z" })).unwrap();

    let all = [
        dated("2026-11-01", false, &[]),
        dated("2026-10-01", false, &[]),
        dated("2026-09-01", true, &[]),
        dated("2026-09-01", false, &[]),
        dated("2026-09-01", false, &[fix("sudo", "sudo", OLD)]),
        text(json!({}), &[unsupported]),
    ];
    insta::assert_snapshot!(all.join("\n"), @"
    demo: All 2 nodes have every security fix. No action is needed.
    demo: All 2 nodes have the security fixes up to 2026-10-01. No action is needed.
    demo: All 2 nodes have the security fixes up to 2026-09-01. No action is needed.
    demo: All 2 nodes have the security fixes up to 2026-09-01. Action is needed on h1: the index of the security repository is outdated.
    demo: 1 security fix is missing on 1 node, and will be installed starting on Sunday 2026-11-22 at 01:00 CET. The fixes after 2026-09-01 can be unknown on 1 node. Action is needed on h1: the index of the security repository is outdated.
    demo: The node has the security fixes up to 2026-08-31. No action is needed.
    ");
}

#[test]
fn the_verdict_counts_what_it_does_not_cover() {
    let kubelet = json!({ "name": "kubelet=1.36.2", "installed": "kubelet=1.36.1", "since": OLD });
    let listing = json!({
        "available": [kubelet],
        "kubernetesPackages": ["kubelet"],
        "coverage": { "vendorUpdates": ["containerd.io", "kubelet"], "subscriptionFixes": ["a", "b"] },
    });
    let nodes = [node("h1", &listing, None), node("h2", &listing, None)];
    insta::assert_snapshot!(overview_with(json!({}), &nodes, &[], 0).verdict, @"demo: All 2 nodes have every security fix of the distribution. This does not cover 1 package update of Kubernetes (kubelet), and 1 unclassified update of other vendors (containerd.io), and 2 packages with a fix that needs a subscription (a, b). No action is needed.");
}

#[test]
fn the_verdict_names_an_update_that_is_too_large_to_check() {
    let listing = json!({ "coverage": { "largeUpdates": ["linux-firmware"] } });
    let nodes = [node("h1", &listing, None), node("h2", &listing, None)];
    insta::assert_snapshot!(overview_with(json!({}), &nodes, &[], 0).verdict, @"demo: All 2 nodes have every security fix of the distribution. This does not cover 1 unselected update whose size prevents a check for fixes (linux-firmware). No action is needed.");
}

#[test]
fn a_check_without_a_result_is_neither_good_news_nor_a_missing_package_manager() {
    let reporting = |check: &str, has_listing: bool| {
        let mut h1 = lacking("h1", &[]);
        let update = h1.update.as_mut().unwrap();
        update.spec.check = "new".into();
        let status = update.status.as_mut().unwrap();
        status.check = check.into();
        if !has_listing {
            status.packages = None;
        }

        let overview = overview_with(json!({}), &[h1], &[], 0);
        let causes = overview.findings.iter().map(Finding::describe_cause);
        let lines: Vec<_> = std::iter::once(overview.verdict.clone())
            .chain(causes)
            .collect();
        lines.join("\n  ")
    };

    let all = [
        reporting("old", true),
        reporting("", false),
        reporting("new", false),
    ];
    insta::assert_snapshot!(all.join("\n"), @"
    demo: At the last check, the node had every security fix. A check for updates is running on 1 node. No action is needed.
    demo: The patch status of 1 node is unknown. A check for updates is running on 1 node. No action is needed yet.
      NotReported on h1: the first check has not finished.
    demo: The patch status of 1 node is unknown. No action is needed.
      CheckFailed on h1: the host has no supported package manager.
    ");
}

#[test]
fn the_verdict_names_a_blackout_that_outlasts_the_other_waits() {
    let blackouts = json!([{ "from": "2026-11-17", "to": "2026-11-25" }]);
    for since in [OLD, NOW] {
        let nodes = [lacking("h1", &[fix("sudo", "sudo", since)])];
        assert_eq!(
            text(json!({ "blackouts": blackouts }), &nodes),
            "demo: 1 security fix is missing on 1 node, and will be installed after a blackout, \
             starting on Sunday 2026-11-29 at 01:00 CET. No action is needed."
        );
    }
}

#[test]
fn a_blocked_reboot_appears_once_with_its_current_cause() {
    let mut h1 = node("h1", &json!({}), Some(("RebootBlocked", 1)));
    let status = h1.update.as_mut().unwrap().status.as_mut().unwrap();
    status.reboot = from_value(json!({ "needed": "yes", "blockedBy": "new swap" })).unwrap();

    let findings = overview_with(json!({}), &[h1], &[], 0).findings;
    let causes: Vec<_> = findings.iter().map(Finding::describe_cause).collect();
    assert_eq!(causes, ["RebootBlocked on h1: new swap."]);
}

#[test]
fn a_rollback_makes_an_old_fix_overdue_before_the_node_lists_it_again() {
    let mut stored = RolloutStatuses::default();
    let mut is_overdue = |day: i64, h1: SimulatedNode| {
        let findings = pass(json!({}), &[h1], &[], day * 24 * 60, &mut stored).findings;
        findings.iter().any(|f| f.reason == Some(Reason::Overdue))
    };
    assert!(!is_overdue(0, lacking("h1", &[fix("sudo", "sudo", NOW)])));
    assert!(!is_overdue(20, lacking("h1", &[])));

    let id = "0123456789abcdef";
    let mut transaction: UpdateTransaction = from_value(json!({
        "id": id, "reboot": "never", "startedAt": NOW, "phase": "Installing", "since": NOW,
    }))
    .unwrap();
    transaction.step = Step::RollingBack {
        updates: vec![transaction.id.clone()],
    };
    let mut h1 = lacking("h1", &[]);
    let update = h1.update.as_mut().unwrap();
    update.spec.transaction = Some(transaction);
    update.status.as_mut().unwrap().rollbacks =
        from_value(json!([{ "transaction": id, "state": "Running", "packages": ["sudo=2"] }]))
            .unwrap();
    assert!(is_overdue(20, h1));
}
