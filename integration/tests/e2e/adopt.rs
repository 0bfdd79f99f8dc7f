//! Adopts a running server that has the layout of the k3s install script.

use anyhow::Result;
use integration::{Lab, LabSpec};

use crate::common;
use crate::common::installer::{TOKEN, install, kubectl, kubelet_settings, wait_for_nodes};
use crate::common::{Control, FILE, smartup_ok, wait_for_healthy_cluster};

#[test]
fn the_adoption_guide_works() -> Result<()> {
    let [adoption, updates_alone] =
        integration::page::steps(include_str!("../../../docs/guides/setup/adopt.md"))?;
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let h1 = lab.host("h1")?;
    let config = format!("node-label: [origin=installer]\n{}", kubelet_settings());
    install(
        h1,
        "server",
        &[],
        &format!("K3S_TOKEN='{TOKEN}'\n"),
        &config,
    )?;
    wait_for_nodes(h1, 1)?;
    kubectl(h1, "create configmap before")?;

    let reader = common::reader::PageReader::on(&lab, Control::on(&lab, "h2", "")?.host);
    reader.laptop.sh("rm /root/cluster.yaml")?;
    reader.run_page(&updates_alone)?;
    smartup_ok(reader.laptop, &["updates", "status", "--server", "h1"])?;
    reader.run_page(&adoption)?;
    // The server stays on SQLite until the first `apply`.
    smartup_ok(reader.laptop, &["apply", "--yes", "-f", FILE])?;
    wait_for_healthy_cluster(&[h1], &[])?;
    kubectl(h1, "get configmap before").map(drop)
}
