//! Executes the hints that the simulation cannot cover, because they need TLS, pods or the operator.

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, LabSpec, Outcome, until};

use crate::common::installer::{self, case, kubectl};
use crate::common::{
    Control, FILE, WAIT_TIMEOUT, smartup, smartup_ok, wait_for_healthy_cluster, yaml,
};

const SERVER: &str = "h1, role: server";
const DATA: &str = "/var/lib/rancher/k3s/server";
const RESTART: &str = "timeout 120 systemctl restart k3s-server";

#[test]
fn the_recommended_repairs_work() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let [server, agent, spare] = lab.hosts() else {
        bail!("the lab has three hosts")
    };
    let control = Control::on(&lab, spare.name(), &yaml("", &[SERVER]))?;
    control.apply_ok(&[])?;

    // The certificates of a real k3s are valid for at least a day.
    if integration::uses_stand_in()? {
        renew_api_certificate(server).context("expired certificate")?;
    }
    add_tls_san(server, agent).context("tls-san")?;

    control.write_config(&config(""))?;
    control.apply_ok(&[])?;
    // The stand-in cannot restore or rotate its CA.
    if !integration::uses_stand_in()? {
        restore_ca(server).context("replaced CA")?;
        rotate_ca(&control, server, agent).context("rotate-ca")?;
    }

    recreate_pod(server, agent).context("hostPort")?;
    replace_operator(&control, server).context("custom operator")?;
    reboot_after_fix(&control, agent).context("reboot")?;

    // The stand-in has no IPv6 pod network.
    if !integration::uses_stand_in()? {
        set_node_ip(&control).context("node-ip")?;
    }
    lab.down()
}

fn config(top: &str) -> String {
    yaml(top, &[SERVER, "h2, role: agent"])
}

/// Checks that a command has failed, and that its output contains `hint`.
fn expect_hint(outcome: &Outcome, hint: &str) -> Result<()> {
    let output = format!("{} {}", outcome.stdout, outcome.stderr);
    let words: Vec<&str> = output.split_whitespace().collect();
    ensure!(
        !outcome.ok() && words.join(" ").contains(hint),
        "{outcome:?}"
    );
    Ok(())
}

fn doctor(host: &Host, check: &str) -> Result<Outcome> {
    smartup(host, &["doctor", "--local", "--checks", check])
}

fn wait_until_passes(host: &Host, check: &str) -> Result<()> {
    until(&format!("{check} passes"), WAIT_TIMEOUT, || {
        let report = doctor(host, check)?.checked()?;
        ensure!(report.starts_with("ok"), "{report}");
        Ok(Some(()))
    })
}

fn renew_api_certificate(server: &Host) -> Result<()> {
    // The lifetime equals 43 s.
    server.sh(
        "systemctl set-environment CATTLE_NEW_SIGNED_CERT_EXPIRATION_DAYS=0.0005
         systemctl stop k3s-server
         k3s certificate rotate
         timeout 120 systemctl start k3s-server
         systemctl unset-environment CATTLE_NEW_SIGNED_CERT_EXPIRATION_DAYS",
    )?;
    until("the API certificate has expired", WAIT_TIMEOUT, || {
        expect_hint(
            &doctor(server, "api-certificate")?,
            "smartup certificates renew",
        )
        .map(Some)
    })?;

    smartup_ok(server, &["certificates", "renew", "--local", "--yes"])?;
    wait_until_passes(server, "api-certificate")
}

fn restore_ca(server: &Host) -> Result<()> {
    server.sh(&format!(
        "cp {DATA}/tls/client-ca.crt {DATA}/tls/server-ca.crt"
    ))?;
    expect_hint(
        &doctor(server, "api-certificate")?,
        "move the changed CA files",
    )?;

    server.sh(&format!("mv {DATA}/tls/server-ca.crt /root && {RESTART}"))?;
    wait_until_passes(server, "api-certificate")?;
    installer::wait_for_lease(server, server)
}

fn add_tls_san(server: &Host, agent: &Host) -> Result<()> {
    const NAME: &str = "api.example.org";
    const TOKEN: &str = "/root/token";
    agent.sh(&format!("echo {} {NAME} >> /etc/hosts", server.ipv4()))?;
    agent.write(TOKEN, 0o600, server.sh(&format!("cat {DATA}/agent-token"))?)?;
    let join = [
        "join",
        "--role=agent",
        "--endpoint",
        NAME,
        "--token-file",
        TOKEN,
        "--dry-run",
    ];
    expect_hint(&smartup(agent, &join)?, "`tls-san` on one existing server")?;

    server.write(
        "/etc/rancher/k3s/config.yaml.d/san.yaml",
        0o600,
        format!("tls-san+: [{NAME}]\n"),
    )?;
    server.sh(RESTART)?;
    wait_for_healthy_cluster(&[server], &[])?;
    smartup_ok(agent, &join).map(drop)
}

/// Runs the commands of the guide to which `doctor` refers, and then joins a node with the new CA.
fn rotate_ca(control: &Control<'_>, server: &Host, agent: &Host) -> Result<()> {
    let command = |prefix: &str| {
        let mut lines = include_str!("../../../docs/guides/certificates.md").lines();
        lines
            .find(|line| line.trim().starts_with(prefix))
            .with_context(|| format!("the guide lacks `{prefix}`"))
    };
    let script =
        std::env::var("SMARTUP_LAB_ROTATE_CA_SH").context("set SMARTUP_LAB_ROTATE_CA_SH")?;
    server.write("/root/rotate", 0o700, std::fs::read(script)?)?;

    for line in ["/root/rotate", command("k3s certificate")?, RESTART] {
        server.sh(line)?;
    }
    let hash = server.sh(command("cut ")?)?;
    for host in [server, agent] {
        host.sh(&command("sed ")?.replace("HASH", hash.trim()))?;
    }
    installer::restart(server, agent, "k3s-agent")?;
    control.apply_ok(&[])?;

    smartup_ok(agent, &["reset", "--local", "--force", "--yes"])?;
    control.apply_ok(&[]).map(drop)
}

fn recreate_pod(server: &Host, agent: &Host) -> Result<()> {
    let pod =
        case("17-host-port/pod.yaml")? + "  nodeName: h2\n  terminationGracePeriodSeconds: 1\n";
    server.write("/root/pod.yaml", 0o600, pod)?;
    let request = || server.sh(&format!("curl -fsS -m 2 http://{}/", agent.ipv4()));
    let create_pod = || {
        kubectl(server, "create -f /root/pod.yaml")?;
        until("the hostPort responds", WAIT_TIMEOUT, || {
            request().map(Some)
        })
    };
    create_pod()?;

    agent.sh("systemctl stop smartup-node-filter; nft flush chain ip nat CNI-HOSTPORT-DNAT")?;
    expect_hint(&doctor(agent, "host-ports")?, "delete the pods")?;
    ensure!(request().is_err(), "the hostPort still responds");

    kubectl(server, "-n default delete pod web")?;
    create_pod()?;
    wait_until_passes(agent, "host-ports")?;
    kubectl(server, "-n default delete pod web").map(drop)
}

/// Leaves the operator with a closed maintenance window.
fn replace_operator(control: &Control<'_>, server: &Host) -> Result<()> {
    server.sh("smartup operator manifest | k3s kubectl create -f -")?;
    let schedule = server.sh("date -u -d '6 hours' '+0 %-H * * *'")?;
    let window = format!("{{schedule: '{}', duration: 1h}}", schedule.trim());
    control.write_config(&config(&format!(
        "updates: {{maintenanceWindows: [{window}]}}"
    )))?;
    expect_hint(
        &control.apply(&[])?,
        "`smartup enable-updates` without --manifest",
    )?;

    control.run("enable-updates", &["--yes"])?.checked()?;
    control.apply_ok(&[]).map(drop)
}

fn reboot_after_fix(control: &Control<'_>, agent: &Host) -> Result<()> {
    let release = "\npackage installed fixed 1\npublish\ntouch /run/reboot-required";
    agent.sh(&[include_str!("../common/apt-suites.sh"), release].concat())?;
    let fix = ["updates", "run", "h2", "--package", "fixed", "-f", FILE];
    expect_hint(&smartup(control.host, &fix)?, "requires `smartup reboot`")?;

    control.run("reboot", &["h2", "--yes"])?.checked()?;
    expect_hint(&smartup(control.host, &fix)?, "fixed: unchanged")
}

/// Installs a separate IPv6 cluster on the control host.
fn set_node_ip(control: &Control<'_>) -> Result<()> {
    let host = control.host;
    host.sh("ip -4 address flush dev eth0")?;
    let settings =
        installer::kubelet_settings() + "cluster-cidr: fd42::/56\nservice-cidr: fd43::/112\n";
    installer::install(host, "server", &["--cluster-init"], "", &settings)?;
    installer::wait_for_nodes(host, 1)?;

    control.write_config(
        "vip: fd79::200\nport: 6443\nssh: {user: root}\nhosts: [{host: 'fd79::13', role: server}]\n",
    )?;
    let adopt = || control.run("adopt", &["--dry-run", "--accept-new-host-keys"]);
    expect_hint(&adopt()?, "set `node-ip`")?;

    host.write(
        installer::CONFIG,
        0o600,
        format!("{settings}node-ip: {}\n", host.ipv6()),
    )?;
    installer::restart(host, host, "k3s")?;
    adopt()?.checked().map(drop)
}
