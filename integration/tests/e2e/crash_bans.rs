//! A package that crashes its host is banned until an administrator removes the ban.

use anyhow::{Context as _, Result, bail, ensure};
use integration::Host;
use serde_json::{Value, json};

use crate::common::updating::{Admin, release, repository, text, version};
use crate::common::{Control, SMALL_CLUSTER, small_cluster, yaml};

#[test]
fn a_package_that_crashes_its_host_is_banned_until_the_ban_is_removed() -> Result<()> {
    let lab = small_cluster()?;
    let agent = lab.host("h2")?;
    repository(agent)?;
    let admin = Admin::enable(Control::on(&lab, "h3", &yaml("", &SMALL_CLUSTER))?)?;
    banned(&admin, agent).with_context(|| admin.state())?;
    other_updates_continue(&admin, agent).with_context(|| admin.state())?;
    installed_after_unban(&admin, agent).with_context(|| admin.state())?;
    lab.down()
}

fn listed_bans(admin: &Admin<'_>) -> Result<Value> {
    let json = admin.updates(&["bans", "-o", "json"])?;
    Ok(serde_json::from_str(&json)?)
}

/// Publishes a package whose script reboots the host, and checks that the package is banned and the
/// node is uncordoned.
fn banned(admin: &Admin<'_>, host: &Host) -> Result<()> {
    let before = admin.last_run(host)?;
    // systemd 257 refuses `systemctl reboot` while apt holds its inhibitor lock.
    let script = "[ -e /root/risky-may ] || { echo >> /root/crashed; systemctl --no-block start reboot.target; sleep infinity; }";
    release(host, "risky", 2, script)?;
    admin.updates(&["check"])?;
    let run = admin.wait_for_update(host, &before)?;
    ensure!(run["failure"]["reason"] == "Crashed", "{run:#}");

    // The ban records its author, node, time and reason.
    let manager = admin.get("updatemanager default")?;
    ensure!(
        manager["spec"]["bannedPackages"] == json!(["risky=2"]),
        "{manager:#}"
    );
    let notes: Value = serde_json::from_str(text(
        &manager["metadata"]["annotations"]["maintenance.virtuozzo.io/bans"],
    ))?;
    let note = &notes["risky=2"];
    let at: jiff::Timestamp = text(&note["at"]).parse()?;
    ensure!(
        note["by"] == "smartup"
            && note["node"] == host.name()
            && text(&note["reason"]).contains("rebooted"),
        "{note:#}"
    );
    ensure!(
        text(&run["startedAt"]).parse::<jiff::Timestamp>()? <= at,
        "{note:#} {run:#}"
    );
    let events = admin.items("events --field-selector reason=ItemsBanned")?;
    let [event] = &events[..] else {
        bail!("expected one event: {events:#?}")
    };
    let message = text(&event["message"]);
    ensure!(
        message.contains(host.name()) && message.contains("risky=2"),
        "{event:#}"
    );
    let listed = listed_bans(admin)?;
    ensure!(
        listed[0]["item"] == "risky=2"
            && listed[0]["node"] == host.name()
            && listed[0]["reason"] == note["reason"],
        "{listed:#}"
    );

    // The repair attempt rebooted the host exactly once more.
    ensure!(
        host.read("/root/crashed")?.lines().count() == 2,
        "{}",
        host.read("/root/crashed")?
    );
    ensure!(
        admin.locks()?.is_empty()
            && admin.get(&format!("node {}", host.name()))?["spec"]["unschedulable"] != true
    );
    ensure!(
        version(host, "risky")? == "2 half-configured",
        "{}",
        version(host, "risky")?
    );
    Ok(())
}

/// Repairs the package, and checks that the next update skips only the banned package.
fn other_updates_continue(admin: &Admin<'_>, host: &Host) -> Result<()> {
    host.run(["dpkg", "-i", "/root/risky_1.deb"])?;
    // This window never opens during the test, so only requested updates start.
    admin.spec(
        &json!({ "maintenanceWindows": [{ "schedule": "0 3 29 2 *", "duration": "0h01m" }] }),
    )?;
    release(host, "other", 2, "echo >> /root/other-began")?;
    admin.updates(&["check"])?;
    admin.wait_for_available(host, &["other=2", "risky=2"])?;
    let before = admin.last_run(host)?;
    admin.updates(&["run", host.name()])?;
    let run = admin.wait_for_update(host, &before)?;
    ensure!(run["failure"].is_null() && run["packages"] == 1, "{run:#}");
    ensure!(
        host.read("/root/other-began")?.lines().count() == 1,
        "the package script must run exactly once"
    );
    ensure!(version(host, "other")? == "2 installed" && version(host, "risky")? == "1 installed");
    admin.wait_until_idle()
}

/// Removes the ban, and checks that the package is then installed.
fn installed_after_unban(admin: &Admin<'_>, host: &Host) -> Result<()> {
    admin.wait_for_available(host, &["risky=2"])?;
    host.write("/root/risky-may", 0o600, "")?;
    let before = admin.last_run(host)?;
    admin.updates(&["unban", "risky=2"])?;
    admin.updates(&["run", host.name()])?;
    let run = admin.wait_for_update(host, &before)?;
    ensure!(run["failure"].is_null() && run["packages"] == 1, "{run:#}");
    ensure!(
        version(host, "risky")? == "2 installed",
        "{}",
        version(host, "risky")?
    );
    ensure!(host.read("/root/crashed")?.lines().count() == 2);
    ensure!(listed_bans(admin)? == json!([]));
    admin.wait_until_idle()
}
