//! Runs haproxy with the configuration from the documentation, and checks the health endpoint.

use anyhow::{Context as _, Result, ensure};
use integration::page::blocks;
use integration::{Host, until};
use serde_json::Value;

use crate::Nodes;
use crate::common::{Control, WAIT_TIMEOUT, health_status, http_status, in_parallel, install};

const PAGE: &str = include_str!("../../../docs/guides/setup/load-balancer.md");
/// The example addresses of the three servers in the load balancer guide ([`PAGE`]). The test
/// replaces these addresses with those of the lab hosts.
const DOCUMENTED_SERVERS: [&str; 3] = ["10.0.0.11", "10.0.1.12", "10.0.2.13"];

/// Installs haproxy on a `Plain` host.
pub fn start(host: &Host, nodes: &Nodes<'_>) -> Result<()> {
    let block = blocks(PAGE).find(|(language, _)| *language == "haproxy");
    let mut config = block.context("the page has no haproxy block")?.1.to_owned();
    for (documented, server) in std::iter::zip(DOCUMENTED_SERVERS, nodes.servers) {
        ensure!(config.contains(documented), "the page lacks {documented}");
        config = config.replace(documented, &server.ipv4().to_string());
    }

    install(host, &["haproxy"])?;
    host.write("/etc/haproxy/haproxy.cfg", 0o644, config)?;
    host.sh("systemctl restart haproxy || { journalctl -u haproxy -n 20; exit 1; }")
        .map(drop)
}

/// Checks that `doctor` and `drill` work without a VIP.
pub fn doctor_and_drill(control: &Control<'_>, nodes: &Nodes<'_>) -> Result<()> {
    control.run("doctor", &[])?.checked()?;
    let drill = control.run("drill", &["--faults", "kill-k3s", "--yes", "-o", "json"])?;
    let results: Vec<Value> = serde_json::from_str(&drill.checked()?)?;
    ensure!(
        results.len() == 1
            && results[0]["split_brain_ms"].is_null()
            && results[0]["api_service"]["outage"].is_object(),
        "{results:#?}"
    );
    nodes.wait_until_healthy()
}

/// Checks that the health endpoint fails before k3s stops, and fails without etcd quorum. In both
/// cases, `/ping` of k3s still succeeds.
pub fn health_endpoint(nodes: &Nodes<'_>) -> Result<()> {
    let [h1, h2, h3] = nodes.servers;
    h1.sh("systemctl stop --no-block k3s-server")?;
    wait_until_withdrawn(h1).context("before k3s stops")?;

    in_parallel([h1, h2].map(|server| move || server.sh("systemctl stop k3s-server")))?;
    wait_until_withdrawn(h3).context("without quorum")?;

    // Neither server becomes ready before etcd has quorum again.
    for server in [h1, h2] {
        server.sh("systemctl start --no-block k3s-server")?;
    }
    nodes.wait_until_healthy()
}

fn wait_until_withdrawn(server: &Host) -> Result<()> {
    let description = format!("{} fails the health check, but not /ping", server.name());
    until(&description, WAIT_TIMEOUT, || {
        let health = health_status(server)?;
        let ping = http_status(server, "https://127.0.0.1:9443/ping")?;
        ensure!(
            health == "503" && ping == "200",
            "the health endpoint returned {health}, and /ping returned {ping}"
        );
        Ok(Some(()))
    })
}
