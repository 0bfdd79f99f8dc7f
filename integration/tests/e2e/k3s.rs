//! Checks that the k3s stand-in of the lab behaves like a real k3s. These tests also pass with
//! `SMARTUP_LAB_K3S`.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec, Outcome};

const EXIT_TIMEOUT: Duration = Duration::from_secs(150);

fn lab(hosts: u8) -> Result<Lab> {
    let lab = Lab::up(&LabSpec::hosts(hosts).without_smartup())?;
    for host in lab.hosts() {
        host.sh("firewall-cmd -q --add-port=9443/tcp --add-port=2379-2380/tcp --add-port=10250/tcp --add-port=8472/udp
             firewall-cmd -q --zone=trusted --add-source=10.42.0.0/16 --add-source=10.43.0.0/16")?;
    }
    Ok(lab)
}

/// Runs `k3s` without systemd, and returns the outcome and the elapsed time. Kills the process
/// after `EXIT_TIMEOUT`.
fn run(host: &Host, environment: &[&str], line: &[&str]) -> Result<(Outcome, Duration)> {
    let timeout = EXIT_TIMEOUT.as_secs().to_string();
    let argv = [
        &["timeout", "-s", "KILL", &timeout, "env"],
        environment,
        &["k3s"],
        line,
    ]
    .concat();
    let started_at = Instant::now();
    Ok((host.exec(argv)?, started_at.elapsed()))
}

fn expect_fatal(
    host: &Host,
    environment: &[&str],
    args: &[&str],
    message: &str,
) -> Result<Duration> {
    let (outcome, took) = run(host, environment, args)?;
    ensure!(
        outcome.code == 1,
        "exit code {}: {}",
        outcome.code,
        outcome.stderr
    );
    let fatal = outcome
        .stderr
        .lines()
        .any(|l| l.contains("level=fatal") && l.contains(message));
    ensure!(fatal, "no fatal {message:?} in:\n{}", outcome.stderr);
    Ok(took)
}

#[test]
fn command_line_matches_k3s() -> Result<()> {
    let lab = lab(1)?;
    let h1 = lab.host("h1")?;
    let (version, _) = run(h1, &[], &["--version"])?;
    let mut lines = version.stdout.lines();
    assert!(
        lines
            .next()
            .is_some_and(|l| l.starts_with("k3s version v1.") && l.contains("+k3s")),
        "{version:?}"
    );
    assert!(
        lines.next().is_some_and(|l| l.starts_with("go version go")),
        "{version:?}"
    );
    expect_fatal(
        h1,
        &[],
        &["server", "--no-such-flag"],
        "flag provided but not defined: -no-such-flag",
    )?;
    expect_fatal(
        h1,
        &[],
        &["agent", "--disable=traefik"],
        "flag provided but not defined: -disable",
    )?;
    for (command, accepts_disable) in [("server", true), ("agent", false)] {
        let (help, _) = run(h1, &[], &[command, "--help"])?;
        ensure!(
            help.ok()
                && help.stdout.contains("--disable value") == accepts_disable
                && help.stdout.contains("--node-ip value"),
            "{help:?}"
        );
    }
    expect_fatal(h1, &[], &["agent"], "--token is required")?;
    expect_fatal(h1, &["K3S_TOKEN=x"], &["agent"], "--server is required")?;
    h1.write(
        "/etc/rancher/k3s/config.yaml",
        0o600,
        "flannel-iface: none9\n",
    )?;
    expect_fatal(h1, &[], &["server"], "no such network interface")?;
    h1.sh("rm -r /etc/rancher; ip route del default; ip -6 route del default || true")?;
    expect_fatal(h1, &[], &["server"], "no default routes found")?;
    let taken = [
        "python3",
        "-c",
        "import socket,time\ns=socket.socket(); s.bind(('', 9443)); s.listen(); print(flush=True); time.sleep(600)",
    ];
    let mut holder = h1.spawn(taken)?;
    holder.line()?;
    let args = [
        "server",
        "--cluster-init",
        "--https-listen-port",
        "9443",
        "--node-ip",
        "10.79.0.11",
        "--flannel-iface",
        "eth0",
    ];
    expect_fatal(
        h1,
        &[],
        &args,
        "listen tcp :9443: bind: address already in use",
    )?;
    drop(holder);
    expect_fatal(
        h1,
        &[],
        &[&args[..], &["--docker"]].concat(),
        "failed to start container runtime",
    )?;
    lab.down()
}
