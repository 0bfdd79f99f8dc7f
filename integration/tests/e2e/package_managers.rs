//! Tests the `updates-packages` crate with real package managers and a repository that is built in the lab.
//! The tests cover what `package_contract.rs` omits: the details of each tool, packages that hang,
//! and a power loss during an installation.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use integration::{Outcome, Variant, until};
use serde_json::{Value, json};

use crate::common::WAIT_TIMEOUT;
use crate::common::manager::{ManagerClient, manager_lab};
use crate::common::repository::packages;

/// The test packages, in the input format of `repository.sh`. Some package scripts hang if the file
/// `/srv/hang` exists.
const PACKAGES: &str = "\
lab-shell|1||
lab-good|1||
lab-good|1.5||
lab-good|2|lab-extra fixes=CVE-2026-0001|
lab-extra|2||
lab-base|1||
lab-base|2||[ ! -e /srv/hang ] || sleep infinity; touch /srv/done
lab-needy|1||
lab-needy|2|lab-base:2|
lab-lost|1||
lab-lost|2|lab-nowhere|
lab-stuck|1||
lab-stuck|2||[ ! -e /srv/hang ] || sleep infinity; touch /srv/done
lab-moved|1||
lab-moved|2||[ ! -e /srv/hang ] || sleep infinity; touch /srv/done
lab-arch|1|machine|
lab-arch|2||
lab-old|1||
lab-new|2|replaces=lab-old|
lab-heir|1||
lab-heir|2|lab-new|
lab-left|1||removal:exit 3
lab-left|2||
";

fn run_all_checks(kind: &str, manager: &str, variant: Variant) -> Result<()> {
    let lab = manager_lab(variant)?;
    let host = lab.host("h1")?;
    packages(host, kind, PACKAGES)?;
    let tried = ManagerClient {
        host,
        kind,
        manager,
    };
    ensure!(
        host.run(["manager", manager, "detect"])?.trim() == "\"apt\"",
        "a Debian host must use apt, even if other package managers are installed"
    );

    check_kept_back(&tried)?;
    check_available(&tried)?;
    check_unreachable_repository(&tried)?;
    check_edited_configuration(&tried)?;
    check_replacement(&tried)?;
    check_hang(&tried)?;
    check_recovery_with_newer_build(&tried)?;
    check_power_cut(&tried)?;

    if tried.has_rpm() {
        check_failing_removal(&tried)?;
    }

    if manager == "apt" {
        check_kernel_cleanup(&tried)?;
        check_boot_space(&tried)?;
    }
    check_reboot_required(&tried)?;
    // The only remaining upgrades are those that cannot be installed or that were published later.
    let left: BTreeSet<_> = tried.upgrades()?.into_iter().map(|(to, _)| to).collect();
    let mut expected = BTreeSet::from([tried.package_id("lab-moved", 3)]);
    if !tried.has_rpm() {
        expected.insert(tried.package_id("lab-left", 2));
    }
    ensure!(left.is_subset(&expected), "{left:?}");
    Ok(())
}

/// Checks that the next installation removes the kernels that apt marks as no longer needed, and
/// keeps other unneeded packages.
fn check_kernel_cleanup(tried: &ManagerClient<'_>) -> Result<()> {
    let kernels = [1, 2, 3, 4].map(|number| format!("linux-image-5.1.0-{number}-lab"));
    let mut table = vec![
        "lab-last|1||".to_owned(),
        "lab-last|2||".into(),
        "lab-unneeded|1||".into(),
    ];
    // apt counts kernel versions, not packages, so each kernel needs a different version.
    for (epoch, kernel) in kernels.iter().enumerate() {
        table.push(format!("{kernel}|{epoch}:1||"));
    }
    packages(tried.host, tried.kind, &(table.join("\n") + "\n"))?;

    tried
        .host
        .sh("for n in 1 2 3 4; do mkdir -p /lib/modules/5.1.0-$n-lab; done")?;
    tried
        .host
        .sh(&format!("apt-mark auto lab-unneeded {}", kernels.join(" ")))?;
    tried.upgrades()?;
    let transaction = tried.transaction(&["lab-last"])?;
    tried.run_json("install", &transaction)?;
    let list = ["dpkg-query", "-W", "-f", "${db:Status-Status} ${Package}\n"];
    let installed = tried.host.run(list)?;
    let is_installed = |name: &str| {
        installed
            .lines()
            .any(|line| line == format!("installed {name}"))
    };
    ensure!(!is_installed(&kernels[0]), "{installed}");
    ensure!(
        is_installed(&kernels[3]) && is_installed("lab-unneeded"),
        "{installed}"
    );
    Ok(())
}

/// Checks that a kernel is refused before the download if `/boot` has too little free space.
fn check_boot_space(tried: &ManagerClient<'_>) -> Result<()> {
    let kernel = "linux-image-5.2-lab";
    tried.host.sh(
        "mount -t tmpfs -o size=1M none /boot; head -c 700000 /dev/zero > /boot/vmlinuz-$(uname -r)",
    )?;
    let table = format!("{kernel}|1||\n{kernel}|2||\n");
    packages(tried.host, tried.kind, &table)?;
    tried.upgrades()?;
    let message = tried
        .transaction(&[kernel])
        .err()
        .map_or_default(|e| format!("{e:#}"));
    ensure!(
        message.contains("/boot") && message.contains("MiB"),
        "{message}"
    );
    tried.host.run(["umount", "/boot"])?;
    let transaction = tried.transaction(&[kernel])?;
    tried.run_json("install", &transaction).map(drop)
}

/// Checks that a newer installed kernel or `/run/reboot-required` makes the host require a reboot,
/// even if the package manager does not know the kernel.
fn check_reboot_required(tried: &ManagerClient<'_>) -> Result<()> {
    let host = tried.host;
    let query = || tried.run_json("needs-reboot", &Value::Null);
    let requires_reboot = |reason: &str| -> Result<()> {
        let response = query()?;
        let actual = response["yes"].as_str().unwrap_or_default();
        ensure!(actual.contains(reason), "{response}");
        Ok(())
    };
    host.sh("mkdir -p /lib/modules/$(uname -r)/kernel")?;
    let response = query()?;
    ensure!(response == json!("no"), "{response}");
    host.run(["mkdir", "-p", "/lib/modules/99.0-lab/kernel"])?;
    requires_reboot("99.0-lab")?;
    host.run(["rm", "-r", "/lib/modules/99.0-lab"])?;
    host.run(["touch", "/run/reboot-required"])?;
    requires_reboot("/run/reboot-required")
}

/// Checks that an upgrade with a missing dependency is reported. With pacman, that upgrade blocks
/// all upgrades until the package is ignored or removed.
fn check_kept_back(tried: &ManagerClient<'_>) -> Result<()> {
    let expect = |cause: &str, blocks_all: bool| {
        let all = tried.run_json("available", &Value::Null)?;
        let blocked = all["blocked"].as_array().context("no list")?;
        let lost = tried.package_id("lab-lost", 2);
        ensure!(
            blocked
                .iter()
                .any(|b| b["upgrade"]["package"] == lost && b["cause"] == cause)
                && (all["upgrades"] == json!([])) == blocks_all,
            "{all:#}"
        );
        Ok(())
    };
    expect("KeptBack", tried.kind == "pacman")?;

    if tried.kind == "pacman" {
        let host = tried.host;
        host.sh("sed -i '1a IgnorePkg = lab-lost' /etc/pacman.conf")?;
        expect("Held", false)?;
        host.sh("sed -i /IgnorePkg/d /etc/pacman.conf; pacman --noconfirm -R lab-lost")?;
    }
    Ok(())
}

fn check_available(tried: &ManagerClient<'_>) -> Result<()> {
    let all = tried.run_json("available", &Value::Null)?;
    ensure!(all["unreachable"] == json!([]), "{all:#}");
    let all: Vec<Value> = serde_json::from_value(all["upgrades"].clone())?;
    let upgraded = |name: &str| (tried.package_id(name, 2), tried.package_id(name, 1));
    let mut expected: BTreeSet<_> = [
        "lab-arch",
        "lab-base",
        "lab-good",
        "lab-heir",
        "lab-left",
        "lab-moved",
        "lab-needy",
        "lab-stuck",
    ]
    .map(upgraded)
    .into();
    expected.insert((
        tried.package_id("lab-new", 2),
        tried.package_id("lab-old", 1),
    ));
    expected.insert((tried.package_id("lab-extra", 2), String::new()));
    // A pacman repository has only one build of each package.
    if tried.kind != "pacman" {
        let (newest, installed) = upgraded("lab-good");
        expected.insert((newest.replace("2-1", "1.5-1"), installed));
    }
    // apt holds back upgrades that would remove another package.
    if tried.kind == "apt" {
        expected.retain(|(to, _)| !to.starts_with("lab-heir") && !to.starts_with("lab-new"));
    }
    if tried.has_rpm() {
        expected.remove(&upgraded("lab-arch"));
        let older = format!("lab-arch-1-1.{}", std::env::consts::ARCH);
        expected.insert((tried.package_id("lab-arch", 2), older));
    }
    let found = tried.upgrades()?;
    ensure!(found == expected, "{found:#?}");
    let fixes = |name: &str| {
        let named = tried.package_id(name, 2);
        let upgrade = all
            .iter()
            .find(|upgrade| upgrade["package"] == named.as_str());
        upgrade.map_or(Value::Null, |upgrade| upgrade["security"].clone())
    };
    // apt marks a whole archive as a security archive, and a changelog has no rating. pacman
    // provides no security metadata.
    let (good, base) = match tried.kind {
        "apt" => (json!({ "names": ["CVE-2026-0001"], "count": 1 }), json!({})),
        "pacman" => (Value::Null, Value::Null),
        _ => (
            json!({ "names": ["CVE-2026-0001"], "count": 1, "severity": "important" }),
            Value::Null,
        ),
    };
    ensure!(
        fixes("lab-good") == good && fixes("lab-base") == base,
        "{all:#?}"
    );
    ensure!(
        all.iter()
            .all(|u| u["download"].as_u64().is_some_and(|bytes| bytes > 100)),
        "{all:#?}"
    );
    ensure!(
        all.iter()
            .all(|u| u["published"].is_string() == (tried.kind != "apt")),
        "{all:#?}"
    );
    Ok(())
}

/// Checks that an unreachable repository is reported and, except with pacman, does not block
/// upgrades from other repositories.
fn check_unreachable_repository(tried: &ManagerClient<'_>) -> Result<()> {
    let (path, text) = match tried.kind {
        "apt" => (
            "/etc/apt/sources.list.d/gone.list",
            "deb [trusted=yes] http://127.0.0.2:9 gone main",
        ),
        "dnf" => (
            "/etc/yum.repos.d/gone.repo",
            "[gone]\nname=gone\nbaseurl=http://127.0.0.2:9\ngpgcheck=0",
        ),
        "zypper" => (
            "/etc/zypp/repos.d/gone.repo",
            "[gone]\nname=gone\nbaseurl=http://127.0.0.2:9\ngpgcheck=0\nenabled=1",
        ),
        _ => ("/etc/pacman.conf", "[gone]\nServer = http://127.0.0.2:9"),
    };
    let host = tried.host;
    let before = host.exec(["cat", path])?.stdout;
    host.write(path, 0o644, format!("{before}{text}\n"))?;
    if tried.kind == "pacman" {
        // pacman does not support partial upgrades.
        let refused = tried.run_command("available", &Value::Null)?;
        ensure!(
            refused.code == 1 && refused.stderr.contains("gone"),
            "{refused:?}"
        );
        return host.write(path, 0o644, before);
    }
    let all = tried.run_json("available", &Value::Null)?;
    let named = all["unreachable"].as_array().context("no list")?;
    ensure!(
        named.len() == 1
            && named[0]["name"]
                .as_str()
                .is_some_and(|n| n.contains("gone")),
        "{all:#}"
    );
    ensure!(
        !tried.upgrades()?.is_empty(),
        "the other repositories must still be queried"
    );
    let resolved = tried.resolve(&["lab-stuck"], &[])?;
    ensure!(resolved["excluded"] == json!([]), "{resolved:#}");
    tried.run_json("download", &resolved["transaction"])?;
    host.run(["rm", path]).map(drop)
}

fn check_edited_configuration(tried: &ManagerClient<'_>) -> Result<()> {
    let transaction = tried.transaction(&["lab-good"])?;
    tried.host.sh("echo edited >> /etc/lab-good.conf")?;
    tried.run_json("install", &transaction)?;
    ensure!(
        tried.host.read("/etc/lab-good.conf")?.contains("edited"),
        "an edited configuration is kept"
    );
    Ok(())
}

/// Checks that a replacement package is installed together with the package that depends on it,
/// except with apt, which excludes the upgrade. A change of architecture must not prevent an
/// upgrade.
fn check_replacement(tried: &ManagerClient<'_>) -> Result<()> {
    let both = tried.resolve(&["lab-arch", "lab-heir"], &[])?;
    if tried.kind == "apt" {
        let reason = both["excluded"][0]["reason"].as_str().unwrap_or_default();
        ensure!(
            reason.contains("lab-old"),
            "the reason must name the package to be removed: {both:#}"
        );
    } else {
        ensure!(both["excluded"] == json!([]), "{both:#}");
        let removed = json!([tried.package_id("lab-old", 1)]);
        ensure!(both["transaction"]["removed"] == removed, "{both:#}");
    }
    tried.run_json("download", &both["transaction"])?;
    tried.run_json("install", &both["transaction"])?;
    let installed = tried.installed()?;
    let is_installed = |name: &str, version| installed.contains(&tried.package_id(name, version));
    let is_replaced = tried.kind != "apt";
    ensure!(
        is_installed("lab-arch", 2)
            && is_installed("lab-new", 2) == is_replaced
            && is_installed("lab-old", 1) != is_replaced,
        "{installed:?}"
    );
    Ok(())
}

/// Recovers the interrupted `transaction` and installs the remaining packages. Then checks that
/// only version 2 of each package in `names` is installed.
fn recover_and_finish(
    tried: &ManagerClient<'_>,
    transaction: &Value,
    names: &[&str],
) -> Result<()> {
    tried.host.run(["rm", "/srv/hang"])?;
    tried.run_json("recover", transaction)?;
    let installed = tried.installed()?;
    let left: Vec<_> = names
        .iter()
        .copied()
        .filter(|name| !installed.contains(&tried.package_id(name, 2)))
        .collect();
    if !left.is_empty() {
        let rest = tried.transaction(&left)?;
        tried.run_json("install", &rest)?;
    }
    let installed = tried.installed()?;
    ensure!(
        tried.host.exec(["test", "-e", "/srv/done"])?.ok(),
        "the killed script must run again"
    );
    for name in names {
        ensure!(
            installed.contains(&tried.package_id(name, 2))
                && !installed.contains(&tried.package_id(name, 1)),
            "{name}: {installed:?}"
        );
        ensure!(
            tried
                .host
                .read(&format!("/usr/share/{name}/version"))?
                .trim()
                == "2",
            "{name}"
        );
    }
    tried.run_json("recover", &Value::Null)?;
    Ok(())
}

fn install_until_it_hangs(tried: &ManagerClient<'_>, transaction: &Value) -> Result<Outcome> {
    let command = [
        "env",
        "MANAGER_HANG_SECONDS=5",
        "manager",
        tried.manager,
        "install",
    ];
    tried
        .host
        .exec_with(command, transaction.to_string().as_bytes())
}

fn check_hang(tried: &ManagerClient<'_>) -> Result<()> {
    let transaction = tried.transaction(&["lab-stuck"])?;
    tried.host.sh("touch /srv/hang; rm -f /srv/done")?;
    let hung = install_until_it_hangs(tried, &transaction)?;
    ensure!(
        hung.code == 1 && hung.stderr.contains("it hangs"),
        "{hung:?}"
    );
    until("all child processes are killed", WAIT_TIMEOUT, || {
        Ok((!tried.host.exec(["pgrep", "-x", "sleep"])?.ok()).then_some(()))
    })?;
    recover_and_finish(tried, &transaction, &["lab-stuck"])
}

/// Kills an installation during a package script, and checks that recovery succeeds although the
/// repository now contains only a newer build.
fn check_recovery_with_newer_build(tried: &ManagerClient<'_>) -> Result<()> {
    let transaction = tried.transaction(&["lab-moved"])?;
    tried.host.sh("touch /srv/hang; rm -f /srv/done")?;
    let hung = install_until_it_hangs(tried, &transaction)?;
    ensure!(hung.code == 1, "{hung:?}");
    tried.host.sh("rm /srv/hang /srv/repo/lab-moved*")?;
    packages(tried.host, tried.kind, "lab-moved|3||\n")?;
    let found = tried.upgrades()?;
    ensure!(
        found
            .iter()
            .any(|(to, _)| *to == tried.package_id("lab-moved", 3)),
        "{found:?}"
    );
    tried.run_json("recover", &transaction)?;
    let installed = tried.installed()?;
    let builds: Vec<_> = installed
        .iter()
        .filter(|build| build.starts_with("lab-moved"))
        .collect();
    ensure!(builds == [&tried.package_id("lab-moved", 2)], "{builds:?}");
    ensure!(
        tried.host.exec(["test", "-e", "/srv/done"])?.ok(),
        "the killed script must run again"
    );
    Ok(())
}

fn check_power_cut(tried: &ManagerClient<'_>) -> Result<()> {
    let transaction = tried.transaction(&["lab-needy"])?;
    tried.host.sh("touch /srv/hang; rm -f /srv/done")?;
    tried
        .host
        .write("/srv/transaction", 0o644, transaction.to_string())?;
    let install = format!("manager {} install < /srv/transaction", tried.manager);
    tried.host.run([
        "systemd-run",
        "--quiet",
        "--unit=update",
        "sh",
        "-c",
        &install,
    ])?;
    tried.wait_for_hang()?;
    if tried.kind == "pacman" {
        let busy = tried.run_command("recover", &transaction)?;
        ensure!(
            busy.code == 1 && busy.stderr.contains("/var/lib/pacman/db.lck"),
            "the pacman lock must be held: {busy:?}"
        );
    }
    tried.host.power_cut()?;
    tried.host.power_on()?;
    recover_and_finish(tried, &transaction, &["lab-needy", "lab-base"])
}

/// Checks the recovery after rpm has left the older build installed, because its removal script fails.
fn check_failing_removal(tried: &ManagerClient<'_>) -> Result<()> {
    let transaction = tried.transaction(&["lab-left"])?;
    let failed = tried.run_command("install", &transaction)?;
    ensure!(
        failed.code == 1 && failed.stderr.contains("lab-left") && !failed.stderr.contains("</"),
        "{failed:?}"
    );

    tried.run_json("recover", &transaction)?;
    let installed = tried.installed()?;
    ensure!(
        installed.contains(&tried.package_id("lab-left", 2))
            && !installed.contains(&tried.package_id("lab-left", 1)),
        "{installed:?}"
    );
    Ok(())
}

#[test]
fn apt() -> Result<()> {
    run_all_checks("apt", "apt", Variant::Debian12)
}

#[test]
fn newest_apt() -> Result<()> {
    run_all_checks("apt", "apt", Variant::Testing)
}

#[test]
fn dnf() -> Result<()> {
    run_all_checks("dnf", "dnf4", Variant::Debian12)
}

#[test]
fn zypper() -> Result<()> {
    run_all_checks("zypper", "zypper", Variant::Debian12)
}

#[test]
fn pacman() -> Result<()> {
    run_all_checks("pacman", "pacman", Variant::Debian12)
}

#[test]
fn newest_dnf5() -> Result<()> {
    run_all_checks("dnf", "dnf5", Variant::Testing)
}
