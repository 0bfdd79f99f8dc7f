//! Backs up etcd to the backup targets. A backup saves a snapshot, verifies the snapshot with a
//! test restore, encrypts and uploads the snapshot, and then deletes the oldest stored snapshots.

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use config::{BackupTarget, BackupUrl, JoinToken, Role, SnapshotSchedule};
use jiff::{SignedDuration, Timestamp};
use k3s::restore::RestoreMarker;
use k3s::{EtcdSnapshot, K3sHost};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams};
use kubernetes::NodeInfo;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use system::{
    Context as _, Error, ErrorReason, Host, HostFacts, HostLock, Machine, Result, RetryPolicy,
};

use super::schedule::{DIRECTORY, load_schedule};
use super::sealed_archive::seal_snapshot;
use super::store::{OpenStore, StoredName, StoredSnapshot};
use super::{own_token, server_membership};
use crate::disruption::admin_client;
use crate::lock::lock_for_changes;
use crate::membership::Membership;

/// The lock file that prevents concurrent backups. The file is separate from the host lock, so that
/// other operations can run during a backup.
const LOCK: &str = "/run/smartup-snapshot.lock";
/// The name prefix of the temporary snapshot that a backup saves on the server.
const PREFIX: &str = "smartup-scheduled";
/// The name of the `ConfigMap` in `kube-system` whose UID identifies the backup lineage
/// ([`StoredName::lineage`]).
const LINEAGE: &str = "smartup-backup-lineage";
/// The key in that `ConfigMap` for the time of the newest snapshot that this cluster has uploaded.
const LAST_UPLOAD: &str = "lastUpload";
/// The time for which [`start_new_lineage`] retries after transient API errors.
const LINEAGE_TIMEOUT: Duration = Duration::from_secs(120);
const LINEAGE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a backup that reached at least one backup target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReport {
    pub name: String,
    /// The backup targets that received the snapshot.
    pub targets: Vec<BackupUrl>,
    /// The errors that did not prevent the backup: failures of other backup targets, a failure to
    /// delete old snapshots, or a failed test restore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<String>,
}

struct DueStore<'a> {
    url: &'a BackupUrl,
    open: OpenStore,
    /// The snapshots of this cluster's current lineage in the backup target, oldest first.
    listed: Vec<StoredSnapshot>,
}

/// Saves a snapshot, verifies the snapshot with a test restore, and uploads the snapshot to the
/// backup targets in this server's schedule.
///
/// With `only_if_due`, only one server runs the backup, and only for the targets whose newest
/// snapshot is old enough. Returns `None` if this server has nothing to do.
///
/// # Errors
/// Returns `Refused` without a schedule, or for a manual backup during a restore. Returns `Failed`
/// if the snapshot cannot be saved or reaches no backup target. A snapshot that fails the test
/// restore is uploaded as unverified, and the report contains the failure.
pub async fn back_up(k3s: &K3sHost, only_if_due: bool) -> Result<Option<BackupReport>> {
    let Some((membership, schedule)) = check_backup(k3s, only_if_due).await? else {
        return Ok(None);
    };

    let _lock = lock_for_changes(k3s, LOCK)?;
    let cluster = cluster_id(k3s)?;
    let api = config_maps(k3s).await?;
    let mut lineage = if k3s.dry_run.is_active() {
        // Before the first backup there is no lineage, and the empty lineage matches no snapshot.
        read_lineage(&api).await?.unwrap_or_default()
    } else {
        ensure_lineage(&api).await?
    };

    let mut survey = survey_stores(k3s, &schedule, &cluster, &lineage, only_if_due).await;

    // A server records its upload first, so the record must be read after the listing.
    let mut last_upload = read_last_upload(&api).await?;
    if is_shared(last_upload, survey.last_listed) {
        tracing::warn!(
            "another cluster uploads backups of lineage {lineage}; starting a new lineage"
        );
        lineage = if k3s.dry_run.is_active() {
            String::new()
        } else {
            delete_lineage(&api).await?;
            ensure_lineage(&api).await?
        };
        last_upload = None;
        survey = survey_stores(k3s, &schedule, &cluster, &lineage, only_if_due).await;
    }
    let StoreSurvey {
        due,
        mut newest,
        mut failures,
        ..
    } = survey;

    k3s.dry_run.record(due.iter().map(|DueStore { url, .. }| {
        format!(
            "upload a new snapshot to {url}, and delete old snapshots beyond the retention limit"
        )
    }));
    if k3s.dry_run.is_active() {
        return join_failures(&failures).map(|()| None);
    }
    if due.is_empty() {
        record_newest(k3s, &schedule, &newest);
        return join_failures(&failures).map(|()| None);
    }

    let mut name = StoredName {
        cluster,
        taken: k3s.now(),
        lineage,
        node: k3s.node_name()?.to_string(),
        verified: false,
    };
    // The snapshot must contain a record that is older than the snapshot itself.
    if last_upload.is_none() {
        record_upload(&api, name.taken - SignedDuration::from_secs(1)).await;
    }
    let snapshot = take_snapshot(k3s, &membership).await?;
    record_upload(&api, next_record(last_upload, name.taken)).await;

    let sent = send_snapshot(k3s, &snapshot, &schedule, &mut name, &due, &mut failures).await;
    k3s.fs.remove_file(&snapshot.path)?;
    let stores = sent?;

    if name.verified {
        newest.extend(stores.iter().map(|_| name.taken));
    }
    record_newest(k3s, &schedule, &newest);
    if stores.is_empty() {
        join_failures(&failures)?;
    }

    Ok(Some(BackupReport {
        name: name.to_string(),
        targets: stores,
        failures: failures.iter().map(Error::chain).collect(),
    }))
}

/// Checks that this server can run a backup, and returns the membership and the backup
/// schedule. Returns `None` if this server skips a scheduled backup.
async fn check_backup(
    k3s: &K3sHost,
    only_if_due: bool,
) -> Result<Option<(Membership, SnapshotSchedule)>> {
    let membership = server_membership(k3s)?;

    // Until a restore is complete, the restored data can contain the original cluster's lineage.
    if RestoreMarker::load(k3s)?.is_some() {
        let description = "cannot back up while a restore is in progress on this server";
        if only_if_due {
            tracing::warn!("{description}");
            return Ok(None);
        }
        return Err(Error::refused(description).hint("complete the restore first"));
    }

    let schedule = load_schedule(k3s)?.ok_or_else(|| {
        Error::refused("no backup target is configured on this server")
            .hint("add `snapshots.targets` to cluster.yaml, and run `smartup apply`")
    })?;

    let facts = HostFacts::gather(k3s).await?;
    if only_if_due && !runs_scheduled_backups(k3s, &membership, &facts).await? {
        return Ok(None);
    }
    Ok(Some((membership, schedule)))
}

/// Returns true if this server is responsible for scheduled backups: the server holds the VIP, or
/// is the [`backup_server`] of a cluster with an endpoint.
async fn runs_scheduled_backups(
    k3s: &K3sHost,
    membership: &Membership,
    facts: &HostFacts,
) -> Result<bool> {
    if membership.vip().is_some() {
        return Ok(membership.holds_vip(facts));
    }
    let name = k3s.node_name()?;
    match kubernetes::list_nodes(&admin_client(k3s, None).await?).await {
        Ok(nodes) => Ok(backup_server(&nodes) == Some(name.as_str())),
        Err(e) if e.is(ErrorReason::ApiUnavailable) => {
            tracing::warn!("skipping the scheduled backup: {}", e.chain());
            Ok(false)
        }
        Err(e) => Err(e),
    }
}

/// Returns the name of the server that runs scheduled backups: the alphabetically first server that
/// is not a witness and that is Ready or only waits for a CNI plugin. Returns `None` if there is no
/// such server.
fn backup_server(nodes: &[NodeInfo]) -> Option<&str> {
    nodes
        .iter()
        .filter(|node| node.role == Role::Server && !node.witness && node.is_running())
        .map(|node| node.name.as_str())
        .min()
}

/// Records the time up to which all backup targets have snapshots. `newest` contains one time for
/// each target that is up to date. If any target is not up to date, the recorded time is left
/// unchanged, so that the backup eventually appears overdue.
fn record_newest(machine: &Machine, schedule: &SnapshotSchedule, newest: &[Timestamp]) {
    let path = Path::new(SnapshotSchedule::NEWEST_PATH);
    if newest.len() == schedule.targets.len()
        && let Some(time) = newest.iter().min()
        && let Err(e) = machine
            .fs
            .replace_file(path, 0o644, |file| write!(file, "{time}"))
    {
        tracing::warn!("cannot write {}: {e}", path.display());
    }
}

/// Saves a temporary snapshot for a backup. The server token is not stored with the snapshot,
/// because the snapshot is deleted from the server after the upload.
async fn take_snapshot(k3s: &K3sHost, membership: &Membership) -> Result<EtcdSnapshot> {
    let _lock = lock_for_changes(k3s, HostLock::PATH)?;
    system::audit_changes(k3s);
    let prefix = PREFIX.parse().map_err(Error::failed)?;
    k3s::save_snapshot(k3s, &prefix, membership.port).await
}

/// Returns the ID that identifies this cluster in the names of backups ([`StoredName::cluster`]):
/// eight hex digits of a hash of the server CA certificate.
///
/// # Errors
/// Fails if the server CA certificate cannot be read.
pub fn cluster_id(k3s: &K3sHost) -> Result<String> {
    let ca = k3s
        .fs
        .read(k3s::paths::server_ca(k3s))
        .context("cannot read the cluster CA certificate")?;
    let mut digits = system::encode_hex(&Sha256::digest(ca));
    digits.truncate(8);
    Ok(digits)
}

async fn config_maps(k3s: &K3sHost) -> Result<Api<ConfigMap>> {
    let client = k3s::api_client(k3s, Path::new(k3s::paths::KUBECONFIG), None).await?;
    Ok(Api::namespaced(client, "kube-system"))
}

fn lineage_error(verb: &str, error: &kube::Error) -> Error {
    let message = kubernetes::describe_api_error(error);
    Error::failed(format!(
        "cannot {verb} ConfigMap kube-system/{LINEAGE}: {message}"
    ))
    .hint("check the Kubernetes API with `smartup status`, then run the command again")
}

fn lineage_of(config_map: &ConfigMap) -> Result<String> {
    let uid = config_map.metadata.uid.as_deref().unwrap_or_default();
    let digits = uid.get(..8).map(str::to_owned);
    digits.ok_or_else(|| Error::failed(format!("ConfigMap kube-system/{LINEAGE} has no UID")))
}

/// Returns the ID of the current backup lineage, or `None` if no backup has run since the setup or
/// the last restore.
async fn read_lineage(api: &Api<ConfigMap>) -> Result<Option<String>> {
    let found = api
        .get_opt(LINEAGE)
        .await
        .map_err(|e| lineage_error("read", &e))?;
    found.as_ref().map(lineage_of).transpose()
}

/// Returns the ID of the current backup lineage, and creates the lineage `ConfigMap` if it is
/// missing.
async fn ensure_lineage(api: &Api<ConfigMap>) -> Result<String> {
    if let Some(lineage) = read_lineage(api).await? {
        return Ok(lineage);
    }
    let config_map = ConfigMap {
        metadata: ObjectMeta {
            name: Some(LINEAGE.into()),
            ..ObjectMeta::default()
        },
        ..ConfigMap::default()
    };
    match api.create(&PostParams::default(), &config_map).await {
        Ok(created) => lineage_of(&created),
        // Another server may have created the ConfigMap at the same time.
        Err(e) => read_lineage(api)
            .await?
            .ok_or_else(|| lineage_error("create", &e)),
    }
}

/// Returns `None` if the lineage has no upload yet, or only uploads of an earlier release.
async fn read_last_upload(api: &Api<ConfigMap>) -> Result<Option<Timestamp>> {
    let found = api
        .get_opt(LINEAGE)
        .await
        .map_err(|e| lineage_error("read", &e))?;
    let text = found.and_then(|config_map| config_map.data?.remove(LAST_UPLOAD));

    // An unreadable record accounts for no upload, so that no snapshot of its lineage is deleted.
    Ok(text.map(|text| text.parse().unwrap_or(Timestamp::MIN)))
}

/// A failure must not prevent the backup of a full etcd. The next backup then starts a new lineage.
async fn record_upload(api: &Api<ConfigMap>, taken: Timestamp) {
    let patch = Patch::Merge(serde_json::json!({ "data": { LAST_UPLOAD: taken.to_string() } }));
    if let Err(e) = api.patch(LINEAGE, &PatchParams::default(), &patch).await {
        tracing::warn!("{}", lineage_error("update", &e).chain());
    }
}

/// Keeps the record of a server whose clock is slightly ahead, but not a record far in the future.
fn next_record(last_upload: Option<Timestamp>, taken: Timestamp) -> Timestamp {
    match last_upload {
        Some(last) if last <= taken + MAX_CLOCK_SKEW => last.max(taken),
        _ => taken,
    }
}

/// Returns true if a backup target has a snapshot of this lineage that is newer than this cluster's last
/// upload. This cluster is then a copy of another one, or the reverse, and must not prune the lineage.
fn is_shared(last_upload: Option<Timestamp>, last_listed: Option<Timestamp>) -> bool {
    last_upload
        .zip(last_listed)
        .is_some_and(|(own, listed)| listed > own)
}

/// Deletes the backup lineage `ConfigMap` that a restore brought back, so that the next backup
/// starts a new lineage. Call this function on the restored server before the restore marker is
/// cleared.
///
/// # Errors
/// Fails if the API rejects the request or remains unavailable for two minutes.
pub async fn start_new_lineage(k3s: &K3sHost) -> Result<()> {
    delete_lineage(&config_maps(k3s).await?).await
}

async fn delete_lineage(api: &Api<ConfigMap>) -> Result<()> {
    let params = DeleteParams::default();
    let deleted = RetryPolicy::every(LINEAGE_RETRY_INTERVAL)
        .with_timeout(LINEAGE_TIMEOUT)
        .run(|| api.delete(LINEAGE, &params), kubernetes::is_transient)
        .await;
    match deleted {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        Err(e) => Err(lineage_error("delete", &e)),
    }
}

/// Returns, for each backup target, the time of the newest verified snapshot in the current
/// lineage, or `None` if the target has no such snapshot. This function changes nothing.
///
/// # Errors
/// Fails if the cluster or its lineage cannot be determined.
pub async fn newest_snapshots(
    k3s: &K3sHost,
    schedule: &SnapshotSchedule,
) -> Result<Vec<(BackupUrl, Result<Option<Timestamp>>)>> {
    let cluster = cluster_id(k3s)?;
    let lineage = read_lineage(&config_maps(k3s).await?).await?;
    let requests = schedule.targets.iter().map(async |store| {
        let (_, listed) = list_own(k3s, store, &cluster, lineage.as_deref()).await?;
        Ok(newest_verified(&listed))
    });
    let results = futures::future::join_all(requests).await;
    Ok(schedule
        .targets
        .iter()
        .map(|store| store.url.clone())
        .zip(results)
        .collect())
}

/// Returns the time of the newest snapshot that passed the test restore.
fn newest_verified(listed: &[StoredSnapshot]) -> Option<Timestamp> {
    listed
        .iter()
        .rfind(|snapshot| snapshot.name.verified)
        .map(|snapshot| snapshot.name.taken)
}

/// Opens a backup target, and lists the snapshots of `cluster` and `lineage`, oldest first.
async fn list_own(
    k3s: &K3sHost,
    store: &BackupTarget,
    cluster: &str,
    lineage: Option<&str>,
) -> Result<(OpenStore, Vec<StoredSnapshot>)> {
    let open = OpenStore::new(k3s, store, Path::new(DIRECTORY), &k3s.http_proxy()?)?;
    let mut listed = open.list().await?;
    listed.retain(|snapshot| is_own(&snapshot.name, cluster, lineage));
    Ok((open, listed))
}

/// Returns true if a stored snapshot belongs to `cluster` and `lineage`, and therefore counts for
/// the retention limit and the backup schedule.
fn is_own(name: &StoredName, cluster: &str, lineage: Option<&str>) -> bool {
    name.cluster == cluster && lineage == Some(name.lineage.as_str())
}

/// The result of checking which backup targets are due for a snapshot.
#[derive(Default)]
struct StoreSurvey<'a> {
    /// The backup targets that are due for a snapshot.
    due: Vec<DueStore<'a>>,
    /// The time of the newest verified snapshot in each backup target that is not due.
    newest: Vec<Timestamp>,
    /// The time of the newest snapshot in any backup target.
    last_listed: Option<Timestamp>,
    /// The errors of the backup targets that could not be checked.
    failures: Vec<Error>,
}

/// Lists the snapshots in each backup target to determine whether the target is due for a snapshot.
async fn survey_stores<'a>(
    k3s: &K3sHost,
    schedule: &'a SnapshotSchedule,
    cluster: &str,
    lineage: &str,
    only_if_due: bool,
) -> StoreSurvey<'a> {
    let mut survey = StoreSurvey::default();
    for store in &schedule.targets {
        match list_own(k3s, store, cluster, Some(lineage)).await {
            Ok((open, listed)) => {
                let now = k3s.now();
                let listed = match without_future(listed, now) {
                    Ok(listed) => listed,
                    Err(e) => {
                        survey
                            .failures
                            .push(Error::failed(store.url.to_string()).because(e));
                        continue;
                    }
                };

                let newest = listed.last().map(|snapshot| snapshot.name.taken);
                survey.last_listed = survey.last_listed.max(newest);
                if !only_if_due || is_due(newest, schedule.every.get(), now) {
                    let url = &store.url;
                    survey.due.push(DueStore { url, open, listed });
                } else {
                    survey.newest.extend(newest_verified(&listed));
                }
            }
            Err(e) => survey.failures.push(e),
        }
    }

    survey
}

/// The maximum time by which a stored snapshot can be dated in the future and still count. The
/// tolerance covers clock differences between servers.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(10);

/// Filters out snapshots that are dated in the future, because the clock of a server was ahead.
/// Such a snapshot could otherwise count as the newest snapshot for years.
///
/// # Errors
/// Refuses if most snapshots are dated in the future. The clock of this server is then probably
/// wrong, and pruning would delete the wrong snapshots.
fn without_future(listed: Vec<StoredSnapshot>, now: Timestamp) -> Result<Vec<StoredSnapshot>> {
    let all = listed.len();
    let past: Vec<StoredSnapshot> = listed
        .into_iter()
        .filter(|snapshot| snapshot.name.taken <= now + MAX_CLOCK_SKEW)
        .collect();

    if past.len() * 2 < all {
        return Err(Error::refused(format!(
            "most snapshots in the backup target are dated in the future according to the clock \
             of this server ({now})"
        ))
        .hint(
            "check the clock of this server. If the clock is correct, delete the snapshots that \
             are dated in the future",
        ));
    }
    Ok(past)
}

/// Returns true if a backup is due: there is no snapshot, or the newest snapshot is at least as old
/// as the interval `every`.
fn is_due(newest: Option<Timestamp>, every: Duration, now: Timestamp) -> bool {
    newest.is_none_or(|newest| {
        Duration::try_from(now.duration_since(newest)).is_ok_and(|age| age >= every)
    })
}

/// Verifies a snapshot with a test restore, and uploads the encrypted snapshot to the `due` backup
/// targets. Returns the targets that received the snapshot. Appends non-fatal errors to `failures`,
/// and records the result of the test restore in `name`.
async fn send_snapshot(
    k3s: &K3sHost,
    snapshot: &EtcdSnapshot,
    schedule: &SnapshotSchedule,
    name: &mut StoredName,
    due: &[DueStore<'_>],
    failures: &mut Vec<Error>,
) -> Result<Vec<BackupUrl>> {
    let token = own_token(k3s)?.ok_or_else(|| {
        Error::failed("k3s has not written the server token yet")
            .hint("wait until k3s is ready (see `smartup status --local`), and try again")
    })?;

    // The test restore can fail although the snapshot is intact.
    match k3s::restore::try_snapshot(k3s, &snapshot.path, &token).await {
        Ok(()) => name.verified = true,
        Err(e) => failures.push(e.within("the snapshot is unverified")),
    }

    let sealed = Path::new(Host::STATE).join("snapshot.tar.age");
    let seal_result = seal(k3s, snapshot, token, schedule, &sealed).await;

    let mut stores = Vec::new();
    if seal_result.is_ok() {
        for store in due {
            match put_and_prune(k3s, store, name, &sealed, schedule.keep).await {
                Ok(prune_error) => {
                    stores.push(store.url.clone());
                    failures.extend(prune_error);
                }
                Err(e) => failures.push(e),
            }
        }
    }

    k3s.fs.remove_file(&sealed)?;
    seal_result.map(|()| stores)
}

async fn seal(
    machine: &Machine,
    snapshot: &EtcdSnapshot,
    token: JoinToken,
    schedule: &SnapshotSchedule,
    target: &Path,
) -> Result<()> {
    let context = "cannot encrypt the snapshot";
    let from = machine.fs.path_for_read(&snapshot.path).context(context)?;
    let to = machine.fs.path_for_write(target).context(context)?;
    let recipients = schedule.recipients.clone();
    let result =
        tokio::task::spawn_blocking(move || seal_snapshot(&from, &token, &recipients, &to)).await;
    result.context(context)?
}

/// Uploads a snapshot, and then deletes the oldest snapshots beyond `keep`. Fails only if the upload
/// fails. Returns the error of a failed deletion as a value. An unverified snapshot replaces only
/// other unverified snapshots.
async fn put_and_prune(
    machine: &Machine,
    store: &DueStore<'_>,
    name: &StoredName,
    sealed: &Path,
    keep: u16,
) -> Result<Option<Error>> {
    store.open.put(machine, name, sealed).await?;

    let outdated: Vec<_> = if name.verified {
        surplus(&store.listed, keep).iter().collect()
    } else {
        store
            .listed
            .iter()
            .rev()
            .filter(|old| !old.name.verified)
            .skip(usize::from(keep.saturating_sub(1)))
            .collect()
    };

    for old in outdated {
        if let Err(e) = store.open.remove(&old.name).await {
            let description = format!("cannot delete the old snapshot {}", old.name);
            return Ok(Some(e.within(description)));
        }
    }

    Ok(None)
}

/// Returns the oldest snapshots, which must be deleted so that `keep` verified snapshots remain
/// after a new upload.
fn surplus(listed: &[StoredSnapshot], keep: u16) -> &[StoredSnapshot] {
    let mut rest = listed;
    for _ in 1..keep {
        let kept = rest.iter().rposition(|snapshot| snapshot.name.verified);
        rest = &rest[..kept.unwrap_or(0)];
    }
    rest
}

fn join_failures(failures: &[Error]) -> Result<()> {
    let hint = failures.iter().find_map(|e| e.hint.clone());
    let texts: Vec<String> = failures.iter().map(Error::chain).collect();
    if texts.is_empty() {
        return Ok(());
    }
    let error = Error::failed(texts.join("\n"));
    Err(match hint {
        Some(hint) => error.hint(hint),
        None => error,
    })
}

#[cfg(test)]
mod tests;
