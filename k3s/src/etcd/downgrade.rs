//! Downgrades etcd to roll back a failed upgrade of the last server that ran the older etcd
//! version.
//!
//! As soon as all members run a newer minor version, etcd raises the cluster version, and an older
//! member can no longer start. `etcdctl downgrade` lowers the cluster version by at most one minor
//! version (etcd.io/docs/v3.6/downgrades). This module sends the same request.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use config::Role;
use kubernetes::{EtcdError, EtcdStatus, MemberState};
use system::{Context as _, Error, Host, Machine, Result, Step, StepState, backup_path};

use crate::etcd::client::local_etcd_client;
use crate::etcd::local_member::has_etcd_data;
use crate::{K3sHost, paths};

/// The timeout for an etcd downgrade. The leader checks the versions of the members every 4 s, and
/// each member then migrates its own data.
const DOWNGRADE_TIMEOUT: Duration = Duration::from_secs(60);

/// The major and minor version of etcd, for example `(3, 6)`.
type EtcdMinor = (u64, u64);

/// Parses the major and minor version from an etcd version such as `3.6.17`.
fn parse_minor(version: &str) -> Option<EtcdMinor> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Returns the path of the file that stores the previous etcd version during an unfinished upgrade.
fn previous_version_path() -> PathBuf {
    backup_path("etcd-before-upgrade")
}

/// Saves the version of the local etcd member before k3s is upgraded. Keeps a version that was
/// saved earlier. Saves nothing if k3s is down, because the upgrade may be a repair.
pub(crate) async fn save_etcd_version(k3s: &K3sHost) -> Result<()> {
    let path = previous_version_path();
    if k3s.fs.exists(&path)? {
        return Ok(());
    }

    if let Some(status) = local_status(k3s).await? {
        k3s.fs
            .create_dir_all(path.parent().unwrap_or(&path))
            .and_then(|()| k3s.fs.write(&path, status.health.version))
            .context(format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Returns the status of the local etcd member. Returns `None` if this host has no member, or if
/// the member does not respond and the k3s unit is not active.
async fn local_status(k3s: &K3sHost) -> Result<Option<EtcdStatus>> {
    if !has_etcd_data(k3s)? {
        return Ok(None);
    }

    let unit = paths::unit(k3s, Role::Server);
    let status = async { local_etcd_client(k3s)?.local_status().await };
    match status.await {
        Ok(status) => Ok(Some(status)),
        Err(_) if !k3s.systemd.is_active(&unit).await? => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Deletes the saved etcd version after the upgrade has finished.
pub(crate) fn remove_saved_etcd_version(machine: &Machine) -> Result<()> {
    machine.fs.remove_file(previous_version_path())
}

/// Returns true if the etcd cluster version is, or is about to become, higher than `before`,
/// because no voting member reports that version or an older version.
fn has_risen(before: EtcdMinor, members: &[MemberState]) -> bool {
    members.iter().all(|m| {
        let version = m.status.as_ref().and_then(|a| parse_minor(&a.version));
        m.learner || version.is_none_or(|minor| minor > before)
    })
}

/// Lowers the etcd cluster version if necessary, so that the previous etcd version can start on
/// this server again.
///
/// # Errors
/// Fails if etcd is unreachable, or if the downgrade does not finish within 60 s. The previous etcd
/// version cannot start in that case.
pub(crate) async fn lower_cluster_version(k3s: &K3sHost, host: &Host) -> Result<()> {
    let text = host.fs.read_text(previous_version_path())?;
    let Some(before) = text.as_deref().and_then(parse_minor) else {
        return Ok(());
    };

    let etcd = local_etcd_client(k3s)?;
    let members = etcd.members_health().await.map_err(|error| {
        Error::failed("cannot check whether the previous etcd version can use the data")
            .because(Error::from(error))
            .hint("if the rollback fails, remove this server from the cluster and join it again")
    })?;
    if !has_risen(before, &members) {
        return Ok(());
    }

    let target = format!("{}.{}", before.0, before.1);
    host.report_waiting(
        "etcd",
        format!("downgrading the storage version to {target}"),
    );

    let mut last_error = None;
    let lowered = async {
        loop {
            match etcd.local_status().await {
                Ok(status)
                    if status.downgrade_enabled
                        && parse_minor(&status.storage_version) == Some(before) =>
                {
                    break;
                }
                // etcd rejects the downgrade until the cluster version has been raised.
                Ok(status) if !status.downgrade_enabled => {
                    if let Err(e) = etcd.enable_downgrade(&target).await {
                        last_error = Some(e);
                    }
                }
                Ok(_) => {}
                Err(e) => last_error = Some(e),
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };

    tokio::time::timeout(DOWNGRADE_TIMEOUT, lowered)
        .await
        .map_err(|_| timeout_error(&target, last_error.as_ref()))
}

/// Returns the error for a downgrade to `target` that did not finish in time. `last_error` is the
/// last error that etcd returned, if any.
fn timeout_error(target: &str, last_error: Option<&EtcdError>) -> Error {
    let cause = last_error.map_or_default(|e| format!(": {e}"));
    Error::failed(format!(
        "the etcd storage version was not downgraded to {target} within {}s{cause}",
        DOWNGRADE_TIMEOUT.as_secs()
    ))
    .hint(
        "this server cannot be rolled back, because the previous etcd version cannot use the \
         upgraded data. Find out why the new k3s version failed, fix the cause, and run the \
         upgrade again. Alternatively, remove this server from the cluster and join it again",
    )
}

/// The step that cancels an enabled etcd downgrade, so that the cluster version can follow the
/// versions of the members again.
pub(crate) struct CancelDowngradeStep {
    pub(crate) k3s: K3sHost,
}

#[async_trait(?Send)]
impl Step for CancelDowngradeStep {
    fn name(&self) -> String {
        "etcd version".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let status = local_status(&self.k3s).await?;
        Ok(if status.is_some_and(|status| status.downgrade_enabled) {
            StepState::drifted("cancel the etcd downgrade")
        } else {
            StepState::InSync
        })
    }

    async fn apply(&self, _host: &Host) -> Result<()> {
        Ok(local_etcd_client(&self.k3s)?.cancel_downgrade().await?)
    }
}

#[cfg(test)]
mod tests {
    use kubernetes::{Member, MemberHealth, MemberId};

    use super::*;

    fn member(version: Option<&str>, learner: bool) -> MemberState {
        let member = Member {
            id: MemberId(1),
            name: String::new(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            learner,
        };
        let health = version.map(|version| MemberHealth {
            id: MemberId(1),
            version: version.into(),
            db_size: 0,
            db_size_in_use: 0,
            leader: None,
            raft_index: 0,
            learner,
            errors: Vec::new(),
        });
        MemberState::new(member, health.ok_or(EtcdError::NotInSync))
    }

    #[test]
    fn the_cluster_version_rises_when_no_voter_runs_the_old_version() {
        let risen = |versions: &[Option<&str>]| {
            let members: Vec<_> = versions.iter().map(|v| member(*v, false)).collect();
            has_risen((3, 6), &members)
        };
        assert!(risen(&[Some("3.7.4"), Some("3.7.1")]));
        assert!(!risen(&[Some("3.7.4"), Some("3.6.17")]));
        // A member that does not respond may already have been upgraded.
        assert!(risen(&[Some("3.7.4"), None]));
        assert!(has_risen(
            (3, 6),
            &[member(Some("3.7.4"), false), member(Some("3.6.0"), true)]
        ));
    }

    #[test]
    fn parses_etcd_versions() {
        assert_eq!(parse_minor("3.6.17"), Some((3, 6)));
        assert_eq!(parse_minor("3.6.0-k3s1"), Some((3, 6)));
        assert_eq!(parse_minor(""), None);
    }

    #[test]
    fn a_timeout_names_a_cause_only_if_etcd_returned_an_error() {
        let plain = timeout_error("3.5", None).message;
        assert!(plain.ends_with("to 3.5 within 60s"), "{plain}");
        let cause = EtcdError::NotALearner;
        let with_cause = timeout_error("3.5", Some(&cause)).message;
        assert_eq!(with_cause, format!("{plain}: {cause}"));
    }
}
