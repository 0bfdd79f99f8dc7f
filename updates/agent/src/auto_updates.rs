//! Disables the host's own automatic updates while smartup patches the host, because two updaters
//! on the same host would conflict.
//!
//! A drop-in adds a condition that is never true to each updater service (systemd.unit(5),
//! `ConditionPathExists=`). The timers keep running but start nothing, even after a reboot. No
//! existing file is modified, so removing the drop-in restores the host exactly. A running update
//! is not interrupted.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use system::{
    CacheMode, Context as _, FileCache, Host, HostLock, Journal, Machine, Result, UndoRecord,
    UndoneChange,
};
use updates_api::api::{HostRules, Installer, PackageSelection};
use updates_packages::{PackageManager, UpdaterPolicy};

/// The component name of the journal entries that [`undo_hold`] reverts.
pub const JOURNAL_COMPONENT: &str = "automatic updates";

/// The automatic update services of Debian's apt (unattended-upgrades), dnf 4 and 5, rpm-ostree,
/// bootc and transactional-update. Services that only check for updates or download updates stay
/// enabled. So does Virtuozzo's `vzautoupdate.service`, which installs the vendor's own packages.
const SERVICES: [&str; 7] = [
    "apt-daily-upgrade.service",
    "dnf-automatic.service",
    "dnf-automatic-install.service",
    "dnf5-automatic.service",
    "rpm-ostreed-automatic.service",
    "bootc-fetch-apply-updates.service",
    "transactional-update.service",
];
/// The directories that contain systemd unit files (systemd.unit(5)).
const UNIT_DIRECTORIES: [&str; 4] = [
    "/etc/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
const DROP_IN: &str = "90-smartup.conf";
const DROP_IN_TEXT: &str =
    "# Managed by smartup. Disables this service, because smart updates patch this host.
# `smartup disable` removes this file.
[Unit]
ConditionPathExists=!/
";

/// The journal data for a disabled automatic update service.
#[derive(Debug, Serialize, Deserialize)]
struct HeldRecord {
    service: String,
}

/// Returns the automatic update services that are installed on the host.
fn present_services(machine: &Machine) -> Result<Vec<&'static str>> {
    let mut units = Vec::new();
    for directory in UNIT_DIRECTORIES {
        units.extend(machine.fs.entries(directory)?);
    }

    let is_present = |service: &&str| units.iter().any(|unit| unit.ends_with(service));
    Ok(SERVICES.into_iter().filter(is_present).collect())
}

fn drop_in_directory(service: &str) -> PathBuf {
    Path::new(UNIT_DIRECTORIES[0]).join(format!("{service}.d"))
}

fn is_held(machine: &Machine, service: &str) -> Result<bool> {
    machine.fs.exists(drop_in_directory(service).join(DROP_IN))
}

/// Describes the enabled automatic updater that smartup replaces on this host, with its policy or
/// the error that makes the policy unknown. Returns `None` if smartup replaces no updater.
pub async fn describe_takeover(
    host: &Machine,
    manager: &dyn PackageManager,
    rules: &HostRules,
) -> Option<String> {
    if rules.installer == Installer::Host {
        return None;
    }

    match manager.updater_policy(host).await {
        Ok(policy) => Some(describe_policy(&policy?, &rules.packages)),
        Err(e) => Some(format!(
            "the host's automatic updates, whose policy is unreadable: {}",
            e.chain()
        )),
    }
}

fn describe_policy(policy: &UpdaterPolicy, selection: &PackageSelection) -> String {
    let tool = &policy.tool;
    let rules = policy.rules.join("; ");
    let overrides = match (selection.security_only, &selection.repositories[..]) {
        _ if rules.is_empty() => return format!("{tool}, which has no restrictions"),
        _ if selection.ignore_host_policy => {
            return format!("{tool}, ignoring its policy ({rules})");
        }
        (None, []) => return format!("{tool}, keeping its policy ({rules})"),
        (Some(_), []) => "securityOnly",
        (None, _) => "repositories",
        (Some(_), _) => "securityOnly and repositories",
    };
    format!(
        "{tool}, keeping its policy ({rules}), except as overridden by {overrides} in host.packages"
    )
}

/// The state with which the update agent keeps the host's own automatic update services disabled.
pub(crate) struct AutoUpdateHold<'a> {
    host: &'a Machine,
    /// True if systemd has loaded all drop-ins that disable the automatic update services, so that
    /// no daemon reload is needed.
    reloaded: bool,
    services: FileCache<Vec<&'static str>>,
}

impl<'a> AutoUpdateHold<'a> {
    /// Creates the hold on the automatic update services of a host, without
    /// disabling a service yet. Assumes that a daemon reload is needed if any such service is
    /// installed, because systemd may not have loaded the drop-ins of a previous update agent.
    pub(crate) fn on_host(host: &'a Machine) -> Self {
        Self {
            host,
            reloaded: present_services(host).is_ok_and(|found| found.is_empty()),
            services: FileCache::default(),
        }
    }

    /// Disables the installed automatic update services that are still enabled, and returns their
    /// names. Reloads systemd if necessary.
    ///
    /// # Errors
    /// Fails if [`hold_services`] fails or if the systemd daemon reload fails.
    pub(crate) async fn hold_new(&mut self) -> Result<Vec<&'static str>> {
        let machine = self.host.reconnected();
        let services = self
            .services
            .get(&machine, CacheMode::Revalidate, present_services)?;
        let new = hold_services(&machine, services)?;
        self.reloaded &= new.is_empty();
        if !self.reloaded {
            machine.systemd.daemon_reload().await?;
            self.reloaded = true;
        }
        Ok(new)
    }
}

/// Writes the missing drop-ins for the automatic update services on the host.
/// Returns the newly disabled services. The caller must reload systemd afterwards.
///
/// # Errors
/// Returns `Refused` if another smartup process holds the host lock. Fails if a file cannot be
/// written.
fn hold_services(machine: &Machine, services: Vec<&'static str>) -> Result<Vec<&'static str>> {
    let mut enabled = Vec::new();
    for service in services {
        if !is_held(machine, service)? {
            enabled.push(service);
        }
    }
    if enabled.is_empty() {
        return Ok(enabled);
    }

    let _lock = HostLock::acquire(machine, Path::new(HostLock::PATH))?;

    let journal = Journal::open(machine, Path::new(Host::STATE).join("journal.jsonl"))?;
    for service in &enabled {
        let data = serde_json::to_value(HeldRecord {
            service: (*service).to_owned(),
        })
        .context("cannot serialize the journal entry")?;
        journal.record(UndoRecord::Other {
            component: JOURNAL_COMPONENT.into(),
            data,
        })?;

        let directory = drop_in_directory(service);
        machine
            .fs
            .create_dir_all(&directory)
            .context(format!("cannot create directory {}", directory.display()))?;
        machine
            .fs
            .write_atomically(directory.join(DROP_IN), DROP_IN_TEXT.as_bytes(), 0o644)?;
    }

    Ok(enabled)
}

/// Removes the drop-in that disables an automatic update service. Returns true if the drop-in
/// existed.
fn release_service(machine: &Machine, service: &str) -> Result<bool> {
    let directory = drop_in_directory(service);
    let file = directory.join(DROP_IN);
    let held = machine.fs.exists(&file)?;
    machine.fs.remove_file(&file)?;
    machine.fs.remove_empty_directory(&directory)?;
    Ok(held)
}

/// Returns the automatic update services that smartup has disabled on the host.
///
/// # Errors
/// Fails if a drop-in directory is unreadable.
pub fn held_services(machine: &Machine) -> Result<Vec<&'static str>> {
    let mut held = Vec::new();
    for service in SERVICES {
        if is_held(machine, service)? {
            held.push(service);
        }
    }
    Ok(held)
}

/// Re-enables the automatic update services on the host. Returns the services
/// that were disabled.
///
/// # Errors
/// Fails if a drop-in cannot be removed or if the systemd daemon reload fails.
pub async fn release_services(machine: &Machine) -> Result<Vec<&'static str>> {
    let mut released = Vec::new();
    for service in held_services(machine)? {
        if !machine.dry_run.skips(format!("re-enable {service}"))
            && release_service(machine, service)?
        {
            released.push(service);
        }
    }

    if !released.is_empty() {
        machine.systemd.daemon_reload().await?;
    }
    Ok(released)
}

/// Reverts a journal entry by removing the drop-in that disables an automatic update service.
///
/// # Errors
/// Fails if the entry cannot be parsed or the drop-in cannot be removed.
pub fn undo_hold(machine: &Machine, data: &serde_json::Value) -> Result<UndoneChange> {
    let held: HeldRecord = serde_json::from_value(data.clone()).context(
        "cannot parse the entry for the host's automatic updates in smartup's change \
            record",
    )?;
    let description = format!("drop-in that disables {}", held.service);
    // The reset reloads systemd at the end, so no reload is needed here.
    Ok(if release_service(machine, &held.service)? {
        UndoneChange::reverted(format!("{description} removed"))
    } else {
        UndoneChange::already_gone(description)
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn hold_present(root: &Path) -> Result<Vec<&'static str>> {
        let host = Machine::at(root);
        hold_services(&host, present_services(&host)?)
    }

    #[test]
    fn disables_installed_services_and_release_leaves_only_the_journal() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        for directory in [
            "run",
            "etc/systemd/system/dnf-automatic.service.d",
            "usr/lib/systemd/system",
        ] {
            fs::create_dir_all(at(directory)).unwrap();
        }
        fs::write(at("usr/lib/systemd/system/apt-daily-upgrade.service"), "").unwrap();
        fs::write(
            at("etc/systemd/system/dnf-automatic.service.d/mine.conf"),
            "",
        )
        .unwrap();
        std::os::unix::fs::symlink(
            "/usr/lib/systemd/system/x.service",
            at("etc/systemd/system/dnf-automatic.service"),
        )
        .unwrap();
        let all = ["apt-daily-upgrade.service", "dnf-automatic.service"];
        assert_eq!(hold_present(root.path()).unwrap(), all);
        assert!(hold_present(root.path()).unwrap().is_empty());
        let written = at("etc/systemd/system/apt-daily-upgrade.service.d/90-smartup.conf");
        assert_eq!(fs::read_to_string(&written).unwrap(), DROP_IN_TEXT);
        let journal = || {
            Journal::open(&Machine::local(), at("var/lib/smartup/journal.jsonl"))
                .unwrap()
                .entries()
        };
        assert_eq!(journal().len(), 2);
        assert!(
            all.iter()
                .all(|s| release_service(&Machine::at(root.path()), s).unwrap())
        );
        assert!(
            !written.parent().unwrap().exists()
                && at("etc/systemd/system/dnf-automatic.service.d/mine.conf").exists()
        );
        assert!(!release_service(&Machine::at(root.path()), all[0]).unwrap());
        // Disabling the same services again adds no journal entries.
        hold_present(root.path()).unwrap();
        assert_eq!(journal().len(), 2);
    }

    #[test]
    fn refuses_while_the_host_lock_is_held() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["run", "lib/systemd/system"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        fs::write(
            root.path().join("lib/systemd/system/dnf-automatic.service"),
            "",
        )
        .unwrap();
        let other =
            HostLock::acquire(&Machine::local(), &root.path().join("run/smartup.lock")).unwrap();
        assert_eq!(
            hold_present(root.path()).unwrap_err().kind,
            system::ErrorKind::Refused
        );
        drop(other);
        assert_eq!(
            hold_present(root.path()).unwrap(),
            ["dnf-automatic.service"]
        );
    }

    #[test]
    fn describes_whether_the_policy_is_kept() {
        let policy = UpdaterPolicy {
            tool: "unattended-upgrades".into(),
            rules: vec!["blacklist: nvidia-".into()],
        };
        let lines = [
            "{}",
            r#"{"securityOnly":false}"#,
            r#"{"ignoreHostPolicy":true}"#,
        ]
        .map(|json| describe_policy(&policy, &serde_json::from_str(json).unwrap()));
        insta::assert_snapshot!(lines.join("\n"), @"
        unattended-upgrades, keeping its policy (blacklist: nvidia-)
        unattended-upgrades, keeping its policy (blacklist: nvidia-), except as overridden by securityOnly in host.packages
        unattended-upgrades, ignoring its policy (blacklist: nvidia-)
        ");
    }

    #[test]
    fn each_stored_journal_entry_loads_whole() {
        for (sample, data) in integration_formats::journal_data("automatic updates") {
            let loaded: HeldRecord = serde_json::from_value(data.clone()).unwrap();
            sample.assert_part_whole(&data, &loaded);
        }
    }
}
