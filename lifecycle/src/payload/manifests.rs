//! The files of the manifests from `manifests` in cluster.yaml.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use cluster::{ADDON_PREFIX, Manifest};
use engine::{
    Context as _, FileStep, Host, JournalEntry, Result, Step, StepPlan, StepState, UndoRecord,
    read_optional, remove_file,
};
use k3s::paths;

use super::MAX_DIFF_INPUT;

/// Returns the path of the manifest with this Addon name.
pub(crate) fn manifest_path(addon: &str) -> PathBuf {
    paths::manifests().join(format!("{addon}.yaml"))
}

/// Returns the steps that write `manifests`, and that remove the manifests that smartup wrote
/// earlier. Removing a file deletes no object.
pub(super) fn plan(host: &Host, manifests: &[Manifest]) -> Result<StepPlan> {
    let listed: Vec<PathBuf> = manifests.iter().map(|m| manifest_path(&m.addon)).collect();
    let mut plan = StepPlan::default();
    for path in delivered_manifests(&host.journal.entries(), &paths::manifests())? {
        if !listed.contains(&path) {
            plan.push(RemoveManifestStep { path });
        }
    }
    for manifest in manifests {
        let step = WriteManifestStep::new(&manifest.addon, &manifest.content.0)?;
        plan.push(step);
    }
    Ok(plan)
}

/// Returns the manifests in `directory` that smartup has written and not yet removed.
pub(crate) fn delivered_manifests(
    journal: &[JournalEntry],
    directory: &Path,
) -> Result<Vec<PathBuf>> {
    let mut last_records = BTreeMap::new();
    for entry in journal {
        if let UndoRecord::File {
            path,
            before,
            after,
        } = &entry.undo
            && let Ok(name) = path.strip_prefix(directory)
            && name.to_string_lossy().starts_with(ADDON_PREFIX)
        {
            last_records.insert(path, (before, after));
        }
    }
    let mut delivered = Vec::new();
    for (path, (before, after)) in last_records {
        // A removal is recorded before the file is deleted, so the file can still exist after a
        // crash.
        if !after.is_empty() || (before.is_some() && read_optional(path)? == *before) {
            delivered.push(path.clone());
        }
    }
    Ok(delivered)
}

/// Returns true if `kind: Secret` appears anywhere in the text, for example in a List or in JSON.
fn mentions_secret(text: &str) -> bool {
    text.split("kind").skip(1).any(|rest| {
        rest.trim_start_matches(|c: char| c.is_whitespace() || matches!(c, ':' | '"' | '\''))
            .strip_prefix("Secret")
            .is_some_and(|tail| !tail.starts_with(char::is_alphanumeric))
    })
}

/// A step that writes a manifest file to the manifests directory of k3s. k3s detects the change
/// without a restart.
pub(crate) struct WriteManifestStep(FileStep);

impl WriteManifestStep {
    /// Creates a step that writes the manifest of `addon`. The diff is hidden if the old or the new
    /// content has a Secret, or if both together exceed `MAX_DIFF_INPUT`.
    pub(crate) fn new(addon: &str, content: &str) -> Result<Self> {
        let path = manifest_path(addon);
        let present = read_optional(&path)?.map_or_else(Vec::new, |file| file.content);
        let hides_diff = present.len() + content.len() > MAX_DIFF_INPUT
            || mentions_secret(content)
            || mentions_secret(&String::from_utf8_lossy(&present));
        let step = FileStep::new(path, content).with_mode(0o600);
        Ok(Self(if hides_diff {
            step.with_hidden_diff()
        } else {
            step
        }))
    }
}

#[async_trait(?Send)]
impl Step for WriteManifestStep {
    fn name(&self) -> String {
        self.0.name()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        self.0.check(host).await
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        // The server directory will hold the cluster's keys, so only root may enter. The journal
        // covers these directories as part of the k3s data.
        let directory = paths::manifests();
        let mut private = DirBuilder::new();
        private.recursive(true).mode(0o700);
        fs::create_dir_all(paths::data())
            .and_then(|()| private.create(&directory))
            .context(format!("cannot create directory {}", directory.display()))?;
        // Recording a removal first keeps `reset` from restoring each earlier version in turn. A
        // running k3s could apply such a version.
        let path = self.0.path.clone();
        if delivered_manifests(&host.journal.entries(), &directory)?.contains(&path) {
            RemoveManifestStep { path }.apply(host).await?;
        }
        self.0.apply(host).await
    }
}

/// A step that removes the file of a manifest that smartup wrote.
pub(crate) struct RemoveManifestStep {
    pub(crate) path: PathBuf,
}

#[async_trait(?Send)]
impl Step for RemoveManifestStep {
    fn name(&self) -> String {
        format!("file {}", self.path.display())
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let delivered = delivered_manifests(&host.journal.entries(), &paths::manifests())?;
        Ok(if delivered.contains(&self.path) {
            StepState::drifted(format!(
                "remove {} (only --prune deletes the manifest's objects)",
                self.path.display()
            ))
        } else {
            StepState::InSync
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        host.journal.record(UndoRecord::File {
            path: self.path.clone(),
            before: read_optional(&self.path)?,
            after: String::new(),
        })?;
        remove_file(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_found_in_every_notation() {
        for text in [
            "kind: ConfigMap\n---\nkind: Secret\n",
            "kind: List\nitems:\n- {kind: 'Secret'}",
            r#"{"kind":"Secret"}"#,
        ] {
            assert!(mentions_secret(text), "{text}");
        }
        assert!(!mentions_secret("kind: SecretStore\nname: Secret"));
    }

    #[test]
    fn only_manifests_that_smartup_wrote_count_as_delivered() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let record = |name: &str, after: &str| JournalEntry {
            time: jiff::Timestamp::UNIX_EPOCH,
            undo: UndoRecord::File {
                path: path(name),
                before: read_optional(&path(name)).unwrap(),
                after: after.to_owned(),
            },
        };
        let mut journal = vec![record("smartup-a.yaml", "1"), record("other.yaml", "1")];
        let delivered =
            |journal: &[JournalEntry]| delivered_manifests(journal, directory.path()).unwrap();
        fs::write(path("smartup-a.yaml"), "ours").unwrap();
        fs::write(path("smartup-b.yaml"), "theirs").unwrap();
        assert_eq!(delivered(&journal), [path("smartup-a.yaml")]);

        // The removal is recorded, but was interrupted.
        journal.push(record("smartup-a.yaml", ""));
        assert_eq!(delivered(&journal), [path("smartup-a.yaml")]);

        fs::remove_file(path("smartup-a.yaml")).unwrap();
        assert!(delivered(&journal).is_empty());
        fs::write(path("smartup-a.yaml"), "theirs").unwrap();
        assert!(delivered(&journal).is_empty());
    }
}
