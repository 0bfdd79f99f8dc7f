//! Shared helpers for the integration tests that run smartup.
#![allow(dead_code, unused_imports, reason = "each test file uses its own part")]

pub mod agent_driver;
pub mod bad_update;
mod control;
mod failover;
pub mod installer;
pub mod manager;
pub mod pod_clients;
pub mod reader;
pub mod release;
pub mod repository;
mod site;
pub mod snapshot_store;
pub mod timeline;
mod updaters;
pub mod updating;
mod watch;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use integration::snapshot::Snapshot;
use integration::writes::Writes;
use integration::{Host, Lab, LabSpec, Outcome, smartup_command, until};
use serde_json::Value;

pub use control::{
    Control, FILE, events, outcomes, remaining_events, wait_for_healthy_cluster,
    wait_for_healthy_members, yaml,
};
pub use failover::failover;
pub use repository::install;
pub use site::Site;
pub use updaters::Updater;
pub use watch::arguments;

/// The virtual IP (VIP) of the test clusters.
pub const VIP: &str = "10.79.0.200";
/// The names of the `smartup doctor` checks whose results the tests ignore. Lab hosts use the clock
/// of the machine without time synchronization, have little memory, and share a disk.
pub const MACHINE_CHECKS: [&str; 4] = ["clock", "memory", "disk", "fsync"];
/// The default timeout when a test waits for a condition that takes a few seconds on an idle
/// machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// The cluster.yaml host entries of the test cluster that [`cluster`] boots: three servers and one
/// agent node.
pub const CLUSTER: [&str; 4] = [
    "h1, role: server",
    "h2, role: server",
    "h3, role: server",
    "h4, role: agent",
];

/// The cluster.yaml host entries of the test cluster that [`small_cluster`] boots: one server and
/// one agent node.
pub const SMALL_CLUSTER: [&str; 2] = ["h1, role: server", "h2, role: agent"];

/// The cluster.yaml settings that disable the packaged components of k3s for which the lab has no
/// images.
pub const ONLY_COREDNS: &str = "roles: {server: {k3s: {config: \
    {disable: [local-storage, metrics-server, servicelb, traefik]}}}}";

/// Boots the healthy cluster [`CLUSTER`] from cached disks. h5 is the workstation.
pub fn cluster() -> Result<Lab> {
    let prepare = |lab: &Lab| build_cluster(lab, &CLUSTER);
    let lab = Lab::up(&LabSpec::hosts(5).prepared("cluster", prepare))?;
    wait_for_cluster(&lab)?;
    Ok(lab)
}

/// Boots the healthy cluster [`SMALL_CLUSTER`] from cached disks. h3 is the workstation. Prefer
/// this cluster if a test needs no quorum, because API servers use most of the lab's CPU time.
pub fn small_cluster() -> Result<Lab> {
    let prepare = |lab: &Lab| build_cluster(lab, &SMALL_CLUSTER);
    let lab = Lab::up(&LabSpec::hosts(3).prepared("small", prepare))?;
    wait_for_cluster(&lab)?;
    Ok(lab)
}

fn build_cluster(lab: &Lab, hosts: &[&str]) -> Result<()> {
    let workstation = lab.hosts().last().context("the lab has no hosts")?;
    Control::on(lab, workstation.name(), &yaml("", hosts))?.apply_ok(&[])?;
    wait_for_cluster(lab)
}

fn wait_for_cluster(lab: &Lab) -> Result<()> {
    let [servers @ .., agent, _workstation] = lab.hosts() else {
        bail!("the lab has too few hosts")
    };
    wait_for_healthy_cluster(&servers.iter().collect::<Vec<_>>(), &[agent])
}

/// Runs all `tasks` in parallel, waits for every task, and returns the results in order. Fails with
/// the errors of all failed tasks.
pub fn in_parallel<T: Send>(
    tasks: impl IntoIterator<Item = impl FnOnce() -> Result<T> + Send>,
) -> Result<Vec<T>> {
    let results: Vec<Result<T>> = std::thread::scope(|s| {
        let threads: Vec<_> = tasks.into_iter().map(|task| s.spawn(task)).collect();
        let results = threads.into_iter().map(|thread| {
            thread
                .join()
                .map_err(|_| anyhow!("a thread panicked"))
                .flatten()
        });
        results.collect()
    });
    let (mut values, mut failed) = (Vec::new(), Vec::new());
    for result in results {
        match result {
            Ok(value) => values.push(value),
            Err(e) => failed.push(format!("{e:#}")),
        }
    }
    ensure!(failed.is_empty(), "{}", failed.join("\n\n"));
    Ok(values)
}

/// Runs smartup on a host.
pub fn smartup(host: &Host, args: &[&str]) -> Result<Outcome> {
    host.exec(smartup_command(args))
}

/// Runs smartup on a host, and returns stdout. Fails on a non-zero exit code.
pub fn smartup_ok(host: &Host, args: &[&str]) -> Result<String> {
    smartup(host, args)?
        .checked()
        .with_context(|| format!("{}: smartup {}", host.name(), args.join(" ")))
}

/// Runs `smartup init` to create a cluster with `host` as the first server, and returns stdout.
pub fn init(host: &Host) -> Result<String> {
    let [flag, address] = Site::current().api_args();
    smartup_ok(host, &["init", flag, address])
}

/// Runs `smartup init ARGS` until `step` has succeeded, and then kills smartup with SIGKILL.
/// Returns the step's event. `args` must include `--vip` or `--endpoint`.
pub fn init_until(host: &Host, args: &[&str], step: &str) -> Result<Value> {
    let args = [&["init"], args, &["--events", "json"]].concat();
    let mut run = host.spawn(smartup_command(&args))?;
    while let Some(line) = run.line()? {
        let event: Value = serde_json::from_str(&line).with_context(|| line.clone())?;
        if event["event"] == "step_done" && event["step"] == step {
            ensure!(event["outcome"] != "failed", "{event}");
            run.kill()?;
            return Ok(event);
        }
    }
    bail!(
        "{}: smartup exited with {} before the step '{step}'",
        host.name(),
        run.wait()?
    )
}

/// Installs and enables ufw on a `Plain` host, with a rule for SSH. Logging is disabled, because
/// all hosts share the machine's kernel log.
pub fn enable_ufw(host: &Host) -> Result<()> {
    install(host, &["ufw"])?;
    host.sh("ufw logging off; ufw allow 22/tcp; ufw --force enable")
        .map(drop)
}

/// Creates a join token for `role` on `server`.
pub fn create_join_token(server: &Host, role: &str) -> Result<String> {
    Ok(smartup_ok(server, &["token", "create", "--role", role])?
        .trim()
        .to_owned())
}

/// Runs `smartup join` on `host`, and passes `join_token` on stdin.
pub fn join(host: &Host, role: &str, join_token: &str) -> Result<Outcome> {
    host.exec_with(
        smartup_command(&["join", "--role", role, "--join-token-file", "-"]),
        join_token.as_bytes(),
    )
}

/// Returns the parsed output of `smartup status -o json`.
pub fn status(host: &Host) -> Result<Value> {
    Ok(serde_json::from_str(&smartup_ok(
        host,
        &["status", "-o", "json"],
    )?)?)
}

/// Returns the etcd members that `smartup status` reports on `server`.
pub fn members(server: &Host) -> Result<Vec<Value>> {
    Ok(status(server)?["etcd"]
        .as_array()
        .cloned()
        .unwrap_or_default())
}

/// Starts a test client that continuously writes to the Kubernetes API through the cluster's API
/// address, with the administrator credentials of `server`.
pub fn writes(lab: &Lab, server: &Host) -> Result<Writes> {
    let site = Site::current();
    Writes::start_with_server_name(lab.probe(), server, site.api_address(lab)?, site.api_host())
}

/// Returns the etcd election timeout from the k3s arguments of `server`.
pub fn etcd_timing(server: &Host) -> Result<Duration> {
    let env = server.read("/etc/k3s/k3s-server.env")?;
    let ms = env
        .split("--etcd-arg=election-timeout=")
        .nth(1)
        .and_then(|rest| rest.split([' ', '"']).next()?.parse().ok());
    Ok(Duration::from_millis(ms.with_context(|| {
        format!("{}: no etcd election timeout in {env}", server.name())
    })?))
}

/// Returns the names of the running hosts that currently hold the VIP.
pub fn vip_holders(hosts: &[&Host]) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for host in hosts.iter().filter(|h| h.is_up()) {
        if host
            .addresses()?
            .iter()
            .any(|a| a.starts_with(&format!("{VIP}/")))
        {
            found.push(host.name().to_owned());
        }
    }
    Ok(found)
}

/// Returns whether the lab's probe receives HTTP 200 from `/ping` at the cluster's API address.
pub fn api_responds(lab: &Lab) -> Result<bool> {
    let url = format!("https://{}/ping", Site::current().api_address(lab)?);
    Ok(lab
        .probe()
        .exec([
            "curl",
            "-sk",
            "--max-time",
            "1",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            &url,
        ])?
        .stdout
        .trim()
        == "200")
}

/// Waits until the API responds through the API address.
pub fn wait_for_api(lab: &Lab) -> Result<()> {
    until(
        "the API responds through the API address",
        WAIT_TIMEOUT,
        || Ok(api_responds(lab)?.then_some(())),
    )
}

/// Returns the HTTP status of a server's health endpoint, or `000` if the request fails.
pub fn health_status(server: &Host) -> Result<String> {
    let url = format!("http://{}:{}/readyz", server.ipv4(), ::config::HEALTH_PORT);
    http_status(server, &url)
}

/// Requests `url` from `host`. Returns the HTTP status, or `000` if the request fails.
pub fn http_status(host: &Host, url: &str) -> Result<String> {
    let curl = "curl -sk --max-time 2 -o /dev/null -w '%{http_code}' \"$0\"";
    Ok(host.exec(["sh", "-c", curl, url])?.stdout)
}

/// Waits until the `k3s.io/node-args` annotation of the server's Node contains `flag`, and returns
/// the annotation. `ps` does not show the k3s arguments.
pub fn k3s_arguments(server: &Host, flag: &str) -> Result<String> {
    // Without `--raw`, kubectl would write a cache to the home directory.
    let get = [
        "k3s",
        "kubectl",
        "get",
        "--raw",
        &format!("/api/v1/nodes/{}", server.name()),
    ];
    until(
        &format!("{}: k3s runs with {flag}", server.name()),
        WAIT_TIMEOUT,
        || {
            let node: Value = serde_json::from_str(&server.run(get)?)?;
            let arguments = node["metadata"]["annotations"]["k3s.io/node-args"]
                .as_str()
                .unwrap_or_default();
            Ok(arguments.contains(flag).then(|| arguments.to_owned()))
        },
    )
}

/// Creates a Secret whose key `word` has the value `plain-text`.
pub fn create_secret(server: &Host, name: &str) -> Result<()> {
    server.sh(&format!(
        "k3s kubectl create secret generic {name} --from-literal=word=plain-text"
    ))?;
    Ok(())
}

/// Checks that the API server on `server` can read a Secret from [`create_secret`].
pub fn ensure_secret_readable(server: &Host, name: &str) -> Result<()> {
    let word = server.sh(&format!(
        "k3s kubectl get secret {name} -o jsonpath='{{.data.word}}' | base64 -d"
    ))?;
    ensure!(word == "plain-text", "{}: {name}: {word}", server.name());
    Ok(())
}

/// Returns the main PID, restart count and start time of each service that smartup manages, by unit
/// name.
pub fn processes(host: &Host) -> Result<BTreeMap<String, String>> {
    let mut found = BTreeMap::new();
    for unit in [
        "k3s-server",
        "k3s-agent",
        "keepalived",
        "firewalld",
        "smartup-node",
    ] {
        found.insert(
            unit.to_owned(),
            host.run([
                "systemctl",
                "show",
                unit,
                "-p",
                "MainPID,NRestarts,ActiveEnterTimestampMonotonic",
            ])?,
        );
    }
    Ok(found)
}

/// A snapshot of the files, units and firewall rules of a host, for a later comparison.
pub struct Before {
    tree: Snapshot,
    units: Snapshot,
    firewall: Snapshot,
    excluded: Vec<&'static str>,
}

impl Before {
    /// Takes a snapshot of the current state of `host`.
    pub fn of(host: &Host) -> Result<Self> {
        let (tree, units, firewall) = (
            host.tree_snapshot()?,
            host.unit_snapshot()?,
            host.firewall_snapshot()?,
        );
        Ok(Self {
            tree,
            units,
            firewall,
            excluded: Vec::new(),
        })
    }

    /// Excludes the paths and units that start with one of `names` from the comparison, because
    /// other software changes those paths and units.
    #[must_use]
    pub fn excluding(self, names: &[&'static str]) -> Self {
        Self {
            excluded: names.to_vec(),
            ..self
        }
    }

    /// Fails if `host` differs from the snapshot. The error lists the differences.
    pub fn unchanged(&self, host: &Host) -> Result<()> {
        self.compare(host, Self::of(host)?)
    }

    /// Like [`Before::unchanged`], but ignores the process IDs of services.
    pub fn unchanged_after_reboot(mut self, host: &Host) -> Result<()> {
        let mut now = Self::of(host)?;
        (self.units, now.units) = (self.units.without_pids(), now.units.without_pids());
        self.compare(host, now)
    }

    fn compare(&self, host: &Host, now: Self) -> Result<()> {
        let is_included = |name: &str| !self.excluded.iter().any(|prefix| name.starts_with(prefix));
        let filtered_diff = |before: &Snapshot, after: Snapshot| {
            before
                .clone()
                .filter(is_included)
                .diff(&after.filter(is_included))
        };
        for (category, diff) in [
            ("files", filtered_diff(&self.tree, now.tree)),
            ("units", filtered_diff(&self.units, now.units)),
            ("firewall", self.firewall.diff(&now.firewall)),
        ] {
            // The journal shows why a unit exited unexpectedly.
            let logs = || {
                diff.changes()
                    .iter()
                    .filter(|c| category == "units" && c.name.ends_with(".service"))
                    .map(|c| journal(host, &c.name))
            };
            ensure!(
                diff.is_empty(),
                "{}: {category} differ:\n{diff}{}",
                host.name(),
                logs().collect::<String>()
            );
        }
        Ok(())
    }
}

/// Returns the last 40 journal lines that mention `unit`, D-Bus or a systemd reload.
fn journal(host: &Host, unit: &str) -> String {
    let word = unit.strip_suffix(".service").unwrap_or(unit);
    let script = "journalctl --no-pager -o short-precise | grep -i -e \"$0\" -e dbus -e Reloading | tail -n 40";
    host.run(["sh", "-c", script, word])
        .unwrap_or_else(|e| format!("{e:#}"))
}
