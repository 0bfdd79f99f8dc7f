//! Jobs: the typed operations that smartup runs on one host.
//!
//! A transport delivers each job: `smartup node` receives the job over SSH, and [`InProcess`] runs
//! the job of a local command. Both transports use the same dispatcher.

pub mod audit;
pub mod cluster;
pub mod describe;
mod doctor;
pub mod host;
mod in_process;
mod log_forwarding;
pub mod manifests;
pub mod operator;
pub mod removal;
mod restart;
pub mod secrets;
mod server;
pub mod setup;
pub mod single_host;
pub mod snapshot;
pub mod upgrade;

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use k3s::K3sHost;
use remote::drill::DrillJob;
use remote::job::{ClusterIdentity, JobRequest, Payload};
use remote::protocol::{DoctorJob, FromNode, SetupJob, ToNode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use system::{EventReporter, Host, Result};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::membership::{Membership, host_ca};
use crate::restart::RestartK3s;
use crate::version::VersionRecord;
pub use in_process::{InProcess, InProcessHost};
pub use log_forwarding::ForwardingLogWriter;
pub use server::serve_job;

/// The time that a job may wait for k3s or etcd, unless the job has its own timeout. The value is
/// the default of `timeout` in cluster.yaml.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);

/// An operation on one host.
pub trait Job: NamedJob + Serialize + DeserializeOwned {
    type Output: Serialize + DeserializeOwned;

    /// If true, a host of another cluster also runs the job. Only read-only jobs set this value.
    const RUNS_IN_ANY_CLUSTER: bool = false;

    /// True if the job installs this binary as a service or as the operator, or starts an operation
    /// that does. A host that a newer smartup has set up refuses such a job.
    const INSTALLS_SMARTUP: bool = false;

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
    /// True if the job implements [`Change`].
    const IS_CHANGE: bool;
}

/// A job that changes a host or the cluster, and supports a dry run.
///
/// A dry run also calls [`Job::run`], which asks [`system::DryRun`] before each change. The dry run
/// takes no lock and no Lease, and returns the skipped changes instead of the output.
pub trait Change: Job {}

/// Names the jobs and generates their dispatcher. A duplicate name is an unreachable pattern.
macro_rules! jobs {
    (
        plain: $($name:literal => $job:ty,)*
        changes: $($change_name:literal => $change:ty,)*
    ) => {
        $(impl NamedJob for $job {
            const NAME: &'static str = $name;
            const IS_CHANGE: bool = false;
        })*
        $(impl NamedJob for $change {
            const NAME: &'static str = $change_name;
            const IS_CHANGE: bool = true;
        })*
        $(impl Change for $change {})*

        /// The names of all jobs that implement [`Change`].
        pub const CHANGES: &[&str] = &[$($change_name),*];

        async fn dispatch(request: &JobRequest, context: &mut JobContext) -> Result<Payload> {
            // The trait object keeps the compiler from merging all jobs into one huge function.
            let job: LocalBoxFuture<'_, _> = match (request.job.as_str(), request.dry_run) {
                $(($name, false) => execute_request::<$job>(request, context).boxed_local(),)*
                $(($change_name, _) => execute_request::<$change>(request, context).boxed_local(),)*
                (other, _) => return Err(system::Error::invalid(format!("unknown job {other:?}"))),
            };
            job.await
        }
    };
}

jobs! {
    plain:
    "setup" => SetupJob,
    "setup-host" => single_host::SetUpHost,
    "doctor" => DoctorJob,
    "drill" => DrillJob,
    "upgrade" => upgrade::UpgradeK3s,
    "get-host-info" => host::GetHostInfo,
    "get-status" => host::GetStatus,
    "collect-support-bundle" => host::CollectSupport,
    "describe-cluster" => describe::DescribeCluster,
    "get-kubeconfig" => cluster::GetKubeconfig,
    "get-server-kubeconfig" => cluster::GetServerKubeconfig,
    "list-nodes" => cluster::ListNodes,
    "set-labels-and-taints" => cluster::SetAttributes,
    "compare-manifests" => manifests::CompareManifests,
    "apply-manifests" => manifests::ApplyManifests,
    "write-apply-status" => cluster::WriteApplyStatus,
    "plan-node-removals" => removal::ForecastRemovals,
    "list-local-volumes" => removal::ListLocalVolumes,
    "list-running-servers" => removal::ListRunningServers,
    "preview-updates" => operator::PreviewUpdates,
    "get-operator-build" => operator::GetOperatorBuild,
    "preview-takeover" => operator::PreviewTakeover,
    "get-update-history" => audit::GetUpdateHistory,
    "check-packages" => audit::CheckPackages,
    "get-releases" => audit::GetReleases,
    "get-token-rotation-status" => secrets::SurveyTokens,
    "get-certificate-status" => secrets::SurveyCertificates,
    "list-snapshots" => snapshot::ListSnapshots,
    "check-restore" => snapshot::ExamineRestore,

    changes:
    "restart-k3s" => RestartK3s,
    "reset" => removal::ResetHost,
    "leave" => removal::LeaveCluster,
    "remove-node" => removal::RemoveNode,
    "start-token-rotation" => secrets::BeginRotation,
    "install-tokens" => secrets::AdoptTokens,
    "create-join-token" => secrets::CreateJoinToken,
    "revoke-join-tokens" => secrets::RevokeJoinTokens,
    "finish-token-rotation" => secrets::FinishRotation,
    "save-snapshot" => snapshot::SaveSnapshot,
    "upload-snapshot" => snapshot::BackUp,
    "stop-for-restore" => snapshot::StopForRestore,
    "restore-snapshot" => snapshot::RestoreSnapshot,
    "delete-node-password" => snapshot::DeleteNodePassword,
    "finish-restore" => snapshot::FinishRestore,
    "rejoin-cluster" => snapshot::RejoinCluster,
    "install-operator-image" => operator::InstallImage,
    "enable-updates" => updates_installer::life_cycle::EnableUpdates,
    "disable-updates" => updates_installer::life_cycle::DisableUpdates,
    "restore-auto-updates" => operator::ReleaseHost,
    "renew-certificates" => secrets::RenewCertificates,
}

/// Runs `job` on this host. `cluster` is the cluster for which the job is intended, or `None` if
/// the user runs the command on this host.
///
/// # Errors
/// Refuses if this host is a member of another cluster, and fails if the k3s installation cannot be
/// identified. Also refuses a downgrade of smartup, and state in a newer format. Jobs that run in
/// any cluster are exempt. Otherwise returns the error of the job.
pub async fn execute<J: Job>(
    job: J,
    cluster: Option<&ClusterIdentity>,
    context: &mut JobContext,
) -> Result<J::Output> {
    let span = job_span(J::NAME);
    if !J::RUNS_IN_ANY_CLUSTER {
        VersionRecord::check(&context.k3s, J::INSTALLS_SMARTUP)?;
    }
    identify_host(&mut context.k3s, cluster, J::RUNS_IN_ANY_CLUSTER)
        .instrument(span.clone())
        .await?;
    Box::pin(job.run(context)).instrument(span).await
}

/// Returns the span that attributes log events to the job `name`. The span has the debug level, so
/// the span does not appear in the default output.
fn job_span(name: &str) -> tracing::Span {
    tracing::debug_span!("job", name = %name)
}

/// Loads the k3s installation and checks the cluster's identity for [`execute`]. The function is
/// not generic, so that all jobs share one copy.
async fn identify_host(
    k3s: &mut K3sHost,
    cluster: Option<&ClusterIdentity>,
    runs_in_any_cluster: bool,
) -> Result<()> {
    if runs_in_any_cluster {
        *k3s = Box::pin(k3s.discovered_or_recorded()).await;
        return Ok(());
    }

    *k3s = Box::pin(k3s.rediscover()).await?;
    k3s::check_identity_storage(k3s).await?;

    if let Some(expected) = cluster {
        // A cluster that smartup did not set up has a CA, but no recorded API address.
        expected.check(&ClusterIdentity {
            api: Membership::load(k3s)?.map(|membership| membership.api.host()),
            ca: host_ca(k3s)?,
        })?;
    }
    Ok(())
}

async fn execute_request<J: Job>(
    request: &JobRequest,
    context: &mut JobContext,
) -> Result<Payload> {
    let job: J = request.input.decode()?;
    if request.dry_run {
        context.k3s = context.k3s.for_dry_run();
    }

    let output = execute(job, request.cluster.as_ref(), context).await?;
    if request.dry_run {
        Payload::encode(&context.k3s.dry_run.skipped())
    } else {
        Payload::encode(&output)
    }
}

/// The environment of a running job: the event reporter, the cancellation token and the channels to
/// and from the workstation.
pub struct JobContext {
    /// The host, with the k3s installation that existed at the start of the job.
    pub(crate) k3s: K3sHost,
    reporter: EventReporter,
    stop: CancellationToken,
    /// Messages from the workstation.
    incoming: UnboundedReceiver<ToNode>,
    outgoing: UnboundedSender<FromNode>,
}

impl JobContext {
    fn connected(
        k3s: K3sHost,
        stop: CancellationToken,
        incoming: UnboundedReceiver<ToNode>,
        outgoing: UnboundedSender<FromNode>,
    ) -> Self {
        let events = outgoing.clone();
        Self {
            k3s,
            reporter: EventReporter::new(move |event| drop(events.send(FromNode::Event { event }))),
            stop,
            incoming,
            outgoing,
        }
    }

    /// Sends the result of the job as the last message.
    fn finish(self, result: Result<Payload>) {
        self.send(match result {
            Ok(result) => FromNode::Done { result },
            Err(error) => FromNode::Failed((&error).into()),
        });
    }

    /// Gathers the facts of this host. All waits of the returned host share `timeout`.
    pub(crate) async fn open_host(&self, timeout: Duration) -> Result<Host> {
        Host::open(&self.k3s, self.reporter.clone(), self.stop.clone(), timeout).await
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
        crate::drill::participate_in_drill(
            &context.k3s,
            &mut context.incoming,
            &context.stop,
            reporter,
            reply,
        )
        .await
    }
}
