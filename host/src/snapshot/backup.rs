//! Backs up etcd to the backup targets. A backup saves a snapshot, verifies the snapshot with a
//! trial restore, encrypts and uploads the snapshot, and then deletes the oldest stored snapshots.

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use config::{BackupTarget, BackupUrl, JoinToken, Role, SnapshotSchedule};
use jiff::{SignedDuration, Timestamp};
use k3s::restore::RestoreMarker;
use k3s::{EtcdSnapshot, K3sHost, NodeInfo};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{DeleteParams, ObjectMeta, PostParams};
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
/// The time for which [`start_new_lineage`] retries after transient API errors.
const LINEAGE_TIMEOUT: Duration = Duration::from_secs(120);
const LINEAGE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a backup that reached at least one backup target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReport {
    /// The name of the snapshot in the backup targets.
    pub name: String,
    /// The backup targets that received the snapshot.
    pub targets: Vec<BackupUrl>,
    /// The errors that did not prevent the backup: failures of other backup targets, a failure to
    /// delete old snapshots, or a failed trial restore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<String>,
}

/// A backup target that is due for a new snapshot.
struct DueStore<'a> {
    url: &'a BackupUrl,
    open: OpenStore,
    /// The snapshots of this cluster's current lineage in the backup target, oldest first.
    listed: Vec<StoredSnapshot>,
}

/// Saves a snapshot, verifies the snapshot with a trial restore, and uploads the snapshot to the
/// backup targets in this server's schedule.
///
/// With `only_if_due`, only one server runs the backup, and only for the targets whose newest
/// snapshot is old enough. Returns `None` if this server has nothing to do.
///
/// # Errors
/// Returns `Refused` without a schedule, or for a manual backup during a restore. Returns `Failed`
/// if the snapshot cannot be saved or reaches no backup target. A snapshot that fails the trial
/// restore is uploaded as unverified, and the report contains the failure.
pub async fn back_up(k3s: &K3sHost, only_if_due: bool) -> Result<Option<BackupReport>> {
    let Some((membership, schedule)) = check_backup(k3s, only_if_due).await? else {
        return Ok(None);
    };

    let _lock = lock_for_changes(k3s, LOCK)?;
    let cluster = cluster_id(k3s)?;
    let api = config_maps(k3s).await?;
    let lineage = if k3s.dry_run.is_active() {
        // Before the first backup there is no lineage, and the empty lineage matches no snapshot.
        read_lineage(&api).await?.unwrap_or_default()
    } else {
        ensure_lineage(&api).await?
    };

    let StoreSurvey {
        due,
        mut newest,
        mut failures,
    } = survey_stores(k3s, &schedule, &cluster, &lineage, only_if_due).await;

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
    let snapshot = take_snapshot(k3s, &membership).await?;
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
    match k3s::list_nodes(&admin_client(k3s, None).await?).await {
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
    let message = k3s::describe_api_error(error);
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
    let found = api.get_opt(LINEAGE).await;
    let found = found.map_err(|e| lineage_error("read", &e))?;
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
        .run(|| api.delete(LINEAGE, &params), k3s::is_transient)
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
    let urls = schedule.targets.iter().map(|store| store.url.clone());
    Ok(urls.zip(results).collect())
}

/// Returns the time of the newest snapshot that passed the trial restore.
fn newest_verified(listed: &[StoredSnapshot]) -> Option<Timestamp> {
    let newest = listed.iter().rfind(|snapshot| snapshot.name.verified);
    newest.map(|snapshot| snapshot.name.taken)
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

/// Verifies a snapshot with a trial restore, and uploads the encrypted snapshot to the `due` backup
/// targets. Returns the targets that received the snapshot. Appends non-fatal errors to `failures`,
/// and records the result of the trial in `name`.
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

    // The trial can fail although the snapshot is intact.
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
        let unverified = store.listed.iter().rev().filter(|old| !old.name.verified);
        unverified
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
mod tests {
    use std::fs;

    use k3s_fake_api::FakeApi;
    use serde_json::json;
    use system::ErrorKind;

    use super::*;
    use crate::snapshot::store::fake_s3::FakeS3;

    const LINEAGE_PATH: &str = "/api/v1/namespaces/kube-system/configmaps/smartup-backup-lineage";

    fn stored(hours: i64) -> StoredSnapshot {
        StoredSnapshot {
            name: StoredName {
                cluster: "3f9a0c1b".into(),
                taken: Timestamp::from_second(1_797_964_423 + hours * 3600).unwrap(),
                lineage: "7d2e4a60".into(),
                node: "h1".into(),
                verified: true,
            },
            size: 1,
        }
    }

    #[test]
    fn a_snapshot_is_due_when_the_newest_is_old_enough() {
        let every = Duration::from_secs(12 * 3600);
        let at = |hours| stored(hours).name.taken;
        assert!(is_due(None, every, at(0)));
        assert!(!is_due(Some(at(0)), every, at(11)));
        assert!(is_due(Some(at(0)), every, at(12)));
        assert!(!is_due(Some(at(0)), every, at(0) - MAX_CLOCK_SKEW));
    }

    #[test]
    fn the_first_ready_api_server_runs_the_backups() {
        let node = |name: &str, role: &str, witness: bool, ready: &str| -> NodeInfo {
            serde_json::from_value(json!({
                "name": name, "role": role, "witness": witness, "ready": ready,
                "version": "", "address": "", "cordoned": false,
            }))
            .unwrap()
        };
        let nodes = [
            node("a", "agent", false, "True"),
            node("b", "server", true, "True"),
            node("c", "server", false, "Unknown"),
            node("e", "server", false, "True"),
            node("d", "server", false, "True"),
        ];
        assert_eq!(backup_server(&nodes), Some("d"));
        assert_eq!(backup_server(&nodes[..3]), None);
    }

    #[test]
    fn a_wrong_clock_does_not_cause_snapshots_to_be_pruned() {
        let (now, future) = (stored(4).name.taken, stored(9000));
        let mut listed: Vec<_> = (0..5).map(stored).collect();
        let past = listed.clone();
        listed.push(future);
        assert_eq!(without_future(listed.clone(), now).unwrap(), past);
        let long_ago = stored(-9000).name.taken;
        let error = without_future(listed, long_ago).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Refused);
        assert!(without_future(Vec::new(), now).unwrap().is_empty());
    }

    #[test]
    fn only_snapshots_of_the_same_cluster_and_lineage_count() {
        let name = stored(0).name;
        assert!(is_own(&name, "3f9a0c1b", Some("7d2e4a60")));
        assert!(!is_own(&name, "3f9a0c1b", Some("00000000")));
        assert!(!is_own(&name, "00000000", Some("7d2e4a60")));
        assert!(!is_own(&name, "3f9a0c1b", None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lineage_persists_until_a_restore() {
        let fake = FakeApi::default();
        let api: Api<ConfigMap> = Api::namespaced(fake.client(), "kube-system");
        let mut created = 0_u32;
        fake.on(move |objects, request| {
            (request.method == "POST").then(|| {
                created += 1;
                let mut object = request.body.clone();
                object["metadata"]["uid"] = json!(format!("{created:08x}-0000"));
                (201, objects.put(LINEAGE_PATH, object))
            })
        });
        assert_eq!(read_lineage(&api).await.unwrap(), None);
        assert!(fake.changes().is_empty());
        for _ in 0..2 {
            assert_eq!(ensure_lineage(&api).await.unwrap(), "00000001");
        }

        let mut failures = 0..3_u32;
        fake.on(move |_, _| {
            failures
                .next()
                .map(|_| k3s_fake_api::status(503, "starting"))
        });
        for _ in 0..2 {
            delete_lineage(&api).await.unwrap();
        }
        assert_eq!(ensure_lineage(&api).await.unwrap(), "00000002");

        fake.fail("DELETE", LINEAGE_PATH, 503);
        assert!(delete_lineage(&api).await.is_err());
    }

    #[tokio::test]
    async fn old_snapshots_are_pruned_only_after_a_verified_upload() {
        let (old, new) = (stored(0).name, stored(1).name);
        let archive = tempfile::NamedTempFile::new().unwrap();
        fs::write(archive.path(), "new").unwrap();
        let bucket = FakeS3::start();
        bucket.insert(&old, b"old");
        let store = DueStore {
            url: &bucket.url,
            open: bucket.open(),
            listed: vec![stored(0)],
        };

        bucket.corrupt_next_upload();
        let failed = put_and_prune(&Machine::at("/"), &store, &new, archive.path(), 1).await;
        let description = failed.unwrap_err().message;
        assert!(
            description.contains("wrong checksum and was deleted"),
            "{description}"
        );
        assert_eq!(bucket.names(), [old.to_string()]);

        put_and_prune(&Machine::at("/"), &store, &new, archive.path(), 1)
            .await
            .unwrap();
        assert_eq!(bucket.names(), [new.to_string()]);
    }

    #[tokio::test]
    async fn an_upload_succeeds_even_if_pruning_fails() {
        let new = stored(1).name;
        let archive = tempfile::NamedTempFile::new().unwrap();
        fs::write(archive.path(), "new").unwrap();
        // The bucket rejects the deletion, because the listed snapshot does not exist.
        let bucket = FakeS3::start();
        let store = DueStore {
            url: &bucket.url,
            open: bucket.open(),
            listed: vec![stored(0)],
        };
        let uploaded = put_and_prune(&Machine::at("/"), &store, &new, archive.path(), 1).await;
        let error = uploaded.unwrap().unwrap().chain();
        assert!(error.contains("cannot delete the old snapshot"), "{error}");
        assert_eq!(bucket.names(), [new.to_string()]);
    }

    #[tokio::test]
    async fn a_snapshot_is_uploaded_as_unverified_after_a_failed_trial() {
        let root = tempfile::tempdir().unwrap();
        let k3s = K3sHost::at(root.path());
        let token = k3s::paths::node_token(&k3s);
        k3s.fs.create_dir_all(token.parent().unwrap()).unwrap();
        k3s.fs.create_dir_all(Host::STATE).unwrap();
        k3s.fs.write(token, "s3cret").unwrap();
        k3s.fs.write("/snapshot", "fails the trial").unwrap();
        let snapshot = EtcdSnapshot::find(&k3s, "/snapshot").unwrap();

        let bucket = FakeS3::start();
        bucket.insert(&stored(0).name, b"old");
        let due = [DueStore {
            url: &bucket.url,
            open: bucket.open(),
            listed: vec![stored(0)],
        }];
        let schedule = SnapshotSchedule {
            every: "1h".parse().unwrap(),
            keep: 1,
            recipients: vec![crate::age::tests::RECIPIENT.parse().unwrap()],
            targets: Vec::new(),
        };
        let mut name = StoredName {
            verified: false,
            ..stored(1).name
        };
        let mut failures = Vec::new();

        let sent = send_snapshot(&k3s, &snapshot, &schedule, &mut name, &due, &mut failures).await;

        assert_eq!(sent.unwrap().len(), 1);
        assert!(!name.verified && failures[0].chain().contains("unverified"));
        assert_eq!(
            bucket.names(),
            [stored(0).name.to_string(), name.to_string()]
        );
    }

    #[test]
    fn unverified_snapshots_count_neither_as_retained_nor_as_current() {
        let mut listed: Vec<_> = (0..4).map(stored).collect();
        listed[2].name.verified = false;
        listed[3].name.verified = false;

        assert_eq!(surplus(&listed, 2), &listed[..1]);
        assert!(surplus(&listed, 3).is_empty());
        assert_eq!(newest_verified(&listed), Some(listed[1].name.taken));
    }

    #[tokio::test]
    async fn an_unverified_snapshot_replaces_only_unverified_snapshots() {
        let archive = tempfile::NamedTempFile::new().unwrap();
        fs::write(archive.path(), "new").unwrap();
        let bucket = FakeS3::start();
        let name = |n| StoredName {
            verified: n < 2,
            ..stored(n).name
        };

        for n in 0..6 {
            let store = DueStore {
                url: &bucket.url,
                open: bucket.open(),
                listed: (0..n)
                    .map(|n| StoredSnapshot {
                        name: name(n),
                        ..stored(n)
                    })
                    .filter(|old| bucket.names().contains(&old.name.to_string()))
                    .collect(),
            };
            let pruned =
                put_and_prune(&Machine::at("/"), &store, &name(n), archive.path(), 2).await;
            assert!(pruned.unwrap().is_none());
        }

        assert_eq!(bucket.names(), [0, 1, 4, 5].map(|n| name(n).to_string()));
    }

    #[tokio::test]
    async fn a_request_to_s3_uses_the_proxy_of_k3s() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (sender, requests) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let (stream, _) = listener.accept().unwrap();
            let mut lines = std::io::BufRead::lines(std::io::BufReader::new(&stream));
            sender.send(lines.next().unwrap().unwrap()).unwrap();
        });

        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join(DIRECTORY.trim_start_matches('/'));
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join("key"), "id:secret").unwrap();
        let proxy = k3s::http_client::HttpProxy::from_variables(|name| {
            (name == "HTTPS_PROXY").then_some(url.as_str())
        });
        let k3s = K3sHost::at(root.path()).with_planned_proxy(proxy);
        let store = BackupTarget {
            url: "s3://s3.invalid/backups".parse().unwrap(),
            key_file: "key".into(),
            host_key: None,
            region: None,
        };

        assert!(list_own(&k3s, &store, "cluster", None).await.is_err());
        let request = requests.try_recv().unwrap();
        assert_eq!(request, "CONNECT s3.invalid:443 HTTP/1.1");
    }

    #[test]
    fn the_oldest_snapshots_are_pruned() {
        let listed: Vec<_> = (0..5).map(stored).collect();
        assert!(surplus(&listed, 6).is_empty());
        assert_eq!(surplus(&listed, 4), &listed[..2]);
        assert_eq!(surplus(&listed, 1), &listed[..]);
        assert!(surplus(&[], 1).is_empty());
    }

    #[test]
    fn backups_resume_after_the_deletion_of_future_snapshots() {
        let now = stored(4).name.taken;
        let mut listed = vec![stored(0), stored(9000), stored(9001)];
        let hint = without_future(listed.clone(), now).unwrap_err().hint;
        assert!(hint.unwrap().contains("delete the snapshots"));

        listed.retain(|snapshot| snapshot.name.taken <= now);
        assert_eq!(without_future(listed, now).unwrap(), [stored(0)]);
    }

    #[tokio::test]
    async fn the_deletion_of_a_corrupt_copy_leaves_the_previous_backup() {
        let (old, new) = (stored(0).name, stored(1).name);
        let archive = tempfile::NamedTempFile::new().unwrap();
        fs::write(archive.path(), "new").unwrap();
        let bucket = FakeS3::start();
        bucket.insert(&old, b"old");
        let store = DueStore {
            url: &bucket.url,
            open: bucket.open(),
            listed: vec![stored(0)],
        };

        bucket.corrupt_next_upload();
        bucket.fail_next_deletion();
        let failed = put_and_prune(&Machine::at("/"), &store, &new, archive.path(), 1).await;
        let error = failed.unwrap_err();
        assert!(error.message.contains(&new.to_string()));
        assert!(error.hint.unwrap().starts_with("delete the corrupt copy"));

        store.open.remove(&new).await.unwrap();
        assert_eq!(bucket.names(), [old.to_string()]);
    }
}
