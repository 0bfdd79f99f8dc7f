//! Runs the examples in the documentation verbatim.

use anyhow::{Context as _, Result, ensure};
use integration::page::follow;
use integration::{Host, Lab, LabSpec, Variant, k3s_flags, until};
use serde_json::Value;

use crate::common::repository::packages;
use crate::common::{Control, VIP, WAIT_TIMEOUT};

const FROM_VIRTUOZZO: &str = include_str!("../../../docs/guides/from-virtuozzo.md");
const FROM_ARCH: &str = include_str!("../../../docs/guides/from-arch.md");

/// A unit that creates the module directory of the running kernel. Arch has this directory until
/// the kernel is upgraded.
const MODULES: &str = "\
[Unit]
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'mkdir -p /usr/lib/modules/$$(uname -r)/kernel'
[Install]
WantedBy=sysinit.target
";

/// The `repository.sh` table of the upgrades for the Arch Linux test host: a kernel that replaces
/// the running kernel, and a package that `pacman.conf` holds back.
const UPGRADES: &str = "\
linux|2||rm -r /usr/lib/modules/$(uname -r)/kernel; mkdir -p /usr/lib/modules/next/kernel
held|2||
";

/// Makes a host that has pacman look like Arch Linux.
fn prepare_arch(host: &Host) -> Result<()> {
    host.write("/etc/os-release", 0o644, "NAME=Arch\nID=arch\n")?;
    host.write("/etc/systemd/system/modules.service", 0o644, MODULES)?;
    host.sh("systemctl -q enable --now modules.service")?;
    packages(host, "pacman", "lab-shell|1||\nlinux|1||\nheld|1||\n")
}

/// Follows the migration guide for Virtuozzo's manual. Before the last section of that guide
/// disables smart updates, also follows the guide for Arch Linux.
#[test]
fn from_virtuozzo_and_arch() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(4).and(1, Variant::Debian12))?;
    let (laptop, arch) = (lab.host("h4")?, lab.host("h5")?);
    prepare_arch(arch)?;
    Control::on(&lab, "h4", "")?.install_kubectl()?;
    let hosts = format!("k3sArgs: [{}]\nhosts:\n", k3s_flags().join(", "));
    let names = [
        ("10.0.0.10", VIP),
        ("hosts:\n", &hosts),
        ("node1", "h1"),
        ("node2", "h2"),
        ("node3", "h3"),
        ("node4", "h5"),
    ];
    let follow = |page| follow(&lab, laptop, page, &names);
    let (manual, disabling) = FROM_VIRTUOZZO
        .split_once("## Disabling")
        .context("the section about disabling is missing")?;
    follow(manual)?;

    for host in lab.hosts().iter().filter(|host| host.name() != "h4") {
        let timer = "[Timer]\nOnCalendar=daily\n[Install]\nWantedBy=timers.target\n";
        let service = "[Service]\nExecStart=/usr/bin/pacman -Su --noconfirm\n";
        host.write("/etc/systemd/system/pacman-upgrade.timer", 0o644, timer)?;
        host.write("/etc/systemd/system/pacman-upgrade.service", 0o644, service)?;
        host.sh("systemctl -q enable --now pacman-upgrade.timer")?;
    }
    packages(arch, "pacman", UPGRADES)?;
    arch.sh("sed -i 's/^\\[options\\]/&\\nIgnorePkg = held/' /etc/pacman.conf")?;
    let before = arch.boot_id()?;
    let (upgrading, afterwards) = FROM_ARCH
        .split_once("## Check the result")
        .context("the section about the result is missing")?;
    follow(upgrading)?;
    let mut last = Value::Null;
    until("the Arch host is updated", WAIT_TIMEOUT * 2, || {
        let get = "kubectl -n vz-maintenance-operator get nodeupdate h5 -o json";
        last = serde_json::from_str(&laptop.sh(get)?)?;
        let is_finished = last["spec"]["transaction"].is_null();
        Ok((is_finished && !last["status"]["history"][0].is_null()).then_some(()))
    })
    .with_context(|| format!("{last:#}"))?;
    follow(afterwards)?;
    ensure!(arch.boot_id()? != before, "the Arch host was not rebooted");
    ensure!(arch.sh("pacman -Q linux held")? == "linux 2-1\nheld 1-1\n");
    ensure!(
        !arch
            .exec(["systemctl", "is-enabled", "pacman-upgrade.timer"])?
            .ok()
    );

    follow(disabling)?;
    ensure!(!arch.exec(["systemctl", "is-active", "k3s-agent"])?.ok());
    lab.down()
}
