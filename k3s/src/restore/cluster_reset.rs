//! The step that makes a server a cluster of one, with a snapshot's data.

use std::fs;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use cluster::Role;
use engine::{Error, Host, ProbeResult, Result, Step, StepState, last_lines, remove_file};
use jiff::Timestamp;

use crate::paths;
use crate::restore::{RestoreMarker, RestoreStage};
use crate::secrets_encryption::SECRETS_KEY;

/// k3s's restore goes on as a unit of its own when smartup is killed, and is found again.
const UNIT: &str = "smartup-restore.service";

/// k3s's mark against a second reset in a row, which a reset that was cut off leaves behind.
const RESET_FLAG: &str = "server/db/reset-flag";

/// Returns the flags that follow the unit's flags in a restore and in a trial restore. With
/// `--etcd-s3`, k3s would treat the path as the name of an object in its bucket. k3s refuses
/// to restore while `server` is set.
pub(super) fn cluster_reset_flags(snapshot: &Path) -> [String; 4] {
    [
        "--cluster-reset".to_owned(),
        format!("--cluster-reset-restore-path={}", snapshot.display()),
        "--etcd-s3=false".to_owned(),
        "--server=".to_owned(),
    ]
}

/// Checks that a restore can pass `--server`. k3s does not accept two spellings of one flag.
///
/// # Errors
/// Returns `Refused` if the settings use the short spelling. Fails if the settings are unreadable.
pub fn check_server_flag() -> Result<()> {
    let words = crate::effective_settings(Role::Server)?.node_args();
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

/// k3s makes this server a cluster of one with the snapshot's data (`--cluster-reset`), as its unit
/// would start it otherwise. It moves etcd's old data away itself.
pub struct ClusterResetStep {
    /// The snapshot.
    pub snapshot: PathBuf,
    /// True if Secrets are encrypted in it: then it has the key, too.
    pub encrypted_secrets: bool,
}

impl ClusterResetStep {
    /// Forgets what an earlier run, with another snapshot perhaps, left behind.
    ///
    /// # Errors
    /// When systemd refuses.
    pub async fn forget_earlier_run(host: &Host) -> Result<()> {
        if host.systemd.unit_state(UNIT).await?.exists() {
            host.systemd.stop_unit(UNIT).await
        } else {
            Ok(())
        }
    }

    async fn is_through(&self, host: &Host, since: Timestamp) -> Result<ProbeResult<()>> {
        let state = host.systemd.unit_state(UNIT).await?;
        match (state.active.as_str(), state.sub.as_str()) {
            ("active", "exited") => Ok(ProbeResult::Done(())),
            ("failed", _) => {
                let log_tail = last_lines(UNIT, 8, Some(since)).await.join("\n");
                Err(Error::failed(format!(
                    "k3s cannot restore {}:\n{log_tail}",
                    self.snapshot.display()
                ))
                .hint(format!(
                    "read the full log with `journalctl -u {UNIT}`. The old etcd data is in \
                     {}/server/db",
                    paths::data().display()
                )))
            }
            // a moment before it starts it is inactive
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
        let through = RestoreMarker::load()?.is_some_and(|mark| {
            mark.stage
                == RestoreStage::Restored {
                    snapshot: self.snapshot.clone(),
                }
        });
        Ok(if through {
            StepState::InSync
        } else {
            StepState::drifted(format!("restore etcd from {}", self.snapshot.display()))
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let since = Timestamp::now();
        let state = host.systemd.unit_state(UNIT).await?;
        if !matches!(state.active.as_str(), "active" | "activating") {
            remove_file(&paths::data().join(RESET_FLAG))?;
            if !self.encrypted_secrets {
                // the key of another cluster, or of a later time; it is in etcd's old data as well
                for path in SECRETS_KEY {
                    remove_file(&paths::data().join("server").join(path))?;
                }
            }
            host.systemd
                .run_like(
                    &paths::unit(Role::Server),
                    UNIT,
                    &cluster_reset_flags(&self.snapshot),
                    &["K3S_URL", "NOTIFY_SOCKET"],
                )
                .await?;
        }
        host.wait_for(&self.name(), "k3s to restore etcd", async || {
            self.is_through(host, since).await
        })
        .await?;
        let mark = RestoreMarker::load()?.ok_or_else(|| {
            Error::failed("the restore progress file is missing").hint("run the command again")
        })?;
        mark.advance(RestoreStage::Restored {
            snapshot: self.snapshot.clone(),
        })?;
        host.systemd.stop_unit(UNIT).await
    }
}

/// etcd's old data that k3s has moved away since then (in seconds since 1970), the oldest first:
/// `etcd-old-TIME` beside the new.
pub fn old_data(since: i64) -> Vec<PathBuf> {
    let folder = paths::etcd().with_file_name("");
    let mut found: Vec<(i64, PathBuf)> = fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|e| Some((old_data_time(&e.path())?, e.path())))
        .filter(|(time, _)| *time >= since)
        .collect();
    found.sort();
    found.into_iter().map(|(_, path)| path).collect()
}

/// The time in the name of a folder `etcd-old-TIME`; None for any other name.
fn old_data_time(path: &Path) -> Option<i64> {
    path.file_name()?
        .to_str()?
        .strip_prefix("etcd-old-")?
        .parse::<i64>()
        .ok()
}
