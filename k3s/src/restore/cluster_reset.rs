//! The step that resets a server to a single-member cluster with the data of a snapshot.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use config::Role;
use jiff::Timestamp;
use system::{ActiveState, Error, Host, ProbeResult, Result, Step, StepState, last_lines};

use crate::restore::{RestoreMarker, RestoreStage};
use crate::secrets::encryption::SECRETS_KEY;
use crate::{K3sHost, paths};

/// The transient unit that runs the k3s restore. The unit keeps running if smartup is killed, and
/// the next run finds the unit by this name.
const UNIT: &str = "smartup-restore.service";

/// The file with which k3s prevents two consecutive cluster resets. An interrupted reset leaves the
/// file behind.
const RESET_FLAG: &str = "server/db/reset-flag";

/// Returns the k3s flags that restore `snapshot`, which follow the unit's flags in a restore and in
/// a test restore. The flags disable `--etcd-s3`, with which k3s would treat the path as the name
/// of an object in its bucket. The flags also clear `--server`, because k3s refuses to restore
/// while `server` is set.
pub(super) fn cluster_reset_flags(snapshot: &Path) -> [String; 4] {
    [
        "--cluster-reset".to_owned(),
        format!("--cluster-reset-restore-path={}", snapshot.display()),
        "--etcd-s3=false".to_owned(),
        "--server=".to_owned(),
    ]
}

/// Checks that a snapshot restore can override the k3s setting `server` with `--server`. k3s does
/// not accept the short and the long spelling of one flag together.
///
/// # Errors
/// Returns `Refused` if the settings use the short spelling. Fails if the settings are unreadable.
pub fn check_server_flag(k3s: &K3sHost) -> Result<()> {
    let words = crate::effective_settings(k3s, Role::Server)?.node_args();
    if words.iter().any(|word| word == "-s" || word == "--s") {
        return Err(Error::refused(
            "cannot override the k3s setting `server`, because the setting is written as `s`",
        )
        .hint(
            "move the setting to the config.yaml of k3s, and write the key as `server`. If you \
             edited the unit, run `systemctl daemon-reload`",
        ));
    }
    Ok(())
}

/// The step that runs `k3s server --cluster-reset` with the settings of the k3s unit, which makes
/// this server a single-member cluster with the data of a snapshot. k3s itself moves the old etcd
/// data to another directory.
pub struct ClusterResetStep {
    pub k3s: K3sHost,
    pub snapshot: PathBuf,
    /// True if the snapshot has encrypted Secrets. Such a snapshot also contains the encryption
    /// key.
    pub encrypted_secrets: bool,
}

impl ClusterResetStep {
    /// Stops the restore unit from an earlier run, which may have used a different snapshot.
    ///
    /// # Errors
    /// Fails if the request to systemd fails.
    pub async fn stop_earlier_run(host: &Host) -> Result<()> {
        if host.systemd.unit_state(UNIT).await?.exists() {
            host.systemd.stop_unit(UNIT).await
        } else {
            Ok(())
        }
    }

    async fn probe_restore(&self, host: &Host, since: Timestamp) -> Result<ProbeResult<()>> {
        let state = host.systemd.unit_state(UNIT).await?;

        match (state.active, state.sub.as_str()) {
            (ActiveState::Active, "exited") => Ok(ProbeResult::Done(())),
            (ActiveState::Failed, _) => {
                let log_tail = last_lines(&self.k3s, UNIT, 8, Some(since)).await.join("\n");
                Err(Error::failed(format!(
                    "k3s cannot restore {}:\n{log_tail}",
                    self.snapshot.display()
                ))
                .hint(format!(
                    "read the full log with `journalctl -u {UNIT}`. The old etcd data is in \
                     {}/server/db",
                    paths::data(&self.k3s).display()
                )))
            }
            // The unit is briefly inactive before starting, so an inactive unit is not an error.
            _ => Ok(ProbeResult::still_missing(
                "k3s is restoring etcd from the snapshot",
            )),
        }
    }
}

#[async_trait(?Send)]
impl Step for ClusterResetStep {
    fn name(&self) -> String {
        "etcd restore".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let is_restored = RestoreMarker::load(&self.k3s)?.is_some_and(|marker| {
            marker.stage
                == RestoreStage::Restored {
                    snapshot: self.snapshot.clone(),
                }
        });
        Ok(if is_restored {
            StepState::InSync
        } else {
            StepState::drifted(format!("restore etcd from {}", self.snapshot.display()))
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let since = self.k3s.now();
        let state = host.systemd.unit_state(UNIT).await?;

        if !matches!(state.active, ActiveState::Active | ActiveState::Activating) {
            self.k3s
                .fs
                .remove_file(paths::data(&self.k3s).join(RESET_FLAG))?;
            if !self.encrypted_secrets {
                // The existing key belongs to another cluster or is newer than the snapshot. The
                // old etcd data still contains a copy of the key.
                for path in SECRETS_KEY {
                    self.k3s
                        .fs
                        .remove_file(paths::data(&self.k3s).join("server").join(path))?;
                }
            }
            host.systemd
                .run_transient_copy(
                    &paths::unit(&self.k3s, Role::Server),
                    UNIT,
                    &cluster_reset_flags(&self.snapshot),
                    &["K3S_URL", "NOTIFY_SOCKET"],
                )
                .await?;
        }

        host.wait_for(&self.name(), "k3s to restore etcd", async || {
            self.probe_restore(host, since).await
        })
        .await?;

        let marker = RestoreMarker::load(&self.k3s)?.ok_or_else(|| {
            Error::failed("the restore progress file is missing").hint("run the command again")
        })?;
        marker.advance(
            &self.k3s,
            RestoreStage::Restored {
                snapshot: self.snapshot.clone(),
            },
        )?;
        host.systemd.stop_unit(UNIT).await
    }
}

/// Returns the `etcd-old-TIME` directories that k3s has created next to the etcd directory, oldest
/// first. Directories older than `since` (seconds since the Unix epoch) are omitted.
///
/// # Errors
/// Fails if the parent directory cannot be read.
pub fn old_data(k3s: &K3sHost, since: i64) -> Result<Vec<PathBuf>> {
    let entries = k3s.fs.entries(paths::data(k3s).join("server/db"))?;
    let mut found: Vec<(i64, PathBuf)> = entries
        .into_iter()
        .filter_map(|path| Some((old_data_time(&path)?, path)))
        .filter(|(time, _)| *time >= since)
        .collect();
    found.sort();
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

/// Returns the timestamp in a directory name of the form `etcd-old-TIME`, or `None` for any other
/// name.
fn old_data_time(path: &Path) -> Option<i64> {
    path.file_name()?
        .to_str()?
        .strip_prefix("etcd-old-")?
        .parse::<i64>()
        .ok()
}
