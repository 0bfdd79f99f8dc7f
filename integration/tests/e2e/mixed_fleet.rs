//! Tests a rolling update with reboots in a cluster whose nodes use apt, dnf, zypper and pacman.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::clock::now;
use integration::{Host, Lab, LabSpec, Variant, invariant, until};
use serde_json::{Value, json};

use crate::common::repository::packages;
use crate::common::updating::{
    Admin, KERNEL, REQUEST_REBOOT, is_ready, name, release, repository, text,
};
use crate::common::{Control, in_parallel, wait_for_healthy_cluster, yaml};

/// The timeout for updating all nodes, three at a time, on a busy machine.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(1200);

const DEBIAN: &str = "NAME=Debian\nID=debian\n";
const FEDORA: &str = "NAME=Fedora\nID=fedora\nVERSION_ID=43\n";
const SUSE: &str = "NAME=openSUSE\nID=opensuse-leap\nID_LIKE=\"suse opensuse\"\n";
const ARCH: &str = "NAME=Arch\nID=arch\n";

/// A lab host together with the names of the host's package manager.
struct Managed<'a> {
    host: &'a Host,
    /// The name that `repository.sh` uses for the host's package manager: `apt`, `dnf`, `zypper` or
    /// `pacman`.
    kind: &'static str,
    /// The display name of the host's package manager in the test output, for example `dnf 5`.
    manager: &'static str,
}

impl Managed<'_> {
    /// Returns the build name of version 2 of the kernel package.
    fn update(&self) -> String {
        match self.kind {
            "apt" => format!("{KERNEL}=2-1"),
            "pacman" => format!("{KERNEL}-2-1.any"),
            _ => format!("{KERNEL}-2-1.noarch"),
        }
    }

    /// Returns the installed version of the kernel package.
    fn version(&self) -> Result<String> {
        let query = match self.kind {
            "apt" => format!("dpkg-query -W -f '${{Version}}' {KERNEL}"),
            "pacman" => format!("pacman -Q {KERNEL} | cut -d ' ' -f 2"),
            _ => format!("rpm -q --qf '%{{VERSION}}-%{{RELEASE}}' {KERNEL}"),
        };
        Ok(self.host.sh(&query)?.trim().to_owned())
    }
}

#[test]
fn rolls_out_with_every_package_manager() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2).and(4, Variant::Testing))?;
    let kinds = [
        ("h3", "apt", "newest apt", DEBIAN),
        ("h4", "dnf", "dnf 5", FEDORA),
        ("h5", "zypper", "newest zypper", SUSE),
        ("h6", "pacman", "newest pacman", ARCH),
    ];
    let first = format!("lab-shell|1||\n{KERNEL}|1||\n");
    let managed = in_parallel(kinds.map(|(host, kind, manager, os_release)| {
        let (host, first) = (lab.host(host), &first);
        move || {
            let host = host?;
            host.write("/etc/os-release", 0o644, os_release)?;
            packages(host, kind, first)?;
            Ok(Managed {
                host,
                kind,
                manager,
            })
        }
    }))?;
    let h1 = lab.host("h1")?;
    repository(h1)?;
    let roles: Vec<String> = std::iter::once("h1, role: server".to_owned())
        .chain(kinds.map(|(host, ..)| format!("{host}, role: agent")))
        .collect();
    let roles: Vec<&str> = roles.iter().map(String::as_str).collect();
    let control = Control::on(&lab, "h2", &yaml("", &roles))?;
    control.apply_ok(&[])?;
    let agents: Vec<&Host> = managed.iter().map(|node| node.host).collect();
    wait_for_healthy_cluster(&[h1], &agents)?;
    let admin = Admin::enable(control)?;
    roll_out(&admin, h1, &managed).with_context(|| admin.state())?;
    lab.down()
}

/// Publishes a kernel that requires a reboot for all nodes, and checks the rollout.
fn roll_out(admin: &Admin<'_>, h1: &Host, managed: &[Managed<'_>]) -> Result<()> {
    let boots: BTreeMap<&str, String> = managed
        .iter()
        .map(|node| Ok((node.host.name(), node.host.boot_id()?)))
        .collect::<Result<_>>()?;
    admin.updates(&["suspend"])?;
    release(h1, KERNEL, 2, REQUEST_REBOOT)?;
    let second = format!("{KERNEL}|2||touch /run/reboot-required\n");
    in_parallel(managed.iter().map(|node| {
        let second = &second;
        move || packages(node.host, node.kind, second)
    }))?;
    let published = now();
    admin.updates(&["check"])?;
    admin.wait_for_available(h1, &[&format!("{KERNEL}=2")])?;
    for node in managed {
        admin
            .wait_for_available(node.host, &[&node.update()])
            .with_context(|| node.manager)?;
    }
    let listed = now().saturating_sub(published);
    let shown = admin.updates(&["status"])?;
    eprintln!("{shown}");
    for node in managed {
        let name = node.host.name();
        let line = shown.lines().find(|line| line.starts_with(name));
        let line = line.with_context(|| format!("{name} is not shown:\n{shown}"))?;
        ensure!(line.contains("suspended"), "{line}");
    }

    admin.spec(&json!({ "maxUnavailable": 3 }))?;
    let start = now();
    admin.updates(&["resume"])?;
    let mut healthy = BTreeMap::new();
    until("all nodes are updated", ROLLOUT_TIMEOUT, || {
        let (updates, nodes) = (admin.items("nodeupdates")?, admin.items("nodes")?);
        for update in &updates {
            let node = nodes.iter().find(|node| name(node) == name(update));
            let is_schedulable =
                node.is_some_and(|node| is_ready(node) && node["spec"]["unschedulable"] != true);
            let run = &update["status"]["history"][0];
            invariant!(run["failure"].is_null(), "{}: {run:#}", name(update));
            if is_schedulable && update["spec"]["transaction"].is_null() && run["rebooted"] == true
            {
                healthy
                    .entry(name(update).to_owned())
                    .or_insert_with(|| (took(run), now().saturating_sub(start)));
            }
        }
        Ok((healthy.len() == managed.len() + 1).then_some(()))
    })?;
    eprintln!("all nodes list the update {listed:.0?} after it was published;");
    for node in managed {
        let (took, after) = healthy.get(node.host.name()).copied().unwrap_or_default();
        eprintln!("{}: {took} s, healthy after {after:.0?}", node.manager);
        ensure!(
            node.version()? == "2-1",
            "{}: {}",
            node.manager,
            node.version()?
        );
        ensure!(
            Some(&node.host.boot_id()?) != boots.get(node.host.name()),
            "{} did not reboot",
            node.manager
        );
    }
    let shown = admin.updates(&["status"])?;
    ensure!(
        shown.matches("up to date").count() > managed.len(),
        "{shown}"
    );
    admin.wait_until_idle()
}

/// Returns the duration of an update in seconds, from `startedAt` to `finishedAt`. Returns 0 if a
/// timestamp is missing.
fn took(run: &Value) -> i64 {
    let at = |key: &str| text(&run[key]).parse::<jiff::Timestamp>().ok();
    let both = at("finishedAt").zip(at("startedAt"));
    both.map_or(0, |(end, start)| end.duration_since(start).as_secs())
}
