//! Interrupts the upload of the smartup binary to a host. A partial upload must never be used, and
//! must be removed.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, until};

use crate::common::{Control, WAIT_TIMEOUT, remaining_events, wait_for_healthy_cluster, yaml};

const UPLOAD_DIR: &str = "/var/lib/smartup/bin";

/// Lists the files in the directory for uploaded binaries.
fn uploaded_files(host: &Host) -> Result<Vec<String>> {
    Ok(host
        .sh(&format!("ls -A {UPLOAD_DIR} 2> /dev/null || true"))?
        .lines()
        .map(str::to_owned)
        .collect())
}

#[test]
fn cleans_up_interrupted_uploads() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h2, h3, h4] =
        ["h1", "h2", "h3", "h4"].map(|h| lab.host(h).expect("there are five hosts"));
    let agents = ["h2, role: agent", "h3, role: agent", "h4, role: agent"];
    let control = Control::on(
        &lab,
        "h5",
        &yaml("", &[&["h1, role: server"], agents.as_slice()].concat()),
    )?;

    // During the upload, h2 loses the SSH connection, h3 loses the network, and h4 loses power.
    let mut run = control.start(&[])?;
    let (mut cut, mut events): (Vec<String>, Vec<serde_json::Value>) = (Vec::new(), Vec::new());
    while cut.len() < 3 {
        let line = run
            .line()?
            .context("the run ended before all uploads were interrupted")?;
        let event: serde_json::Value = serde_json::from_str(&line)?;
        let name = event["host"].as_str().unwrap_or_default().to_owned();
        let percent = event["percent"].as_u64().unwrap_or(0);
        events.push(event);
        // The first bytes may still be in transit. The SSH window of 2 MiB is less than 10% of the
        // binary.
        if percent < 10 || name == "h1" || cut.contains(&name) {
            continue;
        }
        ensure!(percent < 90, "{name} has {percent} % already: {line}");
        match name.as_str() {
            "h2" => h2
                .sh("kill -9 $(pgrep -f 'sshd-session: root@[n]otty')")
                .map(drop)?,
            "h3" => h3.cut(control.host)?,
            _ => h4.power_cut()?,
        }
        cut.push(name);
    }
    events.extend(remaining_events(&mut run)?);
    ensure!(run.wait()? == 1, "{events:?}");
    let host_result = |name: &str| {
        events
            .iter()
            .find(|e| e["event"] == "host_done" && e["host"] == name)
            .with_context(|| format!("no host_done event for {name}"))
    };
    ensure!(
        host_result("h1")?["outcome"] == "changed",
        "the uninterrupted host must succeed: {}",
        host_result("h1")?
    );
    for name in ["h2", "h3", "h4"] {
        let host_result = host_result(name)?;
        let error = host_result["error"].as_str().unwrap_or_default();
        ensure!(
            host_result["outcome"] == "failed"
                && error.contains("/usr/local/bin/smartup")
                && error.contains("connection was lost"),
            "{host_result}"
        );
        ensure!(
            host_result["hint"]
                .as_str()
                .is_some_and(|h| h.contains("again")),
            "{host_result}"
        );
    }

    // h2 noticed the interruption and removes the partial file. The other hosts may keep a partial
    // file, but no file that looks complete.
    h4.power_on()?;
    until("h2 removes the partial file", WAIT_TIMEOUT, || {
        Ok(uploaded_files(h2)?.is_empty().then_some(()))
    })?;
    let parts = uploaded_files(h4)?;
    ensure!(
        parts.len() == 1 && parts[0].starts_with(".part."),
        "{parts:?}"
    );
    ensure!(
        uploaded_files(h3)?
            .iter()
            .all(|name| name.starts_with(".part.")),
        "{:?}",
        uploaded_files(h3)?
    );
    h3.reconnect(control.host)?;
    for host in [h3, h4] {
        host.sh(&format!(
            "find {UPLOAD_DIR} -name '.part.*' -exec touch -d '3 minutes ago' {{}} +"
        ))?;
    }
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1], &[h2, h3, h4])?;
    for host in [h1, h2, h3, h4] {
        let binaries = uploaded_files(host)?;
        ensure!(
            binaries.len() == 1 && binaries[0].starts_with("smartup-"),
            "{}: {binaries:?}",
            host.name()
        );
        host.sh(&format!("cd {UPLOAD_DIR}; for f in *; do test $(sha256sum < $f | cut -d' ' -f1) = ${{f#smartup-}}; done"))?;
    }
    control.ensure_converged()
}
