//! Finds the unit that runs k3s on a host, and derives the [`Installation`] from that unit.

use std::collections::BTreeSet;
use std::path::Path;

use config::Role;
use system::{Context as _, Error, Machine, Result, UnitCommand, UnitFileState};

use crate::config::read_sources;
use crate::installation::record_path;
use crate::{Installation, Origin, fixed_paths};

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
    /// a well-known name. If the settings are invalid, the data directory and the node name come
    /// from the record or the defaults, so that `doctor` and `reset` still work.
    ///
    /// # Errors
    /// Returns `Refused` if k3s runs in two units and neither is the recorded unit, or if the
    /// running unit starts k3s through a wrapper. Fails if systemd does not respond.
    pub async fn discover(machine: &Machine) -> Result<Option<Self>> {
        let record = Self::recorded(machine)?;
        let recorded_unit = record.as_ref().map(|record| record.unit.as_str());

        let running = running_units(machine).await?;
        if let Some(unit) = choose_running(&running, recorded_unit)? {
            let found = examine(machine, unit, record.as_ref()).await?.ok_or_else(|| {
                Error::refused(format!(
                    "cannot read the k3s settings: the ExecStart of {unit} does not run k3s directly"
                ))
                .hint("run `k3s server` or `k3s agent` in ExecStart without a shell or a script")
            })?;
            return Ok(Some(found));
        }

        if let Some(unit) = recorded_unit
            && let Some(found) = examine(machine, unit, record.as_ref()).await?
        {
            return Ok(Some(found));
        }

        for unit in configured_units(machine).await? {
            if let Some(found) = examine(machine, &unit, record.as_ref()).await? {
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

    /// Returns the managed installation that the unit of `role` describes, if any.
    /// [`Self::discover`] skips a unit from a package that is not in use yet, but the flags of that
    /// unit apply as soon as the setup starts k3s.
    ///
    /// # Errors
    /// Fails if systemd does not respond, or if a file is unreadable.
    pub async fn of_unused_unit(machine: &Machine, role: Role) -> Result<Option<Self>> {
        let found = examine(machine, &Self::managed(role).unit, None).await?;
        Ok(found.filter(|found| found.origin == Origin::Managed && found.role == role))
    }

    /// Returns the k3s installation that the last setup recorded on this host, without the command
    /// of the unit. Returns `None` if the record is missing.
    ///
    /// # Errors
    /// Fails if the record is unreadable or damaged.
    pub fn recorded(machine: &Machine) -> Result<Option<Self>> {
        let path = record_path();
        let Some(text) = machine.fs.read_text(&path)? else {
            return Ok(None);
        };

        serde_json::from_str(&text)
            .map(Some)
            .context(format!("cannot parse {}", path.display()))
            .map_err(|e| e.hint("move the file to another directory. The next setup recreates it"))
    }
}

async fn examine(
    machine: &Machine,
    unit: &str,
    record: Option<&Installation>,
) -> Result<Option<Installation>> {
    match machine.systemd.unit_command(unit).await? {
        Some(command) => describe(machine, unit, command, record),
        None => Ok(None),
    }
}

/// Returns the names of the systemd services in which a k3s server or agent runs.
async fn running_units(machine: &Machine) -> Result<BTreeSet<String>> {
    let mut units = BTreeSet::new();
    for process in node_processes(machine)? {
        let unit = machine.systemd.unit_of_process(process).await?;
        units.extend(unit.filter(|unit| is_candidate(unit)));
    }
    Ok(units)
}

/// Returns the IDs of the k3s processes in the PID namespace of the host. A k3s in a container is
/// excluded.
fn node_processes(machine: &Machine) -> Result<Vec<u32>> {
    // A process can exit at any time, so an unreadable process is skipped.
    let namespace = |process: &Path| machine.fs.read_link(process.join("ns/pid")).ok();
    let host = namespace(Path::new("/proc/1"));

    let processes = machine.fs.entries("/proc")?;
    let ids = processes.iter().filter_map(|process| {
        let id: u32 = process.file_name()?.to_str()?.parse().ok()?;
        let title = machine.fs.read(process.join("cmdline")).ok()?;
        (is_node_title(&String::from_utf8_lossy(&title)) && namespace(process) == host)
            .then_some(id)
    });
    Ok(ids.collect())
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
async fn configured_units(machine: &Machine) -> Result<Vec<String>> {
    let mut ranked = Vec::new();
    for unit in machine.systemd.existing_units(&WELL_KNOWN_UNITS).await? {
        let state = machine.systemd.unit_state(&unit).await?;
        let env_file = Path::new("/etc/k3s").join(&unit).with_extension("env");

        let signs = [
            state.is_running(),
            matches!(
                state.file,
                UnitFileState::Enabled | UnitFileState::EnabledRuntime
            ),
            machine.fs.exists(&env_file)?,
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
    machine: &Machine,
    unit: &str,
    command: UnitCommand,
    record: Option<&Installation>,
) -> Result<Option<Installation>> {
    if !is_k3s(&command.binary) {
        return Ok(None);
    }

    let sources = read_sources(machine, &command)?;
    let Some(role) = sources.role() else {
        return Ok(None);
    };
    let settings = sources.evaluate();

    let mut found = Installation::managed(role);
    // The name alone is not sufficient, because k3s's installer also creates k3s-agent.service.
    if unit != found.unit || !command.environment_files.contains(&fixed_paths::env(role)) {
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

    Ok(Some(found))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    use system::ErrorKind;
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

    fn describe(
        root: &Path,
        unit: &str,
        command: UnitCommand,
        record: Option<&Installation>,
    ) -> Option<Installation> {
        super::describe(&Machine::at(root), unit, command, record).unwrap()
    }

    #[test]
    fn a_damaged_record_is_an_error() {
        let root = host(&[("/var/lib/smartup/k3s.json", "{}")]);
        assert!(Installation::recorded(&Machine::at(root.path())).is_err());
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
        assert_eq!(other.data_dir, Path::new(fixed_paths::DEFAULT_DATA));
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
        assert_eq!(
            data_dir("k3s.service"),
            Path::new(fixed_paths::DEFAULT_DATA)
        );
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
            let process = root.path().join(format!("proc/{id}"));
            fs::create_dir_all(process.join("ns")).unwrap();
            fs::write(process.join("cmdline"), title).unwrap();
            symlink(namespace, process.join("ns/pid")).unwrap();
        }
        let mut found = node_processes(&Machine::at(root.path())).unwrap();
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
