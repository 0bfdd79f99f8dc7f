//! Sets up this host as a node, without SSH.

use std::time::Duration;

use cluster::PreflightCheck;
use engine::{EventReporter, Host, Result, RunMode, RunSummary, StepRun};
use lifecycle::disruption::Disruption;
use lifecycle::setup::{self, HostSetup, SetupRequest};
use tokio_util::sync::CancellationToken;

/// The options for setting up this host.
#[derive(Debug)]
pub struct LocalSetupOptions<'a> {
    /// If true, the setup only checks each step and reports the planned changes.
    pub dry_run: bool,
    /// The preflight checks whose failure does not stop the setup.
    pub ignore: &'a [PreflightCheck],
    /// The maximum time to wait for the host to become ready.
    pub timeout: Duration,
}

/// Changes this host to the desired state. Returns the resolved settings, the node name, and the
/// number of changed and unchanged steps.
///
/// # Errors
/// Fails if an input is invalid, or if a preflight check or a step fails.
pub async fn set_up_locally(
    mut request: SetupRequest,
    options: &LocalSetupOptions<'_>,
    reporter: EventReporter,
    stop: CancellationToken,
) -> Result<(HostSetup, String, RunSummary)> {
    let host = Host::open(reporter, stop, options.timeout).await?;
    let _lock = lifecycle::lock_host(&host, options.dry_run)?;
    if request.first && !setup::has_joined(request.options.role) {
        request.etcd = Some(k3s::measure_etcd_timing(&[]).await?);
    }
    let mut setup = HostSetup::resolve(&host, request).await?;
    let checks = setup.preflight(&host).await?;
    setup::enforce_preflight(&host, &checks, options.ignore)?;
    setup.leave_out_flags(&host, options.dry_run).await?;
    let parts = setup.plan_parts(&host).await?;
    let mode = if options.dry_run {
        RunMode::DryRun
    } else {
        RunMode::Apply
    };
    let mut run = StepRun::new(&host, mode, parts.total());
    let disruption = if options.dry_run {
        Disruption::without_lease(&setup.membership)
    } else {
        Disruption::begin_setup(&host, &setup.membership, &parts).await?
    };
    let done = async {
        for part in parts.all() {
            run.run_part(part).await?;
        }
        Ok(())
    }
    .await;
    disruption.end(&host, done).await?;
    let summary = run.summary();
    Ok((setup, k3s::node_name(&host.facts)?.to_string(), summary))
}
