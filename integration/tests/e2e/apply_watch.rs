//! Tests `smartup apply --watch` with the guide for migrating from WKP.

use anyhow::{Context as _, Result};
use integration::page::follow;
use integration::{Lab, LabSpec, k3s_flags};

use crate::common::{Control, VIP};

const FROM_WKP: &str = include_str!("../../../docs/guides/from-wkp.md");

/// Follows the guide for migrating from Weave's WKP. The lab hosts have no Git, so smartup watches
/// the file on disk.
#[test]
fn from_wkp() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(4))?;
    let laptop = lab.host("h4")?;
    let control = Control::on(&lab, laptop.name(), "")?;
    control.install_kubectl()?;
    let arguments = format!("k3sArgs: [{}]\nhosts:\n", k3s_flags().join(", "));
    let names = [
        ("git clone -q git@git.example.org:ops/cluster.git", "mkdir"),
        ("git -C cluster", "true"),
        ("10.0.0.10", VIP),
        ("hosts:\n", &arguments),
        ("node1", "h1"),
        ("node2", "h2"),
        ("node3", "h3"),
    ];
    let followed = follow(&lab, laptop, FROM_WKP, &names);
    followed.with_context(|| {
        let log = laptop.sh("journalctl -u follow-cluster -n 60 --no-pager");
        log.unwrap_or_else(|e| format!("{e:#}"))
    })?;
    lab.down()
}
