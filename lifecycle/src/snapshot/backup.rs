//! A snapshot that is kept away from the servers: taken, tried, encrypted, and put into each store;
//! the oldest go.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use cluster::{JoinToken, SnapshotSchedule, SnapshotStore, StoreUrl};
use engine::{Context as _, Error, ErrorKind, Host, HostFacts, HostLock, Result};
use jiff::{SignedDuration, Timestamp};
use k3s::EtcdSnapshot;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::schedule::{FOLDER, load_schedule};
use super::sealed_archive::seal_snapshot;
use super::store::{OpenStore, StoredName, StoredSnapshot};
use super::{own_token, server_membership};
use crate::membership::Membership;

/// Keeps two of these apart; others may work on the host meanwhile.
const LOCK: &str = "/run/smartup-snapshot.lock";
/// Prefix of such a snapshot as long as it is on the server.
const PREFIX: &str = "smartup-scheduled";

/// Result of a snapshot that was kept away from the servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReport {
    /// Name in the stores.
    pub name: String,
    /// The stores that have it.
    pub stores: Vec<StoreUrl>,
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
/// `only_if_due`: where this server has the VIP, and only into those stores whose newest is old
/// enough; None when there is none.
///
/// # Errors
/// Refused without a schedule; failed when a snapshot cannot be taken or restored, or has reached
/// no store.
pub async fn back_up(only_if_due: bool) -> Result<Option<BackupReport>> {
    let membership = server_membership()?;
    let schedule = load_schedule()?.ok_or_else(|| {
        Error::refused("this server has no schedule of snapshots")
            .hint("cluster.yaml has `snapshots: {stores: […]}` for it; then smartup apply")
    })?;
    let facts = HostFacts::gather().await?;
    if only_if_due && !facts.has_address(membership.vip.addr()) {
        return Ok(None);
    }
    let _lock = HostLock::acquire(Path::new(LOCK))?;
    let cluster = cluster_digits(&membership)?;
    let StoreSurvey {
        due,
        mut newest,
        mut failures,
    } = survey_stores(&schedule, &cluster, only_if_due).await;
    if due.is_empty() {
        note_newest(&schedule, &newest);
        return join_failures(&failures).map(|()| None);
    }
    let name = StoredName {
        cluster,
        taken: Timestamp::now(),
        node: facts.hostname.clone(),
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
        stores,
        failures: failures.iter().map(Error::chain).collect(),
    }))
}

/// Notes up to when all stores have snapshots. `newest` has a time for each store that is up to
/// date; where one is not, the note stays as it is, and grows old.
fn note_newest(schedule: &SnapshotSchedule, newest: &[Timestamp]) {
    let path = Path::new(SnapshotSchedule::NEWEST_PATH);
    if newest.len() == schedule.stores.len()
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

/// Identifier of a snapshot's cluster, as [`StoredName`] has it. A copy of the cluster, made from a
/// snapshot to try that, has another address.
fn cluster_digits(membership: &Membership) -> Result<String> {
    let mut whose = fs::read(k3s::paths::SERVER_CA).context("cannot read the cluster's CA")?;
    whose.extend(membership.vip.addr().to_string().bytes());
    let mut digits = engine::encode_hex(&Sha256::digest(whose));
    digits.truncate(8);
    Ok(digits)
}

/// Time of this cluster's newest snapshot in each store of a schedule.
///
/// # Errors
/// When it cannot be told which cluster this is.
pub async fn newest_snapshots(
    schedule: &SnapshotSchedule,
) -> Result<Vec<(StoreUrl, Result<Option<Timestamp>>)>> {
    let cluster = cluster_digits(&server_membership()?)?;
    let asked = schedule.stores.iter().map(async |store| {
        let (_, listed) = list_own(store, &cluster).await?;
        Ok(listed.last().map(|snapshot| snapshot.name.taken))
    });
    let answers = futures::future::join_all(asked).await;
    let urls = schedule.stores.iter().map(|store| store.url.clone());
    Ok(urls.zip(answers).collect())
}

/// A store, and this cluster's snapshots there, the oldest first.
async fn list_own(
    store: &SnapshotStore,
    cluster: &str,
) -> Result<(OpenStore, Vec<StoredSnapshot>)> {
    let open = OpenStore::new(store, Path::new(FOLDER))?;
    let mut listed = open.list().await?;
    listed.retain(|snapshot| snapshot.name.cluster == cluster);
    Ok((open, listed))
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
    only_if_due: bool,
) -> StoreSurvey<'a> {
    let mut survey = StoreSurvey::default();
    for store in &schedule.stores {
        match list_own(store, cluster).await {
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
            "most snapshots there are from the future: is this server's clock right? It says {now}"
        ))
        .hint("chrony keeps it right; if it is right, remove those snapshots"));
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
        Error::failed("this server has no token")
            .hint("k3s writes it when it is ready: smartup status says whether it is")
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
    done.context("the snapshot cannot be encrypted")?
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
    use super::*;

    fn stored(hours: i64) -> StoredSnapshot {
        StoredSnapshot {
            name: StoredName {
                cluster: "3f9a0c1b".into(),
                taken: Timestamp::from_second(1_797_964_423 + hours * 3600).unwrap(),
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
    fn a_clock_that_was_wrong_costs_no_snapshot() {
        let (now, future) = (stored(4).name.taken, stored(9000));
        let mut listed: Vec<_> = (0..5).map(stored).collect();
        let past = listed.clone();
        listed.push(future);
        assert_eq!(without_future(listed.clone(), now).unwrap(), past);
        let long_ago = stored(-9000).name.taken;
        let why = without_future(listed, long_ago).unwrap_err();
        assert!(why.what.contains("is this server's clock right?"));
        assert!(without_future(Vec::new(), now).unwrap().is_empty());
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
