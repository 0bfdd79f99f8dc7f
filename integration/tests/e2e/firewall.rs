//! Tests that the firewall rules allow the required traffic, never block SSH, and can be reverted.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Variant, until};
use serde_json::Value;

use crate::common::{
    Before, VIP, WAIT_TIMEOUT, enable_ufw, events, init_until, install, smartup, smartup_ok,
};

/// The non-default port on which sshd listens after `move_ssh`.
const SSH: &str = "2222";

/// The arguments for `smartup init` that set the VIP and keep the default firewall mode, `auto`.
const AUTO: &[&str] = &["--vip", VIP];
/// The arguments for `smartup init` that set the VIP and install firewalld.
const FIREWALLD: &[&str] = &["--vip", VIP, "--firewall", "firewalld"];

/// Returns the events of a dry run of `init`, which must succeed.
fn dry_run(host: &Host, mode: &str) -> Result<Vec<Value>> {
    let args = ["--firewall", mode, "--dry-run", "--events", "json"];
    events(&smartup_ok(host, &[&["init"], AUTO, &args].concat())?)
}

/// Returns the `step_done` event of the step `name`, or `None` if the run has no such event.
fn step<'a>(run: &'a [Value], name: &str) -> Option<&'a Value> {
    run.iter()
        .find(|event| event["event"] == "step_done" && event["step"] == name)
}

/// Test cases for firewalls that smartup does not manage. Each entry has the command that loads the
/// firewall, the command that removes the firewall, and the name that smartup's refusal must
/// contain.
const OWN_FIREWALLS: [(&str, &str, &str); 3] = [
    (
        "nft add table inet mine; nft add chain inet mine in '{ type filter hook input priority 0; policy drop; }'",
        "nft delete table inet mine",
        "inet mine",
    ),
    (
        "iptables -A INPUT -p tcp --dport 25 -j REJECT",
        "iptables -D INPUT -p tcp --dport 25 -j REJECT",
        "ip filter",
    ),
    (
        "iptables-legacy -A INPUT -p tcp --dport 25 -j DROP",
        "iptables-legacy -F",
        "iptables-legacy",
    ),
];

#[test]
fn refuses_only_real_host_firewalls() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let h1 = lab.host("h1")?;
    h1.sh("systemctl -q disable --now firewalld")?;
    for (load, unload, name) in OWN_FIREWALLS {
        h1.sh(load)?;
        let before = Before::of(h1)?;
        let output = smartup(h1, &[&["init"], FIREWALLD].concat())?;
        ensure!(
            output.code == 4,
            "exit code {}: {}",
            output.code,
            output.stderr
        );
        for part in [
            name,
            "VRRP, 9443/tcp, 2379-2380/tcp, 10250/tcp, 8472/udp",
            "--firewall auto",
        ] {
            ensure!(
                output.stderr.contains(part),
                "{part} is not in: {}",
                output.stderr
            );
        }
        before.unchanged(h1)?;
        // The other modes add no rules, and list the required ports.
        for mode in ["auto", "none"] {
            let run = dry_run(h1, mode)?;
            let warns = |event: &Value| {
                let text = event.to_string();
                event["event"] == "warning" && text.contains(name) && text.contains("10250/tcp")
            };
            ensure!(
                run.iter().any(warns) && step(&run, "firewall rules").is_none(),
                "{mode}: {run:#?}"
            );
        }
        h1.sh(unload)?;
    }
    // The rules of container runtimes, kube-proxy and libvirt do not count as a host firewall.
    h1.sh("iptables -N KUBE-FIREWALL; iptables -A KUBE-FIREWALL -m mark --mark 0x8000 -j DROP; iptables -A INPUT -j KUBE-FIREWALL
         iptables -P FORWARD DROP; nft add table ip docker-bridges; nft add table ip libvirt_network
         nft add chain ip libvirt_network in '{ type filter hook input priority 0; policy drop; }'")?;
    // The configuration of an uninstalled ufw is not a firewall either.
    h1.sh("mkdir -p /etc/ufw; echo ENABLED=yes > /etc/ufw/ufw.conf")?;
    for (mode, starts_firewalld) in [("auto", false), ("firewalld", true)] {
        let run = dry_run(h1, mode)?;
        ensure!(
            step(&run, "unit firewalld.service").is_some() == starts_firewalld,
            "{mode}: {run:#?}"
        );
    }
    h1.run(["systemctl", "mask", "-q", "firewalld"])?;
    let masked = smartup(h1, &[&["init"], FIREWALLD].concat())?;
    ensure!(masked.code == 4, "{masked:?}");
    Ok(())
}

#[test]
fn the_default_mode_installs_no_firewall_and_configures_ufw() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(0).and(1, Variant::Plain))?;
    let h1 = lab.host("h1")?;
    install(h1, &["keepalived"])?;
    h1.sh("systemd-run -q socat TCP-LISTEN:2049,fork /dev/null")?;
    until("socat listens", WAIT_TIMEOUT, || {
        h1.sh("nc -z 127.0.0.1 2049").map(Some)
    })?;
    let run = dry_run(h1, "auto")?;
    for name in ["package firewalld", "firewall rules"] {
        ensure!(step(&run, name).is_none(), "{run:#?}");
    }
    let run = dry_run(h1, "firewalld")?;
    let start = step(&run, "unit firewalld.service").context("firewalld is not started")?;
    let changes = start["changes"].to_string();
    ensure!(
        changes.contains("2049/tcp") && changes.contains("socat") && !changes.contains(" 22/tcp"),
        "{changes}"
    );

    enable_ufw(h1)?;
    let before = Before::of(h1)?;
    let refused = smartup(h1, &[&["init"], FIREWALLD].concat())?;
    ensure!(refused.code == 4, "{refused:?}");
    let expect = |outcome: &str| -> Result<()> {
        let event = init_until(h1, AUTO, "firewall rules")?;
        ensure!(event["outcome"] == outcome, "{event}");
        h1.sh("iptables -C INPUT -j ufw-before-input
             iptables -C ufw-user-input -d 224.0.0.18 -j ACCEPT
             iptables -C ufw-user-input -p tcp --dport 9443 -j ACCEPT
             iptables -C ufw-user-forward -d 10.42.0.0/16 -j ACCEPT")?;
        ensure!(h1.ssh("true")?.ok(), "SSH is blocked");
        Ok(())
    };
    expect("changed")?;
    expect("unchanged")?;
    h1.sh("nft flush ruleset")?;
    expect("changed")?;

    // In this state, `ufw reload` would block SSH.
    h1.sh("iptables -P INPUT ACCEPT; iptables -F")?;
    let refused = smartup(h1, &[&["init"], AUTO, &["--dry-run"]].concat())?;
    ensure!(
        refused.code == 4 && refused.stderr.contains("flush-all"),
        "{refused:?}"
    );
    h1.sh("/lib/ufw/ufw-init flush-all && ufw reload")?;
    expect("unchanged")?;

    // ufw reports errors while it deletes rules that are not in the kernel.
    h1.sh("nft flush ruleset")?;
    smartup_ok(h1, &["reset", "--local", "--yes"])?;
    h1.run(["ufw", "reload"])?;
    before.unchanged(h1)
}

#[test]
fn a_flushed_firewalld_is_restarted() -> Result<()> {
    // firewalld 1.3 does not protect its table from a flush.
    let lab = Lab::up(&LabSpec::hosts(0).and(1, Variant::Debian12))?;
    let h1 = lab.host("h1")?;
    init_until(h1, AUTO, "firewall rules")?;
    h1.sh("nft flush ruleset")?;
    for outcome in ["changed", "unchanged"] {
        let event = init_until(h1, AUTO, "firewall rules")?;
        ensure!(event["outcome"] == outcome, "{event}");
        let rules = h1.sh("nft list table inet firewalld")?;
        ensure!(rules.contains("9443"), "{rules}");
        let tables = h1.sh("nft list tables")?;
        ensure!(!tables.contains("policy_drop"), "{tables}");
    }
    Ok(())
}

/// Checks that smartup detects a removed firewalld port even after an unchanged run has recorded
/// the rules as verified. `zone` must open the API port.
fn removed_ports_are_found_after_an_unchanged_run(host: &Host, zone: &str) -> Result<()> {
    const RECORD: &str = "/run/smartup-firewalld.verified";
    let rules_step = || init_until(host, &[AUTO, &["--dry-run"]].concat(), "firewall rules");
    for (flag, configuration) in [("", "runtime"), ("--permanent", "permanent")] {
        host.run(["rm", "-f", RECORD])?;
        until("an unchanged run is recorded", WAIT_TIMEOUT, || {
            let event = rules_step()?;
            ensure!(event["outcome"] == "unchanged", "{event}");
            Ok(host.exec(["test", "-s", RECORD])?.ok().then_some(()))
        })?;
        let command = format!("firewall-cmd -q {flag} --zone={zone}");
        host.sh(&format!("{command} --remove-port=9443/tcp"))?;
        let changes = rules_step()?["changes"].to_string();
        ensure!(
            changes.contains("9443/tcp") && changes.contains(configuration),
            "{configuration}: {changes}"
        );
        host.sh(&format!("{command} --add-port=9443/tcp"))?;
    }
    Ok(())
}

/// Moves sshd to a non-default port. Also disables the fsync that dpkg calls for each file.
fn move_ssh(host: &Host) -> Result<()> {
    host.write("/etc/dpkg/dpkg.cfg.d/lab", 0o644, "force-unsafe-io\n")?;
    host.write(
        "/etc/ssh/sshd_config.d/port.conf",
        0o644,
        // The tests probe the port without logging in, which OpenSSH 10 penalizes by default.
        format!("Port {SSH}\nPerSourcePenalties no\n"),
    )?;
    host.run(["systemctl", "restart", "ssh"]).map(drop)
}

/// A long-lived SSH connection that echoes its input.
struct Session {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Session {
    fn open(host: &Host) -> Result<Self> {
        let mut child = host
            .ssh_command(["-p", SSH, "cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let (input, output) = (
            child.stdin.take().context("no pipe")?,
            BufReader::new(child.stdout.take().context("no pipe")?),
        );
        Ok(Self {
            child,
            input,
            output,
        })
    }

    fn echoes(&mut self) -> Result<()> {
        self.input.write_all(b"still here\n")?;
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        ensure!(line == "still here\n", "the connection returned {line:?}");
        Ok(())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_new_firewall_never_blocks_ssh() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(0).and(1, Variant::Plain))?;
    let h1 = lab.host("h1")?;
    move_ssh(h1)?;
    let mut session = Session::open(h1)?;
    session.echoes()?;

    // New SSH connections must succeed during the whole setup.
    let connect = format!("exec 3<>/dev/tcp/{}/{SSH}", h1.ipv4());
    let connect_loop =
        format!("while timeout 5 bash -c '{connect}'; do echo in; sleep 0.05; done; echo shut out");
    let mut client = lab.probe().spawn(["bash", "-c", &connect_loop])?;
    init_until(h1, FIREWALLD, "firewall rules")?;
    client.kill()?;
    let mut attempts = Vec::new();
    while let Some(line) = client.line()? {
        attempts.push(line);
    }
    ensure!(
        attempts.len() > 10 && attempts.iter().all(|k| k == "in"),
        "{} connection attempts, last result: {:?}",
        attempts.len(),
        attempts.last()
    );
    session.echoes()?;
    h1.run(["systemctl", "is-active", "firewalld"])?;

    // The firewall blocks other ports, and still allows SSH after a reload and after a reboot.
    let blocked = format!("exec 3<>/dev/tcp/{}/7", h1.ipv4());
    let output = lab.probe().exec(["timeout", "5", "bash", "-c", &blocked])?;
    ensure!(
        !output.ok() && output.stderr.contains("No route to host"),
        "{output:?}"
    );
    h1.run(["firewall-cmd", "--reload"])?;
    ensure!(h1.ssh_command(["-p", SSH, "true"]).status()?.success());
    h1.reboot()?;
    h1.run(["systemctl", "is-active", "firewalld"])?;
    ensure!(h1.ssh_command(["-p", SSH, "true"]).status()?.success());

    // `reset --packages` removes firewalld completely.
    let report = smartup_ok(
        h1,
        &["reset", "--local", "--yes", "--packages", "-o", "json"],
    )?;
    let changes: Vec<Value> = serde_json::from_str(&report).with_context(|| report.clone())?;
    let removes_firewalld = |change: &Value| {
        let description = change["description"].as_str().unwrap_or_default();
        change["outcome"] == "reverted" && description.starts_with("package firewalld")
    };
    ensure!(changes.iter().any(removes_firewalld), "{report}");
    ensure!(h1.ssh_command(["-p", SSH, "true"]).status()?.success());
    ensure!(
        !h1.exec([
            "sh",
            "-c",
            "ls -d /etc/firewalld /etc/systemd/system/*fire* /etc/systemd/system/*/*fire*"
        ])?
        .stdout
        .contains('/')
    );
    Ok(())
}

#[test]
fn ssh_survives_a_power_cut_during_setup() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(0).and(1, Variant::Plain))?;
    let h1 = lab.host("h1")?;
    move_ssh(h1)?;
    // The package would start firewalld during the installation and at the next boot, which would
    // lock out the user.
    init_until(h1, FIREWALLD, "package firewalld")?;
    ensure!(
        !h1.exec(["systemctl", "is-active", "firewalld"])?.ok(),
        "firewalld must not start before SSH is allowed"
    );
    h1.power_cut()?;
    h1.power_on()?;
    ensure!(
        !h1.exec(["systemctl", "is-active", "firewalld"])?.ok(),
        "firewalld must not start after the power cut either"
    );
    ensure!(h1.ssh_command(["-p", SSH, "true"]).status()?.success());
    init_until(h1, FIREWALLD, "firewall rules")?;
    h1.run(["systemctl", "is-active", "firewalld"])?;
    ensure!(h1.ssh_command(["-p", SSH, "true"]).status()?.success());
    Ok(())
}

#[test]
fn a_restricted_api_port_stays_restricted() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1).and(1, Variant::Plain))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let expect_restricted = |host: &Host| -> Result<()> {
        let run = dry_run(host, "auto")?;
        let changes = step(&run, "firewall rules")
            .context("no rules")?
            .to_string();
        ensure!(
            changes.contains("10250") && !changes.contains("9443"),
            "{changes}"
        );
        ensure!(
            format!("{run:?}").contains("does not open 9443/tcp"),
            "{run:#?}"
        );
        Ok(())
    };

    h1.sh("firewall-cmd --zone=work --add-source=10.79.0.0/28
           firewall-cmd --zone=work --add-port=9443/tcp")?;
    expect_restricted(h1)?;

    h1.sh("firewall-cmd --reload
           firewall-cmd --add-rich-rule='rule family=ipv4 source address=10.79.0.0/28 port port=9443 protocol=tcp accept'")?;
    install(h2, &["keepalived"])?;
    enable_ufw(h2)?;
    h2.sh("ufw allow from 10.79.0.0/28 to any port 9443")?;

    for (host, listing) in [(h1, "firewall-cmd --list-ports"), (h2, "ufw show added")] {
        expect_restricted(host)?;
        init_until(host, AUTO, "firewall rules")?;
        let open = host.sh(listing)?;
        ensure!(
            open.contains("10250/tcp") && !open.contains("9443/tcp"),
            "{open}"
        );
    }
    Ok(())
}

#[test]
fn keeps_existing_rules_and_reverts_its_own() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1).with_fastest_kubernetes())?;
    let h1 = lab.host("h1")?;
    // The administrator has configured a zone for the interface, a port range, services and a
    // runtime-only rule.
    h1.sh("for p in '' --permanent; do firewall-cmd -q $p --zone=internal --add-interface=eth0
           firewall-cmd -q $p --zone=internal --add-port=10000-11000/tcp; firewall-cmd -q $p --zone=internal --add-service=etcd-server
           firewall-cmd -q $p --zone=internal --add-service=etcd-client; done
         firewall-cmd -q --zone=internal --add-port=8472/udp")?;
    let before = Before::of(h1)?;
    let changes = init_until(h1, AUTO, "firewall rules")?["changes"].clone();
    let descriptions: Vec<&str> = changes
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|c| c["description"].as_str())
        .collect();
    let expected = [
        "allow VRRP in zone internal",
        "allow 9443/tcp in zone internal",
        "allow 8472/udp in zone internal (permanent configuration)",
        "allow all traffic from 10.42.0.0/16 in zone trusted",
        "allow all traffic from 10.43.0.0/16 in zone trusted",
    ];
    ensure!(descriptions == expected, "{descriptions:#?}");

    // The rules must exist both before and after a reload, and only in the expected zones.
    for _ in 0..2 {
        let now = h1.run(["firewall-cmd", "--zone=internal", "--list-all"])?;
        for part in [
            "9443/tcp",
            "8472/udp",
            "10000-11000/tcp",
            "rule protocol value=\"vrrp\" accept",
        ] {
            ensure!(now.contains(part), "{part}: {now}");
        }
        ensure!(
            h1.run(["firewall-cmd", "--zone=trusted", "--list-sources"])?
                .trim()
                == "10.42.0.0/16 10.43.0.0/16"
        );
        ensure!(
            h1.run(["firewall-cmd", "--zone=public", "--list-ports"])?
                .trim()
                .is_empty()
        );
        h1.run(["firewall-cmd", "--reload"])?;
    }
    ensure!(
        init_until(h1, AUTO, "firewall rules")?["outcome"] == "unchanged",
        "the second run must change nothing"
    );
    removed_ports_are_found_after_an_unchanged_run(h1, "internal")?;

    h1.run([
        "firewall-cmd",
        "-q",
        "--zone=internal",
        "--add-port=8472/udp",
    ])?;
    smartup_ok(h1, &["reset", "--local", "--yes"])?;
    // The reload removed the runtime-only rule of the administrator, so add the rule again.
    h1.run([
        "firewall-cmd",
        "-q",
        "--zone=internal",
        "--add-port=8472/udp",
    ])?;
    before.unchanged(h1)
}
