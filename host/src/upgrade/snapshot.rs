//! Saves an etcd snapshot before k3s is upgraded on a server, so that the cluster can be restored.

use async_trait::async_trait;
use config::{K3sVersion, Role};
use jiff::{SignedDuration, Timestamp};
use k3s::{EtcdSnapshot, K3sHost, SnapshotName};
use system::{Error, Host, Result, Step, StepState};

use crate::membership::Membership;
use crate::snapshot::save_with_token;

const PREFIX: &str = "upgrade-to-v";
/// The number of pre-upgrade snapshots that a server keeps, including the new snapshot.
const RETAINED_SNAPSHOTS: usize = 3;
/// The maximum age of a pre-upgrade snapshot that a repeated upgrade reuses instead of saving a new
/// snapshot.
const REUSE_TTL: SignedDuration = SignedDuration::from_hours(1);
/// The maximum time by which a reusable pre-upgrade snapshot can be dated in the future. k3s rounds
/// the time in a snapshot's name.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_mins(1);

/// The step that saves an etcd snapshot on this server before the k3s upgrade to `version`.
pub(crate) struct UpgradeSnapshotStep {
    pub k3s: K3sHost,
    /// The k3s version that the upgrade installs. The name of the pre-upgrade snapshot contains
    /// this version.
    pub version: K3sVersion,
}

/// Returns the name of the pre-upgrade snapshot. k3s appends the node name and a timestamp.
fn snapshot_name(version: &K3sVersion) -> String {
    format!("upgrade-to-{}", version.as_str().replace('+', "-"))
}

/// Returns the newest snapshot that this server saved before an upgrade to `version`, if any.
///
/// # Errors
/// Fails if the snapshot directory cannot be read.
pub(crate) fn newest_before(k3s: &K3sHost, version: &K3sVersion) -> Result<Option<EtcdSnapshot>> {
    let prefix = format!("{}-", snapshot_name(version));
    Ok(k3s::list_snapshots(k3s)?
        .into_iter()
        .rfind(|snapshot| snapshot.name.starts_with(&prefix)))
}

/// Returns true if a snapshot with this name was saved within the last hour.
fn has_recent(snapshots: &[EtcdSnapshot], name: &str, now: Timestamp) -> bool {
    let prefix = format!("{name}-");
    snapshots.iter().any(|snapshot| {
        let age = now.duration_since(snapshot.created);
        snapshot.name.starts_with(&prefix) && (-CLOCK_TOLERANCE..=REUSE_TTL).contains(&age)
    })
}

/// Returns the oldest pre-upgrade snapshots, which exceed the number of snapshots to retain.
fn outdated(snapshots: &[EtcdSnapshot]) -> Vec<&EtcdSnapshot> {
    let own: Vec<&EtcdSnapshot> = snapshots
        .iter()
        .filter(|s| s.name.starts_with(PREFIX))
        .collect();
    own[..own.len().saturating_sub(RETAINED_SNAPSHOTS)].to_vec()
}

#[async_trait(?Send)]
impl Step for UpgradeSnapshotStep {
    fn name(&self) -> String {
        "etcd snapshot".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        if self.k3s.uses_sqlite()? {
            return Ok(StepState::InSync);
        }

        let name = snapshot_name(&self.version);
        let taken = has_recent(&k3s::list_snapshots(&self.k3s)?, &name, self.k3s.now());
        // A stopped server cannot save a snapshot, and the upgrade is then a repair.
        let is_running = host
            .systemd
            .is_active(&k3s::paths::unit(&self.k3s, Role::Server))
            .await?;

        Ok(if taken || !is_running {
            StepState::InSync
        } else {
            StepState::drifted(format!("save the etcd snapshot {name}"))
        })
    }

    async fn apply(&self, _host: &Host) -> Result<()> {
        let name: SnapshotName = snapshot_name(&self.version)
            .parse()
            .map_err(Error::failed)?;
        save_with_token(&self.k3s, &Membership::require(&self.k3s)?, &name, &[]).await?;
        for old in outdated(&k3s::list_snapshots(&self.k3s)?) {
            self.k3s.fs.remove_file(&old.path)?;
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
    fn prunes_only_upgrade_snapshots_beyond_the_newest_three() {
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
