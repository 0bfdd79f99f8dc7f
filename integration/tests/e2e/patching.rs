//! Follows security fixes from their release to the audit report, as an administrator would.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Outcome, until};
use jiff::{SignedDuration, Timestamp, ToSpan as _};
use serde_json::{Value, json};

use crate::common::updating::{Admin, text, version};
use crate::common::{Control, FILE, WAIT_TIMEOUT, smartup, wait_for_healthy_cluster, yaml};

const CVE: &str = "CVE-2026-10001";

/// An ordinary update supersedes the fix of `login-server`. The administrator holds `held`, and
/// keeps `driver` out of unattended-upgrades. Only the changelog of `urgent` names the CVE.
const RELEASES: &str = r#"
for name in driver held library login-server urgent weekly; do package installed $name 1; done
for name in driver held login-server; do package security $name 2; done
package main login-server 3
package main weekly 2
package main weekly 3
package main library 2
CHANGE='Fix CVE-2026-10001.' package security urgent 2 'Depends: library (>= 2)'
publish
apt-mark hold held
echo 'APT::Periodic::Unattended-Upgrade "1"; Unattended-Upgrade::Package-Blacklist { "driver"; };' > /etc/apt/apt.conf.d/99policy
"#;

#[test]
fn reports_and_installs_missing_fixes() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let hosts @ [server, agent] = [lab.host("h1")?, lab.host("h2")?];
    let config = yaml("", &["h1, role: server", "h2, role: agent"]);
    let control = Control::on(&lab, "h3", &config)?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[server], &[agent])?;

    let look = smartup(server, &["updates", "plan", "--local", "-o", "json"])?;
    let plan: Value = serde_json::from_str(&look.stdout).context(look.stderr)?;
    ensure!(plan["drains"][1]["node"] == "h2", "{plan:#}");

    let admin = Admin::enable(control)?;
    let run_all = || {
        check_calendar(&admin)?;
        check_missing_fixes(&admin, hosts)?;
        check_urgent_fix(&admin, hosts)?;
        check_superseded_update(&admin, hosts)?;
        check_failed_check(&admin, agent)?;
        check_failing_webhook(&admin)?;
        check_history_after_disable(&admin)
    };
    run_all().with_context(|| admin.state())?;
    lab.down()
}

/// Runs `smartup updates`, which may fail.
fn updates(admin: &Admin<'_>, args: &[&str]) -> Result<Outcome> {
    let args = [&["updates"], args, &["-f", FILE]].concat();
    smartup(admin.control.host, &args)
}

fn report_of(admin: &Admin<'_>, host: &Host) -> Result<Value> {
    let outcome = updates(admin, &["report", host.name(), "-o", "json"])?;
    let report: Value = serde_json::from_str(&outcome.stdout).context(outcome.stderr)?;
    Ok(report["nodes"][0].clone())
}

/// Returns the entry of `list` that replaces version 1 of `package`, or null.
fn entry<'a>(list: &'a Value, package: &str) -> &'a Value {
    list.as_array()
        .into_iter()
        .flatten()
        .find(|entry| entry["from"] == format!("{package}=1"))
        .unwrap_or(&Value::Null)
}

fn expect_version(host: &Host, package: &str, expected: u8) -> Result<()> {
    let (node, found) = (host.name(), version(host, package)?);
    let expected = format!("{expected} installed");
    ensure!(found == expected, "{node} has {package} {found}");
    Ok(())
}

/// Leaves both nodes in the stable stage with the default delays and a closed monthly window.
fn check_calendar(admin: &Admin<'_>) -> Result<()> {
    let hour = (Timestamp::now() + 6.hours()).strftime("%-H");
    let schedule = format!("0 {hour} * * SUN#2");
    admin.spec(&json!({ "maintenanceWindows": [{ "schedule": schedule, "duration": "1h" }] }))?;

    admin.set_stage("h1 h2", "stable")?;
    admin.spec(&json!({ "stageDelays": null }))?;
    admin.updates(&["suspend", "--until", "3d"])?;
    until("the suspension shows its end", WAIT_TIMEOUT, || {
        let manager = admin.get("updatemanager default")?;
        let status = &manager["status"]["nodes"][0]["rpmPackages"];
        let is_shown = status["reason"] == "ManuallySuspended" && status["until"].is_string();
        ensure!(is_shown, "{status:#}");
        Ok(Some(()))
    })?;
    admin.updates(&["resume"]).map(drop)
}

fn check_missing_fixes(admin: &Admin<'_>, hosts: [&Host; 2]) -> Result<()> {
    for host in hosts {
        host.sh(&[include_str!("../common/apt-suites.sh"), RELEASES].concat())?;
    }
    admin.updates(&["check"])?;

    for host in hosts {
        until("the report explains each fix", WAIT_TIMEOUT, || {
            let report = report_of(admin, host)?;
            for (package, reason) in [
                ("driver", "BlockedOnHost"),
                ("held", "BlockedOnHost"),
                ("login-server", "WaitingForStageDelay"),
                ("urgent", "WaitingForStageDelay"),
            ] {
                let fix = entry(&report["missing"], package);
                ensure!(fix["reason"] == reason, "{package}: {report:#}");
            }

            for (package, cause) in [("driver", "Package-Blacklist"), ("held", "apt-mark unhold")] {
                let message = text(&entry(&report["missing"], package)["message"]);
                ensure!(message.contains(cause), "{package}: {report:#}");
            }

            let superseded = entry(&report["missing"], "login-server");
            let due: Timestamp = text(&superseded["until"]).parse()?;
            ensure!(due < Timestamp::now() + 25.hours(), "{superseded:#}");
            Ok(Some(()))
        })?;
    }

    ensure!(updates(admin, &["report", "--exit-code"])?.code == 3);
    let plan = admin.updates(&["plan"])?;
    ensure!(plan.contains("unattended-upgrades"), "{plan}");
    Ok(())
}

fn check_urgent_fix(admin: &Admin<'_>, hosts @ [server, agent]: [&Host; 2]) -> Result<()> {
    let report = report_of(admin, agent)?;
    let named = &entry(&report["missing"], "urgent")["advisories"];
    ensure!(*named == json!([CVE]), "{report:#}");

    let lookup = updates(admin, &["report", "--exit-code", "--cve", CVE])?;
    ensure!(lookup.code == 3, "{lookup:?}");
    expect_version(agent, "urgent", 1)?;

    let unconfirmed = updates(admin, &["run", "--all", "--cve", CVE])?;
    ensure!(unconfirmed.code == 2, "{unconfirmed:?}");

    for (flag, target, result) in [
        ("--cve", "CVE-2026-1000", "unknown"),
        ("--package", "held", "failed"),
    ] {
        let outcome = updates(admin, &["run", "--yes", "--all", flag, target])?;
        let is_reported = outcome.stdout.contains(&format!("h2: {target}: {result}"));
        ensure!(outcome.code == 1 && is_reported, "{}", outcome.stderr);
    }

    admin.updates(&["run", "--yes", "--all", "--cve", CVE])?;
    for host in hosts {
        for (package, expected) in [("urgent", 2), ("library", 2), ("login-server", 1)] {
            expect_version(host, package, expected)?;
        }
        let report = report_of(admin, host)?;
        let fix = entry(&report["installed"], "urgent");
        ensure!(fix["installedAt"].is_string(), "{report:#}");
    }

    let (canary, second) = (admin.last_run(agent)?, admin.last_run(server)?);
    let is_ordered = text(&canary["finishedAt"]) <= text(&second["startedAt"]);
    ensure!(is_ordered, "the agent node goes first: {canary} {second}");
    Ok(())
}

/// Checks that a node installs the version whose delay has passed, although a newer one exists.
fn check_superseded_update(admin: &Admin<'_>, hosts @ [_, agent]: [&Host; 2]) -> Result<()> {
    const FIRST_SEEN: &str = "/var/lib/smartup/updates/first-seen.json";
    let published = Timestamp::now() - SignedDuration::from_hours(43 * 24);
    for host in hosts {
        let mut seen: Value = serde_json::from_str(&host.run(["cat", FIRST_SEEN])?)?;
        seen["weekly=2"]["first"] = published.to_string().into();
        host.write(FIRST_SEEN, 0o600, seen.to_string())?;
    }
    admin.updates(&["check"])?;

    let before = admin.last_run(agent)?;
    admin.updates(&["run", "--yes", agent.name()])?;
    admin.wait_for_update(agent, &before)?;
    expect_version(agent, "weekly", 2)
}

fn check_failed_check(admin: &Admin<'_>, host: &Host) -> Result<()> {
    host.sh("mv /srv/suites /srv/gone")?;
    admin.updates(&["check"])?;
    until("the number of fixes is unknown", WAIT_TIMEOUT, || {
        let report = report_of(admin, host)?;
        let is_unknown = report["state"] == "Unknown" && report["missingCount"].is_null();
        ensure!(is_unknown, "{report:#}");
        Ok(Some(()))
    })
}

fn check_history_after_disable(admin: &Admin<'_>) -> Result<()> {
    admin.control.run("disable", &["--yes"])?.checked()?;
    let history = admin.updates(&["history", "h1", "-o", "json"])?;
    let history: Value = serde_json::from_str(&history)?;
    let change = entry(&history[0]["changes"], "urgent");
    let is_recorded = change["to"] == "urgent=2" && change["outcome"] == "Installed";
    ensure!(is_recorded, "{history:#}");
    Ok(())
}

/// Checks that the status and the test command report a missing Secret.
fn check_failing_webhook(admin: &Admin<'_>) -> Result<()> {
    admin.spec(&json!({ "notify": {} }))?;
    until("the status names the Secret", WAIT_TIMEOUT, || {
        let shown = admin.updates(&["status"])?;
        Ok(shown.contains("smartup-notify").then_some(()))
    })?;

    let outcome = updates(admin, &["test-notification"])?;
    let is_reported = outcome.stderr.contains("smartup-notify");
    ensure!(outcome.code == 1 && is_reported, "{outcome:?}");
    Ok(())
}
