//! Jobs: the typed operations that smartup runs on one host.
//!
//! A command calls [`execute`] to run a job on this host. On another host, `smartup node` receives
//! the job over SSH and calls the same function.

pub mod audit;
pub mod cluster;
pub mod describe;
mod doctor;
mod dry_run;
pub mod host;
mod log_forwarding;
pub mod manifests;
pub mod operator;
pub mod removal;
mod restart;
pub mod secrets;
mod server;
mod setup;
pub mod snapshot;
pub mod upgrade;

use std::time::Duration;

use engine::{EventReporter, Host, Result};
use fleet::drill::DrillJob;
use fleet::job::{ClusterIdentity, JobRequest, Payload};
use fleet::protocol::{DoctorJob, FromNode, SetupJob, ToNode};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::membership::{Membership, host_ca};
use crate::restart::RestartK3s;
pub use dry_run::{DryRun, Preview};
pub use log_forwarding::ForwardingLogWriter;
pub use server::serve_job;

/// The time that a job may wait for k3s or etcd, unless the job has its own timeout. The value is
/// the default of `timeout` in cluster.yaml.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);

/// An operation on one host.
pub trait Job: NamedJob + Serialize + DeserializeOwned {
    /// The type of the value that the job returns on success.
    type Output: Serialize + DeserializeOwned;

    /// If true, a host of another cluster also runs the job. Only diagnostic jobs set this value.
    const RUNS_IN_ANY_CLUSTER: bool = false;

    /// Runs the job. Call [`execute`] instead, which checks the cluster's identity first.
    ///
    /// # Errors
    /// The errors depend on the job.
    fn run(self, context: &mut JobContext) -> impl Future<Output = Result<Self::Output>>;
}

/// A job type with a name under which `smartup node` accepts the job. The `jobs!` macro implements
/// the trait.
pub trait NamedJob {
    /// The name of the job in the protocol and in the audit log.
    const NAME: &'static str;
}

/// Names the jobs and generates their dispatcher. A duplicate name is an unreachable pattern.
macro_rules! jobs {
    ($($name:literal => $job:ty,)*) => {
        $(impl NamedJob for $job {
            const NAME: &'static str = $name;
        })*

        async fn dispatch(request: &JobRequest, context: &mut JobContext) -> Result<Payload> {
            // The trait object keeps the compiler from merging all jobs into one huge function.
            let job: LocalBoxFuture<'_, Result<Payload>> = match request.job.as_str() {
                $($name => execute_request::<$job>(request, context).boxed_local(),)*
                other => return Err(engine::Error::invalid(format!("unknown job {other:?}"))),
            };
            job.await
        }
    };
}

jobs! {
    "setup" => SetupJob,
    "doctor" => DoctorJob,
    "drill" => DrillJob,
    "restart-k3s" => RestartK3s,
    "upgrade" => upgrade::UpgradeK3s,
    "get-host-info" => host::GetHostInfo,
    "get-status" => host::GetStatus,
    "collect-support-bundle" => host::CollectSupport,
    "describe-cluster" => describe::DescribeCluster,
    "get-kubeconfig" => cluster::GetKubeconfig,
    "list-nodes" => cluster::ListNodes,
    "set-labels-and-taints" => cluster::SetAttributes,
    "sync-manifests" => manifests::SyncManifests,
    "write-apply-status" => cluster::WriteApplyStatus,
    "reset" => removal::ResetHost,
    "leave" => removal::LeaveCluster,
    "remove-node" => removal::RemoveNode,
    "plan-node-removals" => removal::ForecastRemovals,
    "install-operator-image" => operator::InstallImage,
    "enable-updates" => operator::EnableUpdates,
    "preview-updates" => operator::PreviewUpdates,
    "preview-takeover" => operator::PreviewTakeover,
    "disable-updates" => operator::DisableUpdates,
    "restore-auto-updates" => operator::ReleaseHost,
    "get-update-history" => audit::GetUpdateHistory,
    "list-missing-updates" => audit::ListMissingUpdates,
    "get-token-rotation-status" => secrets::SurveyTokens,
    "start-token-rotation" => secrets::BeginRotation,
    "install-tokens" => secrets::AdoptTokens,
    "create-join-token" => secrets::IssueAgentToken,
    "finish-token-rotation" => secrets::FinishRotation,
    "get-certificate-status" => secrets::SurveyCertificates,
    "renew-certificates" => secrets::RenewCertificates,
    "get-encryption-status" => secrets::SurveyEncryption,
    "enable-encryption" => secrets::ChangeEncryption,
    "save-snapshot" => snapshot::SaveSnapshot,
    "upload-snapshot" => snapshot::BackUp,
    "list-snapshots" => snapshot::ListSnapshots,
    "check-restore" => snapshot::ExamineRestore,
    "stop-for-restore" => snapshot::StopForRestore,
    "restore-snapshot" => snapshot::RestoreSnapshot,
    "rejoin-cluster" => snapshot::RejoinCluster,
    "finish-restore" => snapshot::FinishRestore,
    "dry-run-restart-k3s" => DryRun<RestartK3s>,
    "dry-run-reset" => DryRun<removal::ResetHost>,
    "dry-run-leave" => DryRun<removal::LeaveCluster>,
    "dry-run-remove-node" => DryRun<removal::RemoveNode>,
    "dry-run-start-token-rotation" => DryRun<secrets::BeginRotation>,
    "dry-run-install-tokens" => DryRun<secrets::AdoptTokens>,
    "dry-run-save-snapshot" => DryRun<snapshot::SaveSnapshot>,
    "dry-run-upload-snapshot" => DryRun<snapshot::BackUp>,
    "dry-run-stop-for-restore" => DryRun<snapshot::StopForRestore>,
    "dry-run-rejoin-cluster" => DryRun<snapshot::RejoinCluster>,
    "dry-run-install-operator-image" => DryRun<operator::InstallImage>,
    "dry-run-disable-updates" => DryRun<operator::DisableUpdates>,
    "dry-run-restore-auto-updates" => DryRun<operator::ReleaseHost>,
}

/// Runs `job` on this host. `cluster` is the cluster for which the job is intended, or `None` if
/// the user runs the command on this host.
///
/// # Errors
/// Refuses if this host is a member of another cluster, and fails if the k3s installation cannot be
/// identified. Jobs that run in any cluster are exempt. Otherwise returns the error of the job.
pub async fn execute<J: Job>(
    job: J,
    cluster: Option<&ClusterIdentity>,
    context: &mut JobContext,
) -> Result<J::Output> {
    let span = job_span(J::NAME);
    identify_host(cluster, J::RUNS_IN_ANY_CLUSTER)
        .instrument(span.clone())
        .await?;
    Box::pin(job.run(context)).instrument(span).await
}

/// Returns the span that attributes log events to the job `name`. The span has the debug level, so
/// the span does not appear in the default output.
pub fn job_span(name: &str) -> tracing::Span {
    tracing::debug_span!("job", name = %name)
}

/// Loads the k3s installation and checks the cluster's identity for [`execute`]. The function is
/// not generic, so that all jobs share one copy.
async fn identify_host(cluster: Option<&ClusterIdentity>, runs_in_any_cluster: bool) -> Result<()> {
    if let Err(error) = Box::pin(k3s::Installation::load()).await {
        if !runs_in_any_cluster {
            return Err(error);
        }
        tracing::debug!("cannot identify the k3s installation: {}", error.chain());
    }
    if let Some(expected) = cluster.filter(|_| !runs_in_any_cluster) {
        // A cluster that smartup did not set up has a CA, but no recorded API address.
        let recorded = Membership::load()?.map(|membership| membership.api.host());
        expected.check(&ClusterIdentity {
            api: recorded.unwrap_or_else(|| expected.api.clone()),
            ca: host_ca()?,
        })?;
    }
    Ok(())
}

async fn execute_request<J: Job>(
    request: &JobRequest,
    context: &mut JobContext,
) -> Result<Payload> {
    let job: J = request.input.decode()?;
    Payload::encode(&execute(job, Some(&request.cluster), context).await?)
}

/// The environment of a running job: the event reporter, the cancellation token and the channels to
/// and from the workstation.
pub struct JobContext {
    reporter: EventReporter,
    stop: CancellationToken,
    /// Messages from the workstation. The channel is closed in a local run.
    incoming: UnboundedReceiver<ToNode>,
    outgoing: UnboundedSender<FromNode>,
}

impl JobContext {
    /// Creates the context for a command that the user runs on this host.
    pub fn local(reporter: EventReporter, stop: CancellationToken) -> Self {
        Self {
            reporter,
            stop,
            incoming: unbounded_channel().1,
            outgoing: unbounded_channel().0,
        }
    }

    /// Gathers the facts of this host. All waits of the returned host share `timeout`.
    pub(crate) async fn open_host(&self, timeout: Duration) -> Result<Host> {
        Host::open(self.reporter.clone(), self.stop.clone(), timeout).await
    }

    fn send(&self, message: FromNode) {
        // Sending fails only if the workstation has disconnected.
        let _ = self.outgoing.send(message);
    }
}

impl Job for DrillJob {
    type Output = ();

    async fn run(self, context: &mut JobContext) -> Result<()> {
        let outgoing = context.outgoing.clone();
        let reply = move |reply| drop(outgoing.send(FromNode::Drill(reply)));
        let reporter = context.reporter.clone();
        crate::drill::participate_in_drill(&mut context.incoming, &context.stop, reporter, reply)
            .await
    }
}
