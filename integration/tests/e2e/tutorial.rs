//! Runs the commands of the quick start tutorial and of the README on fresh hosts.

use anyhow::{Result, bail, ensure};
use integration::page::steps;
use integration::{Lab, LabSpec, smartup_command};
use serde_json::Value;

use crate::common::installer::kubectl;
use crate::common::reader::PageReader;
use crate::common::updating::{Admin, KERNEL, REQUEST_REBOOT, release, repository, version};
use crate::common::{Control, wait_for_healthy_members};

#[test]
fn from_nothing_to_a_patched_cluster() -> Result<()> {
    let [plan, apply, access, status, update, history, clean_up] =
        steps(include_str!("../../../docs/getting-started/quick-start.md"))?;
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let agent = lab.host("h4")?;
    repository(agent)?;
    release(agent, KERNEL, 2, REQUEST_REBOOT)?;
    let boot = agent.boot_id()?;
    let control = Control {
        host: lab.host("h5")?,
    };
    control.install_kubectl()?;
    let reader = PageReader::on(&lab, control.host);

    reader.run_page(&[plan, apply, access, status, update].concat())?;
    Admin { control }.wait_for_update(agent, &Value::Null)?;
    reader.run_page(&history)?;
    ensure!(version(agent, KERNEL)? == "2 installed");
    ensure!(agent.boot_id()? != boot, "the agent node was not rebooted");

    reader.run_page(&clean_up)?;
    ensure!(!agent.exec(["systemctl", "is-active", "k3s-agent"])?.ok());
    Ok(())
}

#[test]
fn the_readme_builds_a_cluster_and_enables_updates() -> Result<()> {
    let [build, disable] = steps(include_str!("../../../README.md"))?;
    let lab = Lab::up(&LabSpec::hosts(2).with_fastest_kubernetes())?;
    let [server, agent] = lab.hosts() else {
        bail!("the lab has two hosts")
    };
    let [init, join] = ["init", "join"].map(|command| smartup_command(&[command]).join(" "));
    let flags = [("smartup init", init.as_str()), ("smartup join", &join)];
    let reader = PageReader::on(&lab, server);

    reader.run_page_with(&build, &flags)?;
    wait_for_healthy_members(&[server], &[agent])?;
    let updates = kubectl(server, "get nodeupdates --all-namespaces -o name")?;
    ensure!(updates.lines().count() == 2, "{updates}");

    reader.run_page(&disable)?;
    let crds = kubectl(server, "get crds -o name")?;
    ensure!(!crds.contains("maintenance.virtuozzo.io"), "{crds}");
    wait_for_healthy_members(&[server], &[agent])
}
