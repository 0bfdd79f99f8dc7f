//! A snapshot that is kept away from the servers: taken, tried, encrypted, and put into each store;
//! the oldest go.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use cluster::{JoinToken, Role, SnapshotSchedule, SnapshotStore, StoreUrl};
use engine::{Context as _, Error, ErrorKind, ErrorReason, Host, HostFacts, HostLock, Result};
use jiff::{SignedDuration, Timestamp};
use k3s::restore::RestoreMarker;
use k3s::{EtcdSnapshot, NodeInfo};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{DeleteParams, ObjectMeta, PostParams};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::schedule::{FOLDER, load_schedule};
use super::sealed_archive::seal_snapshot;
use super::store::{OpenStore, StoredName, StoredSnapshot};
use super::{own_token, server_membership};
use crate::disruption::admin_client;
use crate::membership::Membership;

/// Keeps two of these apart; others may work on the host meanwhile.
const LOCK: &str = "/run/smartup-snapshot.lock";
/// Prefix of such a snapshot as long as it is on the server.
const PREFIX: &str = "smartup-scheduled";
/// The `ConfigMap` in `kube-system` whose UID provides [`StoredName::lineage`].
const LINEAGE: &str = "smartup-backup-lineage";
/// The time for which [`start_new_lineage`] retries after transient API errors.
const LINEAGE_TIMEOUT: Duration = Duration::from_secs(120);
const LINEAGE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Result of a snapshot that was kept away from the servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReport {
    /// Name in the stores.
    pub name: String,
    /// The stores that have it.
    pub targets: Vec<StoreUrl>,
    /// Problems that came up all the same: with other stores, or with the trial.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<String>,
}

/// Store that gets a snapshot.
struct DueStore<'a> {
    url: &'a StoreUrl,
    open: OpenStore,
    /// This cluster's snapshots there, the oldest first.
    listed: Vec<StoredSnapshot>,
}

/// Takes a snapshot, tries it, and puts it into the stores of this server's schedule.
/// With `only_if_due`, only one server runs the backup, and only for the targets whose newest
/// snapshot is old enough. Returns `None` if this server has nothing to do.
///
/// # Errors
/// Returns `Refused` without a schedule, or for a manual backup during a restore. Returns `Failed`
/// if the snapshot cannot be saved, fails the trial restore, or reaches no backup location.
pub async fn back_up(only_if_due: bool) -> Result<Option<BackupReport>> {
    let Some((membership, schedule, facts)) = check_backup(only_if_due).await? else {
        return Ok(None);
    };
    let _lock = HostLock::acquire(Path::new(LOCK))?;
    let cluster = cluster_digits(&membership)?;
    let lineage = ensure_lineage(&config_maps().await?).await?;
    let StoreSurvey {
        due,
        mut newest,
        mut failures,
    } = survey_stores(&schedule, &cluster, &lineage, only_if_due).await;
    if due.is_empty() {
        note_newest(&schedule, &newest);
        return join_failures(&failures).map(|()| None);
    }
    let name = StoredName {
        cluster,
        taken: Timestamp::now(),
        lineage,
        node: k3s::node_name(&facts)?.to_string(),
    };
    let snapshot = take_snapshot(&membership).await?;
    let sent = send_snapshot(&snapshot, &schedule, &name, &due, &mut failures).await;
    engine::remove_file(&snapshot.path)?;
    let stores = sent?;
    newest.extend(stores.iter().map(|_| name.taken));
    note_newest(&schedule, &newest);
    if stores.is_empty() {
        join_failures(&failures)?;
    }
    Ok(Some(BackupReport {
        name: name.to_string(),
        targets: stores,
        failures: failures.iter().map(Error::chain).collect(),
    }))
}

/// Checks that this server can run a backup. Returns `None` if a scheduled backup is skipped here.
async fn check_backup(
    only_if_due: bool,
) -> Result<Option<(Membership, SnapshotSchedule, HostFacts)>> {
    let membership = server_membership()?;
    // Until a restore is complete, the restored data can contain the original cluster's lineage.
    if RestoreMarker::load()?.is_some() {
        let what = "cannot back up while a restore is in progress on this server";
        if only_if_due {
            tracing::warn!("{what}");
            return Ok(None);
        }
        return Err(Error::refused(what).hint("complete the restore first"));
    }
    let schedule = load_schedule()?.ok_or_else(|| {
        Error::refused("no backup target is configured on this server")
            .hint("add `snapshots.targets` to cluster.yaml, and run `smartup apply`")
    })?;
    let facts = HostFacts::gather().await?;
    if only_if_due && !runs_scheduled_backups(&membership, &facts).await? {
        return Ok(None);
    }
    Ok(Some((membership, schedule, facts)))
}

/// Returns true if this server holds the VIP, or is the [`backup_server`] of a cluster with an
/// endpoint.
async fn runs_scheduled_backups(membership: &Membership, facts: &HostFacts) -> Result<bool> {
    if membership.vip().is_some() {
        return Ok(membership.holds_vip(facts));
    }
    let name = k3s::node_name(facts)?;
    match k3s::list_nodes(&admin_client(None).await?).await {
        Ok(nodes) => Ok(backup_server(&nodes) == Some(name.as_str())),
        Err(e) if e.is(ErrorReason::ApiUnavailable) => {
            tracing::warn!("skipping the scheduled backup: {}", e.chain());
            Ok(false)
        }
        Err(e) => Err(e),
    }
}

/// Returns the lowest name of the API servers that are Ready or only wait for a CNI plugin.
fn backup_server(nodes: &[NodeInfo]) -> Option<&str> {
    nodes
        .iter()
        .filter(|node| node.role == Role::Server && !node.witness && node.is_running())
        .map(|node| node.name.as_str())
        .min()
}

/// Runs the checks of [`back_up`], and returns the changes that the backup would make.
pub(crate) async fn preview_backup(only_if_due: bool) -> Result<Vec<String>> {
    let Some((membership, schedule, _)) = check_backup(only_if_due).await? else {
        return Ok(Vec::new());
    };
    let cluster = cluster_digits(&membership)?;
    // Before the first backup there is no lineage, and the empty lineage matches no snapshot.
    let lineage = read_lineage(&config_maps().await?).await?;
    let survey = survey_stores(
        &schedule,
        &cluster,
        &lineage.unwrap_or_default(),
        only_if_due,
    )
    .await;
    join_failures(&survey.failures)?;
    let upload = |target: &DueStore<'_>| {
        format!(
            "upload a new snapshot to {}, and delete old snapshots beyond the retention limit",
            target.url
        )
    };
    Ok(survey.due.iter().map(upload).collect())
}

/// Notes up to when all stores have snapshots. `newest` has a time for each store that is up to
/// date; where one is not, the note stays as it is, and grows old.
fn note_newest(schedule: &SnapshotSchedule, newest: &[Timestamp]) {
    let path = Path::new(SnapshotSchedule::NEWEST_PATH);
    if newest.len() == schedule.targets.len()
        && let Some(time) = newest.iter().min()
        && let Err(e) = engine::replace_file(path, 0o644, |file| write!(file, "{time}"))
    {
        tracing::warn!("cannot write {}: {e}", path.display());
    }
}

/// Takes a snapshot that stays on the server only until it is elsewhere, so its token is not kept
/// with it.
async fn take_snapshot(membership: &Membership) -> Result<EtcdSnapshot> {
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    engine::audit_changes();
    let prefix = PREFIX.parse().map_err(Error::failed)?;
    k3s::save_snapshot(&prefix, membership.port).await
}

/// Returns the value of [`StoredName::cluster`] for this server's cluster.
///
/// # Errors
/// Fails if the server CA certificate cannot be read.
pub fn cluster_digits(membership: &Membership) -> Result<String> {
    let mut whose =
        fs::read(k3s::paths::server_ca()).context("cannot read the cluster CA certificate")?;
    whose.extend(membership.api.host().to_string().bytes());
    let mut digits = engine::encode_hex(&Sha256::digest(whose));
    digits.truncate(8);
    Ok(digits)
}

async fn config_maps() -> Result<Api<ConfigMap>> {
    let client = k3s::api_client(Path::new(k3s::paths::KUBECONFIG), None).await?;
    Ok(Api::namespaced(client, "kube-system"))
}

fn lineage_error(verb: &str, error: &kube::Error) -> Error {
    let why = k3s::describe_api_error(error);
    Error::failed(format!(
        "cannot {verb} ConfigMap kube-system/{LINEAGE}: {why}"
    ))
    .hint("check the Kubernetes API with `smartup status`, then run the command again")
}

fn lineage_of(config_map: &ConfigMap) -> Result<String> {
    let uid = config_map.metadata.uid.as_deref().unwrap_or_default();
    let digits = uid.get(..8).map(str::to_owned);
    digits.ok_or_else(|| Error::failed(format!("ConfigMap kube-system/{LINEAGE} has no UID")))
}

/// Returns the current lineage, or `None` if no backup has run since the setup or the last restore.
async fn read_lineage(api: &Api<ConfigMap>) -> Result<Option<String>> {
    let found = api.get_opt(LINEAGE).await;
    let found = found.map_err(|e| lineage_error("read", &e))?;
    found.as_ref().map(lineage_of).transpose()
}

/// Returns the current lineage, and creates the `ConfigMap` if it is missing.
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

/// Deletes the lineage that a restore brought back, so that the next backup starts a new lineage.
/// Call this function on the restored server before the restore marker is cleared.
///
/// # Errors
/// Fails if the API rejects the request or remains unavailable for two minutes.
pub async fn start_new_lineage() -> Result<()> {
    delete_lineage(&config_maps().await?).await
}

async fn delete_lineage(api: &Api<ConfigMap>) -> Result<()> {
    let started = Instant::now();
    loop {
        match api.delete(LINEAGE, &DeleteParams::default()).await {
            Ok(_) => return Ok(()),
            Err(kube::Error::Api(status)) if status.is_not_found() => return Ok(()),
            Err(e) if k3s::is_transient(&e) && started.elapsed() < LINEAGE_TIMEOUT => {
                tokio::time::sleep(LINEAGE_RETRY_INTERVAL).await;
            }
            Err(e) => return Err(lineage_error("delete", &e)),
        }
    }
}

/// Returns the time of the current lineage's newest snapshot in each backup location. This function
/// changes nothing.
///
/// # Errors
/// Fails if the cluster or its lineage cannot be determined.
pub async fn newest_snapshots(
    schedule: &SnapshotSchedule,
) -> Result<Vec<(StoreUrl, Result<Option<Timestamp>>)>> {
    let cluster = cluster_digits(&server_membership()?)?;
    let lineage = read_lineage(&config_maps().await?).await?;
    let asked = schedule.targets.iter().map(async |store| {
        let (_, listed) = list_own(store, &cluster, lineage.as_deref()).await?;
        Ok(listed.last().map(|snapshot| snapshot.name.taken))
    });
    let answers = futures::future::join_all(asked).await;
    let urls = schedule.targets.iter().map(|store| store.url.clone());
    Ok(urls.zip(answers).collect())
}

/// Opens a backup location and lists the snapshots of one lineage, oldest first.
async fn list_own(
    store: &SnapshotStore,
    cluster: &str,
    lineage: Option<&str>,
) -> Result<(OpenStore, Vec<StoredSnapshot>)> {
    let open = OpenStore::new(store, Path::new(FOLDER))?;
    let mut listed = open.list().await?;
    listed.retain(|snapshot| is_own(&snapshot.name, cluster, lineage));
    Ok((open, listed))
}

/// Returns true if a stored snapshot counts for this cluster's retention and schedule.
fn is_own(name: &StoredName, cluster: &str, lineage: Option<&str>) -> bool {
    name.cluster == cluster && lineage == Some(name.lineage.as_str())
}

/// Result of asking all stores.
#[derive(Default)]
struct StoreSurvey<'a> {
    /// Stores that get a snapshot now.
    due: Vec<DueStore<'a>>,
    /// Time of the newest snapshot in each store that needs none.
    newest: Vec<Timestamp>,
    /// Errors of the others.
    failures: Vec<Error>,
}

/// Asks each store whether it needs a snapshot.
async fn survey_stores<'a>(
    schedule: &'a SnapshotSchedule,
    cluster: &str,
    lineage: &str,
    only_if_due: bool,
) -> StoreSurvey<'a> {
    let mut survey = StoreSurvey::default();
    for store in &schedule.targets {
        match list_own(store, cluster, Some(lineage)).await {
            Ok((open, listed)) => {
                let now = Timestamp::now();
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
                    survey.newest.extend(newest);
                }
            }
            Err(e) => survey.failures.push(e),
        }
    }
    survey
}

/// Difference between the clocks of two servers that counts for nothing.
const SKEW: SignedDuration = SignedDuration::from_mins(10);

/// Leaves out snapshots of a server whose clock was ahead: they would be the newest for years.
///
/// # Errors
/// Refused when most are from the future: then it is this server's clock that is wrong, and what it
/// takes for old would go.
fn without_future(listed: Vec<StoredSnapshot>, now: Timestamp) -> Result<Vec<StoredSnapshot>> {
    let all = listed.len();
    let past: Vec<StoredSnapshot> = listed
        .into_iter()
        .filter(|snapshot| snapshot.name.taken <= now + SKEW)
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

/// True if the next snapshot is to be taken.
fn is_due(newest: Option<Timestamp>, every: Duration, now: Timestamp) -> bool {
    newest.is_none_or(|newest| {
        Duration::try_from(now.duration_since(newest)).is_ok_and(|age| age >= every)
    })
}

/// Tries the snapshot, and puts it into the stores. Answers those that have it.
async fn send_snapshot(
    snapshot: &EtcdSnapshot,
    schedule: &SnapshotSchedule,
    name: &StoredName,
    due: &[DueStore<'_>],
    failures: &mut Vec<Error>,
) -> Result<Vec<StoreUrl>> {
    let token = own_token()?.ok_or_else(|| {
        Error::failed("k3s has not written the server token yet")
            .hint("wait until k3s is ready (see `smartup status --local`), and try again")
    })?;
    let is_tried = match k3s::restore::try_snapshot(&snapshot.path, &token).await {
        Ok(()) => true,
        // not tried, which is better than none
        Err(e) if e.kind == ErrorKind::Refused => {
            failures.push(e);
            false
        }
        Err(e) => return Err(e),
    };
    let sealed = Path::new(Host::STATE).join("snapshot.tar.age");
    let made = seal(snapshot, token, schedule, &sealed).await;
    let mut stores = Vec::new();
    if made.is_ok() {
        for store in due {
            let prune = if is_tried { schedule.keep } else { u16::MAX };
            match put_and_prune(store, name, &sealed, prune).await {
                Ok(()) => stores.push(store.url.clone()),
                Err(e) => failures.push(e),
            }
        }
    }
    engine::remove_file(&sealed)?;
    made.map(|()| stores)
}

async fn seal(
    snapshot: &EtcdSnapshot,
    token: JoinToken,
    schedule: &SnapshotSchedule,
    target: &Path,
) -> Result<()> {
    let (from, to) = (snapshot.path.clone(), target.to_owned());
    let recipients = schedule.recipients.clone();
    let done =
        tokio::task::spawn_blocking(move || seal_snapshot(&from, &token, &recipients, &to)).await;
    done.context("cannot encrypt the snapshot")?
}

async fn put_and_prune(
    store: &DueStore<'_>,
    name: &StoredName,
    sealed: &Path,
    keep: u16,
) -> Result<()> {
    store.open.put(name, sealed).await?;
    for old in surplus(&store.listed, keep) {
        store.open.remove(&old.name).await?;
    }
    Ok(())
}

/// Snapshots that go, so that so many are left with a new one.
fn surplus(listed: &[StoredSnapshot], keep: u16) -> &[StoredSnapshot] {
    let count = (listed.len() + 1).saturating_sub(keep.into());
    &listed[..count.min(listed.len())]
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
    use fake_api::FakeApi;
    use serde_json::json;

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
        assert!(!is_due(Some(at(0)), every, at(0) - SKEW));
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
    fn a_clock_that_was_wrong_costs_no_snapshot() {
        let (now, future) = (stored(4).name.taken, stored(9000));
        let mut listed: Vec<_> = (0..5).map(stored).collect();
        let past = listed.clone();
        listed.push(future);
        assert_eq!(without_future(listed.clone(), now).unwrap(), past);
        let long_ago = stored(-9000).name.taken;
        let why = without_future(listed, long_ago).unwrap_err();
        assert_eq!(why.kind, ErrorKind::Refused);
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
    async fn a_lineage_lasts_until_a_restore() {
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
        fake.on(move |_, _| failures.next().map(|_| fake_api::status(503, "starting")));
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
        let failed = put_and_prune(&store, &new, archive.path(), 1).await;
        let what = failed.unwrap_err().what;
        assert!(what.contains("wrong checksum and was deleted"), "{what}");
        assert_eq!(bucket.names(), [old.to_string()]);

        put_and_prune(&store, &new, archive.path(), 1)
            .await
            .unwrap();
        assert_eq!(bucket.names(), [new.to_string()]);
    }

    #[test]
    fn the_oldest_go() {
        let listed: Vec<_> = (0..5).map(stored).collect();
        assert!(surplus(&listed, 6).is_empty());
        assert_eq!(surplus(&listed, 4), &listed[..2]);
        assert_eq!(surplus(&listed, 1), &listed[..]);
        assert!(surplus(&[], 1).is_empty());
    }
}
