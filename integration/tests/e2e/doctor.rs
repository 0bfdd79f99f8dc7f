//! Tests `smartup doctor`. A healthy cluster passes, and each fault is reported only by the check
//! for that fault.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Outcome, until};
use serde_json::Value;

use crate::common::{Before, Control, MACHINE_CHECKS, WAIT_TIMEOUT, smartup};

/// A finding of `smartup doctor` that is not `ok`, as a tuple of the verdict, the check name, the
/// host (in a multi-host run) and the message.
type Problem = (String, String, String, String);

/// Returns the findings that are not `ok`, except for those of `MACHINE_CHECKS`. Fails unless the
/// exit code shows whether a check failed.
fn problems(output: &Outcome) -> Result<Vec<Problem>> {
    let list: Vec<Value> = serde_json::from_str(&output.stdout)
        .with_context(|| format!("{}{}", output.stdout, output.stderr))?;
    ensure!(
        list.len() > 1,
        "expected several findings: {}",
        output.stdout
    );
    let failed = list.iter().any(|f| f["verdict"] == "fail");
    ensure!(
        output.code == i32::from(failed),
        "exit code {}: {}",
        output.code,
        output.stdout
    );
    let text = |f: &Value, key: &str| f[key].as_str().unwrap_or_default().to_owned();
    Ok(list
        .iter()
        .filter(|f| f["verdict"] != "ok" && !MACHINE_CHECKS.contains(&text(f, "check").as_str()))
        .map(|f| {
            (
                text(f, "verdict"),
                text(f, "check"),
                text(f, "host"),
                text(f, "message"),
            )
        })
        .collect())
}

/// Runs `doctor --local` on the host, and returns the findings that are not `ok`.
fn local_problems(host: &Host) -> Result<Vec<Problem>> {
    problems(&smartup(host, &["doctor", "--local", "-o", "json"])?)
}

/// Runs `doctor` for all hosts in the cluster config, and returns the findings that are not `ok`.
fn cluster_problems(control: &Control<'_>) -> Result<Vec<Problem>> {
    problems(&control.run("doctor", &["-o", "json"])?)
}

/// Fails unless `found` is not empty and every finding has the given `verdict`, the given `check`
/// and all `terms` in its message.
fn expect_only(found: &[Problem], verdict: &str, check: &str, terms: &[&str]) -> Result<()> {
    let is_expected = |(v, c, _, message): &Problem| {
        v == verdict && c == check && terms.iter().all(|term| message.contains(term))
    };
    ensure!(
        !found.is_empty() && found.iter().all(is_expected),
        "expected {verdict} for {check} with {terms:?}, got {found:#?}"
    );
    Ok(())
}

/// Waits until `check` reports no more problems.
fn wait_until_healthy(goal: &str, mut check: impl FnMut() -> Result<Vec<Problem>>) -> Result<()> {
    let mut last = Vec::new();
    let done = until(goal, WAIT_TIMEOUT, || {
        last = check()?;
        Ok(last.is_empty().then_some(()))
    });
    done.with_context(|| format!("{last:#?}"))
}

/// Checks that `doctor` fails the `system-pods` check for a `kube-system` pod whose image is
/// missing, and then deletes the pod.
fn system_pod_without_image_is_reported(server: &Host) -> Result<()> {
    let kubectl = "k3s kubectl -n kube-system";
    server.sh(&format!(
        "{kubectl} run broken --image=missing --image-pull-policy=Never"
    ))?;
    until("the pod waits for its image", WAIT_TIMEOUT, || {
        let pod = server.sh(&format!("{kubectl} get pod broken"))?;
        Ok(pod.contains("ErrImageNeverPull").then_some(()))
    })?;
    expect_only(
        &local_problems(server)?,
        "fail",
        "system-pods",
        &["ErrImageNeverPull"],
    )?;
    server.sh(&format!("{kubectl} delete pod broken --wait=false"))?;
    Ok(())
}

/// Checks that `doctor` reports a sysctl that was changed at runtime or is overridden by another
/// file, although the file that smartup wrote is intact.
fn kernel_drift_is_reported(host: &Host) -> Result<()> {
    let key = "net.ipv4.ip_forward";
    host.sh("echo 0 > /proc/sys/net/ipv4/ip_forward")?;
    let found = local_problems(host)?;
    host.sh("echo 1 > /proc/sys/net/ipv4/ip_forward")?;
    expect_only(&found, "fail", "kernel", &[key])?;

    let file = "/etc/sysctl.d/99-hardening.conf";
    host.write(file, 0o644, format!("{key} = 0\n"))?;
    expect_only(
        &local_problems(host)?,
        "warn",
        "boot-settings",
        &[key, file],
    )?;
    host.run(["rm", file])?;
    Ok(())
}

/// Checks that the healthy [`crate::common::cluster`] passes, and that each fault fails only its own
/// check. Reverts each fault.
pub fn check_faults(lab: &Lab, control: &Control<'_>) -> Result<()> {
    let (h1, h4) = (lab.host("h1")?, lab.host("h4")?);
    wait_until_healthy("the cluster is healthy", || cluster_problems(control))?;

    // Block the pod network in one direction between two hosts.
    h1.sh("nft add table inet fault; nft add chain inet fault in '{ type filter hook input priority -300; }'
         nft add rule inet fault in ip saddr 10.79.0.14 udp dport 8472 drop")?;
    let found = cluster_problems(control)?;
    expect_only(
        &found,
        "fail",
        "connectivity",
        &["pod network: timed out", "8472/udp", "10.42.0.0/16"],
    )?;
    // The other direction also fails, because the replies are dropped.
    let directions: BTreeSet<(&str, bool)> = found
        .iter()
        .map(|(_, _, host, message)| (host.as_str(), message.contains("to h4 ")))
        .collect();
    ensure!(
        directions == BTreeSet::from([("h1", true), ("h4", false)]),
        "{found:#?}"
    );
    h1.run(["nft", "delete", "table", "inet", "fault"])?;

    kernel_drift_is_reported(h4)?;
    system_pod_without_image_is_reported(h1)
}

#[test]
fn finds_leftovers_of_an_earlier_k3s() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let h1 = lab.host("h1")?;
    let before = Before::of(h1)?;
    ensure!(local_problems(h1)?.is_empty(), "{:#?}", local_problems(h1)?);
    // A check that is selected by name has a result even if the check does not apply.
    let checks = "etcd-members,docker,connectivity";
    let args = ["doctor", "--local", "--checks", checks, "-o", "json"];
    let selected = problems(&smartup(h1, &args)?)?;
    ensure!(selected.len() == 3, "{selected:#?}");
    for (check, term) in [
        ("etcd-members", "not set up"),
        ("docker", "does not apply"),
        ("connectivity", "-f FILE"),
    ] {
        ensure!(
            selected
                .iter()
                .any(|(v, c, _, message)| v == "unknown" && c == check && message.contains(term)),
            "{check}: {selected:#?}"
        );
    }
    before.unchanged(h1)?;
    h1.sh("ip link add cni0 type bridge; touch /var/lib/rancher/k3s/agent/x")?;
    expect_only(
        &local_problems(h1)?,
        "warn",
        "leftovers",
        &["directory /var/lib/rancher;", "interface cni0"],
    )?;
    h1.sh("ip link del cni0; rm /var/lib/rancher/k3s/agent/x")?;
    h1.write("/etc/rancher/k3s/config.yaml", 0o600, "token: x\n")?;
    let found = local_problems(h1)?;
    ensure!(
        found
            .iter()
            .any(|(v, check, ..)| v == "fail" && check == "existing-k3s"),
        "{found:#?}"
    );
    Ok(())
}
