//! Tests that an installed update is missing until it runs, with the real package databases.

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec, Variant};
use serde_json::Value;

use crate::common::repository::packages;
use crate::common::smartup_ok;

/// Starts a service from a file of a package, and then replaces the file as an upgrade would.
const OUTDATED_SERVICE: &str = "
file=/usr/share/lab-served/version
install /bin/sleep $file
systemd-run -q --unit served --service-type exec $file infinity
install /bin/sleep $file
";

/// Installs the running kernel, and a newer kernel of the same flavor.
const KERNELS: &str = "mkdir -p /lib/modules/$(uname -r)/kernel /lib/modules/9$(uname -r)/kernel";

fn report(host: &Host) -> Result<Value> {
    let text = smartup_ok(host, &["updates", "report", "--local", "-o", "json"])?;
    Ok(serde_json::from_str::<Value>(&text)?["nodes"][0].take())
}

#[test]
fn old_services_and_kernels_are_not_up_to_date() -> Result<()> {
    for (manager, id) in [
        ("apt", "debian"),
        ("dnf", "fedora"),
        ("zypper", "suse"),
        ("pacman", "arch"),
    ] {
        let lab = Lab::up(&LabSpec::hosts(0).and(1, Variant::Debian12).without_k3s())?;
        let host = lab.host("h1")?;
        packages(
            host,
            manager,
            "lab-shell|1||\nlab-served|1||\nlab-other|2||\n",
        )?;
        host.write("/etc/os-release", 0o644, format!("NAME=Lab\nID={id}\n"))?;

        host.sh(OUTDATED_SERVICE)?;
        let found = report(host)?;
        ensure!(found["reason"] == "BlockedOnHost", "{manager}: {found:#}");
        ensure!(found["missingCount"] == 1, "{manager}: {found:#}");
        host.sh("systemctl restart served")?;
        let found = report(host)?;
        ensure!(found["state"] == "UpToDate", "{manager}: {found:#}");

        host.sh(KERNELS)?;
        let found = report(host)?;
        ensure!(
            found["missing"][0]["reason"] == "BlockedOnHost",
            "{manager}: {found:#}"
        );
        lab.down()?;
    }
    Ok(())
}
