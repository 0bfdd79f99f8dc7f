//! Tests the operator on a cluster with two CPU architectures. The lab cannot run arm64 hosts, so
//! one host only reports that architecture. That host gets a different binary that is built from
//! the same sources.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::common::release::copy_as_other_build;
use crate::common::{Control, SMALL_CLUSTER, small_cluster, yaml};

const ARCHIVES: &str = "/var/lib/rancher/k3s/agent/images/smartup-operator-*.tar";

#[test]
fn the_operator_runs_on_nodes_with_different_binaries() -> Result<()> {
    let lab = small_cluster()?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let control = Control::on(&lab, "h3", &yaml("", &SMALL_CLUSTER))?;
    h2.write("/usr/local/bin/uname", 0o755, "#!/bin/sh\necho aarch64\n")?;
    h2.sh(&format!("rm -f /var/lib/smartup/bin/smartup-* {ARCHIVES}"))?;
    let enable = |binary: &str| {
        let binary = format!("--binary=aarch64={binary}");
        let flags = ["--yes", "--any-time", "--timeout=5m", "-o", "json", &binary];
        control.run("enable-updates", &flags)
    };

    copy_as_other_build(control.host, "/root/other-sources")?;
    let refused = enable("/root/other-sources")?;
    ensure!(
        !refused.ok() && refused.stderr.contains("--binary"),
        "{refused:?}"
    );
    ensure!(h2.sh(&format!("ls {ARCHIVES}")).is_err());

    control
        .host
        .sh("cp $(command -v smartup) /root/same-sources; printf x >> /root/same-sources")?;
    let report: Value = serde_json::from_str(&enable("/root/same-sources")?.checked()?)?;
    ensure!(report["nodes"] == json!(["h1", "h2"]), "{report}");

    // Both nodes run the update agent from one tag, but from different images.
    let (name, checksum) = (format!("ls {ARCHIVES}"), format!("sha256sum {ARCHIVES}"));
    ensure!(h1.sh(&name)? == h2.sh(&name)?);
    ensure!(h1.sh(&checksum)? != h2.sh(&checksum)?);
    lab.down()
}
