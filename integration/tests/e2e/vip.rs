//! Tests that exactly one server holds the virtual IP (VIP) after any failure, and that smartup
//! refuses setups in which two servers would hold the VIP.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Outcome, smartup_command, until};

use crate::common::release::copy_as_other_build;
use crate::common::{
    Before, VIP, WAIT_TIMEOUT, create_join_token, init, join, smartup, smartup_ok, status,
    vip_holders, wait_for_api, wait_for_healthy_cluster,
};

const CONFIG: &str = "/etc/keepalived/keepalived.conf";
const DAEMON: &str = "smartup-node";
const UNREADY: &str = "/run/keepalived-smartup/api-unready";
const VERDICT: &str = "/run/keepalived-smartup/api-unhealthy";
const HEARTBEAT: &str = "/run/keepalived-smartup/heartbeat";
const ONLY_SERVER: &str = "/run/keepalived-smartup/only-server";
/// The time within which keepalived's own check script must detect a change in the health of the
/// API while the node daemon is stopped.
const BACKSTOP_TIMEOUT: Duration = Duration::from_secs(20);
const VRRP_RULE: &str = "rule protocol value=\"vrrp\" accept";

fn refused(outcome: &Outcome, terms: &[&str]) -> Result<()> {
    ensure!(
        outcome.code == 4 && terms.iter().all(|term| outcome.stderr.contains(term)),
        "expected exit code 4 and {terms:?}, got {}: {}",
        outcome.code,
        outcome.stderr
    );
    Ok(())
}

/// Waits until exactly one of `hosts` holds the VIP and the API responds at the VIP. That host must
/// differ from `excluded`. Returns the host.
fn wait_for_holder<'a>(lab: &Lab, hosts: &[&'a Host], excluded: Option<&Host>) -> Result<&'a Host> {
    let name = until(
        "exactly one server holds the VIP",
        WAIT_TIMEOUT,
        || match vip_holders(hosts)?.as_slice() {
            [holder] if excluded.is_none_or(|n| n.name() != holder) => Ok(Some(holder.clone())),
            _ => Ok(None),
        },
    )?;
    wait_for_api(lab)?;
    hosts
        .iter()
        .copied()
        .find(|h| h.name() == name)
        .context("an unknown host holds the VIP")
}

fn pid(host: &Host, unit: &str) -> Result<String> {
    Ok(host
        .run(["systemctl", "show", unit, "-p", "MainPID", "--value"])?
        .trim()
        .to_owned())
}

/// Returns the merged keepalived logs of all `hosts`, to diagnose a failed test.
fn keepalived_logs(hosts: &[&Host]) -> Result<String> {
    let mut lines = Vec::new();
    for host in hosts {
        let journal = host.run([
            "journalctl",
            "-u",
            "keepalived",
            "-o",
            "short-precise",
            "--no-hostname",
        ])?;
        lines.extend(
            journal
                .lines()
                .filter(|l| {
                    ["STATE", "api_", "advert", "Main process"]
                        .iter()
                        .any(|w| l.contains(w))
                })
                .map(|l| format!("{l}   ({})", host.name())),
        );
    }
    lines.sort();
    Ok(lines.join("\n"))
}

fn api_ready(host: &Host) -> Result<bool> {
    Ok(host
        .exec(["/usr/libexec/keepalived/check_apiserver.sh"])?
        .ok())
}

fn signal(host: &Host, unit: &str, name: &str) -> Result<()> {
    host.run(["systemctl", "kill", "-s", name, unit]).map(drop)
}

/// Waits until the node daemon has completed another check of the API and has written the
/// heartbeat file.
fn wait_for_heartbeat(host: &Host) -> Result<()> {
    host.run(["truncate", "-s", "0", HEARTBEAT])?;
    until("the daemon fills the heartbeat file", WAIT_TIMEOUT, || {
        Ok((!host.read(HEARTBEAT)?.is_empty()).then_some(()))
    })
}

fn wait_for_healthy_verdict(host: &Host, timeout: Duration) -> Result<()> {
    until("the verdict is healthy", timeout, || {
        let files = [host.read(UNREADY)?, host.read(VERDICT)?];
        Ok(files.iter().all(|text| text.trim() == "0").then_some(()))
    })
}

/// Checks that the VIP does not depend on the node daemon of `holder`.
fn fail_over_without_the_daemon(lab: &Lab, hosts: &[&Host], holder: &Host) -> Result<()> {
    for host in hosts {
        wait_for_healthy_verdict(host, WAIT_TIMEOUT)?;
    }
    holder.run(["systemctl", "restart", DAEMON])?;
    // A new daemon would report a false failure with its second check.
    for _ in 0..2 {
        wait_for_heartbeat(holder)?;
    }
    let now = vip_holders(hosts)?;
    ensure!(
        now == [holder.name()],
        "a restart of the daemon moved the VIP to {now:?}:\n{}",
        keepalived_logs(hosts)?
    );

    signal(holder, DAEMON, "STOP")?;
    signal(holder, "k3s-server", "STOP")?;
    until("the backstop releases the VIP", BACKSTOP_TIMEOUT, || {
        Ok(vip_holders(&[holder])?.is_empty().then_some(()))
    })?;
    until("the backstop reports the hang", BACKSTOP_TIMEOUT, || {
        Ok((holder.read(VERDICT)?.trim() == "1").then_some(()))
    })?;
    wait_for_holder(lab, hosts, Some(holder))?;

    // The daemon is still stopped, so only the backstop can clear the verdict.
    signal(holder, "k3s-server", "CONT")?;
    until("k3s is ready", WAIT_TIMEOUT, || {
        Ok(api_ready(holder)?.then_some(()))
    })?;
    wait_for_healthy_verdict(holder, BACKSTOP_TIMEOUT)?;
    signal(holder, DAEMON, "CONT")?;
    wait_for_heartbeat(holder)
}

/// Checks that an upgrade of smartup on the first server restarts the node daemon, and does not
/// change the VRRP state of that server.
fn upgrade_smartup(hosts: &[&Host], first: &Host) -> Result<()> {
    const OTHER_BUILD: &str = "/root/other-build";
    let state_changes = || first.sh("journalctl -u keepalived -o cat | grep STATE");
    copy_as_other_build(first, OTHER_BUILD)?;
    wait_for_healthy_verdict(first, WAIT_TIMEOUT)?;
    let before = (vip_holders(hosts)?, state_changes()?);
    let old_pid = pid(first, DAEMON)?;

    first.run([OTHER_BUILD, "init", "--vip", VIP])?;
    first.run(["cmp", OTHER_BUILD, "/usr/local/sbin/smartup-node"])?;
    ensure!(pid(first, DAEMON)? != old_pid, "the daemon did not restart");
    // A new daemon would report a false failure with its second check.
    for _ in 0..2 {
        wait_for_heartbeat(first)?;
    }

    ensure!(
        (vip_holders(hosts)?, state_changes()?) == before,
        "an upgrade of smartup changed the VRRP state:\n{}",
        keepalived_logs(hosts)?
    );
    Ok(())
}

/// Checks that the only server keeps the VIP while its API server hangs.
fn hang_the_only_server(host: &Host) -> Result<()> {
    until("the daemon has listed the nodes", WAIT_TIMEOUT, || {
        Ok(host.exec(["test", "-s", ONLY_SERVER])?.ok().then_some(()))
    })?;
    signal(host, "k3s-server", "STOP")?;
    // With other servers, the second failed check would release the VIP.
    for _ in 0..4 {
        wait_for_heartbeat(host)?;
    }

    let holders = vip_holders(&[host])?;
    signal(host, "k3s-server", "CONT")?;
    ensure!(holders == [host.name()], "the only server released the VIP");
    wait_for_healthy_verdict(host, WAIT_TIMEOUT)
}

/// Partitions the server with the highest priority while that server holds the VIP. When the
/// partition heals, the server is not ready yet, and must lose the VIP. Returns the server that
/// then holds the VIP.
fn heal_a_short_partition<'a>(lab: &Lab, hosts: &[&'a Host; 3]) -> Result<&'a Host> {
    let [h1, h2, highest] = *hosts;
    for host in hosts {
        wait_for_healthy_verdict(host, WAIT_TIMEOUT)?;
    }
    for host in [h1, h2] {
        host.run(["systemctl", "stop", "keepalived"])?;
    }
    wait_for_holder(lab, &[highest], None)?;
    for host in [h1, h2] {
        host.run(["systemctl", "start", "keepalived"])?;
    }

    highest.partition()?;
    until("the isolated server is not ready", WAIT_TIMEOUT, || {
        Ok((highest.read(UNREADY)?.trim() == "1").then_some(()))
    })?;
    wait_for_holder(lab, &[h1, h2], None)?;
    // The stopped daemon cannot report a recovery before the servers have compared priorities.
    signal(highest, DAEMON, "STOP")?;
    highest.heal()?;
    let holder = wait_for_holder(lab, hosts, None)?;
    signal(highest, DAEMON, "CONT")?;
    ensure!(
        holder.name() != highest.name(),
        "a server that was not ready won the VIP:\n{}",
        keepalived_logs(hosts)?
    );
    Ok(holder)
}

/// Injects each kind of failure into the active server of a three-server cluster. After each
/// failure, exactly one server must hold the VIP.
#[test]
fn one_server_holds_the_vip_after_failures() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let hosts = ["h1", "h2", "h3"].map(|h| lab.host(h).expect("there are three hosts"));
    init(hosts[0])?;
    hang_the_only_server(hosts[0])?;
    wait_for_healthy_cluster(&hosts[..1], &[])?;
    let join_token = create_join_token(hosts[0], "server")?;
    for host in &hosts[1..] {
        join(host, "server", &join_token)?.checked()?;
    }
    let mut holder = wait_for_holder(&lab, &hosts, None)?;
    ensure!(
        holder.name() == "h1",
        "a joining server must not take the VIP, but {} holds it",
        holder.name()
    );

    // The upgrade comes first, because the following reload can move the VIP.
    upgrade_smartup(&hosts, holder)?;

    // `init` restores an edited config without restarting keepalived or moving the VIP.
    let old_pid = pid(holder, "keepalived")?;
    holder.run(["sed", "-i", "s/fall 4/fall 9/", CONFIG])?;
    holder.run(["systemctl", "reload", "keepalived"])?;
    let output = init(holder)?;
    ensure!(holder.read(CONFIG)?.contains("fall 4") && pid(holder, "keepalived")? == old_pid);
    // If the kernel allows real-time scheduling, but does not let keepalived set the real-time
    // limit again, the reload terminates the VRRP process.
    let limited = holder
        .run(["journalctl", "-u", "keepalived", "-o", "cat"])?
        .contains("cannot set realtime rlimit");
    let now = vip_holders(&hosts)?;
    ensure!(
        limited || now == ["h1"],
        "a reload must not move the VIP, but {now:?} holds it:\n{output}\n{}",
        keepalived_logs(&hosts)?
    );
    holder = wait_for_holder(&lab, &hosts, None)?;

    // If k3s dies, its unit reports the failure immediately. After the restart, the server does not
    // take the VIP back.
    let before = holder;
    before.run([
        "systemctl",
        "kill",
        "--kill-who=main",
        "-s",
        "KILL",
        "k3s-server",
    ])?;
    holder = wait_for_holder(&lab, &hosts, Some(before))?;
    until("k3s is ready again", WAIT_TIMEOUT, || {
        Ok(api_ready(before)?.then_some(()))
    })?;
    until(
        "keepalived returns to the backup state",
        WAIT_TIMEOUT,
        || {
            let output = before.run(["journalctl", "-u", "keepalived", "-o", "cat"])?;
            Ok((output
                .trim_end()
                .lines()
                .rfind(|l| l.contains("STATE"))
                .is_some_and(|l| l.contains("BACKUP")))
            .then_some(()))
        },
    )?;
    let now = vip_holders(&hosts)?;
    ensure!(
        now == [holder.name()],
        "a recovered server must not take the VIP from a healthy server, but {now:?} holds it:\n{}",
        keepalived_logs(&hosts)?
    );

    // The API hangs, although the k3s processes still exist.
    let before = holder;
    before.run(["systemctl", "kill", "-s", "STOP", "k3s-server"])?;
    holder = wait_for_holder(&lab, &hosts, Some(before))?;
    before.run(["systemctl", "kill", "-s", "CONT", "k3s-server"])?;

    fail_over_without_the_daemon(&lab, &hosts, holder)?;
    holder = heal_a_short_partition(&lab, &hosts)?;

    // A killed keepalived leaves the VIP assigned, so keepalived must restart and clean up.
    let old_pid = pid(holder, "keepalived")?;
    holder.run(["systemctl", "kill", "-s", "KILL", "keepalived"])?;
    until("keepalived runs again", WAIT_TIMEOUT, || {
        let now = pid(holder, "keepalived")?;
        Ok((now != old_pid && now != "0").then_some(()))
    })?;
    holder = wait_for_holder(&lab, &hosts, None)?;

    // If the firewall blocks VRRP, all healthy servers claim the VIP. Once the rule is restored,
    // only one server keeps the VIP.
    for host in &hosts {
        until("all APIs are ready", WAIT_TIMEOUT, || {
            Ok(api_ready(host)?.then_some(()))
        })?;
    }
    for host in &hosts {
        host.run([
            "firewall-cmd",
            "-q",
            &format!("--remove-rich-rule={VRRP_RULE}"),
        ])?;
    }
    until(
        "without the rule every server takes the VIP",
        WAIT_TIMEOUT,
        || Ok((vip_holders(&hosts)?.len() == 3).then_some(())),
    )?;
    for host in &hosts {
        host.run([
            "firewall-cmd",
            "-q",
            &format!("--add-rich-rule={VRRP_RULE}"),
        ])?;
    }
    wait_for_holder(&lab, &hosts, None)?;
    let report = status(holder)?;
    ensure!(report["vip"]["node_ip"].is_string(), "{report:#}");
    Ok(())
}

/// Tests a failover with unicast VRRP, on a network that drops multicast.
#[test]
fn without_multicast() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2).with_fastest_kubernetes())?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    for host in [h1, h2] {
        host.sh("nft add table ip lost && nft 'add chain ip lost out { type filter hook output priority 0; }' && nft add rule ip lost out ip daddr 224.0.0.18 drop")?;
    }

    let peers = [h1.ipv4().to_string(), h2.ipv4().to_string()];
    smartup_ok(
        h1,
        &["init", "--vip", VIP, "--unicast-peer", &peers[0], &peers[1]],
    )?;
    join(h2, "server", &create_join_token(h1, "server")?)?.checked()?;
    until("the second server is a VRRP backup", WAIT_TIMEOUT, || {
        Ok(h2
            .run(["journalctl", "-u", "keepalived", "-o", "cat"])?
            .contains("BACKUP STATE")
            .then_some(()))
    })?;
    ensure!(vip_holders(&[h1, h2])? == ["h1"]);

    h1.run(["systemctl", "stop", "keepalived"])?;
    ensure!(wait_for_holder(&lab, &[h1, h2], None)?.name() == "h2");

    h1.run(["systemctl", "start", "keepalived"])?;
    until("the first server is a VRRP backup", WAIT_TIMEOUT, || {
        let journal = h1.run(["journalctl", "-u", "keepalived", "-o", "cat"])?;
        Ok((journal
            .trim_end()
            .lines()
            .rfind(|l| l.contains("STATE"))
            .is_some_and(|l| l.contains("BACKUP")))
        .then_some(()))
    })?;
    ensure!(vip_holders(&[h1, h2])? == ["h2"]);
    Ok(())
}

/// Tests an IPv6 VIP, which uses neighbor discovery instead of ARP. The host must not use the VIP
/// as the source address of outgoing connections.
#[test]
fn over_ipv6() -> Result<()> {
    const VIP6: &str = "fd79::200";
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    // `init` keeps running until the node is Ready, which requires a pod network. The VIP requires
    // only the API.
    let mut run = h1.spawn(smartup_command(&["init", "--vip", VIP6]))?;
    until("the VIP is up", WAIT_TIMEOUT, || {
        Ok(h1
            .addresses()?
            .iter()
            .any(|a| a.starts_with(&format!("{VIP6}/")))
            .then_some(()))
    })?;
    ensure!(
        h1.run(["ip", "-6", "address", "show", "to", VIP6])?
            .contains("deprecated")
    );
    ensure!(
        h1.run(["ip", "-6", "route", "get", &h2.ipv6().to_string()])?
            .contains(&format!("src {}", h1.ipv6()))
    );
    let response = h2.run([
        "curl",
        "-sk",
        "--max-time",
        "5",
        &format!("https://[{VIP6}]:9443/ping"),
    ])?;
    ensure!(response == "pong", "{response}");
    let report = until("the status is available", WAIT_TIMEOUT, || {
        Ok(status(h1).ok())
    })?;
    ensure!(report["vip"]["local"] == true, "{report:#}");

    let before = Before::of(h2)?;
    refused(
        &smartup(h2, &["init", "--vip", VIP6])?,
        &["vip: ", &format!("{} (", h1.ipv6())],
    )?;
    h2.write(
        "/root/token",
        0o600,
        h1.read("/var/lib/rancher/k3s/server/node-token")?,
    )?;
    smartup(
        h2,
        &[
            "join",
            "--role",
            "server",
            "--vip",
            VIP6,
            "--token-file",
            "/root/token",
            "--dry-run",
        ],
    )?
    .checked()?;
    h2.run(["rm", "/root/token"])?;
    before.unchanged(h2)?;
    run.kill()
}

/// Tests how `init` handles an existing keepalived config.
#[test]
fn handles_an_existing_keepalived_config() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1).with_fastest_kubernetes())?;
    let h1 = lab.host("h1")?;
    // The distribution's unmodified sample is not a conflict.
    h1.run(["cp", "/etc/keepalived/keepalived.conf.sample", CONFIG])?;
    smartup(h1, &["init", "--vip", VIP, "--dry-run"])?.checked()?;
    // The sample from Virtuozzo's manual, filled in for the same VIP, is adopted with the same VRRP
    // settings.
    let manual_config = format!(
        "global_defs {{\n router_id LVS_DEVEL\n}}\nvrrp_script check_apiserver {{\n script \"/etc/keepalived/check_apiserver.sh\"\n}}\nvrrp_instance VI_1 {{\n \
         state MASTER\n interface eth0\n virtual_router_id 51\n priority 101\n authentication {{\n auth_type PASS\n auth_pass mypasswd\n }}\n \
         virtual_ipaddress {{\n {VIP}\n }}\n track_script {{\n check_apiserver\n }}\n}}\n"
    );
    h1.write(CONFIG, 0o644, &manual_config)?;
    h1.write("/root/other", 0o600, "another")?;
    let before = Before::of(h1)?;
    let dry = smartup(h1, &["init", "--vip", VIP, "--dry-run"])?;
    let output = format!("{}{}", dry.stdout, dry.stderr);
    dry.checked()?;
    ensure!(
        output.contains("+    version 2") && !output.contains("mypasswd"),
        "{output}"
    );
    ensure!(
        output
            .lines()
            .any(|l| l.trim_start().starts_with(['+', ' ']) && l.contains("virtual_router_id 51")),
        "{output}"
    );
    refused(
        &smartup(
            h1,
            &["init", "--vip", VIP, "--auth-pass-file", "/root/other"],
        )?,
        &["VRRP password"],
    )?;
    // A config with settings that smartup does not support is not replaced.
    h1.write(
        CONFIG,
        0o644,
        manual_config.replace("auth_type PASS", "auth_type AH"),
    )?;
    refused(
        &smartup(h1, &["init", "--vip", VIP])?,
        &["keepalived-config: ", "VRRP settings", "vrrp_instance VI_1"],
    )?;
    h1.write(CONFIG, 0o644, &manual_config)?;
    // If the VIP is assigned and keepalived is not running, the owner of the address is unknown.
    h1.sh(&format!("ip address add {VIP}/32 dev eth0"))?;
    refused(
        &smartup(h1, &["init", "--vip", VIP])?,
        &["vip: ", VIP, "already assigned"],
    )?;
    h1.sh(&format!("ip address del {VIP}/32 dev eth0"))?;
    before.unchanged(h1)
}
