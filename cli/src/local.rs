//! Creates the host set of a command that acts on this host.

use std::sync::Arc;

use cluster::console::ProgressOptions;
use cluster::hosts::local::LocalHost;
use host::distribution::{is_other_distribution, require_k3s};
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

/// Like [`this_host`], for a command that requires k3s.
pub async fn this_k3s_host(
    machine: &Machine,
    dry_run: bool,
    progress: ProgressOptions,
) -> Result<LocalHost> {
    require_k3s(&undiscovered_host(machine))?;
    this_host(machine, dry_run, progress).await
}

/// Returns true if this host is a node of another Kubernetes distribution than k3s.
pub fn runs_other_distribution() -> bool {
    is_other_distribution(&undiscovered_host(&Machine::local()))
}
