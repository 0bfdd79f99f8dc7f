//! Tests the installation of keepalived, firewalld and k3s on hosts that lack them, from sources
//! inside the lab.

use anyhow::{Result, ensure};
use integration::{Lab, LabSpec, Variant, until};

use crate::common::{VIP, WAIT_TIMEOUT, install, smartup, smartup_ok, status};

/// The command that installs both keepalived and firewalld.
const INIT: &[&str] = &["init", "--vip", VIP, "--firewall", "firewalld"];

/// On Debian 13, firewalld conflicts with cloud-init.
#[test]
fn an_installation_that_would_remove_a_package_is_refused() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(0).and(1, Variant::Plain))?;
    let h1 = lab.host("h1")?;
    install(h1, &["cloud-init"])?;
    let is_refused = |args: &[&str]| {
        let output = smartup(h1, &[INIT, args].concat())?;
        ensure!(
            output.code == 4
                && output.stderr.contains("firewalld")
                && output.stderr.contains("remove cloud-init")
                && output.stderr.contains("--firewall auto"),
            "{output:?}"
        );
        h1.sh("command -v cloud-init; ! command -v firewalld")
            .map(drop)
    };
    is_refused(&["--dry-run"])?;
    // A new cloud image has no package lists.
    h1.sh("rm -r /var/lib/apt/lists/* && apt-get clean")?;
    is_refused(&[])?;
    h1.sh("! grep -si 'package.*firewalld' /var/lib/smartup/journal.jsonl")
        .map(drop)
}

#[test]
fn missing_packages_are_installed_and_kept_by_a_reset() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(0).and(1, Variant::Plain))?;
    let h1 = lab.host("h1")?;
    ensure!(
        !h1.exec(["which", "keepalived"])?.ok() && !h1.exec(["which", "firewalld"])?.ok(),
        "the host must have neither keepalived nor firewalld"
    );
    smartup_ok(h1, INIT)?;
    let report = status(h1)?;
    ensure!(
        report["api"]["reachable"] == true && report["vip"]["local"] == true,
        "{report:#}"
    );
    // The newly started firewall must not block SSH.
    ensure!(h1.ssh("true")?.ok(), "ssh still works");
    let zones = h1.run(["firewall-cmd", "--list-all"])?;
    ensure!(
        zones.contains("9443/tcp") && zones.contains("vrrp"),
        "{zones}"
    );

    let output = smartup_ok(h1, &["reset", "--yes"])?;
    ensure!(
        output
            .lines()
            .any(|line| line.contains("keepalived") && line.contains("--packages")),
        "{output}"
    );
    for unit in ["keepalived", "firewalld"] {
        let state = h1.exec(["systemctl", "is-active", unit])?.stdout;
        ensure!(
            state.trim() == "inactive",
            "{unit} did not run before: {state}"
        );
        ensure!(
            h1.exec(["systemctl", "is-enabled", unit])?.stdout.trim() != "enabled",
            "{unit} was not enabled before"
        );
    }

    smartup_ok(h1, INIT)?;
    ensure!(status(h1)?["api"]["reachable"] == true);
    ensure!(!h1.addresses()?.is_empty() && h1.addresses()?.iter().any(|a| a.starts_with(VIP)));
    Ok(())
}

#[test]
fn a_release_is_downloaded_and_its_checksum_compared() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let version = h1
        .run(["k3s", "--version"])?
        .split_whitespace()
        .nth(2)
        .unwrap_or_default()
        .to_owned();
    ensure!(version.starts_with('v'), "{version}");
    // h2 is the mirror, and h1 has no k3s yet.
    h2.sh(&format!("mkdir -p /srv/{version} && ln /usr/local/bin/k3s /srv/{version}/k3s || cp /usr/local/bin/k3s /srv/{version}/k3s"))?;
    let sum = h2.sh(&format!("sha256sum /srv/{version}/k3s | cut -d ' ' -f 1"))?;
    let pinned = format!("{version}@sha256:{}", sum.trim());
    h2.sh("firewall-cmd -q --add-port=8000/tcp")?;
    h2.run([
        "systemd-run",
        "--unit",
        "mirror",
        "--working-directory=/srv",
        "python3",
        "-m",
        "http.server",
        "8000",
    ])?;
    h1.run(["rm", "/usr/local/bin/k3s"])?;
    until("the mirror responds", WAIT_TIMEOUT, || {
        Ok(h1
            .exec(["curl", "-sf", "http://10.79.0.12:8000/"])?
            .ok()
            .then_some(()))
    })?;
    let args = [
        "init",
        "--vip",
        VIP,
        "--k3s-version",
        &pinned,
        "--k3s-mirror",
        "http://10.79.0.12:8000",
    ];

    // Without flags, the host gets the default release, and its own address as the API address.
    let bare = smartup(h1, &["init", "--dry-run"])?;
    let plan = format!("{}{}", bare.stdout, bare.stderr);
    let own_address = format!("--tls-san={}", h1.ipv4());
    ensure!(
        bare.code == 0 && plan.contains("download k3s v") && plan.contains(&own_address),
        "{plan}"
    );
    let wrong_pin = format!("{version}@sha256:{}", "0".repeat(64));
    // The first error shows how to pin a checksum. The second error names the actual checksum.
    for (requested, code, message) in [(&version, 4, "@sha256:"), (&wrong_pin, 1, sum.trim())] {
        let output = smartup(
            h1,
            &args.map(|arg| if arg == pinned { requested } else { arg }),
        )?;
        ensure!(
            output.code == code && output.stderr.contains(message),
            "{requested}: {}",
            output.stderr
        );
    }
    let nothing_is_left = || -> Result<()> {
        let left = h1.sh("ls -d /usr/local/bin/k3s /var/lib/smartup 2> /dev/null || true")?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    };
    nothing_is_left()?;
    let unknown = smartup(
        h1,
        &[args.as_slice(), &["--k3s-arg=--no-such-flag"]].concat(),
    )?;
    ensure!(
        unknown.code != 0 && unknown.stderr.contains("--no-such-flag"),
        "{}",
        unknown.stderr
    );
    nothing_is_left()?;
    smartup_ok(h1, &args)?;
    ensure!(status(h1)?["api"]["reachable"] == true);
    // The version is installed, so nothing is downloaded again, even if the mirror is down.
    h2.run(["systemctl", "stop", "mirror"])?;
    let again = smartup(
        h1,
        &[args.as_slice(), &["--dry-run", "--exit-code"]].concat(),
    )?;
    ensure!(again.code == 0, "{}{}", again.stdout, again.stderr);
    // A replaced binary is detected without a pinned checksum, even if the binary reports the right
    // version.
    let k3s = "/usr/local/bin/k3s";
    h1.sh(&format!(
        "cp -p {k3s} /root/k3s && echo >> /root/k3s && mv {k3s} /root/right && mv /root/k3s {k3s}"
    ))?;
    let unpinned = ["init", "--vip", VIP, "--k3s-version", &version];
    let replaced = smartup(
        h1,
        &[unpinned.as_slice(), &["--dry-run", "--exit-code"]].concat(),
    )?;
    ensure!(replaced.code == 3, "{}{}", replaced.stdout, replaced.stderr);
    h1.run(["mv", "/root/right", k3s])?;
    smartup_ok(h1, &["reset", "--yes"])?;
    ensure!(
        !h1.exec(["test", "-e", "/usr/local/bin/k3s"])?.ok(),
        "reset must remove the downloaded k3s"
    );
    Ok(())
}
