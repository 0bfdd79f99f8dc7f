//! The steps that keep a server from starting with a missing or incomplete datastore.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use config::Role;
use k3s_safety::identity::{Datastore, LastStart};
use system::{Context as _, FileStep, Host, Result, Step, StepState, UndoRecord, last_lines};

use crate::service::crash_loop::NO_BOOTSTRAP_DATA;
use crate::{K3sHost, paths};

/// The number of log lines that cover a start that fails while k3s reads the datastore.
const LOG_LINES: usize = 200;

/// Returns what the journal and the disk show about the datastore of this server.
///
/// # Errors
/// Fails if a directory is unreadable.
pub fn examine_datastore(k3s: &K3sHost, host: &Host) -> Result<Datastore> {
    let guard = guard_path(k3s);
    Ok(Datastore {
        is_own: owns_data(host),
        was_ready: host.journal.has_written(&guard) || k3s.fs.exists(&guard)?,
        // k3s applies the same test to etcd (`IsInitialized` in `pkg/etcd/etcd.go`).
        exists: k3s.fs.is_dir(paths::etcd(k3s).join("member/wal"))? || k3s.uses_sqlite()?,
    })
}

/// Returns true if the first server has not created its cluster yet, although k3s may have run.
///
/// # Errors
/// Fails if a directory is unreadable, or if systemd does not respond.
pub async fn starts_empty(k3s: &K3sHost, host: &Host) -> Result<bool> {
    Ok(examine_datastore(k3s, host)?.starts_empty(last_start(k3s).await?))
}

/// Returns true if the journal shows that the host had no k3s data before smartup set up k3s. A reset
/// then deletes the data.
pub fn owns_data(host: &Host) -> bool {
    host.journal.entries().iter().any(
        |entry| matches!(&entry.undo, UndoRecord::Other { component, .. } if component == "k3s"),
    )
}

/// Lets this server start without a datastore, until a setup has seen its API become ready. k3s
/// must already be configured to join a cluster.
///
/// # Errors
/// Fails if the drop-in cannot be removed, or if systemd does not respond.
pub async fn remove_data_guard(k3s: &K3sHost) -> Result<()> {
    k3s.fs.remove_file(guard_path(k3s))?;
    k3s.systemd.daemon_reload().await
}

fn guard_path(k3s: &K3sHost) -> PathBuf {
    let unit = paths::unit(k3s, Role::Server);
    Path::new("/etc/systemd/system").join(format!("{unit}.d/10-smartup-data.conf"))
}

/// The step that makes the k3s unit of a ready server require its datastore. k3s is not restarted.
pub(crate) struct DataGuardStep {
    file: FileStep,
    unit: String,
}

impl DataGuardStep {
    pub(crate) fn new(k3s: &K3sHost) -> Result<Self> {
        let data_dir = &paths::data(k3s).to_string_lossy().replace('%', "%%");
        let text = templates::k3s::DataGuard { data_dir }.render()?;
        Ok(Self {
            file: FileStep::new(guard_path(k3s), text),
            unit: paths::unit(k3s, Role::Server),
        })
    }
}

#[async_trait(?Send)]
impl Step for DataGuardStep {
    fn name(&self) -> String {
        self.file.name()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let state = self.file.check(host).await?;
        if state != StepState::InSync {
            return Ok(state);
        }

        let loaded = host.systemd.unit_state(&self.unit).await?.drop_ins;
        Ok(if loaded.contains(&self.file.path) {
            StepState::InSync
        } else {
            StepState::drifted("reload systemd")
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        self.file.apply(host).await?;
        host.systemd.daemon_reload().await
    }
}

/// The step that sets aside the datastore of a failed first start, so that k3s can create the
/// cluster again. k3s keeps its certificates and tokens.
pub(crate) struct IncompleteDatastoreStep {
    pub(crate) k3s: K3sHost,
}

#[async_trait(?Send)]
impl Step for IncompleteDatastoreStep {
    fn name(&self) -> String {
        "incomplete datastore".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let last_start = last_start(&self.k3s).await?;
        if !examine_datastore(&self.k3s, host)?.is_incomplete(last_start) {
            return Ok(StepState::InSync);
        }

        Ok(StepState::drifted(format!(
            "move {} aside and start with an empty datastore, because the first start of k3s failed",
            paths::etcd(&self.k3s).display()
        )))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let unit = paths::unit(&self.k3s, Role::Server);
        crate::restore::StopUnitStep { unit }.apply(host).await?;

        let etcd = paths::etcd(&self.k3s);
        let archive = etcd.with_file_name(format!("etcd-incomplete-{}", host.now().as_second()));
        host.fs.rename(&etcd, &archive).context(format!(
            "cannot move {} to {}",
            etcd.display(),
            archive.display()
        ))
    }
}

async fn last_start(k3s: &K3sHost) -> Result<LastStart> {
    let unit = paths::unit(k3s, Role::Server);
    if k3s.systemd.is_active(&unit).await? {
        return Ok(LastStart::Succeeded);
    }
    Ok(last_start_in(
        &last_lines(k3s, &unit, LOG_LINES, None).await,
    ))
}

/// Returns the outcome of the last finished start in the log of the k3s unit.
fn last_start_in(log: &[String]) -> LastStart {
    let outcome = |line: &String| {
        if line.starts_with("Started ") {
            Some(LastStart::Succeeded)
        } else if line.contains(NO_BOOTSTRAP_DATA) {
            Some(LastStart::NoBootstrapData)
        } else {
            line.contains("level=fatal").then_some(LastStart::Unknown)
        }
    };
    log.iter()
        .rev()
        .find_map(outcome)
        .unwrap_or(LastStart::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_guard_accepts_only_a_complete_datastore() {
        for (file, starts) in [
            ("etcd/member/wal/0.wal", true),
            ("state.db", true),
            ("state.db.migrated", false),
            ("etcd/name", false),
        ] {
            let data = tempfile::TempDir::with_prefix("k3s data").unwrap();
            let k3s = K3sHost::at(data.path());
            let path = Path::new("/server/db").join(file);
            k3s.fs.create_dir_all(path.parent().unwrap()).unwrap();
            k3s.fs.write(path, "").unwrap();

            let data_dir = data.path().to_str().unwrap();
            let text = templates::k3s::DataGuard { data_dir }.render().unwrap();
            let (_, line) = text.split_once("ExecStartPre=").unwrap();
            let words = shlex::split(&line.replace("$$", "$")).unwrap();
            let output = k3s
                .run(&words[0], &words[1..], std::time::Duration::from_secs(30))
                .await;
            assert_eq!(output.unwrap().success(), starts, "{file}");
        }
    }

    #[test]
    fn only_the_last_finished_start_counts() {
        let after_failure = |line: &str| last_start_in(&[NO_BOOTSTRAP_DATA.into(), line.into()]);
        assert_eq!(after_failure("Starting k3s"), LastStart::NoBootstrapData);
        assert_eq!(after_failure("Started k3s"), LastStart::Succeeded);
        assert_eq!(after_failure("level=fatal msg=other"), LastStart::Unknown);
        assert_eq!(last_start_in(&[]), LastStart::Unknown);
    }
}
