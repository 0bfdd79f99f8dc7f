//! Builds the status that the update agent writes to the node's `NodeUpdate`.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt as _;
use updates_api::api::{
    AgentProgress, BootStatus, DownloadProgress, EtcdReport, FixLookup, MAX_HISTORY_LEN,
    NodeUpdate, NodeUpdateStatus, Outcome, Part, Phase, RebootNeed, RecordState, RollbackRecord,
    StoredSnapshots, TrialBoot, Tristate, UpdateListing, UpdateRun, UpdateTransaction,
};
use updates_api::{BootId, Distribution, PackageId, PatchName, ServiceName};

use super::next_step::ProgressReport;
use super::task::{RecoveryOutlook, TaskOutput, shorten_text};

/// The maximum interval between reports of an unchanged status. The interval is long enough for
/// thousands of nodes. It still allows several reports within the day after which an update agent
/// counts as unresponsive.
const REPORT_INTERVAL: SignedDuration = SignedDuration::from_hours(4);
/// The minimum interval between progress reports in which only the timestamp changes.
const PROGRESS_INTERVAL: SignedDuration = SignedDuration::from_mins(1);

/// The observed facts about a host that the `NodeUpdate` status contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HostObservation {
    pub kernel: String,
    pub kernel_build: String,
    pub distribution: Option<Distribution>,
    pub storage_services: Vec<String>,
    pub is_image_based: bool,
    pub missing_fact: Option<String>,
    pub etcd: Option<EtcdReport>,
    pub trial_boot: Option<TrialBoot>,
    pub rollbacks: Vec<RollbackRecord>,
    /// The reason why a required host guard is not running.
    pub guard_error: Option<String>,
    pub boot: BootId,
    pub has_vip: bool,
    pub api_endpoint: Option<String>,
    pub certificates_expire_at: Option<Timestamp>,
    pub snapshots: Option<StoredSnapshots>,
    pub failed_services: Vec<ServiceName>,
    /// The reboot requirement, or `None` if the update agent has no check result for the current
    /// boot.
    pub reboot: Option<RebootNeed>,
    pub reboot_inhibitor: Option<String>,
}

/// The available updates that checks have found since the update agent started.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct FoundListings {
    /// The value of `spec.check` for which the listings were made.
    pub check: String,
    pub packages: Option<UpdateListing<PackageId>>,
    pub patches: Option<UpdateListing<PatchName>>,
    pub fix: Option<FixLookup>,
    pub lookup: Option<Box<FixLookup>>,
    pub recovery: Option<RecoveryOutlook>,
}

/// The new information to merge into the `NodeUpdate` status.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReportInput<'a> {
    pub crashed_at: Option<Timestamp>,
    pub version: &'a str,
    pub observation: &'a HostObservation,
    /// The available updates, or `None` if no update check has finished yet.
    pub listings: Option<&'a FoundListings>,
    pub report: Option<&'a ProgressReport>,
    /// The output of the transaction's download task, or `None` unless that download is the last
    /// task and succeeded.
    pub downloaded: Option<&'a TaskOutput>,
    /// The part of the transaction (live patches, packages or k3s) whose installation was refused
    /// without changing the host, if any.
    pub refused: Option<Part>,
    /// The progress of the download that `spec.download` requests ahead of an update. `None`
    /// without a request, or during a transaction.
    pub download: Option<&'a DownloadProgress>,
}

/// Returns the interval at which a node reports an unchanged status. The interval is shortened by
/// up to an hour, depending on the node name. Update agents that report simultaneously after a
/// cluster-wide change therefore drift apart.
fn report_interval(node: &str) -> SignedDuration {
    let minutes = node.bytes().fold(0_u32, |sum, byte| {
        sum.wrapping_mul(31).wrapping_add(byte.into())
    }) % 60;
    REPORT_INTERVAL - SignedDuration::from_mins(minutes.into())
}

/// Returns the status to write, or `None` if the current status is unchanged and was reported
/// recently.
pub(super) fn status_due(
    object: &NodeUpdate,
    input: ReportInput<'_>,
    now: Timestamp,
) -> Option<NodeUpdateStatus> {
    let interval = report_interval(&object.name_any());
    let before = object.status.as_ref();
    let mut status = before
        .cloned()
        .unwrap_or_else(|| NodeUpdateStatus::new(Time(now)));
    status.agent_version = input.version.into();

    if let Some(found) = input.listings {
        status.check.clone_from(&found.check);
        status.packages.clone_from(&found.packages);
        status.patches.clone_from(&found.patches);
        status.fix.clone_from(&found.fix);
        status.lookup.clone_from(&found.lookup);
    }

    let same_boot = status.boot_id.as_ref() == Some(&input.observation.boot);
    status.reboot = match &input.observation.reboot {
        Some(need) => need.clone(),
        None if same_boot => status.reboot,
        None => RebootNeed::default(),
    };
    status.reboot_required_since = match &input.observation.reboot {
        Some(need) if need.needed == Tristate::Yes => {
            status.reboot_required_since.or(Some(Time(now)))
        }
        Some(_) => None,
        None => status.reboot_required_since,
    };

    status
        .reboot_inhibitor
        .clone_from(&input.observation.reboot_inhibitor);
    status.kernel.clone_from(&input.observation.kernel);
    status
        .kernel_build
        .clone_from(&input.observation.kernel_build);
    status
        .distribution
        .clone_from(&input.observation.distribution);
    status
        .storage_services
        .clone_from(&input.observation.storage_services);
    status.reboot_only = input.observation.is_image_based;
    status
        .missing_fact
        .clone_from(&input.observation.missing_fact);
    status.etcd.clone_from(&input.observation.etcd);
    report_recovery(&mut status, input);
    status.boot_id = Some(input.observation.boot.clone());
    status.crashed_at = input.crashed_at.map(Time);
    status.has_vip = input.observation.has_vip;
    status
        .api_endpoint
        .clone_from(&input.observation.api_endpoint);
    status.certificates_expire_at = input.observation.certificates_expire_at.map(Time);
    status.snapshots.clone_from(&input.observation.snapshots);
    status
        .failed_services
        .clone_from(&input.observation.failed_services);

    status.download = input.download.cloned();
    let transaction = object.spec.transaction.as_ref();
    status.progress = transaction.and_then(|t| {
        transaction_progress(
            t,
            status.progress.as_ref(),
            input.report,
            input.downloaded,
            input.refused,
        )
    });
    if let Some(transaction) = transaction.filter(|t| t.phase() == Phase::Finalizing) {
        record_run(transaction, &mut status, now);
    }

    let is_current = before.is_some_and(|b| is_fresh(b, interval, now) && is_stored(&status, b));
    status.reported_at = Time(now);
    (!is_current).then_some(status)
}

/// Returns true if the API would store `status` as `stored`. The API drops fractions of a second.
fn is_stored(status: &NodeUpdateStatus, stored: &NodeUpdateStatus) -> bool {
    status == stored
        || matches!(
            (serde_json::to_vec(status), serde_json::to_vec(stored)),
            (Ok(status), Ok(stored)) if status == stored
        )
}

/// Adds the trial boot, the rollbacks and the state of the host guard to the status.
fn report_recovery(status: &mut NodeUpdateStatus, input: ReportInput<'_>) {
    if let Some(outlook) = input.listings.and_then(|found| found.recovery.as_ref()) {
        status.rollback_forecast.clone_from(&outlook.forecast);
        status.boot = Some(BootStatus {
            no_fallback: outlook.no_fallback.clone(),
            trial_boot: None,
        });
    }

    let HostObservation {
        trial_boot,
        rollbacks,
        guard_error,
        ..
    } = input.observation;
    if trial_boot.is_some() || status.boot.is_some() {
        status
            .boot
            .get_or_insert_default()
            .trial_boot
            .clone_from(trial_boot);
    }
    status.rollbacks.clone_from(rollbacks);
    status.guard_error.clone_from(guard_error);
}

/// Returns true if a status was reported less than `interval` ago.
fn is_fresh(status: &NodeUpdateStatus, interval: SignedDuration, now: Timestamp) -> bool {
    let age = now.duration_since(status.reported_at.0);
    // The timestamp is in the future if the clock was set back.
    age < interval && age > -interval
}

/// Returns the current status with only the transaction's progress updated. Returns `None` if the
/// progress is unchanged, or if there is no status or transaction.
pub(super) fn status_with_report(
    object: &NodeUpdate,
    report: &ProgressReport,
    now: Timestamp,
) -> Option<NodeUpdateStatus> {
    let before = object.status.as_ref()?;
    let transaction = object.spec.transaction.as_ref()?;
    let progress = transaction_progress(
        transaction,
        before.progress.as_ref(),
        Some(report),
        None,
        None,
    );
    (progress != before.progress).then(|| NodeUpdateStatus {
        progress,
        reported_at: Time(now),
        ..before.clone()
    })
}

fn transaction_progress(
    transaction: &UpdateTransaction,
    before: Option<&AgentProgress>,
    report: Option<&ProgressReport>,
    downloaded: Option<&TaskOutput>,
    refused: Option<Part>,
) -> Option<AgentProgress> {
    let before = before.filter(|b| b.transaction == transaction.id);
    let Some(report) = report else {
        return before.cloned();
    };

    let (skipped, drain_first) = match downloaded {
        Some(TaskOutput::Downloaded {
            left_out: skipped,
            drain_first,
            ..
        }) => (skipped.clone(), *drain_first),
        _ => before.map_or_default(|b| (b.skipped_packages.clone(), b.drain_first)),
    };

    let (skipped, drain_first) = match refused {
        None | Some(Part::Patches) => (skipped, drain_first),
        // k3s and the packages are separate parts, so a refusal skips only one of the two.
        Some(part) => {
            let is_skipped = |package: &&PackageId| {
                (part == Part::K3s) == package.is_k3s_update() || skipped.contains(package)
            };
            let all = transaction.packages.iter().filter(is_skipped).cloned();
            (all.collect(), drain_first)
        }
    };

    let current = AgentProgress {
        transaction: transaction.id.clone(),
        phase: transaction.phase(),
        since: transaction.since.clone(),
        outcome: report.outcome,
        at: Time(report.at),
        message: report.message.as_deref().map(shorten_text),
        cause: report.cause,
        part: report.part,
        skipped_packages: skipped,
        // Keep the flag from earlier reports, because the packages are installed after the patches.
        patches_skipped: refused == Some(Part::Patches)
            || before.is_some_and(|b| b.patches_skipped),
        drain_first,
    };

    let reusable = before.filter(|b| {
        let is_unchanged = AgentProgress {
            at: b.at.clone(),
            ..current.clone()
        } == **b;
        let is_installing = matches!(transaction.phase(), Phase::Installing | Phase::RollingBack)
            && report.outcome == Outcome::Running;
        is_unchanged && (!is_installing || report.at.duration_since(b.at.0) < PROGRESS_INTERVAL)
    });
    Some(reusable.cloned().unwrap_or(current))
}

/// Adds the transaction to the update history. If the history already contains the transaction,
/// records only a failure that the controller detected afterwards.
fn record_run(transaction: &UpdateTransaction, status: &mut NodeUpdateStatus, now: Timestamp) {
    let mut runs = status.history.iter_mut();
    if let Some(run) = runs.find(|run| run.transaction == transaction.id) {
        run.rollback = transaction.rollback();
        if run.failure.is_none() && transaction.failure.is_some() {
            run.failure.clone_from(&transaction.failure);
            let succeeded = runs.find(|run| run.failure.is_none());
            status.last_update = succeeded.map(|run| run.finished_at.clone());
        }
        return;
    }

    let skipped = status
        .progress
        .as_ref()
        .filter(|progress| progress.transaction == transaction.id)
        .map_or_default(|progress| progress.skipped_packages.as_slice());
    let mut run = UpdateRun::of_transaction(transaction, now);
    run.set_package_names(transaction.packages.iter().filter(|p| !skipped.contains(p)));
    run.without_rollback = without_rollback(transaction, skipped, &status.rollbacks);
    run.activated =
        status.reboot.needed == Tristate::No && status.reboot.outdated_services.is_empty();
    if run.failure.is_none() {
        status.last_update = Some(Time(now));
    }
    status.history.insert(0, run);
    status.history.truncate(MAX_HISTORY_LEN);
}

/// Names the packages that the host was allowed to install without a rollback, and that have none.
fn without_rollback(
    transaction: &UpdateTransaction,
    skipped: &[PackageId],
    records: &[RollbackRecord],
) -> Option<String> {
    if !transaction.host_modified() {
        return None;
    }

    let covered = records
        .iter()
        .find(|r| r.transaction == transaction.id && r.state != RecordState::Unavailable)
        .map_or_default(|record| record.packages.as_slice());
    let names: Vec<_> = transaction
        .rollback_optional
        .iter()
        .filter(|p| !p.is_k3s_update() && !skipped.contains(p) && !covered.contains(p))
        .map(PackageId::name)
        .collect();
    (!names.is_empty()).then(|| shorten_text(&config::shorten_names(&names)))
}

#[cfg(test)]
mod tests;
