//! The agent's state on the host's disk.

use std::fs;
use std::path::{Path, PathBuf};

use engine::{
    Context as _, Error, ErrorKind, Host, Result, read_optional, resolve_in, write_atomically,
};
use jiff::SignedDuration;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use updates::{ServiceName, TransactionId};

use super::task::{HostTask, TaskLog, TaskUnit};
use super::update_check::Seen;

/// The services that ran when a transaction began.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServicesBefore {
    pub transaction: TransactionId,
    pub services: Vec<ServiceName>,
}

fn journal_file(unit: TaskUnit) -> String {
    format!("{}-status.json", unit.as_str())
}

/// Folders of the host's: small files, each replaced as a whole and synced with its folder.
#[derive(Debug, Clone)]
pub(super) struct StateDir {
    root: PathBuf,
}

impl StateDir {
    /// On the host whose root is seen as `root`.
    pub(super) fn in_root(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
        }
    }

    fn persistent_folder(&self) -> PathBuf {
        resolve_in(&self.root, Path::new(Host::STATE)).join(Host::UPDATES)
    }

    fn volatile_folder(&self) -> PathBuf {
        self.root.join("run/smartup")
    }

    /// Path of the program that carries orders out: in this root, and on the host itself.
    pub(super) fn program_paths(&self) -> (PathBuf, PathBuf) {
        (
            self.persistent_folder().join("smartup"),
            Path::new(Host::STATE).join(Host::UPDATES).join("smartup"),
        )
    }

    /// Makes the folders that are not there.
    ///
    /// # Errors
    /// When that fails.
    pub(super) fn create_folders(&self) -> Result<()> {
        for folder in [self.persistent_folder(), self.volatile_folder()] {
            fs::create_dir_all(&folder)
                .context(format!("cannot create directory {}", folder.display()))?;
        }
        Ok(())
    }

    /// Forgets all of it.
    ///
    /// # Errors
    /// When the folder cannot be removed.
    pub(super) fn clear(&self) -> Result<()> {
        let folder = self.persistent_folder();
        match fs::remove_dir_all(&folder) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                Err(e).context(format!("cannot remove {}", folder.display()))
            }
            _ => Ok(()),
        }
    }

    fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        read_file(&self.persistent_folder().join(name))
    }

    /// Reads a file; one that cannot be understood is put aside, under another name, and is not
    /// there any more.
    fn read_or_put_aside<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        match self.read_json(name) {
            Err(e) if e.kind == ErrorKind::Invalid => {
                tracing::warn!("ignoring a corrupt state file: {}", e.chain());
                let path = self.persistent_folder().join(name);
                fs::rename(&path, path.with_extension("corrupt")).context(format!(
                    "cannot rename the corrupt state file {}",
                    path.display()
                ))?;
                Ok(None)
            }
            other => other,
        }
    }

    fn write_json<T: Serialize>(&self, name: &str, value: &T) -> Result<()> {
        self.create_folders()?;
        write_file(&self.persistent_folder().join(name), value)
    }

    /// The order that was given last.
    ///
    /// # Errors
    /// When it cannot be read; kind Invalid when it cannot be understood.
    pub(super) fn read_task(&self, unit: TaskUnit) -> Result<Option<HostTask>> {
        self.read_json(&format!("{}-task.json", unit.as_str()))
    }

    /// Writes an order down.
    ///
    /// # Errors
    /// When it is not on the disk then.
    pub(super) fn write_task(&self, unit: TaskUnit, task: &HostTask) -> Result<()> {
        // else what carries it out could not tell whether it was begun before
        self.read_or_put_aside::<TaskLog>(&journal_file(unit))?;
        self.write_json(&format!("{}-task.json", unit.as_str()), task)
    }

    /// Progress of the orders.
    ///
    /// # Errors
    /// When it cannot be read; kind Invalid when it cannot be understood.
    pub(super) fn read_log(&self, unit: TaskUnit) -> Result<Option<TaskLog>> {
        let kept: Option<TaskLog> = self.read_json(&journal_file(unit))?;
        let Some(TaskLog {
            task, result: None, ..
        }) = &kept
        else {
            return Ok(kept);
        };
        // what cannot be understood there says nothing
        let ended = read_file::<TaskLog>(&self.volatile_folder().join(journal_file(unit)))
            .ok()
            .flatten()
            .filter(|ended| ended.task == *task);
        Ok(ended.or(kept))
    }

    /// Writes down how far an order is.
    ///
    /// # Errors
    /// When it is not on the disk then.
    pub(super) fn write_log(&self, unit: TaskUnit, journal: &TaskLog) -> Result<()> {
        self.write_json(&journal_file(unit), journal)
    }

    /// Writes down how an order has ended; where the disk is full or broken, until the next boot:
    /// what has ended did not die.
    ///
    /// # Errors
    /// When it is nowhere then.
    pub(super) fn note_end(&self, unit: TaskUnit, journal: &TaskLog) -> Result<()> {
        self.write_log(unit, journal).or_else(|e| {
            tracing::warn!("{}", e.chain());
            write_file(&self.volatile_folder().join(journal_file(unit)), journal)
        })
    }

    fn sign_file(&self, unit: TaskUnit) -> PathBuf {
        self.volatile_folder()
            .join(format!("{}-progress", unit.as_str()))
    }

    /// There is progress, now that the host has been up for so long.
    ///
    /// # Errors
    /// When that cannot be written.
    pub(super) fn give_sign(&self, unit: TaskUnit, uptime: SignedDuration) -> Result<()> {
        write_file(&self.sign_file(unit), &uptime)
    }

    /// Uptime of the host when there was progress last.
    pub(super) fn last_progress(&self, unit: TaskUnit) -> Option<SignedDuration> {
        read_file(&self.sign_file(unit)).ok().flatten()
    }

    /// The services that ran before.
    ///
    /// # Errors
    /// When it cannot be read.
    pub(super) fn services_before(&self) -> Result<Option<ServicesBefore>> {
        self.read_or_put_aside("services.json")
    }

    /// Writes down which services run.
    ///
    /// # Errors
    /// When it is not on the disk then.
    pub(super) fn note_services(&self, before: &ServicesBefore) -> Result<()> {
        self.write_json("services.json", before)
    }

    /// Times at which each update was seen first and last.
    ///
    /// # Errors
    /// When it cannot be read.
    pub(super) fn first_seen(&self) -> Result<Seen> {
        Ok(self
            .read_or_put_aside("first-seen.json")?
            .unwrap_or_default())
    }

    /// Writes that down.
    ///
    /// # Errors
    /// When it is not on the disk then.
    pub(super) fn note_first_seen(&self, seen: &Seen) -> Result<()> {
        self.write_json("first-seen.json", seen)
    }

    fn away_file(&self) -> PathBuf {
        self.volatile_folder().join("vip-released")
    }

    /// True if the agent made the host give the floating address away. A boot forgets it, and
    /// starts keepalived.
    pub(super) fn gave_vip_away(&self) -> bool {
        self.away_file().exists()
    }

    /// Writes that down, or that it is over.
    ///
    /// # Errors
    /// When that fails.
    pub(super) fn set_away(&self, away: bool) -> Result<()> {
        self.create_folders()?;
        if away {
            write_atomically(&self.away_file(), b"", 0o600)
        } else {
            engine::remove_file(&self.away_file())
        }
    }
}

fn read_file<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    let Some(file) = read_optional(path)? else {
        return Ok(None);
    };
    serde_json::from_slice(&file.content)
        .map(Some)
        .map_err(|e| Error::invalid(format!("cannot parse {}", path.display())).because(e))
}

fn write_file<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    let text =
        serde_json::to_vec(value).context("cannot serialize the state of the update agent")?;
    write_atomically(path, &text, 0o600)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use jiff::Timestamp;
    use updates::api::{Answer, HostRules, Phase, RebootNeed, SecurityFix};

    use super::super::task::{
        CheckResult, FoundUpdate, InstallItems, TaskKind, TaskOutput, TaskResult,
    };
    use super::*;

    fn task(action: TaskKind) -> HostTask {
        let boot = "00000000-0000-0000-0000-000000000001".parse().unwrap();
        let progress_timeout = Some(SignedDuration::from_mins(30));
        let (at, uptime, phase) = (
            Timestamp::UNIX_EPOCH,
            SignedDuration::new(5, 7),
            Some(Phase::Installing),
        );
        HostTask {
            at,
            boot,
            uptime,
            transaction: Some("0123456789abcdef".parse().unwrap()),
            phase,
            progress_timeout,
            action,
        }
    }

    #[test]
    fn the_state_may_be_a_link_to_another_disk() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("var/lib")).unwrap();
        std::os::unix::fs::symlink("/disk/smartup", root.path().join("var/lib/smartup")).unwrap();
        let (from_pod, _) = StateDir::in_root(root.path()).program_paths();
        assert_eq!(from_pod, root.path().join("disk/smartup/updates/smartup"));
    }

    #[test]
    fn what_is_written_down_comes_back_as_it_was() {
        let root = tempfile::tempdir().unwrap();
        let state_dir = StateDir::in_root(root.path());
        assert_eq!(
            (
                state_dir.read_task(TaskUnit::Update).unwrap(),
                state_dir.read_log(TaskUnit::Check).unwrap()
            ),
            (None, None)
        );
        let packages: BTreeSet<updates::PackageName> = ["bash=5", "vim-2:9-1.noarch"]
            .map(|p| p.parse().unwrap())
            .into();
        let patches: BTreeSet<updates::PatchName> = ["1-2-r3".parse().unwrap()].into();
        let change = packages::PackageChange {
            from: packages.first().cloned(),
            to: packages.last().cloned().unwrap(),
        };
        let transaction = packages::PackageTransaction {
            wanted: packages.clone(),
            changes: [change].into(),
            removed: packages.clone(),
        };
        let command: updates::HostCommand = "gate".parse().unwrap();
        let rules = HostRules {
            health_check_command: Some(command.clone()),
            ..HostRules::default()
        };
        for action in [
            TaskKind::Check {
                listing: true,
                rules: Box::new(rules.clone()),
            },
            TaskKind::Gate {
                command: command.clone(),
            },
            TaskKind::Download {
                packages: packages.clone(),
            },
            TaskKind::Install {
                items: InstallItems::Patches(patches.clone()),
                rules: Box::new(rules.clone()),
            },
            TaskKind::Install {
                items: InstallItems::Packages(packages.clone()),
                rules: Box::new(rules),
            },
            TaskKind::Recover {
                interrupted: Some(transaction.clone()),
                k3s: Some(updates::K3sUpdate::Release("v1.37.3+k3s1".parse().unwrap())),
            },
            TaskKind::Reboot {
                command: Some(command),
                rolls_back: true,
            },
        ] {
            let task = task(action);
            state_dir.write_task(TaskUnit::Update, &task).unwrap();
            assert_eq!(state_dir.read_task(TaskUnit::Update).unwrap(), Some(task));
        }
        let reboot = RebootNeed {
            outdated_services: vec!["cron.service".parse().unwrap()],
            needed: Answer::Yes,
            message: Some("a file".into()),
            blocked_by: Some("no initrd".into()),
        };
        let found = vec![
            FoundUpdate {
                name: packages.first().cloned().unwrap(),
                published: Some(Timestamp::UNIX_EPOCH),
                security: Some(SecurityFix::named(["CVE-2026-1".to_owned()])),
            },
            FoundUpdate::from(packages.last().cloned().unwrap()),
        ];
        for result in [
            None,
            Some(TaskResult::Failed("why".into())),
            Some(TaskResult::Refused("why".into())),
            Some(TaskResult::Done(TaskOutput::Nothing {})),
            Some(TaskResult::Done(TaskOutput::Installed {
                reboot: reboot.clone(),
            })),
            Some(TaskResult::Done(TaskOutput::Downloaded {
                left_out: packages.iter().cloned().collect(),
                drain_first: true,
            })),
            Some(TaskResult::Done(TaskOutput::Checked(CheckResult {
                unreachable: Vec::new(),
                packages: Some(Ok(found)),
                patches: Some(Err("no".into())),
                certificates: None,
                reboot: reboot.clone(),
            }))),
            Some(TaskResult::Done(TaskOutput::Checked(CheckResult {
                unreachable: Vec::new(),
                packages: None,
                patches: Some(Ok(patches)),
                certificates: None,
                reboot,
            }))),
        ] {
            let journal = TaskLog {
                task: Timestamp::UNIX_EPOCH,
                transaction: Some(transaction.clone()),
                result,
            };
            state_dir.write_log(TaskUnit::Check, &journal).unwrap();
            assert_eq!(state_dir.read_log(TaskUnit::Check).unwrap(), Some(journal));
        }
    }

    #[test]
    fn what_cannot_be_understood_is_told_and_in_nobodys_way() {
        let root = tempfile::tempdir().unwrap();
        let state_dir = StateDir::in_root(root.path());
        state_dir.create_folders().unwrap();
        for name in [
            "update-task.json",
            "update-status.json",
            "services.json",
            "first-seen.json",
        ] {
            fs::write(state_dir.persistent_folder().join(name), r#"{"at":"#).unwrap();
        }
        let kind = |e: engine::Error| e.kind;
        assert_eq!(
            state_dir.read_task(TaskUnit::Update).map_err(kind),
            Err(ErrorKind::Invalid)
        );
        assert_eq!(
            state_dir.read_log(TaskUnit::Update).map_err(kind),
            Err(ErrorKind::Invalid)
        );
        assert!(
            state_dir.services_before().unwrap().is_none()
                && state_dir.first_seen().unwrap().is_empty()
        );
        assert!(
            state_dir
                .persistent_folder()
                .join("services.corrupt")
                .exists(),
            "for people"
        );
        // the next order can be carried out
        let task = task(TaskKind::Reboot {
            command: None,
            rolls_back: false,
        });
        state_dir.write_task(TaskUnit::Update, &task).unwrap();
        assert_eq!(
            (
                state_dir.read_task(TaskUnit::Update).unwrap(),
                state_dir.read_log(TaskUnit::Update).unwrap()
            ),
            (Some(task), None)
        );
    }

    #[test]
    fn what_has_ended_did_not_die_though_the_disk_is_full() {
        let root = tempfile::tempdir().unwrap();
        let state_dir = StateDir::in_root(root.path());
        let journal = |seconds, result| TaskLog {
            task: Timestamp::from_second(seconds).unwrap(),
            transaction: None,
            result,
        };
        let done = || Some(TaskResult::Done(TaskOutput::Nothing {}));
        state_dir
            .write_log(TaskUnit::Update, &journal(1, None))
            .unwrap();
        // root may write everywhere; but this name is taken now
        let taken = state_dir
            .persistent_folder()
            .join(".smartup-update-status.json.tmp");
        fs::create_dir(&taken).unwrap();
        assert!(
            state_dir
                .write_log(TaskUnit::Update, &journal(1, done()))
                .is_err()
        );
        state_dir
            .note_end(TaskUnit::Update, &journal(1, done()))
            .unwrap();
        assert_eq!(
            state_dir.read_log(TaskUnit::Update).unwrap(),
            Some(journal(1, done()))
        );
        // the next one
        fs::remove_dir(&taken).unwrap();
        state_dir
            .write_log(TaskUnit::Update, &journal(2, None))
            .unwrap();
        assert_eq!(
            state_dir.read_log(TaskUnit::Update).unwrap(),
            Some(journal(2, None))
        );
    }

    #[test]
    fn signs_and_the_given_address_are_only_there_when_they_are() {
        let root = tempfile::tempdir().unwrap();
        let state_dir = StateDir::in_root(root.path());
        assert!(state_dir.last_progress(TaskUnit::Update).is_none() && !state_dir.gave_vip_away());
        state_dir.set_away(true).unwrap();
        state_dir
            .give_sign(TaskUnit::Update, SignedDuration::new(90_061, 7))
            .unwrap();
        assert!(
            state_dir.last_progress(TaskUnit::Update) == Some(SignedDuration::new(90_061, 7))
                && state_dir.last_progress(TaskUnit::Check).is_none()
                && state_dir.gave_vip_away()
        );
        state_dir.set_away(false).unwrap();
        assert!(!state_dir.gave_vip_away());
        state_dir.clear().unwrap();
        state_dir.clear().unwrap();
        assert!(!state_dir.persistent_folder().exists());
    }
}
