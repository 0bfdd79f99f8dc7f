//! Runs external tools that check the documentation site, the alerting rules, the release
//! signatures, the install script and the lab's prerequisites.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::common::release::root;

/// Runs a shell command in the root of the repository.
fn run(command: &str) -> Result<()> {
    let status = Command::new("sh")
        .args(["-ec", command])
        .current_dir(root())
        .status()
        .with_context(|| format!("cannot run `{command}`"))?;
    ensure!(status.success(), "`{command}` failed: {status}");
    Ok(())
}

#[test]
fn the_site_has_no_broken_links_and_works_in_a_browser() -> Result<()> {
    run(".ci/site; node integration/browser/site.js target/site")
}

#[test]
fn the_alert_rules_pass_their_tests() -> Result<()> {
    run("promtool test rules deploy/monitoring/alerts-test.yaml")
}

#[test]
fn only_intact_signed_releases_verify() -> Result<()> {
    run(".ci/test-sign")
}

#[test]
fn the_install_script_installs_only_an_intact_binary() -> Result<()> {
    run(".ci/test-install")
}

#[test]
fn missing_lab_prerequisites_are_reported() -> Result<()> {
    run(".ci/test-prerequisites")
}
