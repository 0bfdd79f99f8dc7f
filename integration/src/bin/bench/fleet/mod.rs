//! Measures a complete rollout with health checks in a large fleet. The API server and the
//! controller are real, and the nodes and their pods are simulated.

pub mod commands;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use clap::{Args, value_parser};
use integration::report::{Table, row};
use integration::simulated_fleet::{Memory, PODS_PER_NODE, Server, Simulator, add_nodes};
use integration::{Lab, LabSpec};
use kube::Client;
use tokio::runtime::Runtime;

use crate::binary::Binary;
use crate::cluster::median_of;

/// The highest `maxUnavailable`. A smaller fleet updates half of its nodes at a time.
const MAX_UNAVAILABLE: u16 = 100;

/// The flags of the fleet benchmark.
#[derive(Debug, Args)]
#[group(skip)]
pub struct FleetArgs {
    /// Numbers of simulated nodes in the fleet benchmark (comma-separated)
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_value = "100,1000",
        value_parser = value_parser!(u16).range(2..=5000)
    )]
    nodes: Vec<u16>,
    /// Number of Deployment pods among the 30 pods of a node in the fleet benchmark. The other pods
    /// stay on the node during a drain
    #[arg(
        long,
        value_name = "N",
        default_value_t = 25,
        value_parser = value_parser!(u8).range(1..30)
    )]
    evicted_pods: u8,
    /// Maximum number of nodes that get an update in the fleet benchmark [default: all nodes]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    updated_nodes: Option<u16>,
}

#[derive(Debug)]
pub struct Rollout {
    nodes: u16,
    updated_nodes: u16,
    duration: Duration,
    memory: Memory,
    /// The number of the controller's API requests, by verb and resource.
    requests: BTreeMap<String, u32>,
    status: Duration,
}

impl Rollout {
    fn requests_per_node(&self) -> f64 {
        f64::from(self.requests.values().sum::<u32>()) / f64::from(self.updated_nodes)
    }
}

/// Runs a rollout for each size. Creating the pods is slow, so all rollouts share a cluster that
/// grows from the smallest to the largest size.
pub fn measure(binary: &Binary, args: &FleetArgs, results: &mut Vec<Rollout>) -> Result<()> {
    let mut sizes = args.nodes.clone();
    sizes.sort_unstable();
    with_server(|server, runtime, client| {
        let mut existing = 0;
        for nodes in sizes {
            let added = std::mem::replace(&mut existing, nodes)..nodes;
            runtime.block_on(add_nodes(client, added, args.evicted_pods))?;

            let rollout = runtime
                .block_on(roll_out(server, client, binary, nodes, args))
                .with_context(|| server.controller_log())?;
            eprintln!("{rollout:.2?}");
            results.push(rollout);

            server.remove_operator()?;
        }
        Ok(())
    })
}

/// Starts an API server in a lab, and calls `measure` in a thread that is on the lab's network.
fn with_server(
    measure: impl FnOnce(&Server<'_>, &Runtime, &Client) -> Result<()> + Send,
) -> Result<()> {
    let spec = LabSpec::hosts(1).with_fastest_kubernetes();
    let lab = Lab::up(&spec.without_smartup())?;
    let server = Server::start(lab.host("h1")?)?;

    let run = || -> Result<()> {
        lab.probe().enter_network()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("cannot start tokio")?;
        let client = runtime.block_on(server.client())?;
        measure(&server, &runtime, &client)
    };
    std::thread::scope(|scope| scope.spawn(run).join())
        .map_err(|_| anyhow!("the node simulator panicked"))?
}

async fn roll_out(
    server: &Server<'_>,
    client: &Client,
    binary: &Binary,
    nodes: u16,
    args: &FleetArgs,
) -> Result<Rollout> {
    let updated_nodes = args.updated_nodes.map_or(nodes, |limit| limit.min(nodes));
    server.install_binary(&binary.content)?;
    server.install_operator(MAX_UNAVAILABLE.min(nodes / 2))?;

    let mut memory = Memory::default();
    let mut sample = || server.sample_memory(&mut memory);
    let mut simulator = Simulator::new(client, nodes, updated_nodes);
    simulator
        .run_until(Simulator::is_ready, &mut sample)
        .await?;

    let (offset, start) = (server.audit_log_size()?, Instant::now());
    server.resume_updates()?;
    simulator
        .run_until(Simulator::is_updated, &mut sample)
        .await?;
    let duration = start.elapsed();
    sample()?;

    Ok(Rollout {
        nodes,
        updated_nodes,
        duration,
        memory,
        requests: server.requests_since(offset)?,
        status: median_of(3, || server.time_status())?,
    })
}

/// Returns the report table with one row for each rollout.
pub fn table(results: &[Rollout]) -> Table {
    let cells = |rollout: &Rollout| {
        vec![
            rollout.nodes.to_string(),
            (usize::from(rollout.nodes) * PODS_PER_NODE).to_string(),
            rollout.updated_nodes.to_string(),
            format!("{:.1} MiB", rollout.memory.resident),
            format!("{:.1} MiB", rollout.memory.anonymous),
            format!("{:.0}", rollout.requests_per_node()),
            format!("{} s", rollout.duration.as_secs()),
            format!("{:.2} s", rollout.status.as_secs_f64()),
        ]
    };
    Table {
        title: "Rollout on simulated nodes",
        head: row([
            "Nodes",
            "Pods",
            "Updated nodes",
            "Peak memory",
            "Anonymous memory",
            "Requests per updated node",
            "Duration",
            "`updates status`",
        ]),
        rows: results.iter().map(cells).collect(),
    }
}
