//! Tests `smartup doctor`. A healthy cluster passes, and each fault is reported only by the check
//! for that fault.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Outcome, until};
use serde_json::Value;

use crate::common::{
    Before, Control, MACHINE_CHECKS, VIP, WAIT_TIMEOUT, smartup, smartup_ok, vip_holders,
    wait_for_api, yaml,
};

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
    let found = list
        .iter()
        .filter(|f| f["verdict"] != "ok" && !MACHINE_CHECKS.contains(&text(f, "check").as_str()));
    Ok(found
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

#[test]
fn each_fault_is_found_by_its_check() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h2, h3, h4] =
        ["h1", "h2", "h3", "h4"].map(|h| lab.host(h).expect("there are five hosts"));
    let servers = [h1, h2, h3];
    let listed = [
        "h1, role: server",
        "h2, role: server",
        "h3, role: server",
        "h4, role: agent",
    ];
    let control = Control::on(&lab, "h5", &yaml("", &listed))?;

    // Before the installation, smartup opens its own listeners on all required ports, but the
    // firewalls still block the ports.
    let before = Before::of(h1)?;
    expect_only(
        &cluster_problems(&control)?,
        "unknown",
        "connectivity",
        &["firewall", "smartup apply"],
    )?;
    h1.sh("firewall-cmd -q --add-port=9443/tcp --add-port=2379-2380/tcp --add-port=10250/tcp --add-port=8472/udp")?;
    h2.run(["systemctl", "stop", "firewalld"])?;
    // firewalld is still enabled on h2, and would close the ports at the next boot.
    let (stopped, found): (Vec<Problem>, Vec<Problem>) = cluster_problems(&control)?
        .into_iter()
        .partition(|(_, check, host, _)| check == "firewall" && host == "h2");
    expect_only(&stopped, "warn", "firewall", &["firewalld"])?;
    expect_only(
        &found,
        "unknown",
        "connectivity",
        &["firewall", "smartup apply"],
    )?;
    ensure!(
        found
            .iter()
            .all(|(_, _, _, message)| !message.contains("to h1 ") && !message.contains("to h2 ")),
        "{found:#?}"
    );
    // This fault is in the network between the hosts, not on a host.
    h1.cut(h2)?;
    let found: Vec<Problem> = cluster_problems(&control)?
        .into_iter()
        .filter(|(v, ..)| v == "fail")
        .collect();
    expect_only(&found, "fail", "connectivity", &["host is down"])?;
    let directions: BTreeSet<(&str, bool)> = found
        .iter()
        .map(|(_, _, host, message)| (host.as_str(), message.contains("to h2 ")))
        .collect();
    ensure!(
        directions == BTreeSet::from([("h1", true), ("h2", false)]),
        "{found:#?}"
    );
    for port in ["9443/tcp", "2379/tcp", "2380/tcp", "10250/tcp", "8472/udp"] {
        ensure!(
            found
                .iter()
                .filter(|(_, _, _, message)| message.contains(port))
                .count()
                == 2,
            "{port}: {found:#?}"
        );
    }
    h1.reconnect(h2)?;
    h2.run(["systemctl", "start", "firewalld"])?;
    h1.sh("firewall-cmd -q --reload")?;
    ensure!(
        listening(h1)?.is_empty(),
        "the listeners must be closed: {}",
        listening(h1)?
    );
    before.unchanged(h1)?;

    // The listeners also close if the workstation process is killed while a probe is waiting.
    h1.cut(h2)?;
    let mut run = control
        .host
        .spawn(["smartup", "doctor", "-f", "/root/cluster.yaml"])?;
    until("the listeners on h1 are open", WAIT_TIMEOUT, || {
        Ok((listening(h1)?.lines().count() == 5).then_some(()))
    })?;
    run.kill()?;
    until("the listeners on h1 are closed", WAIT_TIMEOUT, || {
        Ok(listening(h1)?.is_empty().then_some(()))
    })?;
    h1.reconnect(h2)?;

    // A healthy cluster passes, both on a single host and from the workstation.
    control.apply_ok(&[])?;
    wait_for_api(&lab)?;
    wait_until_healthy("the new cluster is healthy", || cluster_problems(&control))?;
    let summary = control.run("doctor", &[])?.checked()?;
    ensure!(
        summary.contains("4 hosts: ") && summary.contains(" 0 failed, 0 unknown."),
        "{summary}"
    );
    for host in [h1, h4] {
        ensure!(
            local_problems(host)?.is_empty(),
            "{}: {:#?}",
            host.name(),
            local_problems(host)?
        );
    }
    let selected = smartup_ok(h1, &["doctor", "--local", "--checks", "vip,etcd-members"])?;
    ensure!(
        selected.lines().filter(|l| l.starts_with("ok ")).count() == 2
            && selected.ends_with("\n2 ok, 0 warn, 0 failed, 0 unknown.\n"),
        "{selected}"
    );

    // Remove a firewall rule from the runtime configuration only.
    h4.run(["firewall-cmd", "-q", "--remove-port=10250/tcp"])?;
    expect_only(
        &local_problems(h4)?,
        "fail",
        "firewall-rules",
        &["10250/tcp", "not at runtime"],
    )?;
    let found = cluster_problems(&control)?;
    let connectivity: Vec<Problem> = found
        .iter()
        .filter(|(_, check, ..)| check == "connectivity")
        .cloned()
        .collect();
    expect_only(
        &connectivity,
        "fail",
        "connectivity",
        &["to h4 (10.79.0.14), 10250/tcp: ", "unreachable"],
    )?;
    // The pod network probe also targets the kubelet port, but the firewall allows all pod traffic.
    ensure!(connectivity.len() == 3 && found.len() == 4, "{found:#?}");
    h4.run(["firewall-cmd", "-q", "--add-port=10250/tcp"])?;

    // Block the pod network in one direction between two hosts.
    h1.sh("nft add table inet fault; nft add chain inet fault in '{ type filter hook input priority -300; }'
         nft add rule inet fault in ip saddr 10.79.0.14 udp dport 8472 drop")?;
    let found = cluster_problems(&control)?;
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

    // Edit a file that smartup manages.
    h2.sh("echo '# mine' >> /etc/sysctl.d/90-smartup.conf")?;
    expect_only(
        &local_problems(h2)?,
        "warn",
        "files",
        &["/etc/sysctl.d/90-smartup.conf"],
    )?;
    h2.sh("sed -i '/^# mine$/d' /etc/sysctl.d/90-smartup.conf")?;

    kernel_drift_is_reported(h4)?;
    system_pod_without_image_is_reported(h1)?;

    // Install an expired certificate, and then a certificate that expires soon.
    let old = "/var/lib/rancher/k3s/server/tls/client-scheduler.crt";
    let original = h2.read(old)?;
    for (certificate, verdict, term) in [
        (EXPIRED.to_owned(), "fail", "expired"),
        (expiring_certificate()?, "warn", "expires in 11 days"),
    ] {
        h2.write(old, 0o644, certificate)?;
        expect_only(&local_problems(h2)?, verdict, "certificates", &[old, term])?;
    }
    h2.write(old, 0o644, original)?;

    // Stop keepalived on a server that does not hold the VIP.
    let holder = vip_holders(&servers)?
        .pop()
        .context("no server holds the VIP")?;
    let backup = servers
        .into_iter()
        .find(|h| h.name() != holder)
        .context("no backup server found")?;
    backup.run(["systemctl", "stop", "keepalived"])?;
    expect_only(
        &local_problems(backup)?,
        "fail",
        "units",
        &["keepalived.service", "inactive"],
    )?;
    backup.run(["systemctl", "start", "keepalived"])?;

    // Assign the VIP to a machine outside the cluster as well.
    let probe = lab.probe();
    probe
        .exec([
            "ip",
            "addr",
            "add",
            &format!("{VIP}/32"),
            "dev",
            &probe_link(&lab)?,
        ])?
        .checked()?;
    let found = local_problems(lab.host(&holder)?)?;
    probe
        .exec([
            "ip",
            "addr",
            "del",
            &format!("{VIP}/32"),
            "dev",
            &probe_link(&lab)?,
        ])?
        .checked()?;
    expect_only(&found, "fail", "vip-duplicate", &[VIP])?;
    wait_until_healthy("the cluster is healthy again", || {
        cluster_problems(&control)
    })?;

    // A stopped server fails the checks for the unit and the etcd member, and later the node check.
    let down = servers
        .into_iter()
        .find(|h| h.name() != holder && h.name() != "h1")
        .context("no server to stop")?;
    down.run(["systemctl", "stop", "k3s-server"])?;
    let found = local_problems(lab.host(&holder)?)?;
    let checks: BTreeSet<&str> = found.iter().map(|(_, check, ..)| check.as_str()).collect();
    ensure!(
        checks.contains("etcd-members")
            && checks.is_subset(&BTreeSet::from(["etcd-members", "nodes"])),
        "{found:#?}"
    );
    ensure!(
        found.iter().any(|(v, _, _, message)| v == "fail"
            && message.contains("3 members, 2 healthy, 2 required")),
        "{found:#?}"
    );
    let found = local_problems(down)?;
    let failed: BTreeSet<&str> = found
        .iter()
        .filter(|(v, ..)| v == "fail")
        .map(|(_, check, ..)| check.as_str())
        .collect();
    let expected = BTreeSet::from([
        "units",
        "nodes",
        "node-ip",
        "system-pods",
        "redundancy",
        "etcd-members",
    ]);
    // These checks also fail if the server knows no other etcd member to query.
    let optional = ["etcd-space", "etcd-defrag"];
    ensure!(
        failed.is_superset(&expected) && failed.difference(&expected).all(|c| optional.contains(c)),
        "{found:#?}"
    );
    down.run(["systemctl", "start", "k3s-server"])?;
    wait_until_healthy("the server is back", || cluster_problems(&control))?;

    // Make a host unreachable.
    h4.power_cut()?;
    let found = cluster_problems(&control)?;
    ensure!(
        found
            .iter()
            .any(|(v, check, host, _)| v == "fail" && check == "ssh" && host == "h4"),
        "{found:#?}"
    );
    Ok(())
}

/// Lists the listening sockets on the ports that the connectivity check probes.
fn listening(host: &Host) -> Result<String> {
    host.sh("ss -Hltun | awk '{print $5}' | grep -E ':(9443|2379|2380|10250|8472)$' || true")
}

/// Returns the name of the network interface of the lab's probe.
fn probe_link(lab: &Lab) -> Result<String> {
    let links = lab.probe().exec(["ip", "-br", "-4", "addr"])?.checked()?;
    let line = links
        .lines()
        .find(|l| l.contains("10.79.0.100/"))
        .context("the probe has no address")?;
    Ok(line
        .split_whitespace()
        .next()
        .unwrap_or_default()
        .split('@')
        .next()
        .unwrap_or_default()
        .to_owned())
}

/// An expired test certificate in PEM format, which was valid only on January 1, 2025.
const EXPIRED: &str = "\
-----BEGIN CERTIFICATE-----
MIG+MHICAQEwBQYDK2VwMAwxCjAIBgNVBAMMAXgwHhcNMjUwMTAxMDAwMDAwWhcN
MjUwMTAyMDAwMDAwWjAMMQowCAYDVQQDDAF4MCowBQYDK2VwAyEAJBXdzHgu8rcL
YPJEaHZSpM8uMlmcCeUrWvFIN3/VIakwBQYDK2VwA0EAV15yU8G0GKoyjVKEQlG5
TZBwStE7dlnpTfkilP28Zu5C4p/ZHm7dvDP8TDuqkhDT0KX50kghtnzAx4IxvQq+
Cw==
-----END CERTIFICATE-----
";

/// Generates a certificate that is valid for twelve days.
fn expiring_certificate() -> Result<String> {
    let args = [
        "req",
        "-x509",
        "-newkey",
        "ed25519",
        "-nodes",
        "-keyout",
        "/dev/null",
        "-subj",
        "/CN=x",
        "-days",
        "12",
    ];
    let output = std::process::Command::new("openssl").args(args).output()?;
    Ok(String::from_utf8(output.stdout)?)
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
