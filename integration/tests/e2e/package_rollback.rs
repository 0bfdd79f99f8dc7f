//! Tests rollbacks with the real package managers.

use anyhow::Result;
use integration::Variant;

use crate::common::manager::manager_lab;

fn run_cases(manager: &str, variant: Variant) -> Result<()> {
    let lab = manager_lab(variant)?;
    let script = include_str!("package_rollback/cases.sh");
    lab.host("h1")?
        .run(["bash", "-c", script, "bash", manager])?;
    lab.down()
}

#[test]
fn apt() -> Result<()> {
    run_cases("apt", Variant::Debian12)
}

#[test]
fn newest_apt() -> Result<()> {
    run_cases("apt", Variant::Testing)
}

#[test]
fn dnf4() -> Result<()> {
    run_cases("dnf4", Variant::Debian12)
}

#[test]
fn newest_dnf5() -> Result<()> {
    run_cases("dnf5", Variant::Testing)
}

#[test]
fn newest_zypper() -> Result<()> {
    run_cases("zypper", Variant::Testing)
}
