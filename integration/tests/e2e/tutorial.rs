//! Runs the commands of the quick start tutorial and of the README on fresh hosts.

use anyhow::{Result, bail, ensure};
use integration::page::steps;
use integration::{Lab, LabSpec, smartup_command};
use serde_json::Value;

use crate::common::reader::PageReader;
use crate::common::updating::{
    Admin, KERNEL, REQUEST_REBOOT, install_release, release, repository, version,
};
use crate::common::{Control, wait_for_healthy_cluster};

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
fn the_readme_grows_a_node_and_rolls_back_a_fix() -> Result<()> {
    let [report, init, grow, fix, roll_back] = steps(include_str!("../../../README.md"))?;
    let lab = Lab::up(&LabSpec::hosts(4))?;
    let [h1, h2, h3, workstation] = lab.hosts() else {
        bail!("the lab has four hosts")
    };
    for host in [h1, h2, h3] {
        repository(host)?;
        install_release(host, "other", 2, "true")?;
        release(host, "other", 3, "true")?;
    }

    let lab_init = smartup_command(&["init"]).join(" ");
    let as_root = [("sudo smartup init", lab_init.as_str()), ("$ sudo ", "$ ")];
    PageReader::on(&lab, h1).run_page_with(&[report, init].concat(), &as_root)?;

    let reader = PageReader::on(&lab, workstation);
    reader.run_page(&grow)?;
    wait_for_healthy_cluster(&[h1, h2, h3], &[])?;

    reader.run_page_with(&fix, &[("openssl", "other")])?;
    reader.run_page(&roll_back)?;
    ensure!(version(h1, "other")? == "2 installed");
    ensure!(version(h2, "other")? == "3 installed");
    Ok(())
}
