use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use system::{Error, Result};
use updates_agent::{HostReleases, PackageCheck};
use updates_api::api::Reason;
use updates_api::{FixReport, PatchStatus};

use super::report::{NodeReport, host_notices};
use super::sources::{merge, select};
use super::*;

const PUBLISHED: &str = "2026-11-01T01:00:00Z";
const INSTALLED: &str = "2026-11-03T01:00:00Z";
const CHECKED: &str = "2026-11-21T01:00:00Z";

fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

/// Returns an update that installed one of two fixes, and an ordinary update.
fn update() -> Value {
    let security = json!({ "names": ["CVE-2026-1", "CVE-2026-2"], "since": PUBLISHED });
    json!({
        "state": "Finished", "transaction": "0123456789abcdef", "startedAt": INSTALLED,
        "finishedAt": INSTALLED, "packages": 3, "patches": 0, "rebooted": false,
        "changes": [
            { "from": "ssh=1", "to": "ssh=2", "outcome": "Installed", "at": INSTALLED, "security": security },
            { "from": "tar=1", "to": "tar=2", "outcome": "NotInstalled", "at": INSTALLED, "security": {} },
            { "from": "vim=1", "to": "vim=2", "outcome": "Installed", "at": INSTALLED },
        ],
    })
}

fn host(name: &str, records: &[Value]) -> NodeRecords {
    let history = parse(json!({ "records": records, "errors": [] }));
    NodeRecords::from((name.to_owned(), history))
}

/// Returns the check of a host without the operator.
fn check(mut listing: Value, cves: &Value) -> PackageCheck {
    listing["checkedAt"] = CHECKED.into();
    let fields = listing.as_object_mut().unwrap();
    fields.entry("available").or_insert(json!([]));
    parse(
        json!({ "listing": listing, "cves": cves, "installCommand": "apt-get upgrade", "needsReboot": false }),
    )
}

fn checked(name: &str, records: &[Value], listing: Value) -> NodeReport {
    NodeReport::of_check(host(name, records), Ok(check(listing, &json!([]))))
}

fn fix(package: &str, source: &str, security: &Value) -> Value {
    json!({
        "name": format!("{package}=2"), "installed": format!("{package}=1"), "source": source,
        "since": CHECKED, "security": security,
    })
}

fn report(nodes: Vec<NodeReport>) -> Report {
    let notices = Vec::new();
    Report {
        nodes,
        notices,
        headline: None,
    }
}

#[test]
fn the_report_distinguishes_missing_installed_and_unknown() {
    let listing = json!({
        "available": [fix("tar", "tar", &json!({}))],
        "blocked": [{
            "update": { "name": "sudo=2", "installed": "sudo=1", "since": PUBLISHED, "security": { "count": 0 } },
            "cause": "Held", "message": "remove the hold",
        }],
    });
    let nodes = || {
        [
            checked("h1", &[update()], listing.clone()),
            checked("h2", &[], json!({})),
            NodeReport::of_check(host("h3", &[]), Err(Error::failed("=1, \"2\""))),
        ]
    };

    let verdicts = nodes()
        .map(|node| report(vec![node]))
        .map(|report| (report.is_complete(), report.lacks_fixes()));
    assert_eq!(verdicts, [(true, true), (true, false), (false, false)]);

    let report = report(nodes().into());
    insta::assert_snapshot!(format_report(&report), @r#"
    PACKAGE   FIX DATE     NODES   CVE
    sudo      2026-11-01   h1      none named
    tar       -            h1      unknown

    unknown: the check for updates failed, or is incomplete
      on h3
    blocked: something on the host blocks a package
      sudo on h1
      remove the hold

    h3: =1, "2"

    2 security fixes (2 packages) are missing on h1.
    The check of h3 is incomplete, so unlisted fixes may be missing.
    No security fix is missing on h2.
    Some CVEs of tar are unknown, because no changelog or advisory was available.
    The blocked fixes need the remedies above.
    To install the fixes, run `sudo apt-get upgrade` on h1.
    "#);
    insta::assert_snapshot!(format_csv(&report), @r#"
    node,kind,package,old_version,new_version,advisories,advisory_count,severity,fix_date,missing_since,state,reason,until,message,installed_at,checked_at
    h1,node,,,,,,,,,Blocked,BlockedOnHost,,blocked: something on the host blocks a package,,2026-11-21T01:00:00Z
    h1,missing,sudo,1,2,,0,,,2026-11-01T01:00:00Z,Blocked,BlockedOnHost,,blocked: something on the host blocks a package (remove the hold),,2026-11-21T01:00:00Z
    h1,missing,tar,1,2,,,,,,Pending,HostManaged,,"available, but not installed",,2026-11-21T01:00:00Z
    h1,installed,ssh,1,2,CVE-2026-1 CVE-2026-2,,,,2026-11-01T01:00:00Z,,,,the update succeeded,2026-11-03T01:00:00Z,2026-11-21T01:00:00Z
    h2,node,,,,,,,,,UpToDate,,,up to date,,2026-11-21T01:00:00Z
    h3,node,,,,,,,,,Unknown,CheckFailed,,"unknown: the check for updates failed, or is incomplete",,
    h3,error,,,,,,,,,,,,"'=1, ""2""",,
    "#);
}

#[test]
fn a_single_host_has_one_row_for_each_source_package_with_the_worst_first() {
    let ids: Vec<_> = (1000..1016).map(|n| format!("CVE-2026-{n}")).collect();
    let many = json!({ "names": ids, "count": 300, "date": PUBLISHED });
    let rated = json!({ "names": ["CVE-2026-2000"], "count": 1, "severity": "critical", "date": INSTALLED });
    let listing = json!({ "available": [
        fix("libssl3", "openssl", &rated),
        fix("linux-image-amd64", "linux-signed-amd64", &many),
        fix("linux-libc-dev", "linux", &many),
        fix("openssl", "openssl", &json!({})),
    ] });

    insta::assert_snapshot!(format_report(&report(vec![checked("h1", &[], listing)])), @"
    PACKAGE   SEVERITY   FIX DATE     CVE
    openssl   critical   2026-11-03   CVE-2026-2000 +?
    linux     -          2026-11-01   CVE-2026-1015 CVE-2026-1014 CVE-2026-1013 CVE-2026-1012 +296

    2 security fixes (4 packages) are missing on h1.
    Some CVEs of openssl are unknown, because no changelog or advisory was available.
    To install the fixes, run `sudo apt-get upgrade` on h1.
    ");
}

#[test]
fn a_cluster_report_fits_100_columns_and_names_a_wait_once() {
    let ids: Vec<_> = (0..16).map(|n| format!("CVE-2026-1000{n}")).collect();
    let security = json!({ "names": ids, "count": 2000, "severity": "important" });
    let node = |index: usize| {
        let source = "golang-github-opencontainers-runc";
        let fixes = [fix("runc", source, &security), fix("tar", "tar", &security)];
        let listing = check(json!({ "available": fixes[..index.min(2)] }), &json!([])).listing;

        let now = CHECKED.parse().unwrap();
        let mut planned = FixReport::of_listing(&listing, now);
        for (_, status) in &mut planned.fixes {
            *status = PatchStatus::of(Reason::WindowClosed, Some(now));
        }
        NodeReport::new(host(&format!("worker-{index}.example"), &[]), planned)
    };

    let headline = "demo: 2 security fixes are missing on 39 nodes.";
    let text = format_report(&Report {
        headline: Some(headline.to_owned()),
        ..report((0..40).map(node).collect())
    });
    let (table, rest) = text.split_once("\n\n").unwrap();
    assert!(table.lines().all(|line| line.len() <= 100), "{text}");
    assert!(
        table.contains("39 of 40") && table.contains("CVE-"),
        "{text}"
    );
    assert_eq!(rest.matches("waiting").count(), 1, "{text}");
    assert_eq!(rest.matches("2 security fixes").count(), 1, "{text}");
    assert!(
        !rest.contains("2026-11-21") && rest.ends_with(headline),
        "{text}"
    );
}

#[test]
fn a_host_without_support_is_not_up_to_date() {
    let releases: HostReleases = parse(json!({
        "distribution": { "name": "Debian 11", "supportEnd": "2026-08-31T00:00:00Z" },
        "k3s": "v1.36.3+k3s1", "latestPatches": ["v1.36.5+k3s1"],
    }));
    let mut node = checked("h1", &[], json!({}));
    let distribution = releases.distribution.as_ref();
    node.gaps
        .add_support_end(distribution, CHECKED.parse().unwrap());
    let report = Report {
        headline: None,
        nodes: vec![node],
        notices: host_notices([("h1", &releases)].into_iter(), CHECKED.parse().unwrap()),
    };

    assert!(report.is_complete() && report.lacks_fixes());
    insta::assert_snapshot!(format_report(&report), @"
    This does not cover the newer k3s v1.36.5+k3s1 for 1 node.
    The fixes after 2026-08-31 are unknown on h1.
    Support for Debian 11 ended on 2026-08-31, so upgrade or replace h1 (see docs/guides/updates/release-upgrade.md).
    k3s v1.36.5+k3s1 is available for h1. Run `smartup upgrade --to v1.36.5+k3s1`.
    ");
}

#[test]
fn the_report_dates_an_old_index_and_names_the_updates_of_vendors() {
    let with = |coverage: Value| report(vec![checked("h1", &[], json!({ "coverage": coverage }))]);

    let old = with(json!({ "indexDate": "2024-11-01T00:00:00Z" }));
    assert!(!old.is_complete());
    insta::assert_snapshot!(format_report(&old), @"
    h1: the security repository has had no new index since 2024-11-01

    The fixes after 2024-11-01 are unknown on h1.
    ");

    let vendor = with(json!({ "indexDate": CHECKED, "vendorUpdates": ["containerd.io"] }));
    assert!(vendor.is_complete() && !vendor.lacks_fixes());
    insta::assert_snapshot!(format_report(&vendor), @"
    No security fix of the distribution is missing on h1.
    This does not cover 1 unclassified update of other vendors (containerd.io).
    ");
}

#[test]
fn a_cve_is_fixed_only_with_evidence() {
    use CveState::{Affected, Fixed, NotRunning, Unknown};
    const CVE: &str = "CVE-2026-1000";

    let answer = |node: &str, found: Result<PackageCheck>| {
        let mut run = update();
        run["changes"][0]["to"] = json!("ssl=2");
        run["rebooted"] = json!(true);
        let records = Vec::from_iter((node == "h1").then_some(run));
        CveAnswer::new(&CVE.parse().unwrap(), &host(node, &records), &found)
    };
    let looked_up = |mut builds: Value, listing: Value| {
        builds["target"] = CVE.into();
        check(listing, &json!([builds]))
    };
    let (has, lacks) = (
        json!({ "installed": ["ssl=2"] }),
        json!({ "missing": ["ssl=2"], "error": "e" }),
    );
    let old = json!({ "update": { "name": "ssl=2", "since": CHECKED }, "cause": "NotRunning", "message": "m" });

    for (builds, listing, state) in [
        (has.clone(), json!({}), Fixed),
        (has.clone(), json!({ "blocked": [old] }), NotRunning),
        (has.clone(), json!({ "unreachable": ["e"] }), Unknown),
        (
            json!({ "installed": ["ssl=2"], "error": "e" }),
            json!({}),
            Unknown,
        ),
        (json!({}), json!({}), Unknown),
        (lacks.clone(), json!({}), Affected),
    ] {
        let found = answer("h1", Ok(looked_up(builds, listing)));
        assert_eq!(found.state, state, "{found:?}");
    }

    let before_reboot = PackageCheck {
        needs_reboot: true,
        ..looked_up(has.clone(), json!({}))
    };
    assert_eq!(answer("h1", Ok(before_reboot)).state, NotRunning);

    let with_operator = PackageCheck {
        install_command: None,
        ..looked_up(lacks, json!({}))
    };
    let answers = [
        answer("h1", Ok(looked_up(has.clone(), json!({})))),
        answer("h2", Ok(looked_up(has, json!({})))),
        answer("h3", Err(Error::failed("the node is not ready"))),
        answer("h4", Ok(with_operator)),
    ];
    insta::assert_snapshot!(format_cve_answers(&answers), @"
    CVE-2026-1000 on h4: affected: the fix is in ssl=2
    CVE-2026-1000 on h3: unknown: the node is not ready
    CVE-2026-1000 on h1, h2: fixed: the host has ssl=2
      h1: installed Tue 2026-11-03 01:00 UTC, running since Tue 2026-11-03 01:00 UTC
      h2: the history lacks the installation
    To install the fixes now, run `smartup updates run --all --cve CVE-2026-1000`.
    ");
}

#[test]
fn a_blocked_cve_gets_its_remedy_instead_of_a_command() {
    let answer = |listing: Value| {
        let cves = json!([{ "target": "CVE-2026-1000", "missing": ["ssl=2"] }]);
        let found = Ok(check(listing, &cves));
        format_cve_answers(&[CveAnswer::new(
            &"CVE-2026-1000".parse().unwrap(),
            &host("h1", &[]),
            &found,
        )])
    };
    let update = fix("ssl", "ssl", &json!({}));

    assert!(answer(json!({ "available": [update] })).contains("sudo apt-get upgrade"));
    let blocked = json!({ "update": update, "cause": "Excluded", "message": "remove the entry" });
    assert_eq!(
        answer(json!({ "blocked": [blocked] })),
        "CVE-2026-1000 on h1: affected: the fix is in ssl=2 (remove the entry)"
    );
}

#[test]
fn the_host_completes_the_entry_of_the_api() {
    let mut recent = update();
    recent["changes"] = json!([]);
    recent["changesOmitted"] = json!(true);
    recent["failure"] = json!({ "reason": "InstallFailed", "message": "no", "at": INSTALLED });
    let api = parse(json!({ "h1": [recent], "h2": [recent] }));

    let nodes = merge(vec![host("h1", &[update()])], api);
    let runs: Vec<_> = (nodes.iter().flat_map(|node| &node.records))
        .map(|record| record.run().unwrap())
        .map(|r| (r.changes.len(), r.changes_omitted, r.failure.is_some()))
        .collect();
    assert_eq!(runs, [(3, false, true), (0, true, true)]);
}

#[test]
fn an_unreachable_host_could_be_the_selected_node() {
    let names = |name: &str| {
        let unreachable = NodeRecords {
            node: "192.0.2.2".into(),
            errors: vec!["timed out".into()],
            ..NodeRecords::default()
        };
        let nodes = select(vec![host("h1", &[]), unreachable], &[name.into()]).unwrap();
        nodes.into_iter().map(|n| n.node).collect::<Vec<_>>()
    };
    assert_eq!(names("h1"), ["h1"]);
    assert_eq!(names("h2"), ["192.0.2.2"]);
    assert!(select(vec![host("h1", &[])], &["h2".into()]).is_err());
}

#[test]
fn a_host_of_the_config_selects_its_node() {
    let config = "vip: 10.0.0.10\nhosts: [{host: node1, role: server}]";
    let cluster = config::ClusterSpec::parse(config, |_| None).unwrap();
    let aliased = NodeRecords {
        host: cluster.hosts.first().cloned(),
        ..host("h1", &[])
    };

    let nodes = select(vec![aliased, host("h2", &[])], &["node1".into()]).unwrap();
    assert!(nodes.iter().map(|n| n.node.as_str()).eq(["h1"]));
}

#[test]
fn the_running_kernel_and_running_services_come_first() {
    let running =
        json!({ "names": ["CVE-2026-10000", "CVE-2026-9999"], "count": 2, "inUse": true });
    let listing = json!({ "available": [
        fix("git", "git", &json!({ "count": 0, "severity": "critical" })),
        fix("libc6", "glibc", &running),
        fix("linux-image-amd64", "linux", &running),
    ]});

    let text = format_report(&report(vec![checked("h1", &[], listing)]));
    insta::assert_snapshot!(text.split("\n\n").next().unwrap(), @r"
    PACKAGE   IN USE   SEVERITY   CVE
    linux     yes      -          CVE-2026-10000 CVE-2026-9999
    glibc     yes      -          CVE-2026-10000 CVE-2026-9999
    git       -        critical   none named
    ");
}
