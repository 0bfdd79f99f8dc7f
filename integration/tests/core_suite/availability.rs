//! Checks that the servers stop the traffic to a stopped server and to a dead node.

use anyhow::{Result, ensure};
use integration::{Host, until};

use crate::Nodes;
use crate::common::WAIT_TIMEOUT;

/// Runs `kubectl get` on a server, and returns the words that `jsonpath` selects.
fn get(server: &Host, object: &str, jsonpath: &str) -> Result<Vec<String>> {
    let output = server.sh(&format!(
        "k3s kubectl --cache-dir /tmp/kubectl --request-timeout 5s get {object} -o 'jsonpath={jsonpath}'"
    ))?;
    Ok(output.split_whitespace().map(str::to_owned).collect())
}

fn api_endpoints(server: &Host) -> Result<Vec<String>> {
    get(
        server,
        "endpointslice kubernetes",
        "{.endpoints[*].addresses[0]}",
    )
}

/// Returns the nodes on which the cluster DNS has a ready endpoint.
fn dns_nodes(server: &Host) -> Result<Vec<String>> {
    get(
        server,
        "-n kube-system endpointslices -l kubernetes.io/service-name=kube-dns",
        "{.items[*].endpoints[?(@.conditions.ready==true)].nodeName}",
    )
}

/// Stops the server that runs the scheduler, and checks the state as soon as the stop has finished.
pub fn planned_stop(nodes: &Nodes<'_>) -> Result<()> {
    let scheduler = |server: &Host| {
        let lease = "-n kube-system lease kube-scheduler";
        get(server, lease, "{.spec.holderIdentity}").map(|words| words.concat())
    };
    let (stopped, other) = until("a server runs the scheduler", WAIT_TIMEOUT, || {
        let holder = scheduler(nodes.servers[0])?;
        let leads = |server: &&Host| holder.starts_with(&format!("{}_", server.name()));
        let leader = nodes.servers.into_iter().find(leads);
        Ok(leader.zip(nodes.servers.into_iter().find(|server| !leads(server))))
    })?;
    until("all servers are API endpoints", WAIT_TIMEOUT, || {
        Ok((api_endpoints(other)?.len() == 3).then_some(()))
    })?;

    stopped.run(["systemctl", "stop", "k3s-server"])?;
    let (endpoints, holder) = (api_endpoints(other)?, scheduler(other)?);
    ensure!(
        !endpoints.contains(&stopped.ipv4().to_string()) && !holder.starts_with(stopped.name()),
        "{} has not handed over: {endpoints:?}, {holder}\n{}",
        stopped.name(),
        stopped.sh("journalctl -u k3s-server -n 30")?
    );

    stopped.run(["systemctl", "start", "k3s-server"])?;
    nodes.wait_until_healthy()
}

/// Disconnects a node with a DNS pod, and checks that the pod is withdrawn and later restored.
pub fn silent_node(nodes: &Nodes<'_>) -> Result<()> {
    let all_replicas = || {
        until("three nodes run the cluster DNS", WAIT_TIMEOUT, || {
            let mut names = dns_nodes(nodes.servers[0])?;
            names.sort();
            names.dedup();
            Ok(Some(names).filter(|names| names.len() == 3))
        })
    };
    let names = all_replicas()?;
    for server in nodes.servers {
        let replies = || -> Result<u64> {
            Ok(server
                .sh("awk '/^Icmp: [0-9]/ { print $11 }' /proc/net/snmp")?
                .trim()
                .parse()?)
        };
        let before = replies()?;
        until("the server receives echo replies", WAIT_TIMEOUT, || {
            Ok((replies()? >= before + 6).then_some(()))
        })?;
    }

    // The agent node is last, and its partition causes no etcd election.
    let silent = nodes
        .all()
        .into_iter()
        .rev()
        .find(|host| names.iter().any(|name| name == host.name()));
    let (silent, observer) = (silent.unwrap_or(nodes.agent), nodes.servers[0]);

    silent.partition()?;
    let pods = format!(
        "-n kube-system pods -l k8s-app=kube-dns --field-selector spec.nodeName={}",
        silent.name()
    );
    until("the DNS pod is withdrawn", WAIT_TIMEOUT, || {
        // Kubernetes itself sets another reason or none.
        let reasons = get(observer, &pods, "{.items[*].status.conditions[*].reason}")?;
        let is_marked = reasons.iter().any(|reason| reason == "NodeUnreachable");
        let is_served = dns_nodes(observer)?.iter().any(|n| n == silent.name());
        Ok((is_marked && !is_served).then_some(()))
    })?;

    silent.heal()?;
    all_replicas()?;
    nodes.wait_until_healthy()
}
