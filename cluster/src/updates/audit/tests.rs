use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use system::Error;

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

#[test]
fn the_report_distinguishes_missing_installed_and_unknown() {
    let listing = json!({
        "checkedAt": CHECKED,
        "available": [{ "name": "tar=2", "installed": "tar=1", "since": CHECKED, "security": {} }],
        "blocked": [{
            "update": { "name": "sudo=2", "installed": "sudo=1", "since": PUBLISHED, "security": {} },
            "cause": "Held", "message": "remove the hold",
        }],
    });
    let empty = json!({ "checkedAt": CHECKED, "available": [] });
    let nodes = [
        NodeReport::of_check(host("h1", &[update()]), Ok(parse(listing))),
        NodeReport::of_check(host("h2", &[]), Ok(parse(empty))),
        NodeReport::of_check(host("h3", &[]), Err(Error::failed("=1, \"2\""))),
    ];

    let verdicts = nodes.each_ref().map(|n| (n.is_complete(), n.lacks_fixes()));
    assert_eq!(verdicts, [(true, true), (true, false), (false, false)]);
    insta::assert_snapshot!(format_report(&nodes), @r#"
    NODE   MISSING FIXES   CHECKED                    STATUS
    h1     2               Sat 2026-11-21 01:00 UTC   1 of 2 fixes blocked: the package manager holds or locks the package
    h2     0               Sat 2026-11-21 01:00 UTC   up to date
    h3     unknown         unknown                    unknown: the check for updates failed

    h3: =1, "2"

    Missing security fixes:
    NODE   PACKAGE   FROM   TO   MISSING SINCE              STATUS
    h1     sudo      1      2    Sun 2026-11-01 01:00 UTC   blocked: the package manager holds or locks the package (remove the hold)
    h1     tar       1      2    unknown                    waiting: the update is available, but is not installed

    Installed security fixes:
    NODE   PACKAGE   FROM   TO   MISSING SINCE              INSTALLED
    h1     ssh       1      2    Sun 2026-11-01 01:00 UTC   Tue 2026-11-03 01:00 UTC (the update succeeded)

    The repositories list no CVE for some fixes. With the operator, `smartup updates run --all --cve ID` looks up a CVE and installs its fix.
    "#);
    insta::assert_snapshot!(format_csv(&nodes), @r#"
    node,kind,package,old_version,new_version,advisories,missing_since,state,reason,until,message,installed_at,checked_at
    h1,node,,,,,,Blocked,PackageHeld,,blocked: the package manager holds or locks the package,,2026-11-21T01:00:00Z
    h1,missing,sudo,1,2,,2026-11-01T01:00:00Z,Blocked,PackageHeld,,blocked: the package manager holds or locks the package (remove the hold),,2026-11-21T01:00:00Z
    h1,missing,tar,1,2,,,Pending,NotInstalled,,"waiting: the update is available, but is not installed",,2026-11-21T01:00:00Z
    h1,installed,ssh,1,2,CVE-2026-1 CVE-2026-2,2026-11-01T01:00:00Z,,,,the update succeeded,2026-11-03T01:00:00Z,2026-11-21T01:00:00Z
    h2,node,,,,,,UpToDate,,,up to date,,2026-11-21T01:00:00Z
    h3,node,,,,,,Unknown,CheckFailed,,unknown: the check for updates failed,,
    h3,error,,,,,,,,,"'=1, ""2""",,
    "#);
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
