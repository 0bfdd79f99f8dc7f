//! Runs the commands of the quick start tutorial on fresh hosts.

use anyhow::{Result, ensure};
use integration::page::steps;
use integration::{Lab, LabSpec};
use serde_json::Value;

use crate::common::Control;
use crate::common::reader::PageReader;
use crate::common::updating::{Admin, KERNEL, REQUEST_REBOOT, release, repository, version};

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
    // The quick start in the README describes the same cluster more briefly.
    let readme = include_str!("../../../README.md").split("\n## ");
    let readme: String = readme
        .filter(|part| part.starts_with("Quick start"))
        .collect();
    let [usage] = steps(&readme)?;
    reader.run_page(&usage)?;

    reader.run_page(&clean_up)?;
    ensure!(!agent.exec(["systemctl", "is-active", "k3s-agent"])?.ok());
    Ok(())
}
