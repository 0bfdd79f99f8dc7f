//! The snapshot of etcd that is taken before a server gets another k3s: the cluster's way back.

use async_trait::async_trait;
use cluster::Role;
use engine::{Error, Host, Result, Step, StepState};
use jiff::{SignedDuration, Timestamp};
use k3s::{ComparableVersion, EtcdSnapshot, Installation, SnapshotName};

use crate::membership::Membership;
use crate::snapshot::save_with_token;

/// Beginning of the names of these snapshots.
const PREFIX: &str = "upgrade-to-v";
/// Number of them that are kept on a server, the new one among them.
const KEPT: usize = 3;
/// A repeated upgrade reuses a snapshot of at most this age.
const REUSE_TTL: SignedDuration = SignedDuration::from_hours(1);
/// k3s rounds the time in a snapshot's name, so a new snapshot can be slightly in the future.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_mins(1);

/// Snapshot of etcd on this server from before its upgrade to `version`.
pub(crate) struct UpgradeSnapshotStep {
    /// Version that the server is upgraded to.
    pub version: ComparableVersion,
}

/// Name of the snapshot; k3s adds the node's name and the time.
fn snapshot_name(version: &ComparableVersion) -> String {
    format!("upgrade-to-{}", version.as_str().replace('+', "-"))
}

/// Returns true if a snapshot with this name was saved within the last hour.
fn has_recent(snapshots: &[EtcdSnapshot], name: &str, now: Timestamp) -> bool {
    let prefix = format!("{name}-");
    snapshots.iter().any(|snapshot| {
        let age = now.duration_since(snapshot.created);
        snapshot.name.starts_with(&prefix) && (-CLOCK_TOLERANCE..=REUSE_TTL).contains(&age)
    })
}

/// The oldest of these snapshots, which make room for a new one.
fn outdated(snapshots: &[EtcdSnapshot]) -> Vec<&EtcdSnapshot> {
    let own: Vec<&EtcdSnapshot> = snapshots
        .iter()
        .filter(|s| s.name.starts_with(PREFIX))
        .collect();
    own[..own.len().saturating_sub(KEPT)].to_vec()
}

#[async_trait(?Send)]
impl Step for UpgradeSnapshotStep {
    fn name(&self) -> String {
        "etcd snapshot".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        if Installation::of_role(Role::Server).uses_sqlite() {
            return Ok(StepState::InSync);
        }
        let name = snapshot_name(&self.version);
        let taken = has_recent(&k3s::list_snapshots()?, &name, Timestamp::now());
        // one that does not run cannot take any: it is being repaired
        let runs = host
            .systemd
            .active_state(&k3s::paths::unit(Role::Server))
            .await?
            == "active";
        Ok(if taken || !runs {
            StepState::InSync
        } else {
            StepState::drifted(format!("save the etcd snapshot {name}"))
        })
    }

    async fn apply(&self, _host: &Host) -> Result<()> {
        let name: SnapshotName = snapshot_name(&self.version)
            .parse()
            .map_err(Error::failed)?;
        save_with_token(&Membership::require()?, &name, &[]).await?;
        for old in outdated(&k3s::list_snapshots()?) {
            engine::remove_file(&old.path)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_snapshot_from_the_last_hour_is_reused() {
        let created = Timestamp::from_second(1_797_964_423).unwrap();
        let snapshots = [EtcdSnapshot {
            name: "upgrade-to-v1.37.1-k3s1-h1-1797964423".into(),
            path: "snapshot".into(),
            size: 1,
            created,
        }];
        let is_reused = |name: &str, seconds: i64| {
            has_recent(
                &snapshots,
                name,
                created + SignedDuration::from_secs(seconds),
            )
        };
        let name = "upgrade-to-v1.37.1-k3s1";
        assert!(is_reused(name, -1) && is_reused(name, 3600));
        assert!(!is_reused(name, 3601) && !is_reused(name, -3600));
        assert!(!is_reused("upgrade-to-v1.37.2-k3s1", 0));
    }

    #[test]
    fn three_are_kept_and_nobody_elses_go() {
        let snapshot = |name: &str| EtcdSnapshot {
            name: name.into(),
            path: name.into(),
            size: 1,
            created: jiff::Timestamp::UNIX_EPOCH,
        };
        let all = [
            "upgrade-to-v1.34.3-k3s1-h1-1",
            "etcd-snapshot-h1-2",
            "upgrade-to-v1.35.1-k3s1-h1-3",
            "upgrade-to-v1.36.2-k3s1-h1-4",
            "upgrade-to-morrow-h1-5",
            "upgrade-to-v1.37.1-k3s1-h1-6",
        ]
        .map(snapshot);
        assert_eq!(outdated(&all), [&all[0]]);
        assert!(outdated(&all[1..]).is_empty());
        let name = snapshot_name(&"v1.37.1+k3s1".parse().unwrap());
        assert!(name.starts_with(PREFIX) && name.parse::<SnapshotName>().is_ok());
    }
}
