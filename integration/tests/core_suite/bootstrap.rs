//! Builds the cluster: two servers and the agent node host by host, and the third server with
//! `apply`.

use anyhow::{Result, ensure};
use integration::{Host, Lab, smartup_command, until, uses_oldest_kubernetes};
use serde_json::Value;

use crate::common::{
    Before, CLUSTER, Control, Site, VIP, WAIT_TIMEOUT, create_join_token, etcd_timing, in_parallel,
    init, join, outcomes, processes, smartup, smartup_ok, status, yaml,
};
use crate::{Nodes, sites};

/// Returns the first cluster.yaml. Only a new host needs `ignore` for an old k3s, so the later stages
/// run without that key.
pub fn cluster_config() -> String {
    if uses_oldest_kubernetes() {
        yaml("ignore: [k3s-version]", &CLUSTER)
    } else {
        yaml("", &CLUSTER)
    }
}

/// Runs `smartup init` on the first server. Checks that a dry run reports changes before `init`,
/// and no changes afterwards.
pub fn init_first_server(host: &Host) -> Result<()> {
    let [flag, address] = Site::current().api_args();
    let dry_run = || smartup(host, &["init", flag, address, "--dry-run", "--exit-code"]);
    let before = Before::of(host)?;
    let planned = dry_run()?;
    ensure!(planned.code == 3, "{planned:?}");
    before.unchanged(host)?;

    let output = init(host)?;
    ensure!(
        output.contains("smartup token create --role agent") && !output.contains("K10"),
        "init must explain how to create a join token, without printing a token: {output}"
    );
    dry_run()?.checked().map(drop)
}

/// Creates the join token for `joining`. A server in another subnet must be admitted by its address.
fn server_join_token(server: &Host, joining: &Host) -> Result<String> {
    let token = create_join_token(server, "server")?;
    if Site::current() != Site::Endpoint {
        return Ok(token);
    }
    let refused = join(joining, "server", &token)?;
    ensure!(
        refused.code == 4 && refused.stderr.contains("--node-ip"),
        "the node filter must block a server that is not admitted: {refused:?}"
    );
    let address = joining.ipv4().to_string();
    let args = ["token", "create", "--role", "server", "--node-ip", &address];
    Ok(smartup_ok(server, &args)?.trim().to_owned())
}

/// Joins h2 and h4, and checks that repeating `init` and `join` changes nothing.
pub fn join_server_and_agent(nodes: &Nodes<'_>) -> Result<()> {
    let ([h1, h2, _], h4) = (nodes.servers, nodes.agent);
    let server_token = server_join_token(h1, h2)?;
    join(h2, "server", &server_token)?.checked()?;
    ensure!(
        etcd_timing(h2)? == etcd_timing(h1)?,
        "the join token must carry the etcd timing"
    );
    let agent_token = create_join_token(h2, "agent")?;
    join(h4, "agent", &agent_token)?.checked()?;

    // A real k3s can notify systemd of its readiness after the node is already Ready.
    for (host, unit) in [(h2, "k3s-server"), (h4, "k3s-agent")] {
        until("k3s is active", WAIT_TIMEOUT, || {
            host.run(["systemctl", "is-active", unit]).map(Some)
        })?;
    }

    let join_args = |role| {
        vec![
            "join",
            "--role",
            role,
            "--join-token-file",
            "-",
            "-o",
            "json",
        ]
    };
    let [flag, address] = Site::current().api_args();
    for (host, args, input) in [
        (h1, vec!["init", flag, address, "-o", "json"], ""),
        (h2, join_args("server"), &server_token),
        (h4, join_args("agent"), &agent_token),
    ] {
        let before = processes(host)?;
        let output = host.exec_with(smartup_command(&args), input.as_bytes())?;
        let report: Value = serde_json::from_str(&output.checked()?)?;
        ensure!(report["changed"] == 0, "{}: {report}", host.name());
        let after = processes(host)?;
        ensure!(
            after == before,
            "{}: a service was restarted: {before:?} {after:?}",
            host.name()
        );
    }
    Ok(())
}

/// Adds h3 with `apply`, and checks the status and the firewall of the complete cluster.
pub fn apply(lab: &Lab, control: &Control<'_>, nodes: &Nodes<'_>) -> Result<()> {
    let applied = control.apply(&["-vv", "-o", "json"])?;
    let log = applied.stderr.clone();
    let results = outcomes(&applied.checked()?)?;
    ensure!(results["h3"] == "changed", "{results:?}");
    check_debug_log(&log, nodes.servers[0])?;
    nodes.wait_until_healthy()?;
    nodes.servers.into_iter().try_for_each(check_status)?;
    sites::check_nodes(nodes)?;
    if uses_oldest_kubernetes() {
        ensure_oldest_kubernetes(nodes.servers[0])?;
    }

    // The node filter opens the kubelet's port to nodes only.
    let connect = "exec 3<>/dev/tcp/10.79.0.11/10250";
    for host in nodes.all() {
        until("the node filter lists all nodes", WAIT_TIMEOUT, || {
            let set = host.sh("nft list set inet smartup_nodes nodes4")?;
            let listed = |node: &&Host| set.contains(&node.ipv4().to_string());
            Ok(nodes.all().iter().all(listed).then_some(()))
        })?;
        host.run(["timeout", "5", "bash", "-c", connect])?;
    }
    let outsider = lab.probe().exec(["timeout", "2", "bash", "-c", connect])?;
    ensure!(outsider.code == 124, "expected a timeout: {outsider:?}");
    Ok(())
}

fn ensure_oldest_kubernetes(server: &Host) -> Result<()> {
    let (major, minor) = updates_installer::OLDEST_FOR_OPERATOR;
    let version: Value = serde_json::from_str(&server.sh("k3s kubectl get --raw /version")?)?;
    let expected = format!("v{major}.{minor}.");
    let found = version["gitVersion"].as_str().unwrap_or_default();
    ensure!(found.starts_with(&expected), "{version:#}");
    Ok(())
}

/// Checks that the `-vv` log of an `apply` shows the commands of the hosts, and no token.
fn check_debug_log(log: &str, server: &Host) -> Result<()> {
    let parts = [
        "host{name=",
        "remote::log:",
        "job{name=setup}",
        "running a command",
    ];
    ensure!(
        log.lines()
            .any(|line| parts.iter().all(|part| line.contains(part))),
        "-vv must show the debug events of the hosts: {log}"
    );
    let token = server.read("/var/lib/rancher/k3s/server/token")?;
    let password = token.trim().rsplit(':').next().unwrap_or_default();
    ensure!(
        !log.contains(password) && !log.contains("smartup1."),
        "-vv must not show a token: {log}"
    );
    Ok(())
}

fn check_status(server: &Host) -> Result<()> {
    let report = status(server)?;
    let all = |list: &Value, check: &dyn Fn(&Value) -> bool| {
        list.as_array()
            .is_some_and(|items| !items.is_empty() && items.iter().all(check))
    };
    let vip_is_expected = if Site::current().has_vip() {
        report["vip"]["node"].is_string()
    } else {
        report.get("vip").is_none()
    };
    ensure!(
        all(&report["host"]["files"], &|file| file["state"]
            == "unchanged")
            && all(&report["nodes"], &|node| node["address"] != VIP)
            && vip_is_expected,
        "{}: {report:#}",
        server.name()
    );
    Ok(())
}

/// Checks that a second `apply` changes and restarts nothing.
pub fn apply_again(control: &Control<'_>, nodes: &Nodes<'_>) -> Result<()> {
    let services = || in_parallel(nodes.all().map(|host| move || processes(host)));
    let before = services()?;
    control.ensure_converged()?;
    let results = outcomes(&control.apply(&["-o", "json"])?.checked()?)?;
    ensure!(
        results.len() == 4 && results.values().all(|outcome| outcome == "unchanged"),
        "{results:?}"
    );
    ensure!(services()? == before, "a service was restarted");
    Ok(())
}
