//! Publishes a package that misconfigures its host, and checks that only one node installs it
//! and that this node rolls back.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::clock::now;
use integration::{Host, invariant, until};
use serde_json::{Value, json};

use super::WAIT_TIMEOUT;
use super::timeline::{BAD_UPDATE, ensure_same_order, phase_of};
use super::updating::{Admin, install_release, is_ready, text, version};

/// The time for which no update may start after the failed node has released its slot. The
/// controller normally starts the next node within seconds.
const QUIET_PERIOD: Duration = Duration::from_secs(10);

/// A command that reverts [`drop_packets`].
pub const ALLOW_PACKETS: &str = "nft delete table inet bad_update";
/// An nftables expression that matches the pod traffic between nodes.
pub const VXLAN: &str = "udp dport 8472";

/// Returns a command that drops the packets from pods and other hosts that match an nftables
/// expression. The rule applies before Service addresses are translated.
pub fn drop_packets(expression: &str) -> String {
    format!(
        "nft \"add table inet bad_update; \
         add chain inet bad_update early {{ type filter hook prerouting priority raw; }}; \
         add rule inet bad_update early {expression} drop\""
    )
}

/// A package version that breaks a node, although the node stays Ready.
pub struct BadUpdate {
    /// A package from `fixtures/apt-repository.sh`. The name decides whether the node is drained.
    pub package: &'static str,
    pub postinst: String,
    /// A script that reverts the effect of `postinst`. The previous version runs the script.
    pub repair: String,
    /// The expected reason of the failure.
    pub reason: &'static str,
    /// The text with which the status must name the cause, such as the name of a check.
    pub cause: &'static str,
}

impl BadUpdate {
    /// Describes an update without a drain after which `check` must fail.
    pub fn failing(check: &'static str, postinst: &str, repair: &str) -> Self {
        Self {
            package: "other",
            postinst: postinst.to_owned(),
            repair: repair.to_owned(),
            reason: "HealthCheckFailed",
            cause: check,
        }
    }

    /// Installs version `number - 1`, and publishes the update as version `number`. Checks that the
    /// rollout stops at one node, which rolls back through the phases of [`BAD_UPDATE`]. Returns
    /// the node and the failure.
    pub fn run(&self, admin: &Admin<'_>, nodes: &[&Host], number: u32) -> Result<String> {
        let build = format!("{}={number}", self.package);
        let only_host = || self.only_host_with(nodes, number);
        let repair = &self.repair;
        for host in nodes {
            install_release(host, self.package, number - 1, &format!("{repair}; true"))?;
        }

        let postinst = format!("touch {}\n{}", self.marker(number), self.postinst);
        admin.spec(&json!({ "timeouts": { "verify": "1m", "workloads": "1m" } }))?;
        admin.publish(nodes, self.package, number, &postinst)?;

        let host = until("a node installs the update", WAIT_TIMEOUT, only_host)?;
        let mut phases = Vec::new();
        let mut observe = || -> Result<Value> {
            only_host()?;
            let update = admin.update_of(host)?;
            phases.extend(phase_of(&update).map(str::to_owned));
            Ok(update)
        };

        let failure = until("the update fails", WAIT_TIMEOUT * 2, || {
            failure_of(&observe()?)
        })?;
        let message = text(&failure["message"]);
        ensure!(
            failure["reason"] == self.reason && message.contains(self.cause),
            "expected {} with {}: {failure:#}",
            self.reason,
            self.cause
        );
        let node = admin.get(&format!("node {}", host.name()))?;
        ensure!(is_ready(&node), "the node must stay Ready: {node:#}");

        wait_until_quiet(admin, || observe().map(drop))?;
        phases.dedup();
        ensure_same_order(BAD_UPDATE, &phases)?;

        let run = admin.last_run(host)?;
        ensure!(run["failure"]["reason"] == self.reason, "{run:#}");
        ensure!(
            version(host, self.package)? == format!("{} installed", number - 1),
            "{run:#}"
        );

        let bans = admin.withheld("banned")?;
        ensure!(bans.contains(&build), "{bans:?}");

        host.run(["rm", &self.marker(number)])?;
        admin.end_backoff(host)?;
        admin.spec(&json!({ "timeouts": null }))?;
        Ok(format!(
            "{build} was rolled back on {}: {message}",
            host.name()
        ))
    }

    /// Returns the file that shows, even after a rollback, that a host has installed the update.
    fn marker(&self, number: u32) -> String {
        format!("/root/installed-{}-{number}", self.package)
    }

    /// Returns the host that has installed the update. A second host is a violation.
    fn only_host_with<'h>(&self, nodes: &[&'h Host], number: u32) -> Result<Option<&'h Host>> {
        let mut hosts = Vec::new();
        for host in nodes {
            if host.exec(["test", "-e", &self.marker(number)])?.ok() {
                hosts.push(*host);
            }
        }

        let names: Vec<_> = hosts.iter().map(|host| host.name()).collect();
        invariant!(hosts.len() <= 1, "the bad update reached {names:?}");
        Ok(hosts.pop())
    }
}

/// Returns the failure of the current or last update in a `NodeUpdate`. A success is a violation.
fn failure_of(update: &Value) -> Result<Option<Value>> {
    let mut run = &update["spec"]["transaction"];
    if run.is_null() {
        run = &update["status"]["history"][0];
        invariant!(!run["failure"].is_null(), "the update succeeded: {run:#}");
    }
    Ok(Some(run["failure"].clone()).filter(|failure| !failure.is_null()))
}

/// Waits until no node has had a transaction for [`QUIET_PERIOD`], and calls `check` meanwhile.
fn wait_until_quiet(admin: &Admin<'_>, mut check: impl FnMut() -> Result<()>) -> Result<()> {
    let mut busy_at = now();
    until("all nodes stay idle", WAIT_TIMEOUT * 2, || {
        let updates = admin.items("nodeupdates")?;
        if updates.iter().any(|u| !u["spec"]["transaction"].is_null()) {
            busy_at = now();
        }

        check()?;
        Ok((now() >= busy_at + QUIET_PERIOD).then_some(()))
    })?;
    admin.wait_until_unlocked()
}
