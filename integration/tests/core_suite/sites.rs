//! Creates the hosts of each [`Site`], and checks the behavior that is specific to a site.

use anyhow::{Result, ensure};
use integration::{Host, LabSpec, Variant};

use crate::Nodes;
use crate::common::{Site, in_parallel, status};

/// Returns the `LabSpec` for the current [`Site`], with four nodes and the workstation h5.
pub fn lab_spec() -> LabSpec {
    let spec = match Site::current() {
        Site::Vip => LabSpec::hosts(5),
        Site::Endpoint => LabSpec::hosts(4).and(1, Variant::Plain).routed(&[2, 3]),
    };
    spec.with_fastest_kubernetes()
}

/// Checks that the firewall rules are in force, and that keepalived runs only with a VIP.
pub fn check_nodes(nodes: &Nodes<'_>) -> Result<()> {
    in_parallel(nodes.all().map(|host| move || check_node(host))).map(drop)
}

fn check_node(host: &Host) -> Result<()> {
    let name = host.name();
    let report = status(host)?;
    let rules_are_expected = report["host"]["firewall"].as_array().is_some_and(|rules| {
        !rules.is_empty()
            && rules
                .iter()
                .all(|rule| rule["runtime"] == true && rule["permanent"] == true)
    });
    ensure!(rules_are_expected, "{name}: {report:#}");

    if !Site::current().has_vip() {
        let started = host.sh("systemctl show keepalived -P ActiveEnterTimestampMonotonic")?;
        ensure!(started.trim() == "0", "{name}: keepalived was started");
    }
    Ok(())
}
