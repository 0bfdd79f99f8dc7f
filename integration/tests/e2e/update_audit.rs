//! Tests `smartup updates report` and `history` on a host without a cluster, locally and over SSH.

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec};
use serde_json::{Value, json};

use crate::common::repository::packages;
use crate::common::{Control, smartup, smartup_ok, yaml};

const PACKAGES: &str = "\
lab-good|1||
lab-good|2|fixes=CVE-2026-0001|
lab-held|1||
lab-held|2|fixes=CVE-2026-0002|[ ! -e /srv/fail ]
";
const LOCAL: &str = "--local";
const SSH: &str = "--file=/root/cluster.yaml";
const NAMED: &str = "--host=root@h1";

/// Runs `smartup updates`, checks the exit code, and returns the JSON output.
fn updates(host: &Host, args: &[&str], code: i32) -> Result<Value> {
    let outcome = smartup(host, &[&["updates"], args, &["-o", "json"]].concat())?;
    ensure!(outcome.code == code, "{args:?}: {outcome:?}");
    Ok(serde_json::from_str(&outcome.stdout)?)
}

/// Returns the given fields of each item of a list, in sorted order.
fn fields(list: &Value, pointers: &[&str]) -> Value {
    let row = |item: &Value| pointers.iter().map(|p| json!(item.pointer(p))).collect();
    let mut rows: Vec<Value> = list.as_array().into_iter().flatten().map(row).collect();
    rows.sort_by_key(Value::to_string);
    rows.into()
}

/// Runs the tasks with which the update agent installs a build, and then deletes the state of the
/// update agent like `smartup disable`.
fn install(host: &Host, transaction: &str, build: &str) -> Result<()> {
    for action in [
        json!({ "kind": "download", "packages": [build] }),
        json!({ "kind": "install", "items": { "packages": [build] } }),
    ] {
        let task = json!({
            "at": host.sh("date -u +%FT%T.%NZ")?.trim(),
            "boot": host.read("/proc/sys/kernel/random/boot_id")?.trim(),
            "uptime": "PT1S", "transaction": transaction, "action": action,
        });
        host.sh("mkdir -p /var/lib/smartup/updates")?;
        let path = "/var/lib/smartup/updates/update-task.json";
        host.write(path, 0o600, task.to_string())?;
        host.sh("systemd-run --wait --pipe smartup operator run-task update")?;
    }
    host.sh("rm -r /var/lib/smartup/updates").map(drop)
}

#[test]
fn reports_fixes_and_history_without_a_cluster() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1).without_k3s())?;
    let control = Control::on(&lab, "h1", &yaml("", &["h1, role: server"]))?;
    let host = control.host;
    packages(host, "apt", PACKAGES)?;
    host.sh("apt-mark hold lab-held")?;

    let database = host.read("/var/lib/dpkg/status")?;
    for target in [LOCAL, SSH, NAMED] {
        let report = updates(host, &["report", target, "--exit-code"], 3)?;
        let pointers = ["/from", "/to", "/reason", "/advisories/0"];
        let missing = fields(&report["nodes"][0]["missing"], &pointers);
        let expected = json!([
            [
                "lab-good=1-1",
                "lab-good=2-1",
                "HostManaged",
                "CVE-2026-0001"
            ],
            [
                "lab-held=1-1",
                "lab-held=2-1",
                "BlockedOnHost",
                "CVE-2026-0002"
            ],
        ]);
        ensure!(missing == expected, "{report:#}");

        let cves = "--cve=CVE-2026-0001,CVE-2026-9999";
        let answers = updates(host, &["report", target, cves], 1)?;
        let expected = json!([["Affected"], ["Unknown"]]);
        ensure!(fields(&answers, &["/state"]) == expected, "{answers:#}");
    }
    let csv = smartup_ok(host, &["updates", "report", LOCAL, "-o", "csv"])?;
    ensure!(csv.contains("\nh1,missing,lab-good,1-1,2-1,"), "{csv}");
    ensure!(host.read("/var/lib/dpkg/status")? == database);
    host.sh("! ls /var/lib/smartup/bin/smartup-*")?;

    host.sh("apt-mark unhold lab-held && touch /srv/fail")?;
    install(host, "000000000000000a", "lab-good=2-1")?;
    install(host, "000000000000000b", "lab-held=2-1")?;
    for target in [LOCAL, SSH] {
        let history = updates(host, &["history", target], 0)?;
        let change = ["/changes/0/from", "/changes/0/to", "/changes/0/outcome"];
        let expected = json!([
            ["lab-good=1-1", "lab-good=2-1", "Installed"],
            ["lab-held=1-1", "lab-held=2-1", "NotInstalled"],
        ]);
        ensure!(fields(&history, &change) == expected, "{history:#}");

        let outcome = smartup(host, &["updates", "history", target])?;
        let has_notice = outcome
            .stderr
            .contains("this history covers only this host");
        ensure!(has_notice == (target == LOCAL), "{outcome:?}");
    }

    host.sh("rm /srv/fail && dpkg --configure -a")?;
    // `dpkg --audit` lists a package without checksums, although the package is fully installed.
    host.sh("rm /var/lib/dpkg/info/lab-good.md5sums && dpkg --audit | grep lab-good")?;
    let report = updates(host, &["report", LOCAL, "--exit-code"], 0)?;
    ensure!(report["nodes"][0]["missingCount"] == 0, "{report:#}");

    // Minimal images exclude the installed changelogs.
    host.sh("rm -rf /usr/share/doc/lab-good")?;
    let answers = updates(host, &["report", NAMED, "--cve=CVE-2026-0001"], 0)?;
    ensure!(answers[0]["state"] == "Fixed", "{answers:#}");

    // Neither an unreachable host nor a failed check counts as zero missing fixes.
    let hosts = ["h1, role: server", "127.0.0.2, role: agent, ssh: {port: 1}"];
    control.write_config(&yaml("", &hosts))?;
    host.sh("systemctl stop repository")?;
    for target in [SSH, "--host=root@h1,127.0.0.2:1"] {
        let report = updates(host, &["report", target, "--exit-code"], 1)?;
        let nodes = fields(&report["nodes"], &["/state", "/missingCount"]);
        let unknown = json!(["Unknown", null]);
        ensure!(nodes == json!([unknown, unknown]), "{report:#}");
    }
    updates(host, &["history", SSH], 1).map(drop)
}
