//! Power cuts that lose the page cache. The host must boot, and complete or undo its operation.

use anyhow::{Result, ensure};
use integration::{Vm, until};

use crate::common::create_join_token;
use crate::node::{METAPACKAGE, Node, POLL_INTERVAL, TIMEOUT};

/// A command that commits the journal of the root file system, but not the data of other files.
/// After a power cut, new files that were not synced then exist, but are empty.
const COMMIT_METADATA: &str = "echo >> /root/commit; sync /root/commit";
/// The console message of a package script that waits for the power cut.
const PAUSED: &str = "lab: waiting for the power cut";

pub fn during_join(node: &Node<'_>) -> Result<()> {
    let token = create_join_token(node.server, "agent")?;
    let join = format!("echo '{token}' | smartup join --role agent --join-token-file -");

    // When the kubelet has a certificate, the server has stored the node's password.
    node.vm.sh(&format!(
        "{join} > /root/join.log 2>&1 &
         until [ -s /var/lib/rancher/k3s/agent/client-kubelet.crt ]; do
           kill -0 $! || {{ cat /root/join.log; exit 1; }}
           sleep 1
         done
         {COMMIT_METADATA}"
    ))?;
    node.vm.power_cut()?;
    let lost = node
        .vm
        .in_disk("find /var/lib/rancher/k3s/agent -maxdepth 1 -type f -empty")?;
    ensure!(!lost.is_empty(), "the power cut has lost no write");

    node.power_cycle()?;
    node.vm.sh(&join)?;
    node.wait_for_agent()?;
    node.ensure_healthy_on(&node.old)
}

pub fn during_trial_boot(node: &Node<'_>) -> Result<()> {
    let good = node.publish("good")?;
    let id = node.start_update(&good)?;
    node.wait_until("the VM reboots", |update| {
        update["spec"]["transaction"]["phase"] == "Rebooting"
    })?;
    until("the new kernel runs", TIMEOUT, || {
        std::thread::sleep(POLL_INTERVAL);
        Ok((node.running_kernel()? == node.new).then_some(()))
    })?;

    node.power_cycle()?;
    node.ensure_rolled_back(&node.wait_for_result(&id)?)?;
    ensure!(
        !node.is_banned(&good)?,
        "a power cut has banned a good kernel"
    );
    Ok(())
}

/// Cuts the power while dpkg unpacks the previous metapackage. Cuts the power again when the files of
/// the new kernel are removed, but GRUB still lists that kernel.
pub fn during_rollback(node: &Node<'_>) -> Result<()> {
    let good = node
        .vm
        .sh(&format!("dpkg-query -W -f '${{Version}}' {METAPACKAGE}"))?;
    pause_in(
        node,
        &format!("/var/lib/dpkg/info/{METAPACKAGE}.postrm"),
        "true",
    )?;
    let mut rollback = node
        .server
        .spawn(["smartup", "updates", "rollback", Vm::NAME, "--yes"])?;
    let id = node.wait_for_transaction()?;
    node.vm.wait_for_console(PAUSED)?;

    node.power_cycle()?;
    pause_in(node, "/etc/kernel/postrm.d/00-pause", "sync -f /boot")?;
    node.vm.wait_for_console(PAUSED)?;

    node.power_cycle()?;
    node.ensure_rolled_back(&node.wait_for_result(&id)?)?;
    ensure!(rollback.wait()? == 0, "`updates rollback` has failed");
    ensure!(node.is_banned(&good)?, "{good} is not banned");

    node.unban(&good)
}

/// Cuts the power when the first entry of GRUB is a kernel without an initramfs.
pub fn during_installation(node: &Node<'_>) -> Result<()> {
    let good = node.publish("good")?;
    pause_in(
        node,
        "/etc/kernel/postinst.d/00-pause",
        "update-grub; sync -f /boot",
    )?;
    let id = node.start_update(&good)?;
    node.vm.wait_for_console(PAUSED)?;

    node.power_cycle()?;
    ensure!(node.running_kernel()? == node.old);
    let run = node.wait_for_result(&id)?;
    ensure!(run["failure"]["reason"] == "Crashed", "{run:#}");
    node.ensure_healthy_on(&node.old)?;

    // The kernel has not failed, so it gets its trial.
    wait_for_release(node, &good)?;
    node.updates(&["run", "--yes", Vm::NAME])?;
    let run = node.wait_for_result(&node.wait_for_transaction()?)?;
    ensure!(run["failure"].is_null(), "{run:#}");
    node.vm.sh("grep smartup.trial_boot /proc/cmdline")?;
    node.ensure_healthy_on(&node.new)
}

/// Waits until neither the controller nor the host withholds a version of the new kernel.
fn wait_for_release(node: &Node<'_>, version: &str) -> Result<()> {
    let released = node.wait_until("the controller releases the kernel", |update| {
        let withheld = update["spec"]["withheldKernels"].to_string();
        !withheld.contains(version)
    })?;

    // An earlier check can still be withholding the kernel.
    node.updates(&["check"])?;
    node.wait_until("the VM reports the new kernel", |update| {
        let status = &update["status"];
        status["check"] != released["spec"]["check"] && status["reboot"]["kernel"] == node.new
    })
    .map(drop)
}

/// Creates the file `script`, which runs `command` and then waits. After a boot, it does nothing.
fn pause_in(node: &Node<'_>, script: &str, command: &str) -> Result<()> {
    let hook = format!(
        "#!/bin/sh -e
         [ -e /run/pause{script} ] || exit 0
         {command}; {COMMIT_METADATA}
         echo {PAUSED} > /dev/ttyS0
         sleep infinity"
    );
    node.vm
        .sh(&format!(
            "echo '{hook}' | install /dev/stdin {script}
         mkdir -p /run/pause{script}
         sync"
        ))
        .map(drop)
}
