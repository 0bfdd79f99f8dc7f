//! Checks of the configuration that smartup set up on this host, and of leftovers from earlier
//! installations.

use std::path::{Path, PathBuf};

use firewall::FirewallState;
use k3s::K3sHost;
use system::{ActiveState, FileDrift, HostOption, OptionSyntax, Result, UnitState, WrittenFile};

use super::finding::DoctorFinding;

const AGENT_TOKEN: &str = "agent-token";
const UNITS: &str = "units";
const FILES: &str = "files";
const RULES: &str = "firewall-rules";
const LEFTOVERS: &str = "leftovers";

/// Returns the finding `agent-token`. `agent_token` is the separate token for agent nodes in a
/// server's k3s settings.
pub fn check_separate_agent_token(agent_token: Option<&str>) -> DoctorFinding {
    if agent_token.is_some_and(|token| !token.is_empty()) {
        return DoctorFinding::ok(AGENT_TOKEN, "agent nodes use a separate token");
    }
    DoctorFinding::warn(
        AGENT_TOKEN,
        "servers and agent nodes share one token, so root on any agent node can take control of \
         the cluster",
        "run `smartup token rotate -f cluster.yaml` to create separate tokens in the running \
         cluster",
    )
}

/// Returns the findings `units`: each unit is running and enabled, and systemd has loaded the
/// current unit files.
pub fn check_units(syntax: OptionSyntax, units: &[(String, UnitState)]) -> Vec<DoctorFinding> {
    let mut found = Vec::new();

    for (unit, state) in units {
        let hint = format!(
            "check `journalctl -u {unit}`, and start the unit with `systemctl start {unit}`"
        );
        let status = format!("{} ({})", state.active, state.sub);

        match state.active {
            ActiveState::Active => {}
            ActiveState::Activating | ActiveState::Reloading => found.push(DoctorFinding::warn(
                UNITS,
                format!("{unit} is not active yet: {status}"),
                hint,
            )),
            _ if !state.exists() => {
                found.push(DoctorFinding::fail(
                    UNITS,
                    format!("{unit} is not installed"),
                    format!("run {} again", syntax.setup_command()),
                ));
            }
            _ => found.push(DoctorFinding::fail(
                UNITS,
                format!("{unit} is not running: {status}"),
                hint,
            )),
        }

        if state.exists() && !state.is_enabled() {
            found.push(DoctorFinding::warn(
                UNITS,
                format!("{unit} is not enabled"),
                format!("run `systemctl enable {unit}`"),
            ));
        }
        if state.stale {
            let message = format!(
                "the unit files of {unit} changed on disk, but systemd has not reloaded them"
            );
            found.push(DoctorFinding::warn(
                UNITS,
                message,
                "run `systemctl daemon-reload`, and restart the unit at a convenient time",
            ));
        }
    }

    if found.is_empty() {
        let names: Vec<&str> = units.iter().map(|(unit, _)| unit.as_str()).collect();
        found.push(DoctorFinding::ok(
            UNITS,
            format!("active and enabled: {}", names.join(", ")),
        ));
    }
    found
}

/// Returns the findings `files`: the files that smartup wrote exist and are unmodified.
pub fn check_files(syntax: OptionSyntax, files: &[WrittenFile]) -> Vec<DoctorFinding> {
    let hint = format!("run {} again to restore the file", syntax.setup_command());
    let found: Vec<DoctorFinding> = files
        .iter()
        .filter_map(|f| match f.state {
            FileDrift::Unchanged => None,
            FileDrift::Modified => Some(DoctorFinding::warn(
                FILES,
                format!("{} was modified outside of smartup", f.path.display()),
                hint.as_str(),
            )),
            FileDrift::Missing => Some(DoctorFinding::fail(
                FILES,
                format!("{} is missing", f.path.display()),
                hint.as_str(),
            )),
        })
        .collect();
    if found.is_empty() {
        vec![DoctorFinding::ok(
            FILES,
            format!("{} managed files are unchanged", files.len()),
        )]
    } else {
        found
    }
}

/// Returns the findings `firewall-rules`: the firewall allows the required traffic now and after a
/// reload.
pub fn check_rules(syntax: OptionSyntax, state: &FirewallState) -> Vec<DoctorFinding> {
    let rules = &state.rules;
    if rules
        .iter()
        .any(|r| r.runtime.is_none() || r.permanent.is_none())
    {
        let hint = format!(
            "run `systemctl start firewalld`. If you do not use firewalld, run {} with {}",
            syntax.setup_command(),
            HostOption::Firewall.with_value(syntax, "auto")
        );
        return vec![DoctorFinding::unknown(
            RULES,
            "cannot check the firewall rules because firewalld is not running",
            Some(hint),
        )];
    }

    let Some(backend) = state.backend else {
        let message = "smartup manages no firewall on this host";
        return vec![DoctorFinding::ok(RULES, message)];
    };

    let found: Vec<DoctorFinding> = rules
        .iter()
        .filter_map(|r| {
            let zone = r
                .zone
                .as_ref()
                .map_or_default(|zone| format!(" (zone {zone})"));
            let setup_hint = format!("run {} again to add the rule", syntax.setup_command());
            match (r.runtime, r.permanent) {
                (Some(false), Some(false)) => Some(DoctorFinding::fail(
                    RULES,
                    format!("{backend} does not allow {}{zone}", r.rule),
                    setup_hint.as_str(),
                )),
                (Some(false), _) => Some(DoctorFinding::fail(
                    RULES,
                    format!(
                        "{backend} allows {} in the permanent configuration, but not at \
                         runtime{zone}",
                        r.rule
                    ),
                    setup_hint.as_str(),
                )),
                (_, Some(false)) => Some(DoctorFinding::warn(
                    RULES,
                    format!(
                        "{backend} allows {} only until the next reload or reboot{zone}",
                        r.rule
                    ),
                    setup_hint.as_str(),
                )),
                _ => None,
            }
        })
        .collect();

    if found.is_empty() {
        vec![DoctorFinding::ok(
            RULES,
            format!(
                "all {} rules are in the runtime and permanent configuration of {backend}",
                rules.len()
            ),
        )]
    } else {
        found
    }
}

/// The directories in which k3s and its pods store data. An empty directory is not a leftover.
const DIRECTORIES: [&str; 7] = [
    "/var/lib/rancher",
    "/etc/rancher",
    "/etc/k3s",
    "/var/lib/kubelet",
    "/var/lib/cni",
    "/run/k3s",
    "/run/flannel",
];

/// The interfaces of the pod network: the bridge and the tunnels of flannel, and the interface of
/// kube-proxy.
const INTERFACES: [&str; 5] = [
    "cni0",
    "flannel.1",
    "flannel-v6.1",
    "flannel-wg",
    "kube-ipvs0",
];

/// The leftovers of an earlier installation on a host that is not a cluster member.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Leftovers {
    /// The k3s systemd units that remain from an earlier installation.
    pub units: Vec<String>,
    /// The k3s directories that still contain data from an earlier installation.
    pub directories: Vec<PathBuf>,
    /// The pod network interfaces, such as `cni0`, that remain from an earlier installation.
    pub interfaces: Vec<String>,
    /// The number of changes in the host's journal that smartup has not reverted.
    pub changes: usize,
}

/// Returns the k3s directories that contain data. Fails if a directory is unreadable.
pub fn filled_directories(k3s: &K3sHost) -> Result<Vec<PathBuf>> {
    let mut filled = Vec::new();
    for directory in DIRECTORIES.iter().map(PathBuf::from) {
        if holds_data(k3s, &directory)? {
            filled.push(directory);
        }
    }
    Ok(filled)
}

/// Returns true if a directory contains anything other than image archives. Users copy image
/// archives to air-gapped hosts before k3s is installed.
fn holds_data(k3s: &K3sHost, directory: &Path) -> Result<bool> {
    let images = k3s::paths::images(k3s);
    for path in k3s.fs.entries(directory)? {
        if !images.starts_with(&path) || path != images && holds_data(k3s, &path)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns those of `names` that are interfaces of the pod network, such as `cni0`.
pub fn pod_interfaces<'a>(names: impl Iterator<Item = &'a str>) -> Vec<String> {
    names
        .filter(|n| INTERFACES.contains(n))
        .map(str::to_owned)
        .collect()
}

/// Returns the finding `leftovers`, which warns about the remains of an earlier installation.
pub fn check_leftovers(leftovers: &Leftovers) -> DoctorFinding {
    let directories: Vec<String> = leftovers
        .directories
        .iter()
        .map(|f| f.display().to_string())
        .collect();
    let parts: Vec<String> = [
        ("unit", "units", &leftovers.units),
        ("directory", "directories", &directories),
        ("interface", "interfaces", &leftovers.interfaces),
    ]
    .into_iter()
    .filter(|(.., names)| !names.is_empty())
    .map(|(singular, plural, names)| {
        let kind = if names.len() == 1 { singular } else { plural };
        format!("{kind} {}", names.join(", "))
    })
    .chain((leftovers.changes > 0).then(|| {
        let changes = config::pluralize(leftovers.changes, "unreverted change");
        format!("{changes} by smartup")
    }))
    .collect();

    if parts.is_empty() {
        return DoctorFinding::ok(LEFTOVERS, "no previous k3s installation found");
    }
    let hint = if leftovers.changes > 0 {
        "if this host belongs to a cluster, set up the host again, for example with `smartup \
         apply`. Otherwise, run `smartup reset --local` on this host, which reverts the changes \
         and deletes the k3s data"
    } else {
        "if this host belongs to a cluster that you still use, keep the files (`smartup adopt` \
         can manage a cluster from the k3s installer). Otherwise: (1) run `k3s-uninstall.sh` or \
         `k3s-agent-uninstall.sh`, (2) delete the remaining items manually"
    };
    DoctorFinding::warn(
        LEFTOVERS,
        format!(
            "found leftovers of a previous k3s installation: {}",
            parts.join("; ")
        ),
        hint,
    )
}

#[cfg(test)]
mod tests {
    use config::{FirewallSettings, Role, TcpPort};
    use firewall::{Backend, RuleState};

    use super::super::finding::DoctorVerdict;
    use super::*;

    fn unit(active: &str, file: &str) -> UnitState {
        UnitState {
            load: system::LoadState::Loaded,
            active: active.parse().unwrap(),
            sub: "x".into(),
            file: file.parse().unwrap_or(system::UnitFileState::NotEnabled),
            fragment: None,
            drop_ins: Vec::new(),
            stale: false,
            restarts: 0,
            pid: 1,
        }
    }

    fn summarize(found: &[DoctorFinding]) -> String {
        let lines: Vec<String> = found
            .iter()
            .map(|f| format!("{:?}: {}", f.verdict, f.message))
            .collect();
        lines.join("\n")
    }

    #[test]
    fn reports_inactive_disabled_missing_and_stale_units() {
        let healthy = [("a.service".to_owned(), unit("active", "enabled"))];
        insta::assert_snapshot!(summarize(&check_units(OptionSyntax::Flag, &healthy)), @"Ok: active and enabled: a.service");
        let unhealthy = [
            ("a.service".to_owned(), unit("inactive", "disabled")),
            ("b.service".to_owned(), unit("activating", "enabled")),
            (
                "c.service".to_owned(),
                UnitState {
                    load: system::LoadState::NotFound,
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
        insta::assert_snapshot!(summarize(&check_units(OptionSyntax::Flag, &unhealthy)), @"
        Fail: a.service is not running: inactive (x)
        Warn: a.service is not enabled
        Warn: b.service is not active yet: activating (x)
        Fail: c.service is not installed
        Warn: the unit files of d.service changed on disk, but systemd has not reloaded them
        ");
    }

    #[test]
    fn reports_modified_and_missing_files() {
        let file = |path: &str, state| WrittenFile {
            path: path.into(),
            state,
        };
        assert_eq!(
            check_files(OptionSyntax::Flag, &[file("/a", FileDrift::Unchanged)])[0].verdict,
            DoctorVerdict::Ok
        );
        let files = [
            file("/a", FileDrift::Modified),
            file("/b", FileDrift::Missing),
            file("/c", FileDrift::Unchanged),
        ];
        insta::assert_snapshot!(summarize(&check_files(OptionSyntax::Flag, &files)), @"
        Warn: /a was modified outside of smartup
        Fail: /b is missing
        ");
    }

    #[test]
    fn reports_missing_runtime_and_permanent_rules() {
        let needed = firewall::FirewallRules {
            role: Role::Server,
            port: TcpPort::API,
            interface: "eth0".parse().unwrap(),
            trusted: vec![],
            services: std::collections::BTreeSet::new(),
            vrrp: true,
            vrrp_peers: vec![],
            health: false,
            ipv6: false,
            cni: None,
            settings: FirewallSettings::default(),
            omits_node_ports: false,
            omits_api_port: false,
        }
        .required_rules();
        let state = |n: usize, runtime, permanent| RuleState {
            zone: Some("public".into()),
            rule: needed[n].clone(),
            runtime,
            permanent,
        };
        let check =
            |backend, rules| check_rules(OptionSyntax::Flag, &FirewallState { backend, rules });
        let (yes, firewalld) = (Some(true), Some(Backend::Firewalld));
        assert_eq!(
            check(firewalld, vec![state(0, yes, yes)])[0].verdict,
            DoctorVerdict::Ok
        );
        let found = check(
            firewalld,
            vec![
                state(0, Some(false), Some(false)),
                state(1, Some(false), yes),
                state(2, yes, Some(false)),
                state(3, yes, yes),
            ],
        );
        insta::assert_snapshot!(summarize(&found), @"
        Fail: firewalld does not allow VRRP (zone public)
        Fail: firewalld allows 9443/tcp in the permanent configuration, but not at runtime (zone public)
        Warn: firewalld allows 2379-2380/tcp only until the next reload or reboot (zone public)
        ");
        assert_eq!(
            check(firewalld, vec![state(0, None, None)])[0].verdict,
            DoctorVerdict::Unknown
        );
        assert_eq!(check(None, Vec::new())[0].verdict, DoctorVerdict::Ok);
        let missing = RuleState {
            zone: None,
            ..state(1, Some(false), Some(false))
        };
        assert_eq!(
            summarize(&check(Some(Backend::Ufw), vec![missing])),
            "Fail: ufw does not allow 9443/tcp"
        );
    }

    #[test]
    fn lists_the_leftovers_of_an_earlier_installation() {
        let root = tempfile::tempdir().unwrap();
        for directory in [
            "var/lib/rancher/k3s/agent/images/some",
            "var/lib/kubelet",
            "etc/k3s",
        ] {
            std::fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        assert!(
            filled_directories(&K3sHost::at(root.path()))
                .unwrap()
                .is_empty(),
            "preloaded images are not leftovers"
        );
        std::fs::create_dir(root.path().join("var/lib/rancher/k3s/server")).unwrap();
        std::fs::write(root.path().join("etc/k3s/k3s-agent.env"), "").unwrap();
        let leftovers = Leftovers {
            units: vec!["k3s.service".into()],
            directories: filled_directories(&K3sHost::at(root.path())).unwrap(),
            interfaces: pod_interfaces(["lo", "eth0", "cni0", "flannel.1"].into_iter()),
            changes: 0,
        };
        let found = check_leftovers(&leftovers);
        insta::assert_snapshot!(found.message, @"found leftovers of a previous k3s installation: unit k3s.service; directories /var/lib/rancher, /etc/k3s; interfaces cni0, flannel.1");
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
