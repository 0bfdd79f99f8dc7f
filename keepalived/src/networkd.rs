//! Prevents systemd-networkd from removing the VIP.
//!
//! When systemd-networkd restarts or reconfigures a link, it removes the addresses that other
//! processes have added, unless the link has `KeepConfiguration=` (systemd.network(5)).

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use config::InterfaceName;
use system::{Error, FileStep, Host, Machine, ReloadUnitStep, Result, StepPlan};
use templates::keepalived::NetworkdDropIn;

const UNIT: &str = "systemd-networkd.service";
const DROP_IN: &str = "90-smartup.conf";
/// The directory below which smartup writes its drop-in for systemd-networkd. smartup writes below
/// `/etc` even if the network file is in `/run`, as the files of netplan are.
const CONFIG_DIRECTORY: &str = "/etc/systemd/network";
/// The directories from which systemd-networkd reads network files and drop-ins, in ascending
/// priority.
const DIRECTORIES: [&str; 4] = [
    "/usr/lib/systemd/network",
    "/usr/local/lib/systemd/network",
    "/run/systemd/network",
    CONFIG_DIRECTORY,
];
/// The values of `KeepConfiguration=` that keep the VIP: `static` and systemd's spellings of true.
const KEEPING_VALUES: [&str; 7] = ["static", "1", "yes", "y", "true", "t", "on"];
const NETWORKCTL_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the steps that set `KeepConfiguration=static` for the interface of the VIP.
///
/// The plan is empty unless systemd-networkd manages the interface. The plan is also empty if the
/// administrator has set `KeepConfiguration=`. Reports a warning if the administrator's value does
/// not keep the VIP, or if `networkctl` fails.
///
/// # Errors
/// Fails if systemd does not respond, or if a file of systemd-networkd cannot be read.
pub async fn networkd_plan(host: &Host, interface: &InterfaceName) -> Result<StepPlan> {
    let mut plan = StepPlan::default();
    if !host.systemd.is_running(UNIT).await? {
        return Ok(plan);
    }

    let status = link_status(host, interface).await;
    let network_file = match status.and_then(|status| network_file_in(&status)) {
        Ok(Some(file)) => file,
        Ok(None) => return Ok(plan),
        Err(error) => {
            let message = format!(
                "cannot determine whether systemd-networkd manages {interface}: {}",
                error.chain()
            );
            let hint = format!(
                "if systemd-networkd manages {interface}, set KeepConfiguration=static in the \
                 network file of the interface to protect the VIP"
            );
            host.reporter.warn(message, Some(hint));
            return Ok(plan);
        }
    };
    let drop_in = drop_in_directory(CONFIG_DIRECTORY, &network_file).join(DROP_IN);
    match decide(&read_config(host, &network_file)?, &drop_in) {
        Decision::WriteDropIn => {
            plan.push(FileStep::new(drop_in, NetworkdDropIn {}.render()?).read_by(UNIT));
            plan.push(ReloadUnitStep { unit: UNIT.into() });
        }
        Decision::AlreadyKept => {}
        Decision::NotKept { path, value } => host.reporter.warn(
            format!(
                "systemd-networkd can remove the VIP from {interface}: {} sets \
                 KeepConfiguration={value}",
                path.display()
            ),
            Some(format!(
                "set KeepConfiguration=static in {}, and run `networkctl reload`",
                path.display()
            )),
        ),
    }

    Ok(plan)
}

async fn link_status(machine: &Machine, interface: &InterfaceName) -> Result<String> {
    let name = interface.as_str();
    let args = ["status", "--full", "--no-pager", "--lines=0", "--", name];
    let output = machine.run("networkctl", &args, NETWORKCTL_TIMEOUT).await?;
    if output.success() {
        Ok(output.stdout)
    } else {
        Err(Error::failed(format!(
            "`networkctl status {name}` failed: {}",
            output.last_lines(1)
        )))
    }
}

/// Returns the network file from the output of `networkctl status`, which prints `n/a` for an
/// unmanaged link.
fn network_file_in(status: &str) -> Result<Option<PathBuf>> {
    let value = status
        .lines()
        .find_map(|line| line.trim_start().strip_prefix("Network File:"));
    match value.map(str::trim) {
        Some("n/a") => Ok(None),
        Some(path) if path.starts_with('/') => Ok(Some(path.into())),
        _ => Err(Error::failed("`networkctl status` printed no network file")),
    }
}

fn drop_in_directory(parent: &str, network_file: &Path) -> PathBuf {
    let mut name = network_file.file_name().unwrap_or_default().to_owned();
    name.push(".d");
    Path::new(parent).join(name)
}

/// Returns the paths and contents of a network file and its drop-ins, in the order of parsing.
fn read_config(machine: &Machine, network_file: &Path) -> Result<Vec<(PathBuf, String)>> {
    let mut drop_ins = BTreeMap::new();
    for parent in DIRECTORIES {
        for path in machine
            .fs
            .entries(drop_in_directory(parent, network_file))?
        {
            if path.extension() == Some(OsStr::new("conf")) {
                drop_ins.insert(path.file_name().map(OsStr::to_owned), path);
            }
        }
    }

    let mut files = Vec::new();
    for path in std::iter::once(network_file.to_owned()).chain(drop_ins.into_values()) {
        if let Some(file) = machine.fs.read_optional(&path)? {
            files.push((path, String::from_utf8_lossy(&file.content).into_owned()));
        }
    }
    Ok(files)
}

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// smartup writes its drop-in for systemd-networkd, because the administrator has not set
    /// `KeepConfiguration=`.
    WriteDropIn,
    /// No drop-in is needed, because the administrator has set `KeepConfiguration=` and the
    /// effective value keeps the VIP.
    AlreadyKept,
    /// The administrator has set `KeepConfiguration=`, and the effective value, from the file at
    /// `path`, lets systemd-networkd remove the VIP.
    NotKept { path: PathBuf, value: String },
}

fn decide(files: &[(PathBuf, String)], own_drop_in: &Path) -> Decision {
    let settings: Vec<(&Path, &str)> = files
        .iter()
        .filter_map(|(path, text)| Some((path.as_path(), keep_configuration(text)?)))
        .collect();
    let set_by_administrator = settings.iter().any(|(path, _)| *path != own_drop_in);
    if !set_by_administrator {
        return Decision::WriteDropIn;
    }

    match settings.last() {
        None => Decision::WriteDropIn,
        Some((_, value)) if KEEPING_VALUES.contains(&value.to_ascii_lowercase().as_str()) => {
            Decision::AlreadyKept
        }
        Some(&(path, value)) => Decision::NotKept {
            path: path.to_owned(),
            value: value.to_owned(),
        },
    }
}

/// Returns the last value of `KeepConfiguration=` in the `[Network]` sections of a file.
fn keep_configuration(text: &str) -> Option<&str> {
    let mut section = "";
    let mut last = None;
    for line in text.lines().map(str::trim) {
        if line.starts_with('[') {
            section = line;
        } else if let Some((key, value)) = line.split_once('=')
            && section == "[Network]"
            && key.trim_end() == "KeepConfiguration"
        {
            last = Some(value.trim_start());
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    const NETWORK_FILE: &str = "/run/systemd/network/10-netplan-eth0.network";
    const OWN: &str = "/etc/systemd/network/10-netplan-eth0.network.d/90-smartup.conf";
    const LATER: &str = "/etc/systemd/network/10-netplan-eth0.network.d/99-local.conf";

    fn decision(files: &[(&str, &str)]) -> Decision {
        let files: Vec<(PathBuf, String)> = files
            .iter()
            .map(|&(path, text)| (PathBuf::from(path), text.to_owned()))
            .collect();
        decide(&files, Path::new(OWN))
    }

    #[test]
    fn the_drop_in_is_in_etc_and_named_after_the_network_file() {
        let status = format!("  Link File: n/a\n  Network File: {NETWORK_FILE}\n  State: routable");
        let file = &network_file_in(&status).unwrap().unwrap();
        let directory = drop_in_directory(CONFIG_DIRECTORY, file);
        assert_eq!(directory.join(DROP_IN), Path::new(OWN));
        assert_eq!(network_file_in("  Network File: n/a\n").unwrap(), None);
        assert!(network_file_in("  Network: /etc/a.network\n").is_err());
    }

    #[test]
    fn the_drop_in_is_written_unless_the_administrator_has_set_the_option() {
        let plain = (NETWORK_FILE, "[Network]\n#KeepConfiguration=no\nDHCP=yes\n");
        let own = NetworkdDropIn {}.render().unwrap();
        assert_eq!(keep_configuration(&own), Some("static"));
        assert_eq!(decision(&[plain]), Decision::WriteDropIn);
        assert_eq!(
            decision(&[plain, (OWN, own.as_str())]),
            Decision::WriteDropIn
        );
        let other_section = (NETWORK_FILE, "[Link]\nKeepConfiguration=yes\n");
        assert_eq!(decision(&[other_section]), Decision::WriteDropIn);
        let keeps = (NETWORK_FILE, "[Network]\nKeepConfiguration = True\n");
        assert_eq!(decision(&[keeps]), Decision::AlreadyKept);
    }

    #[test]
    fn the_last_file_decides_whether_the_vip_is_kept() {
        let (dhcp, own) = (
            "[Network]\nKeepConfiguration=dhcp\n",
            (OWN, "[Network]\nKeepConfiguration=static\n"),
        );
        let not_kept = |path: &str| Decision::NotKept {
            path: path.into(),
            value: "dhcp".into(),
        };
        assert_eq!(decision(&[(NETWORK_FILE, dhcp)]), not_kept(NETWORK_FILE));
        assert_eq!(decision(&[own, (LATER, dhcp)]), not_kept(LATER));
        let overridden = [(NETWORK_FILE, dhcp), own];
        assert_eq!(decision(&overridden), Decision::AlreadyKept);
    }
}
