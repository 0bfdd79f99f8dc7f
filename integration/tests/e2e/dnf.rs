//! Tests behavior that is specific to dnf 4 and dnf 5 with real packages: table output, locks,
//! architectures and reboot detection.

use anyhow::{Result, ensure};
use integration::{Variant, until};
use serde_json::{Value, json};

use crate::common::WAIT_TIMEOUT;
use crate::common::manager::{ManagerClient, manager_lab};
use crate::common::repository::packages;

/// A package name that makes the table of dnf wider than 80 columns.
const LONG_NAME: &str = "lab-with-a-name-that-is-so-long-that-the-table-has-no-room-for-its-head";

/// Runs `test` on a host whose repository contains the packages in `table`. The table has the
/// format that `repository.sh` reads.
fn with_packages(
    manager: &str,
    variant: Variant,
    table: &str,
    test: fn(&ManagerClient<'_>) -> Result<()>,
) -> Result<()> {
    let lab = manager_lab(variant)?;
    let (host, kind) = (lab.host("h1")?, "dnf");
    packages(host, kind, table)?;
    // Fedora's own repositories use the same setting.
    host.sh("echo skip_if_unavailable=False >> /etc/yum.repos.d/lab.repo")?;
    test(&ManagerClient {
        host,
        kind,
        manager,
    })
}

fn upgrade(tried: &ManagerClient<'_>, name: &str) -> Result<()> {
    tried.run_json("install", &tried.transaction(&[name])?)?;
    ensure!(
        tried.installed()?.contains(&tried.package_id(name, 2)),
        "{name}"
    );
    Ok(())
}

fn is_offered(tried: &ManagerClient<'_>, name: &str) -> Result<bool> {
    let upgrade = (tried.package_id(name, 2), tried.package_id(name, 1));
    Ok(tried.upgrades()?.contains(&upgrade))
}

fn odd_packages(manager: &str, variant: Variant) -> Result<()> {
    let table = format!("{LONG_NAME}|1||\n{LONG_NAME}|2||\nlab-held|1||\nlab-held|2||\n");
    with_packages(manager, variant, &table, |tried| {
        wide_table(tried)?;
        version_lock(tried)?;
        if cfg!(target_arch = "x86_64") {
            two_architectures(tried)?;
        }
        Ok(())
    })
}

/// Checks that smartup parses a table whose header dnf 4 wraps, which happens with a long package
/// name and a short repository ID.
fn wide_table(tried: &ManagerClient<'_>) -> Result<()> {
    ensure!(is_offered(tried, LONG_NAME)?);
    if tried.manager == "dnf4" {
        let table = tried
            .host
            .exec(["dnf", "-C", "--assumeno", "upgrade", LONG_NAME])?
            .stdout;
        ensure!(
            table.lines().any(|line| line.trim() == "Size"),
            "the header is not wrapped: {table}"
        );
    }
    upgrade(tried, LONG_NAME)
}

/// Checks that a package that versionlock holds is not offered as an upgrade.
fn version_lock(tried: &ManagerClient<'_>) -> Result<()> {
    ensure!(is_offered(tried, "lab-held")?);
    if tried.manager == "dnf5" {
        tried.host.run(["dnf5", "versionlock", "add", "lab-held"])?;
        let resolved = tried.resolve(&["lab-held"], &[])?;
        let reason = resolved["excluded"][0]["reason"]
            .as_str()
            .unwrap_or_default();
        ensure!(reason.contains("versionlock"), "{resolved:#}");
    } else {
        // The hosts lack the versionlock plugin for dnf 4, which would write this file.
        tried.host.run(["mkdir", "-p", "/etc/dnf/plugins"])?;
        tried.host.write(
            "/etc/dnf/plugins/versionlock.list",
            0o644,
            "lab-held-0:1-1.*\n",
        )?;
    }
    ensure!(!is_offered(tried, "lab-held")?);
    Ok(())
}

/// Checks that the builds of a package for two architectures are upgraded together, even if
/// bisecting the transaction separates the builds.
fn two_architectures(tried: &ManagerClient<'_>) -> Result<()> {
    let table = "lab-both|1|arch=i686|\nlab-both|1|machine|\nlab-both|2|arch=i686|\n\
                 lab-both|2|machine|\nlab-lost|1||\nlab-lost|2|lab-nowhere|\n";
    packages(tried.host, tried.kind, table)?;
    let builds = ["lab-both-2-1.i686", "lab-both-2-1.x86_64"];
    let offered = tried.upgrades()?;
    for build in builds {
        ensure!(
            offered.contains(&(build.to_owned(), build.replace("-2-", "-1-"))),
            "{offered:?}"
        );
    }
    let lost = tried.package_id("lab-lost", 2);
    let request = json!({ "wanted": [builds[0], builds[1], lost], "banned": [] });
    let resolved = tried.run_json("resolve", &request)?;
    let excluded = &resolved["excluded"];
    ensure!(
        excluded[0]["package"] == lost && excluded[1].is_null(),
        "{resolved:#}"
    );
    tried.run_json("download", &resolved["transaction"])?;
    tried.run_json("install", &resolved["transaction"])?;
    let mut installed = tried.installed()?;
    installed.retain(|build| build.starts_with("lab-both"));
    ensure!(installed.iter().eq(builds), "{installed:?}");
    Ok(())
}

fn expect_reboot(tried: &ManagerClient<'_>, needed: bool, when: &str) -> Result<()> {
    let response = tried.run_json("needs-reboot", &Value::Null)?;
    let is_expected = if needed {
        let reason = response["yes"].as_str().unwrap_or_default();
        reason.contains("needs-restarting")
    } else {
        response == "no"
    };
    ensure!(is_expected, "{when}: {response}");
    Ok(())
}

/// Reboots the host, and waits for the repository. Also waits for the next second, because dnf
/// compares timestamps in whole seconds.
fn reboot(tried: &ManagerClient<'_>) -> Result<()> {
    tried.host.reboot()?;
    let booted = tried.host.run(["date", "+%s"])?;
    until("the repository responds", WAIT_TIMEOUT, || {
        let responds = tried.host.exec(["curl", "-sf", "127.0.0.1:8079"])?.ok();
        Ok((responds && tried.host.run(["date", "+%s"])? != booted).then_some(()))
    })
}

#[test]
fn dnf5_reports_required_reboots() -> Result<()> {
    let table = "systemd|1||\nsystemd|2||\nlab-good|1||\nlab-good|2|fixes=CVE-2026-0001|\n\
                 lab-deep|1||\nlab-deep|2|fixes=CVE-2026-0002 reboot|\n";
    with_packages("dnf5", Variant::Testing, table, |tried| {
        reboot(tried)?;
        tried.upgrades()?;
        upgrade(tried, "lab-good")?;
        expect_reboot(tried, false, "an ordinary package")?;
        upgrade(tried, "lab-deep")?;
        tried.host.run(["systemctl", "stop", "repository"])?;
        expect_reboot(tried, true, "an advisory suggests it")?;
        reboot(tried)?;
        expect_reboot(tried, false, "rebooted")?;
        tried.run_json("install", &tried.transaction(&["systemd"])?)?;
        expect_reboot(tried, true, "a core package")?;
        tried.host.run(["dnf5", "clean", "all"])?;
        expect_reboot(tried, true, "a core package, and nothing is cached")
    })
}

#[test]
fn dnf5_queries_work_during_a_prompt() -> Result<()> {
    with_packages(
        "dnf5",
        Variant::Testing,
        "lab-good|1||\nlab-good|2||\n",
        |tried| {
            let host = tried.host;
            // The prompt times out, so a query that waits for the prompt fails the test instead of
            // hanging.
            let prompt = "sleep 120 | script -qfc 'dnf5 upgrade' /srv/prompt";
            let _other = host.spawn(["timeout", "120", "sh", "-c", prompt])?;
            until("dnf5 prompts", WAIT_TIMEOUT, || {
                Ok(host
                    .exec(["grep", "Is this ok", "/srv/prompt"])?
                    .ok()
                    .then_some(()))
            })?;
            let plain = host.exec(["timeout", "3", "dnf5", "-C", "repoquery", "--upgrades"])?;
            ensure!(
                plain.code == 124,
                "the prompting dnf5 holds no lock: {plain:?}"
            );
            ensure!(is_offered(tried, "lab-good")?);
            let resolved = tried.resolve(&["lab-good"], &[])?;
            ensure!(resolved["excluded"] == json!([]), "{resolved:#}");
            expect_reboot(tried, false, "nothing was updated")?;
            ensure!(
                host.exec(["pgrep", "-x", "dnf5"])?.ok(),
                "the queries waited for the prompting dnf5"
            );
            Ok(())
        },
    )
}

#[test]
fn odd_packages_with_dnf4() -> Result<()> {
    odd_packages("dnf4", Variant::Debian12)
}

#[test]
fn odd_packages_with_newest_dnf4() -> Result<()> {
    odd_packages("dnf4", Variant::Testing)
}

#[test]
fn odd_packages_with_newest_dnf5() -> Result<()> {
    odd_packages("dnf5", Variant::Testing)
}
