//! Tests the version checks of an upgrade and a downgrade of smartup. The newer release is a patched copy of
//! the binary under test. `earlier_releases` upgrades from the real binaries of earlier formats.

use anyhow::{Result, ensure};
use integration::{Host, Outcome};

use crate::common::release::copy_as_newer_release;
use crate::common::{Control, FILE, SMALL_CLUSTER, small_cluster, yaml};

const OLDER: &str = "smartup";
const NEWER: &str = "/root/newer";
const RECORD: &str = "/var/lib/smartup/version.json";
const KUBECTL: &str = "k3s kubectl -n vz-maintenance-operator";
/// A script that fails if the installed binary is a copy of an upload on the same mount.
const IS_LINKED_IF_POSSIBLE: &str =
    "set -- /usr/local/sbin/smartup-node /var/lib/smartup/bin/smartup-*
    [ $1 -ef $2 ] || [ $(stat -c %m $1) != $(stat -c %m $2) ]";
const APPLY: &[&str] = &["apply", "--yes"];
const ENABLE: &[&str] = &["enable-updates", "--yes", "--any-time", "--timeout=5m"];

/// Returns the version that the installed binary reports on `host`.
fn service_version(host: &Host) -> Result<String> {
    host.run(["/usr/local/sbin/smartup-node", "--version"])
}

/// Returns the operator version that each update agent reports.
fn agent_versions(server: &Host) -> Result<String> {
    server.sh(&format!(
        "{KUBECTL} get nodeupdates -o 'jsonpath={{.items[*].status.agentVersion}}'"
    ))
}

fn ensure_refused(outcome: &Outcome, subject: &str) -> Result<()> {
    let output = format!("{}{}", outcome.stdout, outcome.stderr);
    ensure!(
        outcome.code == 4 && output.contains(&format!("cannot downgrade {subject}")),
        "{outcome:?}"
    );
    Ok(())
}

#[test]
fn a_newer_release_upgrades_and_an_older_release_is_refused() -> Result<()> {
    let lab = small_cluster()?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let control = Control::on(&lab, "h3", &yaml("", &SMALL_CLUSTER))?;
    let run = |binary: &str, args: &[&str]| {
        let command = [[binary].as_slice(), args, ["-f", FILE].as_slice()].concat();
        control.host.exec(command)
    };
    let version = copy_as_newer_release(control.host, NEWER)?;
    let older = control.host.run([OLDER, "--version"])?;
    let newer = control.host.run([NEWER, "--version"])?;
    ensure!(
        newer.starts_with(&format!("smartup {version}\ncommit: ")),
        "{newer}"
    );
    run(OLDER, ENABLE)?.checked()?;
    let older_agents = agent_versions(h1)?;

    // Without `updates`, apply upgrades only the hosts. The operator keeps its image.
    let upgrade = run(NEWER, APPLY)?;
    ensure!(
        upgrade.ok() && upgrade.stderr.contains("enable-updates"),
        "{upgrade:?}"
    );
    for host in [h1, h2] {
        ensure!(service_version(host)? == newer && host.read(RECORD)?.contains(&version));
        host.sh(IS_LINKED_IF_POSSIBLE)?;
        let archives = host.sh("ls /var/lib/rancher/k3s/agent/images/smartup-operator-*.tar")?;
        ensure!(archives.lines().count() == 2, "{archives}");
    }
    ensure!(agent_versions(h1)? == older_agents);

    run(NEWER, ENABLE)?.checked()?;
    let agents = agent_versions(h1)?;
    ensure!(agents.matches(&version).count() == 2, "{agents}");

    ensure_refused(&run(OLDER, APPLY)?, "this host")?;
    ensure!(service_version(h1)? == newer && service_version(h2)? == newer);
    run(OLDER, &["kubeconfig"])?.checked()?;
    run(NEWER, &["plan", "--exit-code"])?.checked()?;

    // Downgrade as docs/guides/operations/upgrade-smartup.md describes.
    control.run("run", &["--", "rm", "-f", RECORD])?.checked()?;
    ensure_refused(&run(OLDER, ENABLE)?, "the operator")?;
    h1.sh(&format!(
        "{KUBECTL} label daemonset smartup-agent app.kubernetes.io/version-"
    ))?;
    run(OLDER, APPLY)?.checked()?;
    run(OLDER, ENABLE)?.checked()?;
    ensure!(service_version(h2)? == older && agent_versions(h1)? == older_agents);
    lab.down()
}
