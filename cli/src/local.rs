//! Creates the host set of a command that acts on this host.

use std::sync::Arc;

use cluster::console::ProgressOptions;
use cluster::hosts::local::LocalHost;
use k3s::K3sHost;
use kubernetes::NetworkConnector;
use system::{Machine, Result, RunMode};

use crate::output::Terminal;

/// Returns this host before the discovery of its k3s installation.
pub fn undiscovered_host(machine: &Machine) -> K3sHost {
    K3sHost::new(machine.clone(), Arc::new(NetworkConnector))
}

pub async fn this_host(
    machine: &Machine,
    dry_run: bool,
    progress: ProgressOptions,
) -> Result<LocalHost> {
    let host = undiscovered_host(machine);
    // Each job repeats the discovery, and only diagnostic jobs continue after a failure.
    let host = Box::pin(host.rediscover()).await.unwrap_or(host);

    let mode = if dry_run {
        RunMode::DryRun
    } else {
        RunMode::Apply
    };
    LocalHost::new(host, Arc::new(Terminal), mode, progress)
}
