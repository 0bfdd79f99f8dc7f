//! Kernel updates of a cluster node. No scenario helps the node after its update has started.

use anyhow::{Result, ensure};
use integration::clock::now;
use integration::{Vm, until};
use serde_json::json;

use crate::common::agent_driver::stop_controller;
use crate::common::updating::version;
use crate::node::{METAPACKAGE, Node, POLL_INTERVAL, TIMEOUT};

pub fn bad_initramfs_is_banned(node: &Node<'_>) -> Result<()> {
    let bad = node.publish("bad-initramfs")?;
    expect_fallback(node, &bad)?;

    ensure!(
        node.vm
            .console()?
            .contains("lab: the initramfs reports an error")
    );
    Ok(())
}

pub fn kernel_without_network_is_banned(node: &Node<'_>) -> Result<()> {
    let bad = node.publish("no-network")?;

    // The trial lasts for twice `verify`.
    node.admin
        .spec(&json!({ "timeouts": { "reboot": "3m", "verify": "150s" } }))?;
    expect_fallback(node, &bad)?;

    let trial_boot = node
        .vm
        .sh("journalctl --boot -1 --dmesg --grep 'Linux version'")?;
    ensure!(
        trial_boot.contains(&node.new),
        "the trial did not reach userspace: {trial_boot}"
    );
    Ok(())
}

pub fn kernel_that_fails_a_check_is_banned(node: &Node<'_>) -> Result<()> {
    let version = node.publish("good")?;
    node.vm.sh(&format!(
        "echo '#!/bin/sh\n[ $(uname -r) = {} ]' | install -D /dev/stdin /etc/smartup/commands/old-kernel",
        node.old
    ))?;
    let host = json!({ "healthCheckCommand": "old-kernel" });
    node.admin
        .spec(&json!({ "host": host, "timeouts": { "verify": "2m" } }))?;

    let run = node.wait_for_both_failures(&node.start_update(&version)?)?;
    ensure!(run["failure"]["reason"] == "HealthCheckFailed", "{run:#}");
    node.ensure_rolled_back(&run)?;
    ensure!(node.is_banned(&version)?, "{version} is not banned");

    node.admin.spec(&json!({ "host": null }))?;
    node.unban(&version)
}

pub fn controller_outage_bans_no_kernel(node: &Node<'_>) -> Result<()> {
    let count_boots = || anyhow::Ok(node.vm.console()?.matches("Loading, please wait").count());
    let boots = count_boots()?;
    let good = node.publish("good")?;
    node.admin
        .spec(&json!({ "timeouts": { "reboot": "2m", "verify": "2m" } }))?;

    let id = node.start_update(&good)?;
    node.wait_until("the VM reboots", |update| {
        update["spec"]["transaction"]["phase"] == "Rebooting"
    })?;
    stop_controller(node.server)?;
    until("the VM falls back", TIMEOUT, || {
        std::thread::sleep(POLL_INTERVAL);
        Ok((count_boots()? >= boots + 2).then_some(()))
    })?;

    node.admin
        .kubectl("scale deployment smartup-controller --replicas=1")?;
    node.ensure_rolled_back(&node.wait_for_result(&id)?)?;
    ensure!(
        !node.is_banned(&good)?,
        "the outage has banned a good kernel"
    );
    ensure!(
        count_boots()? == boots + 2,
        "expected one trial and one fallback"
    );
    Ok(())
}

/// Offers the version `bad` to the server too. Checks that only the VM tries the version, twice.
fn expect_fallback(node: &Node<'_>, bad: &str) -> Result<()> {
    let count_boots = || anyhow::Ok(node.vm.console()?.matches("Loading, please wait").count());
    let (boots, server_boot) = (count_boots()?, node.server.boot_id()?);
    node.server
        .run(["/root/release", METAPACKAGE, bad, "true"])?;

    let run = node.wait_for_both_failures(&node.start_update(bad)?)?;
    node.ensure_rolled_back(&run)?;
    ensure!(node.is_banned(bad)?, "{bad} is not banned");
    ensure!(
        count_boots()? == boots + 4,
        "expected two trials, each with a fallback"
    );

    let server = node.admin.update_of(node.server)?;
    ensure!(
        server["status"]["packages"].to_string().contains(bad),
        "{server:#}"
    );
    ensure!(
        server["spec"]["transaction"].is_null() && server["status"]["history"][0].is_null(),
        "{server:#}"
    );
    ensure!(version(node.server, METAPACKAGE)? == "1 installed");
    ensure!(node.server.boot_id()? == server_boot);

    withdraw(node, bad)
}

/// Removes the version `bad` from the server's repository, and lifts its ban. Otherwise, its failure
/// would count as the first failure of the next scenario's kernel.
fn withdraw(node: &Node<'_>, bad: &str) -> Result<()> {
    node.server.sh(&format!(
        "rm /srv/repo/{METAPACKAGE}_{bad}.deb; /root/release {METAPACKAGE} 1 true"
    ))?;
    node.updates(&["check"])?;
    until("the server no longer lists the kernel", TIMEOUT, || {
        let server = node.admin.update_of(node.server)?;
        let available = server["status"]["packages"]["available"].to_string();
        Ok((!available.contains(bad)).then_some(()))
    })?;

    node.unban(bad)
}

pub fn good_kernel_stays_the_default(node: &Node<'_>) -> Result<()> {
    let good = node.publish("good")?;
    let id = node.start_update(&good)?;
    measure_cordon(node)?;

    let run = node.wait_for_result(&id)?;
    ensure!(
        run["failure"].is_null() && run["rebooted"] == true,
        "{run:#}"
    );
    node.ensure_healthy_on(&node.new)?;
    node.vm.sh("grep smartup.trial_boot /proc/cmdline")?;

    // The confirmation must have reached the disk.
    node.power_cycle()?;
    node.vm.sh("grep -v smartup.trial_boot /proc/cmdline")?;
    node.wait_for_agent()?;
    node.ensure_healthy_on(&node.new)
}

/// Prints for how long the current update cordons the VM. Fails unless the installation precedes
/// the cordon.
fn measure_cordon(node: &Node<'_>) -> Result<()> {
    let wait_for_cordon = |is_cordoned: bool| {
        until("the cordon changes", TIMEOUT, || {
            std::thread::sleep(POLL_INTERVAL / 2);
            let object = node.admin.get(&format!("node {}", Vm::NAME))?;
            Ok(((object["spec"]["unschedulable"] == true) == is_cordoned).then(now))
        })
    };

    let start = wait_for_cordon(true)?;
    let transaction = node.update()?["spec"]["transaction"].take();
    let cordoned = wait_for_cordon(false)?.saturating_sub(start);
    eprintln!("  cordoned for {} s", cordoned.as_secs());

    // The controller records the kernel when the installation has finished.
    let has_installed = transaction["periods"][0].is_object();
    ensure!(
        has_installed && transaction["kernel"] == node.new,
        "the cordon preceded the installation: {transaction:#}"
    );
    Ok(())
}
