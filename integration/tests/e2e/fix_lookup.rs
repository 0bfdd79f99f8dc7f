//! Looks up packages and CVE IDs with real package managers.

use anyhow::{Result, ensure};
use integration::Variant;
use serde_json::json;

use crate::common::manager::{ManagerClient, manager_lab};
use crate::common::repository::packages;

/// Version 3 supersedes the fix of `lab-a`. The installed `lab-b` already has its fix.
const PACKAGES: &str = "\
lab-a|1||
lab-a|2|fixes=CVE-2026-10001|
lab-a|3||
lab-b|1|fixes=CVE-2026-2000|
lab-b|2||
";

fn check_lookup(kind: &str, managers: &[&str]) -> Result<()> {
    let lab = manager_lab(Variant::Testing)?;
    let host = lab.host("h1")?;
    packages(host, kind, PACKAGES)?;

    let request = json!({
        "at": "2026-12-01T00:00:00Z",
        "packages": ["lab-a", "lab-none"],
        "cves": ["CVE-2026-10001", "CVE-2026-2000", "CVE-2026-1000"],
    });
    for manager in managers {
        let client = ManagerClient {
            host,
            kind,
            manager,
        };
        let expected = json!([
            { "target": "lab-a", "missing": [client.package_id("lab-a", 3)] },
            { "target": "lab-none" },
            { "target": "CVE-2026-10001", "missing": [client.package_id("lab-a", 2)] },
            { "target": "CVE-2026-2000", "installed": [client.package_id("lab-b", 1)] },
            { "target": "CVE-2026-1000" },
        ]);
        let lookup = client.run_json("look-up-fixes", &request)?;
        ensure!(lookup["targets"] == expected, "{manager}: {lookup:#}");

        if kind == "apt" {
            host.sh("rm -r /srv/repo/lab-b_2* /var/cache/smartup/changelogs")?;
            let partial = &client.run_json("look-up-fixes", &request)?["targets"][2];
            ensure!(partial["missing"] == expected[2]["missing"], "{partial:#}");
            ensure!(partial["error"].is_string(), "{partial:#}");
        }
    }
    lab.down()
}

#[test]
fn apt_finds_cves_in_changelogs() -> Result<()> {
    check_lookup("apt", &["apt"])
}

#[test]
fn dnf_finds_cves_in_advisories() -> Result<()> {
    check_lookup("dnf", &["dnf4", "dnf5"])
}

#[test]
fn zypper_finds_cves_in_patches() -> Result<()> {
    check_lookup("zypper", &["zypper"])
}
