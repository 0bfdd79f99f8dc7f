//! Finds the unit that runs k3s on a host, and derives the [`Installation`] from that unit.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use cluster::Role;
use engine::{Error, Result, Systemd, UnitCommand, directory_entries, resolve_in};

use crate::config::{read_sources, read_unit};
use crate::install::installation::{record_path, set_current};
use crate::{Installation, Origin, SettingSources, paths};

/// The names of the k3s units that smartup, the k3s installer and k3s-ansible create, in order of
/// preference.
const WELL_KNOWN_UNITS: [&str; 4] = [
    "k3s-server.service",
    "k3s-agent.service",
    "k3s.service",
    "k3s-node.service",
];

impl Installation {
    /// Finds k3s on a host. Returns `None` if k3s is not set up.
    ///
    /// The unit of a running k3s process takes precedence, then the recorded unit, then a unit with
    /// a well-known name. `root` is `/`, or the root of the host in a pod that shares the PID
    /// namespace of the host. If the settings are unreadable, the data directory and the node name
    /// come from the record or the defaults, so that `doctor` and `reset` still work.
    ///
    /// # Errors
    /// Returns `Refused` if k3s runs in two units and neither is the recorded unit, or if the
    /// running unit starts k3s through a wrapper. Fails if systemd does not respond.
    pub async fn discover(systemd: &Systemd, root: &Path) -> Result<Option<Self>> {
        let record = read_record(root);
        let recorded_unit = record.as_ref().map(|record| record.unit.as_str());
        let examine = |unit: &str, command: Option<UnitCommand>| {
            describe(root, unit, command?, record.as_ref())
        };

        let running = running_units(systemd).await?;
        if let Some(unit) = choose_running(&running, recorded_unit)? {
            let found = examine(unit, systemd.unit_command(unit).await?).ok_or_else(|| {
                Error::refused(format!(
                    "cannot read the k3s settings: the ExecStart of {unit} does not run k3s directly"
                ))
                .hint("run `k3s server` or `k3s agent` in ExecStart without a shell or a script")
            })?;
            return Ok(Some(found));
        }
        if let Some(unit) = recorded_unit
            && let Some(found) = examine(unit, systemd.unit_command(unit).await?)
        {
            return Ok(Some(found));
        }
        for unit in configured_units(systemd, root).await? {
            if let Some(found) = examine(&unit, systemd.unit_command(&unit).await?) {
                return Ok(Some(found));
            }
        }
        // An interrupted setup or reset can leave a data directory without a unit.
        Ok(record
            .filter(|record| record.origin == Origin::Managed)
            .map(|record| Self {
                command: Self::managed(record.role).command,
                ..record
            }))
    }

    /// Discovers k3s on this host, and replaces the current installation with the result. Does
    /// nothing unless the process runs as root on a host with systemd.
    ///
    /// # Errors
    /// Fails if the system bus is unreachable, or if [`Self::discover`] fails.
    pub async fn load() -> Result<()> {
        if !rustix::process::geteuid().is_root() || !Path::new("/run/systemd/system").is_dir() {
            return Ok(());
        }
        let systemd = Systemd::connect().await?;
        let found = Self::discover(&systemd, Path::new("/")).await?;
        set_current(found.map(Arc::new));
        Ok(())
    }

    /// Makes a unit that a package ships for `role` the current installation, unless k3s has joined
    /// a cluster or runs in another way. [`Self::discover`] skips a unit that is not in use yet, but
    /// the flags of that unit apply as soon as the setup starts k3s.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn load_unused_unit(systemd: &Systemd, role: Role) -> Result<()> {
        let is_new = Self::current().is_none_or(|current| {
            current.origin == Origin::Managed && current.role == role && !paths::ca(role).exists()
        });
        if is_new && let Some(found) = of_unused_unit(systemd, role).await? {
            found.make_current();
        }
        Ok(())
    }

    /// Returns the k3s installation that the last setup recorded on this host, without the command
    /// of the unit. Returns `None` if the record is missing or damaged.
    pub fn recorded() -> Option<Self> {
        read_record(Path::new("/"))
    }
}

/// Returns the managed k3s installation that the unit of `role` describes, even if the unit is
/// unused. Returns `None` if the unit does not exist or does not describe a managed installation
/// with that role.
async fn of_unused_unit(systemd: &Systemd, role: Role) -> Result<Option<Installation>> {
    let unit = Installation::managed(role).unit;
    let command = systemd.unit_command(&unit).await?;
    Ok(command
        .and_then(|command| describe(Path::new("/"), &unit, command, None))
        .filter(|found| found.origin == Origin::Managed && found.role == role))
}

/// Reads the installation record (`k3s.json`). A damaged record is ignored, and the next setup
/// rewrites the file.
fn read_record(root: &Path) -> Option<Installation> {
    let content = fs::read(resolve_in(root, &record_path())).ok()?;
    serde_json::from_slice(&content)
        .inspect_err(|e| tracing::debug!("ignoring {}: {e}", record_path().display()))
        .ok()
}

/// Returns the names of the systemd services in which a k3s server or agent runs.
async fn running_units(systemd: &Systemd) -> Result<BTreeSet<String>> {
    let mut units = BTreeSet::new();
    for process in node_processes(Path::new("/proc")) {
        let unit = systemd.unit_of_process(process).await?;
        units.extend(unit.filter(|unit| is_candidate(unit)));
    }
    Ok(units)
}

/// Returns the IDs of the k3s processes in the PID namespace of the host. A k3s in a container is
/// excluded.
fn node_processes(proc_dir: &Path) -> Vec<u32> {
    let namespace = |process: &Path| fs::read_link(process.join("ns/pid")).ok();
    let host = namespace(&proc_dir.join("1"));
    directory_entries(proc_dir)
        .filter_map(|entry| {
            let id: u32 = entry.file_name().to_str()?.parse().ok()?;
            let title = fs::read(entry.path().join("cmdline")).ok()?;
            (is_node_title(&String::from_utf8_lossy(&title)) && namespace(&entry.path()) == host)
                .then_some(id)
        })
        .collect()
}

/// True if this content of `/proc/PID/cmdline` belongs to a k3s server or agent.
///
/// k3s replaces its arguments with a title such as `k3s server`. With `--log`, the main process is
/// `k3s init`. A process with `--help` only validates flags.
fn is_node_title(title: &str) -> bool {
    let mut words = title.split(['\0', ' ']);
    words.next().map(Path::new).is_some_and(is_k3s)
        && matches!(words.next(), Some("server" | "agent" | "init"))
        && !words.any(|word| matches!(word, "--help" | "-h"))
}

fn is_k3s(binary: &Path) -> bool {
    binary
        .file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with("k3s"))
}

/// Returns true if the unit can be the k3s service. Excludes login sessions and the temporary units
/// in which smartup runs k3s.
fn is_candidate(unit: &str) -> bool {
    !unit.starts_with("smartup-")
        && Path::new(unit)
            .extension()
            .is_some_and(|kind| kind == "service")
}

fn choose_running<'a>(
    running: &'a BTreeSet<String>,
    recorded: Option<&str>,
) -> Result<Option<&'a str>> {
    let units: Vec<&str> = running.iter().map(String::as_str).collect();
    if let Some(unit) = units.iter().copied().find(|unit| Some(*unit) == recorded) {
        return Ok(Some(unit));
    }
    if units.len() > 1 {
        return Err(Error::refused(format!(
            "k3s runs in more than one unit: {}",
            units.join(", ")
        ))
        .hint("stop the unit that you do not need with `systemctl disable --now UNIT`"));
    }
    Ok(units.first().copied())
}

/// Returns the k3s units with well-known names that are in use: running units first, then enabled
/// units, then units that have an environment file in `/etc/k3s`. A package can ship unused units.
async fn configured_units(systemd: &Systemd, root: &Path) -> Result<Vec<String>> {
    let mut ranked = Vec::new();
    for unit in systemd.existing_units(&WELL_KNOWN_UNITS).await? {
        let state = systemd.unit_state(&unit).await?;
        let env_file = Path::new("/etc/k3s").join(&unit).with_extension("env");
        let signs = [
            state.is_running(),
            state.file.starts_with("enabled"),
            resolve_in(root, &env_file).exists(),
        ];
        if let Some(rank) = signs.iter().position(|sign| *sign) {
            ranked.push((rank, unit));
        }
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    Ok(ranked.into_iter().map(|(_, unit)| unit).collect())
}

/// Returns the k3s installation that a systemd unit runs, or `None` if the unit does not run a k3s
/// server or agent directly.
fn describe(
    root: &Path,
    unit: &str,
    command: UnitCommand,
    record: Option<&Installation>,
) -> Option<Installation> {
    if !is_k3s(&command.binary) {
        return None;
    }
    let sources = read_unit(root, &command).unwrap_or_else(|_| SettingSources {
        argv: command.argv.clone(),
        ..SettingSources::default()
    });
    let role = sources.role()?;
    let settings = read_sources(root, &command).and_then(|all| all.evaluate());

    let mut found = Installation::managed(role);
    // The name alone is not sufficient, because k3s's installer also creates k3s-agent.service.
    if unit != found.unit || !command.environment_files.contains(&paths::env(role)) {
        found.origin = Origin::Adopted;
    }
    unit.clone_into(&mut found.unit);
    found.binary.clone_from(&command.binary);
    found.command = command;
    if let Some(config_file) = sources.config_file() {
        found.config_file = config_file;
    }
    if let Err(error) = settings.and_then(|settings| found.follow(&settings)) {
        tracing::debug!("cannot read the settings of {unit}: {}", error.chain());
        if let Some(record) = record.filter(|record| record.unit == unit) {
            found.data_dir.clone_from(&record.data_dir);
            found.node_name.clone_from(&record.node_name);
        }
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    use engine::ErrorKind;
    use tempfile::TempDir;

    use super::*;
    use crate::DropIn;

    const INSTALLER_ENV: &str = "/etc/systemd/system/k3s.service.env";

    fn host(files: &[(&str, &str)]) -> TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path.trim_start_matches('/'));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    fn command(exec_start: &str, environment_file: &str) -> UnitCommand {
        let mut words = exec_start.split(' ').map(str::to_owned);
        UnitCommand {
            binary: words.next().unwrap().into(),
            argv: words.collect(),
            environment: Vec::new(),
            environment_files: vec![PathBuf::from(environment_file)],
        }
    }

    #[test]
    fn the_role_comes_from_the_command_line() {
        let root = host(&[]);
        let line = "/usr/local/bin/k3s agent --server https://10.79.0.11:6443 --token example";
        for unit in WELL_KNOWN_UNITS {
            let found = describe(root.path(), unit, command(line, INSTALLER_ENV), None).unwrap();
            assert_eq!((found.role, found.origin), (Role::Agent, Origin::Adopted));
            assert_eq!(found.unit, unit);
        }
    }

    #[test]
    fn only_a_unit_that_reads_the_environment_file_is_managed() {
        let env = "/etc/k3s/k3s-server.env";
        let root = host(&[(env, "K3S_EXTRA_FLAGS=\"--data-dir /srv/k3s\"\n")]);
        let examine = |unit: &str, file: &str| {
            let vendor = command("/usr/bin/k3s server $K3S_EXTRA_FLAGS", file);
            describe(root.path(), unit, vendor, None).unwrap()
        };
        let managed = examine("k3s-server.service", env);
        assert_eq!(managed.origin, Origin::Managed);
        assert_eq!(managed.binary, Path::new("/usr/bin/k3s"));
        assert_eq!(managed.data_dir, Path::new("/srv/k3s"));
        let other = examine("k3s-server.service", INSTALLER_ENV);
        assert_eq!(other.origin, Origin::Adopted);
        assert_eq!(other.data_dir, Path::new(paths::DEFAULT_DATA));
        assert_eq!(examine("k3s.service", env).origin, Origin::Adopted);
    }

    #[test]
    fn the_config_flag_selects_the_config_file() {
        let root = host(&[("/opt/k3s.yaml", "node-name: CP1")]);
        let unit = command(
            "/usr/local/bin/k3s server --config /opt/k3s.yaml",
            INSTALLER_ENV,
        );
        let found = describe(root.path(), "k3s.service", unit, None).unwrap();
        assert_eq!((found.role, found.origin), (Role::Server, Origin::Adopted));
        assert_eq!(found.config_file, Path::new("/opt/k3s.yaml"));
        assert_eq!(found.node_name.unwrap().as_str(), "cp1");
    }

    #[test]
    fn variables_set_the_name_and_the_locations() {
        let root = host(&[(
            INSTALLER_ENV,
            "K3S_NODE_NAME=other\nK3S_DATA_DIR=/srv/k3s\nK3S_CONFIG_FILE=/etc/k3s.yaml\n",
        )]);
        let mut unit = command("/usr/local/bin/k3s server", INSTALLER_ENV);
        unit.environment.push("K3S_NODE_NAME=inline".to_owned());
        let found = describe(root.path(), "k3s.service", unit, None).unwrap();
        assert_eq!(found.data_dir, Path::new("/srv/k3s"));
        assert_eq!(
            found.drop_in(DropIn::Node),
            Path::new("/etc/k3s.yaml.d/zz-smartup-node.yaml")
        );
        assert_eq!(found.node_name.unwrap().as_str(), "other");
    }

    #[test]
    fn the_record_replaces_an_invalid_config() {
        let root = host(&[("/etc/rancher/k3s/config.yaml", "data-dir: [")]);
        let record = Installation {
            data_dir: "/srv/k3s".into(),
            ..Installation::managed(Role::Server)
        };
        let data_dir = |unit: &str| {
            describe(root.path(), unit, record.command.clone(), Some(&record))
                .unwrap()
                .data_dir
        };
        assert_eq!(data_dir("k3s-server.service"), Path::new("/srv/k3s"));
        assert_eq!(data_dir("k3s.service"), Path::new(paths::DEFAULT_DATA));
    }

    #[test]
    fn a_wrapper_is_not_an_installation() {
        let root = host(&[]);
        for line in ["/bin/sh -c k3s server", "/opt/k3s-start.sh"] {
            let wrapper = command(line, INSTALLER_ENV);
            assert!(describe(root.path(), "k3s.service", wrapper, None).is_none());
        }
    }

    #[test]
    fn only_servers_and_agents_of_the_host_are_found() {
        let processes = [
            (1, "/sbin/init\0", "host"),
            (2, "/usr/local/bin/k3s server\0\0", "host"),
            (3, "k3s\0agent\0--debug\0", "host"),
            (4, "k3s init", "host"),
            (5, "/bin/k3s server", "container"),
            (6, "k3s\0kubectl\0", "host"),
            (7, "k3s\0server\0--docker\0--help\0", "host"),
            (8, "/opt/k3s/consul\0agent\0", "host"),
            (9, "", "host"),
        ];
        let root = host(&[]);
        for (id, title, namespace) in processes {
            let process = root.path().join(id.to_string());
            fs::create_dir_all(process.join("ns")).unwrap();
            fs::write(process.join("cmdline"), title).unwrap();
            symlink(namespace, process.join("ns/pid")).unwrap();
        }
        let mut found = node_processes(root.path());
        found.sort_unstable();
        assert_eq!(found, [2, 3, 4]);
    }

    #[test]
    fn sessions_and_temporary_units_are_skipped() {
        assert!(is_candidate("kubernetes.service"));
        assert!(!is_candidate("session-3.scope"));
        assert!(!is_candidate("smartup-restore.service"));
    }

    #[test]
    fn two_running_units_require_a_record() {
        let mut running = BTreeSet::new();
        assert_eq!(choose_running(&running, Some("b.service")).unwrap(), None);
        running.insert("a.service".to_owned());
        assert_eq!(
            choose_running(&running, Some("b.service")).unwrap(),
            Some("a.service")
        );
        running.insert("b.service".to_owned());
        assert_eq!(
            choose_running(&running, Some("b.service")).unwrap(),
            Some("b.service")
        );
        let error = choose_running(&running, None).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Refused);
    }
}
