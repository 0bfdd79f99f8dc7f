//! Adopts running clusters that have the layout of the k3s install script, and hands them back.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::clock::now;
use integration::outage::longest_pause;
use integration::writes::Writes;
use integration::{Host, Lab, LabSpec, k3s_flags, requests, until};
use serde_json::{Value, json};

use crate::common;
use crate::common::installer::{
    AGENT_UNIT, SERVER_UNIT, TOKEN, add_server, adopt, case, generate_config, install, is_active,
    kubectl, kubelet_settings, main_pid, original_files, restart, rewrite_unit, smartup_files,
    unix_time, url, wait_for_nodes, workstation,
};
use crate::common::updating::{
    Admin, KERNEL, KUBECONFIG, REQUEST_REBOOT, release, repository, version,
};
use crate::common::{
    Before, Control, FILE, VIP, WAIT_TIMEOUT, host_at, in_parallel, smartup, smartup_ok,
    wait_for_healthy_cluster,
};

/// The paths and units that change while a cluster runs, with or without smartup.
const VOLATILE: [&str; 8] = [
    "/var/lib/rancher",
    "/var/lib/kubelet",
    "/var/lib/containerd",
    "/var/lib/cni",
    "/usr/libexec/kubernetes",
    // kubectl writes its cache to this directory.
    "/root/.kube",
    SERVER_UNIT,
    AGENT_UNIT,
];
const BINARY: &str = "/usr/local/bin/k3s";
const DROP_INS: &str = "/etc/rancher/k3s/config.yaml.d";
const SERVER_TOKEN: &str = "/var/lib/rancher/k3s/server/token";

/// Installs the first server like `curl … | K3S_TOKEN=… sh -s - server …`.
fn first_server(host: &Host, arguments: &[&str]) -> Result<()> {
    let config = format!("node-label: [origin=installer]\n{}", kubelet_settings());
    let env = format!("K3S_TOKEN='{TOKEN}'\n");
    install(host, "server", arguments, &env, &config)
}

/// Installs an agent node like k3sup, which passes the token and the server URL as environment
/// variables.
fn agent(host: &Host, server: &Host) -> Result<()> {
    let env = format!("K3S_TOKEN='{TOKEN}'\nK3S_URL='{}'\n", url(server));
    install(host, "agent", k3s_flags(), &env, "")
}

/// Creates a cluster with the servers h1 to h3 and the agent node h4. The hosts have the layouts of
/// the install script, k3s-ansible and k3sup.
fn installed_cluster(lab: &Lab) -> Result<()> {
    let [h1, h2, h3, h4, _] = lab.hosts() else {
        bail!("the lab must have five hosts")
    };
    first_server(h1, &["--cluster-init"])?;
    wait_for_nodes(h1, 1)?;
    // k3s-ansible puts all settings in the config file.
    let config = format!(
        "server: {}\ntls-san: {}\ntoken: {TOKEN}\n{}",
        url(h1),
        h1.ipv4(),
        kubelet_settings()
    );
    install(h2, "server", &[], "", &config)?;
    wait_for_nodes(h1, 2)?;
    let (url, h3_address) = (url(h1), h3.ipv4().to_string());
    let arguments = [&["--server", &url, "--tls-san", &h3_address], k3s_flags()].concat();
    let env = format!("K3S_TOKEN='{TOKEN}'\n");
    install(h3, "server", &arguments, &env, "")?;
    wait_for_nodes(h1, 3)?;
    agent(h4, h1)?;
    wait_for_nodes(h1, 4)
}

/// Starts a client that writes directly to `server`, because the cluster has no VIP before the
/// adoption.
fn writes_to(lab: &Lab, server: &Host) -> Result<Writes> {
    Writes::start(lab.probe(), server, (server.ipv4(), 6443).into())
}

/// A handle for a background `ping` process on a lab host that pings a pod ten times per second.
struct Pings<'a>(&'a Host);

impl<'a> Pings<'a> {
    const FILE: &'static str = "/root/pings";

    fn start(host: &'a Host, pod: &str) -> Result<Self> {
        let output = format!("StandardOutput=file:{}", Self::FILE);
        let ping = ["systemd-run", "-q", "--unit=pings", "-p", &output, "ping"];
        host.run([&ping[..], &["-D", "-i", "0.1", pod]].concat())?;
        Ok(Self(host))
    }

    /// Stops the pings, and returns the longest gap between two replies in seconds.
    fn longest_gap(self) -> Result<f64> {
        self.0.run(["systemctl", "stop", "pings"])?;
        let probe_log = self.0.read(Self::FILE)?;
        self.0.run(["rm", Self::FILE])?;
        let times: Vec<f64> = probe_log
            .lines()
            .filter(|line| line.contains("bytes from"))
            .filter_map(|line| line.strip_prefix('[')?.split(']').next()?.parse().ok())
            .collect();
        ensure!(times.len() > 10, "the pod never responded: {probe_log}");
        Ok(times
            .windows(2)
            .map(|pair| pair[1] - pair[0])
            .fold(0.0, f64::max))
    }
}

/// Returns the k3s unit of a host in [`installed_cluster`].
fn unit_of(host: &Host) -> &'static str {
    if host.name() == "h4" {
        AGENT_UNIT
    } else {
        SERVER_UNIT
    }
}

/// Returns the result of `read` for each host.
fn on_each<T>(hosts: &[&Host], read: impl Fn(&Host) -> Result<T>) -> Result<Vec<T>> {
    hosts.iter().copied().map(read).collect()
}

fn k3s_pid(host: &Host) -> Result<u32> {
    main_pid(host, unit_of(host))
}

/// Counts the starts of the host's k3s unit since `time`, which is a Unix timestamp in seconds.
/// Process IDs alone would not reveal a second restart on the same host.
fn starts_since(host: &Host, time: u64) -> Result<usize> {
    // systemd logs this message ID when it begins to start a unit.
    let starting = "MESSAGE_ID=7d4958e842da4a758f6c1cdc7b36dcc5";
    let unit = unit_of(host);
    let entries = host.sh(&format!(
        "journalctl -q -o json --since @{time} UNIT={unit} {starting}"
    ))?;
    Ok(entries.lines().count())
}

fn wait_for_host_port(lab: &Lab, host: &Host) -> Result<()> {
    let url = format!("http://{}/", host.ipv4());
    until("the hostPort responds", WAIT_TIMEOUT, || {
        let curl = ["curl", "-fsS", "--max-time", "2", &url];
        lab.probe().exec(curl)?.checked().map(|_| Some(()))
    })
}

/// Returns the changes that `plan` shows for `host` as JSON, or an empty string if there are none.
fn planned_changes(plan: &Value, host: &Host) -> Result<String> {
    let address = host.ipv4().to_string();
    let mut hosts = plan.as_array().into_iter().flatten();
    let entry = hosts.find(|entry| entry["host"] == address.as_str());
    let changes = &entry.with_context(|| format!("the plan lacks {address}: {plan:#}"))?["changes"];
    Ok(changes
        .as_array()
        .map_or_else(String::new, |_| changes.to_string()))
}

/// Runs `smartup plan`, and returns the parsed JSON output. Fails unless the plan has changes.
fn pending_plan(control: &Control<'_>) -> Result<Value> {
    let plan = control.plan(&["-o", "json"])?;
    ensure!(plan.code == 3, "{plan:?}");
    Ok(serde_json::from_str(&plan.stdout)?)
}

#[test]
fn adopts_and_releases_a_running_cluster() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h2, h3, h4, _] = lab.hosts() else {
        bail!("the lab must have five hosts")
    };
    let (servers, all) = ([h1, h2, h3], [h1, h2, h3, h4]);
    // Starting firewalld on this host would delete the rules of the hostPort.
    h4.run(["systemctl", "disable", "-q", "--now", "firewalld"])?;
    installed_cluster(&lab)?;
    let pod = case("17-host-port/pod.yaml")? + "  nodeName: h4\n";
    h1.write("/root/pod.yaml", 0o600, pod)?;
    kubectl(h1, "apply -f /root/pod.yaml")?;
    kubectl(h1, "wait --for=condition=Ready pod/web --timeout=60s")?;
    wait_for_host_port(&lab, h4)?;
    let started = "get pod web -o 'jsonpath={.status.containerStatuses[0].containerID}'";
    let container = kubectl(h1, started)?;
    // The agent node has no config file, and `reset` keeps the drop-in with the rotated token.
    h4.run(["mkdir", "-p", "/etc/rancher/k3s"])?;
    let before = in_parallel(all.map(|host| move || Before::of(host)))?;
    let files = on_each(&all, original_files)?;

    // Only `adopt` takes over such a cluster.
    let refused = smartup(h2, &["init", "--vip", VIP])?;
    ensure!(
        refused.code == 4 && refused.stderr.contains("smartup adopt"),
        "{refused:?}"
    );

    let control = workstation(&lab, "h5")?;
    adopt_under_load(&lab, &control, servers, h4)?;
    wait_for_healthy_cluster(&servers, &[h4])?;
    ensure!(kubectl(h1, started)? == container, "the pod was restarted");
    ensure!(on_each(&all, original_files)? == files);
    ensure!(!is_active(h4, "firewalld")?);

    // A second run of the install script does not undo the adoption.
    for host in all {
        rewrite_unit(host, unit_of(host))?;
        restart(h1, host, unit_of(host))?;
    }
    wait_for_healthy_cluster(&servers, &[h4])?;
    ensure!(adopt(&control)? == ["unchanged"; 4]);

    // The generated config matches the hosts, so only the etcd timing and the node filter are left
    // for `apply`.
    let plan = pending_plan(&control)?;
    for server in servers {
        let changes = planned_changes(&plan, server)?;
        ensure!(
            changes.contains("etcd timing") && !changes.contains("zz-smartup-config.yaml"),
            "{plan:#}"
        );
    }
    let changes: Vec<Value> = serde_json::from_str(&planned_changes(&plan, h4)?)?;
    let installs_filter = |change: &Value| {
        let step = change["step"].as_str().unwrap_or_default();
        ["node-filter", "node filter", "nftables"]
            .iter()
            .any(|name| step.contains(name))
    };
    ensure!(
        !changes.is_empty() && changes.iter().all(installs_filter),
        "{plan:#}"
    );

    let old_token = h1.read(SERVER_TOKEN)?;
    smartup_ok(control.host, &["token", "rotate", "--yes", "-f", FILE])?;
    let token = h1.read(SERVER_TOKEN)?;
    ensure!(token != old_token);
    let upgraded = upgrade(&control)?;

    // The datastore now depends on the new token and the new binary, so `reset` keeps both.
    control.run("reset", &["--yes"])?.checked()?;
    for (host, before) in all.into_iter().zip(before) {
        ensure!(is_active(host, unit_of(host))?, "{}", host.name());
        ensure!(host.run([BINARY, "--version"])? == upgraded);
        let left = smartup_files(host)?;
        ensure!(
            left == [format!("{DROP_INS}/zz-smartup-kept.yaml")],
            "{}: {left:?}",
            host.name()
        );
        let ignored = [&VOLATILE[..], &[BINARY, DROP_INS]].concat();
        before.excluding(&ignored).unchanged(host)?;
    }
    ensure!(on_each(&all, original_files)? == files);
    for host in all {
        restart(h1, host, unit_of(host))?;
    }
    wait_for_nodes(h1, 4)?;
    ensure!(h1.read(SERVER_TOKEN)? == token);
    ensure!(kubectl(h1, started)? == container, "the pod was restarted");
    wait_for_host_port(&lab, h4)
}

/// Adopts the cluster while clients use each API server, the pod network and the hostPort on
/// `agent`. Prints the measurements.
fn adopt_under_load(
    lab: &Lab,
    control: &Control<'_>,
    servers: [&Host; 3],
    agent: &Host,
) -> Result<()> {
    let all = [&servers[..], &[agent]].concat();
    let pod = kubectl(servers[0], "get pod web -o 'jsonpath={.status.podIP}'")?;
    let pings = Pings::start(servers[0], &pod)?;
    let writes = on_each(&servers, |server| writes_to(lab, server))?;
    let (pids, start_time) = (on_each(&all, k3s_pid)?, unix_time(agent)?);

    let host_port = SocketAddr::from((agent.ipv4(), 80));
    let ((report, started_at, finished_at), gets) =
        requests::during(lab.probe(), host_port, || {
            let started_at = now();
            let outcome = control.run("adopt", &["--yes", "-o", "json", "--vip", VIP, "h1"])?;
            Ok((outcome.checked()?, started_at, now()))
        })?;

    let pod = pings.longest_gap()?;
    for (server, writes) in servers.iter().zip(&writes) {
        let write_gap = writes.longest_pause(started_at, finished_at);
        println!("{} accepted no writes for {write_gap:.1?}", server.name());
        writes.verify_persisted(server)?;
    }
    let acknowledged = writes.iter().flat_map(Writes::all);
    let acknowledged = acknowledged.filter(|write| write.request.succeeded);
    let api = longest_pause(
        acknowledged.map(|write| write.completed_at),
        started_at,
        finished_at,
    );
    drop(writes);
    let failed = gets.iter().filter(|get| !get.succeeded).count();
    let new_pids = on_each(&all, k3s_pid)?;
    let replaced = pids.iter().zip(&new_pids).filter(|(a, b)| a != b).count();
    let starts = on_each(&all, |host| starts_since(host, start_time))?;
    let restarts: usize = starts.iter().sum();
    println!(
        "adopt took {:.1?} with {restarts} k3s restarts, and {failed} of {} hostPort requests failed",
        finished_at.saturating_sub(started_at),
        gets.len()
    );
    println!("no server accepted writes for {api:.1?}, the pod was unreachable for {pod:.1} s");

    ensure!(api < Duration::from_secs(5) && pod < 3.0);
    ensure!(!gets.is_empty() && failed == 0);
    ensure!(
        restarts <= 1 && replaced == restarts && pids.last() == new_pids.last(),
        "starts: {starts:?}, process IDs: {pids:?} and then {new_pids:?}"
    );
    let outcomes: Vec<String> = common::outcomes(&report)?.into_values().collect();
    ensure!(outcomes == ["changed"; 4], "{report}");
    Ok(())
}

/// Runs `smartup upgrade`, and returns the output of `k3s --version` for the new binary. For the
/// lab's k3s stand-in, the newer release is the same binary with the revision `k3s2`.
fn upgrade(control: &Control<'_>) -> Result<String> {
    let (host, newer) = (control.host, "/root/k3s");
    let old = host.run([BINARY, "--version"])?;
    if let Some(binary) = integration::k3s_upgrade_target()? {
        host.write(newer, 0o755, std::fs::read(binary)?)?;
    } else {
        let version = old.split_whitespace().nth(2);
        let next = (version.context("k3s printed no version")?).replace("+k3s1", "+k3s2");
        host.sh(&format!(
            "cp {BINARY} {newer}; printf '\\nlab-k3s-release={next}\\n' >> {newer}"
        ))?;
    }
    let new = host.run([newer, "--version"])?;
    ensure!(new != old, "both binaries report {old}");
    control
        .run("upgrade", &["--yes", "--k3s-binary", newer])?
        .checked()?;
    Ok(new)
}

/// Tests that `adopt` leaves a single server on SQLite, and that `apply` then migrates the data to
/// etcd so that two more servers can join.
#[test]
fn a_single_server_becomes_three() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(4))?;
    let [h1, h2, h3, _] = lab.hosts() else {
        bail!("the lab must have four hosts")
    };
    first_server(h1, &[])?;
    wait_for_nodes(h1, 1)?;
    kubectl(h1, "create configmap before --from-literal=a=b")?;

    let control = workstation(&lab, "h4")?;
    generate_config(&control)?.checked()?;
    ensure!(adopt(&control)? == ["changed"]);
    let data = "/var/lib/rancher/k3s/server/db";
    h1.sh(&format!(
        "test -s {data}/state.db; test ! -e {data}/etcd/member"
    ))?;
    ensure!(common::status(h1)?["api"]["reachable"] == true);
    let plan = pending_plan(&control)?;
    ensure!(planned_changes(&plan, h1)?.contains("SQLite"), "{plan:#}");

    add_server(&control, h2)?;
    add_server(&control, h3)?;
    let writes = writes_to(&lab, h1)?;
    let started_at = now();
    control.apply_ok(&[])?;
    let write_gap = writes.longest_pause(started_at, now());
    println!("the only server accepted no writes for {write_gap:.1?}");
    writes.verify_persisted(h1)?;
    drop(writes);
    wait_for_healthy_cluster(&[h1, h2, h3], &[])?;
    ensure!(kubectl(h3, "get configmap before -o jsonpath={.data.a}")? == "b");
    h1.run(["test", "-e", &format!("{data}/state.db.migrated")])?;
    control.ensure_converged()
}

/// Tests that smart updates work on a cluster that smartup has not adopted. k3s, the k3s unit and
/// the k3s settings must not change.
#[test]
fn updates_a_cluster_without_adopting_it() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let [h1, h2, h3] = lab.hosts() else {
        bail!("the lab must have three hosts")
    };
    first_server(h1, &[])?;
    agent(h2, h1)?;
    wait_for_nodes(h1, 2)?;
    let state = |host: &Host, unit: &str| {
        let files = host.sh("cat /etc/systemd/system/k3s* /etc/rancher/k3s/config.yaml || true")?;
        let process = host.run(["systemctl", "show", "-P", "MainPID", unit])?;
        Ok::<_, anyhow::Error>((files, process))
    };
    let before = (state(h1, "k3s")?, state(h2, "k3s-agent")?);
    repository(h2)?;

    let control = Control::on(&lab, "h3", "")?;
    let enable = [
        "enable-updates",
        "--yes",
        "--any-time",
        "--server",
        "h1",
        "--timeout",
        "5m",
        "-o",
        "json",
    ];
    let report: Value = serde_json::from_str(&smartup_ok(h3, &enable)?)?;
    ensure!(report["nodes"] == json!(["h1", "h2"]), "{report}");
    ensure!((state(h1, "k3s")?, state(h2, "k3s-agent")?) == before);

    let kubeconfig = h1.read("/etc/rancher/k3s/k3s.yaml")?;
    let kubeconfig = kubeconfig.replace("127.0.0.1", &h1.ipv4().to_string());
    h3.run(["mkdir", "-p", "/root/.kube"])?;
    h3.write(KUBECONFIG, 0o600, kubeconfig)?;
    let admin = Admin { control };
    admin.spec(&json!({ "stageDelays": { "fast": 0, "slow": 0, "stable": 0 } }))?;
    release(h2, KERNEL, 2, REQUEST_REBOOT)?;
    smartup_ok(h3, &["updates", "check", "--kubeconfig", KUBECONFIG])?;
    let run = admin
        .wait_for_update(h2, &Value::Null)
        .with_context(|| admin.state())?;
    ensure!(run["failure"].is_null() && run["rebooted"] == true, "{run}");
    ensure!(version(h2, KERNEL)? == "2 installed");
    admin.wait_until_idle()?;
    wait_for_nodes(h1, 2)?;
    ensure!(state(h1, "k3s")? == before.0);

    smartup_ok(h1, &["disable", "--yes"])?;
    ensure!(!kubectl(h1, "get namespaces")?.contains("vz-maintenance-operator"));
    ensure!(state(h1, "k3s")? == before.0);
    Ok(())
}

#[test]
fn the_adoption_guide_works() -> Result<()> {
    let [adoption, updates_alone] =
        integration::page::steps(include_str!("../../../docs/guides/adopt.md"))?;
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let h1 = lab.host("h1")?;
    first_server(h1, &[])?;
    wait_for_nodes(h1, 1)?;
    let reader = common::reader::PageReader::on(&lab, Control::on(&lab, "h2", "")?.host);
    reader.laptop.sh("rm /root/cluster.yaml")?;
    reader.run_page(&updates_alone)?;
    reader.run_page(&adoption)?;
    // The server stays on SQLite until the first `apply`.
    smartup_ok(reader.laptop, &["apply", "--yes", "-f", FILE])?;
    wait_for_healthy_cluster(&[h1], &[])
}

/// Tests that `adopt` resumes after smartup is killed, once in each step on two servers and on the
/// agent node.
#[test]
fn resumes_after_a_kill_in_each_step() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h2, h3, h4, h5] = lab.hosts() else {
        bail!("the lab must have five hosts")
    };
    installed_cluster(&lab)?;
    let _control = Control::on(&lab, "h5", "")?;
    let file = "/root/adopted.yaml";
    let dry_run = ["adopt", "--dry-run", "-f", file, "--vip", VIP, "h1"];
    smartup_ok(h5, &dry_run)?;
    h5.run(["test", "!", "-e", file])?;
    smartup_ok(h5, &[&dry_run[..], &["--write-config"]].concat())?;
    let mut killed = BTreeSet::new();
    while let Some(step) = kill_in_next_step([h1, h2, h4], h5, file, &killed)? {
        killed.insert(step);
        for host in [h1, h2, h3, h4] {
            host.run(["flock", "/run/smartup.lock", "true"])?;
        }
    }
    println!("killed in {} steps", killed.len());
    ensure!(killed.len() > 10, "{killed:?}");
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])?;
    smartup_ok(h5, &["reset", "--yes", "-f", file])?;
    wait_for_nodes(h1, 4)
}

/// Runs `adopt`, and kills smartup on one of `hosts` in the first step that is not in `killed`.
/// Returns the host name and the step, or `None` if `adopt` finished without a kill.
fn kill_in_next_step(
    hosts: [&Host; 3],
    control: &Host,
    file: &str,
    killed: &BTreeSet<(String, String)>,
) -> Result<Option<(String, String)>> {
    let command = ["smartup", "adopt", "--yes", "-f", file, "--events", "json"];
    let mut run = control.spawn(command)?;
    let mut found = None;
    while let Some(line) = run.line()? {
        let event: Value = serde_json::from_str(&line)?;
        // The events of the initial host inspection have no total.
        if found.is_some() || event["total"].is_null() {
            continue;
        }
        let step = event["step"].as_str().unwrap_or_default();
        // The generated config lists the hosts by IP address.
        let Some(address) = host_at(&event, "step_started", step) else {
            continue;
        };
        let Some(host) = hosts.iter().find(|h| h.ipv4().to_string() == address) else {
            continue;
        };
        let host_step = (host.name().to_owned(), step.to_owned());
        // A host with few steps can finish before the signal arrives.
        let kill = "kill -9 $(pgrep -f 'smartup-[0-9a-f]* node')";
        if !killed.contains(&host_step) && host.exec(["sh", "-c", kill])?.ok() {
            found = Some(host_step);
        }
    }
    let code = run.wait()?;
    // The command can succeed if the host finished its last step just before the kill.
    ensure!(code == 0 || found.is_some(), "exit code {code}");
    Ok(found)
}

#[test]
fn removed_hosts_stay_stopped_and_lose_their_credentials() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(4))?;
    let [h1, h2, h3, h4] = lab.hosts() else {
        bail!("the lab has four hosts")
    };
    first_server(h1, &["--cluster-init"])?;
    wait_for_nodes(h1, 1)?;
    let config = format!(
        "server: {}\ntoken: {TOKEN}\n{}",
        url(h1),
        kubelet_settings()
    );
    install(h2, "server", &[], "", &config)?;
    agent(h3, h1)?;
    wait_for_nodes(h1, 3)?;
    let _control = Control::on(&lab, "h4", "")?;
    let file = "/root/adopted.yaml";
    smartup_ok(h4, &["adopt", "--yes", "-f", file, "--vip", VIP, "h1"])?;

    smartup_ok(h1, &["remove", "--yes", "h3"])?;
    smartup_ok(h3, &["reset", "--yes", "--removed"])?;
    smartup_ok(h4, &["remove", "--yes", "-f", file, &h2.ipv4().to_string()])?;
    for (host, unit) in [(h3, "k3s-agent"), (h2, "k3s")] {
        let state = host.run(["systemctl", "show", "-P", "ActiveState,UnitFileState", unit])?;
        ensure!(state == "inactive\ndisabled\n", "{unit}: {state}");
        let left = host.sh(&format!(
            "grep -rl {TOKEN} /etc /var/lib/rancher/k3s/server /var/lib/smartup || true
             find /var/lib/rancher/k3s /etc/rancher -name '*.key' -o -name password -o -name db"
        ))?;
        ensure!(left.is_empty(), "{}: {left}", host.name());
    }
    ensure!(kubectl(h1, "get nodes -o name")?.trim() == "node/h1");
    ensure!(common::members(h1)?.len() == 1);
    Ok(())
}
