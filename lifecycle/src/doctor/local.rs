//! Checks of what smartup set up on this host, and of what others left behind on it.

use std::path::{Path, PathBuf};

use engine::{FileDrift, HostOption, UnitState, WrittenFile, setup_command};
use firewall::RuleState;
use k3s::{AGENT_TOKEN, EnvFile};

use super::finding::DoctorFinding;

const SECRET: &str = "agent-secret";
const UNITS: &str = "units";
const FILES: &str = "files";
const RULES: &str = "firewall-rules";
const LEFTOVERS: &str = "leftovers";

/// The check `agent-secret`: agents are let in with another secret than servers, as the environment
/// of a server's k3s has it.
pub fn check_agent_secret(env: &EnvFile) -> DoctorFinding {
    if env
        .get(AGENT_TOKEN)
        .is_some_and(|secret| !secret.is_empty())
    {
        return DoctorFinding::ok(SECRET, "agents have a secret of their own");
    }
    DoctorFinding::warn(
        SECRET,
        "the cluster has one secret for all: whoever is root on an agent can become a server, and \
         so has the cluster",
        "give it new ones, while it runs: smartup token rotate -f FILE",
    )
}

/// The check `units`: they run, start at boot, and systemd knows their files as they are.
pub fn check_units(units: &[(String, UnitState)]) -> Vec<DoctorFinding> {
    let mut found = Vec::new();
    for (unit, state) in units {
        let log = format!("see journalctl -u {unit}; to start it: systemctl start {unit}");
        let now = format!("{} ({})", state.active, state.sub);
        match state.active.as_str() {
            "active" => {}
            "activating" | "reloading" => found.push(DoctorFinding::warn(
                UNITS,
                format!("{unit} is on its way: {now}"),
                log,
            )),
            _ if !state.exists() => {
                found.push(DoctorFinding::fail(
                    UNITS,
                    format!("there is no {unit}"),
                    format!("Run {} again", setup_command()),
                ));
            }
            _ => found.push(DoctorFinding::fail(
                UNITS,
                format!("{unit} does not run: {now}"),
                log,
            )),
        }
        if state.exists() && !state.is_enabled() {
            found.push(DoctorFinding::warn(
                UNITS,
                format!("{unit} does not start at boot"),
                format!("systemctl enable {unit}"),
            ));
        }
        if state.stale {
            let what = format!("systemd has not read the changed files of {unit} yet");
            found.push(DoctorFinding::warn(
                UNITS,
                what,
                "systemctl daemon-reload, then restart the unit when it suits",
            ));
        }
    }
    if found.is_empty() {
        let names: Vec<&str> = units.iter().map(|(unit, _)| unit.as_str()).collect();
        found.push(DoctorFinding::ok(
            UNITS,
            format!("{} run, and start at boot", names.join(" and ")),
        ));
    }
    found
}

/// The check `files`: what smartup wrote is as it wrote it.
pub fn check_files(files: &[WrittenFile]) -> Vec<DoctorFinding> {
    let again = "run smartup init, join or apply again: it puts it back as it should be";
    let found: Vec<DoctorFinding> = files
        .iter()
        .filter_map(|f| match f.stands {
            FileDrift::AsExpected => None,
            FileDrift::Edited => Some(DoctorFinding::warn(
                FILES,
                format!("{} was edited since smartup wrote it", f.path.display()),
                again,
            )),
            FileDrift::Missing => Some(DoctorFinding::fail(
                FILES,
                format!("{} was removed since smartup wrote it", f.path.display()),
                again,
            )),
        })
        .collect();
    if found.is_empty() {
        vec![DoctorFinding::ok(
            FILES,
            format!("{} files are as smartup wrote them", files.len()),
        )]
    } else {
        found
    }
}

/// The check `firewall-rules`: what the role needs is let in, now and after a reload.
pub fn check_rules(rules: &[RuleState]) -> Vec<DoctorFinding> {
    if rules
        .iter()
        .any(|r| r.runtime.is_none() || r.permanent.is_none())
    {
        let hint = format!(
            "Run `systemctl start firewalld`. If you do not use firewalld, run {} with {}",
            setup_command(),
            HostOption::NoFirewall
        );
        return vec![DoctorFinding::unknown(
            RULES,
            "firewalld does not run: nothing may be blocked, or something else may do it",
            Some(hint),
        )];
    }
    let found: Vec<DoctorFinding> = rules
        .iter()
        .filter_map(|r| {
            let zone = r.zone.as_deref().unwrap_or_default();
            let again = "run smartup init, join or apply again: it adds what is missing";
            match (r.runtime, r.permanent) {
                (Some(false), Some(false)) => Some(DoctorFinding::fail(
                    RULES,
                    format!("{} is not let in (zone {zone})", r.rule),
                    again,
                )),
                (Some(false), _) => Some(DoctorFinding::fail(
                    RULES,
                    format!(
                        "{} is not let in now, but would be after a reload (zone {zone})",
                        r.rule
                    ),
                    again,
                )),
                (_, Some(false)) => Some(DoctorFinding::warn(
                    RULES,
                    format!(
                        "{} is let in now, but not after a reload or boot (zone {zone})",
                        r.rule
                    ),
                    again,
                )),
                _ => None,
            }
        })
        .collect();
    if found.is_empty() {
        vec![DoctorFinding::ok(
            RULES,
            format!(
                "all {} rules are there, now and after a reload",
                rules.len()
            ),
        )]
    } else {
        found
    }
}

/// Units of k3s's.
pub const UNIT_NAMES: [&str; 3] = ["k3s-server.service", "k3s-agent.service", "k3s.service"];

/// Folders that k3s and its pods fill; an empty one is nothing.
const FOLDERS: [&str; 7] = [
    "/var/lib/rancher",
    "/etc/rancher",
    "/etc/k3s",
    "/var/lib/kubelet",
    "/var/lib/cni",
    "/run/k3s",
    "/run/flannel",
];

/// Interfaces of the pod network: flannel's bridge and its tunnels, kube-proxy's.
const INTERFACES: [&str; 5] = [
    "cni0",
    "flannel.1",
    "flannel-v6.1",
    "flannel-wg",
    "kube-ipvs0",
];

/// Leftovers on a host that is no member of a cluster.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Leftovers {
    /// Of [`UNIT_NAMES`].
    pub units: Vec<String>,
    /// Of the folders that k3s fills.
    pub folders: Vec<PathBuf>,
    /// Of the pod network.
    pub interfaces: Vec<String>,
    /// Changes of smartup's own that were not undone.
    pub changes: usize,
}

/// Those of k3s's folders that hold something, on a disk that begins at `root`.
pub fn filled_folders(root: &Path) -> Vec<PathBuf> {
    FOLDERS
        .iter()
        .map(PathBuf::from)
        .filter(|folder| holds_data(root, folder))
        .collect()
}

/// True if there is more in a folder than images, which somebody brings to a host without a
/// registry before there is a k3s.
fn holds_data(root: &Path, folder: &Path) -> bool {
    let Ok(entries) = std::fs::read_dir(root.join(folder.strip_prefix("/").unwrap_or(folder)))
    else {
        return false;
    };
    entries
        .flatten()
        .map(|entry| folder.join(entry.file_name()))
        .any(|path| {
            let leads_to_images = Path::new(k3s::paths::IMAGES).starts_with(&path);
            !leads_to_images || path != Path::new(k3s::paths::IMAGES) && holds_data(root, &path)
        })
}

/// Those of the interfaces that are the pod network's.
pub fn pod_interfaces<'a>(names: impl Iterator<Item = &'a str>) -> Vec<String> {
    names
        .filter(|n| INTERFACES.contains(n))
        .map(str::to_owned)
        .collect()
}

/// The check `leftovers`.
pub fn check_leftovers(left: &Leftovers) -> DoctorFinding {
    let folders: Vec<String> = left
        .folders
        .iter()
        .map(|f| f.display().to_string())
        .collect();
    let parts: Vec<String> = [
        ("unit", &left.units),
        ("folder", &folders),
        ("interface", &left.interfaces),
    ]
    .into_iter()
    .filter(|(_, names)| !names.is_empty())
    .map(|(kind, names)| {
        format!(
            "{kind}{} {}",
            if names.len() == 1 { "" } else { "s" },
            names.join(", ")
        )
    })
    .chain((left.changes > 0).then(|| {
        format!(
            "{} of smartup's own that {} not undone",
            cluster::pluralize(left.changes, "change"),
            if left.changes == 1 { "was" } else { "were" }
        )
    }))
    .collect();
    if parts.is_empty() {
        return DoctorFinding::ok(LEFTOVERS, "nothing of an earlier k3s is on this host");
    }
    let hint = if left.changes > 0 {
        "smartup reset undoes them"
    } else {
        "If this host is a node of a cluster that you still use, keep these files. `smartup adopt` \
         takes over a cluster from the k3s installer. Otherwise, delete k3s and its data with \
         k3s-uninstall.sh or k3s-agent-uninstall.sh, and remove the rest manually"
    };
    DoctorFinding::warn(
        LEFTOVERS,
        format!("an earlier k3s left {}", parts.join("; ")),
        hint,
    )
}

#[cfg(test)]
mod tests {
    use cluster::{Role, TcpPort};

    use super::super::finding::DoctorVerdict;
    use super::*;

    fn unit(active: &str, file: &str) -> UnitState {
        UnitState {
            load: "loaded".into(),
            active: active.into(),
            sub: "x".into(),
            file: file.into(),
            fragment: None,
            drop_ins: Vec::new(),
            stale: false,
            restarts: 0,
            pid: 1,
        }
    }

    fn said(found: &[DoctorFinding]) -> Vec<(DoctorVerdict, &str)> {
        found.iter().map(|f| (f.verdict, f.what.as_str())).collect()
    }

    #[test]
    fn units_that_run_and_that_do_not() {
        let fine = [("a.service".to_owned(), unit("active", "enabled"))];
        assert_eq!(
            said(&check_units(&fine)),
            [(DoctorVerdict::Ok, "a.service run, and start at boot")]
        );
        let ill = [
            ("a.service".to_owned(), unit("inactive", "disabled")),
            ("b.service".to_owned(), unit("activating", "enabled")),
            (
                "c.service".to_owned(),
                UnitState {
                    load: "not-found".into(),
                    ..unit("inactive", "")
                },
            ),
            (
                "d.service".to_owned(),
                UnitState {
                    stale: true,
                    ..unit("active", "enabled")
                },
            ),
        ];
        assert_eq!(
            said(&check_units(&ill)),
            [
                (DoctorVerdict::Fail, "a.service does not run: inactive (x)"),
                (DoctorVerdict::Warn, "a.service does not start at boot"),
                (
                    DoctorVerdict::Warn,
                    "b.service is on its way: activating (x)"
                ),
                (DoctorVerdict::Fail, "there is no c.service"),
                (
                    DoctorVerdict::Warn,
                    "systemd has not read the changed files of d.service yet"
                ),
            ]
        );
    }

    #[test]
    fn files_that_changed() {
        let file = |path: &str, stands| WrittenFile {
            path: path.into(),
            stands,
        };
        assert_eq!(
            check_files(&[file("/a", FileDrift::AsExpected)])[0].verdict,
            DoctorVerdict::Ok
        );
        assert_eq!(
            said(&check_files(&[
                file("/a", FileDrift::Edited),
                file("/b", FileDrift::Missing),
                file("/c", FileDrift::AsExpected)
            ])),
            [
                (DoctorVerdict::Warn, "/a was edited since smartup wrote it"),
                (DoctorVerdict::Fail, "/b was removed since smartup wrote it")
            ]
        );
    }

    #[test]
    fn rules_that_hold_now_later_or_not_at_all() {
        let needed = firewall::FirewallRules {
            role: Role::Server,
            port: TcpPort::API,
            interface: "eth0".parse().unwrap(),
            trusted: vec![],
            services: std::collections::BTreeSet::new(),
        }
        .required_rules();
        let state = |n: usize, runtime, permanent| RuleState {
            zone: Some("public".into()),
            rule: needed[n].clone(),
            runtime,
            permanent,
        };
        let yes = Some(true);
        assert_eq!(
            check_rules(&[state(0, yes, yes)])[0].verdict,
            DoctorVerdict::Ok
        );
        let found = check_rules(&[
            state(0, Some(false), Some(false)),
            state(1, Some(false), yes),
            state(2, yes, Some(false)),
            state(3, yes, yes),
        ]);
        assert_eq!(
            said(&found),
            [
                (DoctorVerdict::Fail, "VRRP is not let in (zone public)"),
                (
                    DoctorVerdict::Fail,
                    "9443/tcp is not let in now, but would be after a reload (zone public)"
                ),
                (
                    DoctorVerdict::Warn,
                    "2379-2380/tcp is let in now, but not after a reload or boot (zone public)"
                ),
            ]
        );
        assert_eq!(
            check_rules(&[state(0, None, None)])[0].verdict,
            DoctorVerdict::Unknown
        );
    }

    #[test]
    fn what_is_left_is_named() {
        let root = tempfile::tempdir().unwrap();
        for folder in [
            "var/lib/rancher/k3s/agent/images/some",
            "var/lib/kubelet",
            "etc/k3s",
        ] {
            std::fs::create_dir_all(root.path().join(folder)).unwrap();
        }
        assert!(
            filled_folders(root.path()).is_empty(),
            "images that were brought are nobody's leftovers"
        );
        std::fs::create_dir(root.path().join("var/lib/rancher/k3s/server")).unwrap();
        std::fs::write(root.path().join("etc/k3s/k3s-agent.env"), "").unwrap();
        let left = Leftovers {
            units: vec!["k3s.service".into()],
            folders: filled_folders(root.path()),
            interfaces: pod_interfaces(["lo", "eth0", "cni0", "flannel.1"].into_iter()),
            changes: 0,
        };
        let found = check_leftovers(&left);
        assert_eq!(
            found.what,
            "an earlier k3s left unit k3s.service; folders /var/lib/rancher, /etc/k3s; interfaces cni0, flannel.1"
        );
        assert_eq!(
            check_leftovers(&Leftovers::default()).verdict,
            DoctorVerdict::Ok
        );
        assert!(
            check_leftovers(&Leftovers {
                changes: 3,
                ..Leftovers::default()
            })
            .hint
            .unwrap()
            .contains("smartup reset")
        );
    }
}
