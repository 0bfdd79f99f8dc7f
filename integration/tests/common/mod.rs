//! What the tests that drive smartup share.
#![allow(dead_code, unused_imports, reason = "each test file uses its own part")]

mod control;
pub mod driven;
mod failover;
pub mod installer;
pub mod manager;
pub mod reader;
pub mod release;
pub mod repository;
mod site;
pub mod snapshot_store;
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
    Control, FILE, HOST_LOCKED, events, follow, host_at, host_error, is_away, is_one_cluster,
    outcomes, rest, yaml,
};
pub use failover::failover;
pub use repository::install;
pub use site::{DNS_NAME, Site};
pub use updaters::Updater;
pub use watch::{arguments, longest_silence};

/// The floating address that the tests use.
pub const VIP: &str = "10.79.0.200";
/// For what takes seconds on a quiet machine.
pub const LONG: Duration = Duration::from_secs(180);

/// The hosts of [`cluster`], for a cluster.yaml.
pub const CLUSTER: [&str; 4] = [
    "h1, role: server",
    "h2, role: server",
    "h3, role: server",
    "h4, role: agent",
];

/// The hosts of [`small_cluster`], for a cluster.yaml.
pub const SMALL_CLUSTER: [&str; 2] = ["h1, role: server", "h2, role: agent"];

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
    Control::on(lab, workstation.name(), &yaml("", hosts))?.applied(&[])?;
    wait_for_cluster(lab)
}

fn wait_for_cluster(lab: &Lab) -> Result<()> {
    let [servers @ .., agent, _workstation] = lab.hosts() else {
        bail!("the lab has too few hosts")
    };
    is_one_cluster(&servers.iter().collect::<Vec<_>>(), &[agent])
}

/// Does all of it at the same time, to the end of each; fails with all that failed.
pub fn side_by_side<T: Send>(
    all: impl IntoIterator<Item = impl FnOnce() -> Result<T> + Send>,
) -> Result<Vec<T>> {
    let ends: Vec<Result<T>> = std::thread::scope(|s| {
        let threads: Vec<_> = all.into_iter().map(|one| s.spawn(one)).collect();
        let ends = threads.into_iter().map(|thread| {
            thread
                .join()
                .map_err(|_| anyhow!("a thread panicked"))
                .flatten()
        });
        ends.collect()
    });
    let (mut done, mut failed) = (Vec::new(), Vec::new());
    for end in ends {
        match end {
            Ok(one) => done.push(one),
            Err(e) => failed.push(format!("{e:#}")),
        }
    }
    ensure!(failed.is_empty(), "{}", failed.join("\n\n"));
    Ok(done)
}

/// Runs smartup on a host.
pub fn smartup(host: &Host, args: &[&str]) -> Result<Outcome> {
    host.exec(smartup_command(args))
}

/// Runs smartup on a host, which must work; answers its standard output.
pub fn done(host: &Host, args: &[&str]) -> Result<String> {
    smartup(host, args)?
        .checked()
        .with_context(|| format!("{}: smartup {}", host.name(), args.join(" ")))
}

/// Makes a host the first server.
pub fn init(host: &Host) -> Result<String> {
    let [flag, address] = Site::current().api_args();
    done(host, &["init", flag, address])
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

/// A ticket from a server.
pub fn ticket(server: &Host, role: &str) -> Result<String> {
    Ok(done(server, &["token", "create", "--role", role])?
        .trim()
        .to_owned())
}

/// Joins with a ticket on standard input.
pub fn join(host: &Host, role: &str, ticket: &str) -> Result<Outcome> {
    host.exec_with(
        smartup_command(&["join", "--role", role, "--join-token-file", "-"]),
        ticket.as_bytes(),
    )
}

/// `smartup status` as data.
pub fn status(host: &Host) -> Result<Value> {
    Ok(serde_json::from_str(&done(
        host,
        &["status", "-o", "json"],
    )?)?)
}

/// The members of etcd, as a server's `smartup status` has them.
pub fn members(server: &Host) -> Result<Vec<Value>> {
    Ok(status(server)?["etcd"]
        .as_array()
        .cloned()
        .unwrap_or_default())
}

/// Starts a client that continuously writes through the API address, as a server's administrator.
pub fn writes(lab: &Lab, server: &Host) -> Result<Writes> {
    let site = Site::current();
    Writes::start_with_server_name(lab.probe(), server, site.api_address(lab)?, site.api_host())
}

/// After which silence of the leader's a server's etcd elects another, as its k3s was told.
pub fn etcd_timing(server: &Host) -> Result<Duration> {
    let env = server.read("/etc/k3s/k3s-server.env")?;
    let ms = env
        .split("--etcd-arg=election-timeout=")
        .nth(1)
        .and_then(|rest| rest.split([' ', '"']).next()?.parse().ok());
    Ok(Duration::from_millis(ms.with_context(|| {
        format!("{}: no timing of etcd's in {env}", server.name())
    })?))
}

/// The hosts that have the VIP now.
pub fn holders(hosts: &[&Host]) -> Result<Vec<String>> {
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

/// Returns whether the probe reaches the API through the API address.
pub fn answers(lab: &Lab) -> Result<bool> {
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
pub fn answered(lab: &Lab) -> Result<()> {
    until("the API responds through the API address", LONG, || {
        Ok(answers(lab)?.then_some(()))
    })
}

/// Returns the HTTP status of a server's health endpoint, or `000` if the request fails.
pub fn health_status(server: &Host) -> Result<String> {
    let url = format!("http://{}:{}/readyz", server.ipv4(), ::cluster::HEALTH_PORT);
    http_status(server, &url)
}

/// Requests `url` from `host`. Returns the HTTP status, or `000` if the request fails.
pub fn http_status(host: &Host, url: &str) -> Result<String> {
    let curl = "curl -sk --max-time 2 -o /dev/null -w '%{http_code}' \"$0\"";
    Ok(host.exec(["sh", "-c", curl, url])?.stdout)
}

/// The arguments that a server's k3s was started with, as its Node tells once they have this flag;
/// `ps` does not show them.
pub fn k3s_arguments(server: &Host, flag: &str) -> Result<String> {
    // `--raw`: anything else would leave a cache in the home folder
    let get = [
        "k3s",
        "kubectl",
        "get",
        "--raw",
        &format!("/api/v1/nodes/{}", server.name()),
    ];
    until(
        &format!("{}: k3s runs with {flag}", server.name()),
        LONG,
        || {
            let node: Value = serde_json::from_str(&server.run(get)?)?;
            let arguments = node["metadata"]["annotations"]["k3s.io/node-args"]
                .as_str()
                .unwrap_or_default();
            Ok(arguments.contains(flag).then(|| arguments.to_owned()))
        },
    )
}

/// The drop-in with the user's k3s settings.
pub const K3S_DROP_IN: &str = "/etc/rancher/k3s/config.yaml.d/zz-smartup-config.yaml";

/// Returns the content of [`K3S_DROP_IN`], which is empty if the file does not exist.
pub fn k3s_drop_in(host: &Host) -> Result<String> {
    host.sh(&format!("test ! -e {K3S_DROP_IN} || cat {K3S_DROP_IN}"))
}

/// Makes a Secret whose value is `plain-text`.
pub fn create_secret(server: &Host, name: &str) -> Result<()> {
    server.sh(&format!(
        "k3s kubectl create secret generic {name} --from-literal=word=plain-text"
    ))?;
    Ok(())
}

/// Checks that this server's own API can read it.
pub fn reads_secret(server: &Host, name: &str) -> Result<()> {
    let word = server.sh(&format!(
        "k3s kubectl get secret {name} -o jsonpath='{{.data.word}}' | base64 -d"
    ))?;
    ensure!(word == "plain-text", "{}: {name}: {word}", server.name());
    Ok(())
}

/// Restarts k3s on one server after the other, twice: what its first start leaves behind, only the next one
/// finds.
pub fn restart_servers(servers: &[&Host]) -> Result<()> {
    for server in servers.iter().chain(servers) {
        server.sh("systemctl restart k3s-server || { journalctl -u k3s-server -n 20; exit 1; }")?;
    }
    // the unit is active before the API has run its start hooks
    for server in servers {
        integration::wait_for_readyz(server)?;
    }
    Ok(())
}

/// PIDs and restart counters of what smartup runs.
pub fn processes(host: &Host) -> Result<BTreeMap<String, String>> {
    let mut found = BTreeMap::new();
    for unit in [
        "k3s-server",
        "k3s-agent",
        "keepalived",
        "firewalld",
        "smartup-health",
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

/// A host's files, units and firewall, to be compared with later.
pub struct Before {
    tree: Snapshot,
    units: Snapshot,
    firewall: Snapshot,
    left_out: Vec<&'static str>,
}

impl Before {
    /// How a host is now.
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
            left_out: Vec::new(),
        })
    }

    /// Leaves out these folders and units, in which others work.
    #[must_use]
    pub fn but(self, names: &[&'static str]) -> Self {
        Self {
            left_out: names.to_vec(),
            ..self
        }
    }

    /// Fails, naming each difference, when the host is not as it was.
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
        let counts = |name: &str| !self.left_out.iter().any(|out| name.starts_with(out));
        let differ =
            |was: &Snapshot, is: Snapshot| was.clone().filter(counts).diff(&is.filter(counts));
        for (what, diff) in [
            ("files", differ(&self.tree, now.tree)),
            ("units", differ(&self.units, now.units)),
            ("firewall", self.firewall.diff(&now.firewall)),
        ] {
            // of a unit that ended by itself its own words tell why
            let said = || {
                diff.changes()
                    .iter()
                    .filter(|c| what == "units" && c.name.ends_with(".service"))
                    .map(|c| journal(host, &c.name))
            };
            ensure!(
                diff.is_empty(),
                "{}: {what} differ:\n{diff}{}",
                host.name(),
                said().collect::<String>()
            );
        }
        Ok(())
    }
}

/// What a unit, the bus and systemd of it said last.
fn journal(host: &Host, unit: &str) -> String {
    let word = unit.strip_suffix(".service").unwrap_or(unit);
    let script = "journalctl --no-pager -o short-precise | grep -i -e \"$0\" -e dbus -e Reloading | tail -n 40";
    host.run(["sh", "-c", script, word])
        .unwrap_or_else(|e| format!("{e:#}"))
}
