//! The job that waits for k3s to apply manifests, and that prunes removed manifests.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use engine::{Context as _, Error, ErrorReason, Host, ProbeResult, Result, Step as _};
use jiff::Timestamp;
use k3s::Addon;
use kube::Client;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Job, JobContext};
use crate::disruption::admin_client;
use crate::lock_host;
use crate::payload::manifests::{
    RemoveManifestStep, WriteManifestStep, delivered_manifests, manifest_path,
};

const STEP: &str = "manifests";
/// The time for which a manifest may fail. k3s retries every 15 s (`pkg/deploy`), and an attempt
/// can fail because the CRDs of another manifest are not established yet.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A job that waits until k3s has applied the manifests of cluster.yaml, and optionally prunes
/// removed manifests. Every API server must already have the files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SyncManifests {
    /// The [`manifest_checksum`] of each manifest in cluster.yaml, by Addon name.
    pub checksums: BTreeMap<String, String>,
    /// If true, the objects of manifests that cluster.yaml no longer lists are deleted.
    pub prune: bool,
    /// If true, the job only compares the checksums of the manifests with the k3s Addons, and
    /// changes nothing.
    pub dry_run: bool,
    /// The total time in seconds for which the job can wait for the API, and for k3s to apply and
    /// prune the manifests.
    pub timeout_s: u64,
}

/// The differences between cluster.yaml and the Addons at the start of [`SyncManifests`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestDrift {
    /// The Addons whose desired content k3s had not applied.
    pub pending: Vec<String>,
    /// The Addons of manifests that cluster.yaml no longer lists.
    pub unlisted: Vec<String>,
}

/// Returns the checksum that k3s records in the Addon after it has applied `content`.
pub fn manifest_checksum(content: &str) -> String {
    engine::encode_hex(&Sha256::digest(content))
}

impl Job for SyncManifests {
    type Output = ManifestDrift;

    async fn run(self, context: &mut JobContext) -> Result<ManifestDrift> {
        let timeout = Duration::from_secs(self.timeout_s);
        let host = context.open_host(timeout).await?;
        let client = admin_client(None).await?;
        let addons = retry(&host, async || k3s::list_addons(&client).await).await?;
        let delivered = delivered_manifests(&host.journal.entries(), &k3s::paths::manifests())?;
        let drift = find_drift(&self.checksums, &addons, |name| {
            let path = manifest_path(name);
            path.exists() && !delivered.contains(&path)
        });
        if self.dry_run {
            return Ok(drift);
        }
        if !drift.pending.is_empty() {
            for name in &drift.pending {
                request_apply(name, &addons)?;
            }
            wait_until_applied(&host, &client, &self.checksums).await?;
        }
        // Pruning comes last, so that an object that moved to another manifest has its new owner.
        if self.prune && !drift.unlisted.is_empty() {
            prune(&host, &client, &drift.unlisted).await?;
        }
        Ok(drift)
    }
}

/// Compares the desired checksums with the Addons. `has_foreign_file` reports whether this server
/// has a file for the Addon that smartup did not write. Such an Addon is never unlisted, and neither
/// is an Addon from a subdirectory or from a file with another extension.
fn find_drift(
    checksums: &BTreeMap<String, String>,
    addons: &[Addon],
    has_foreign_file: impl Fn(&str) -> bool,
) -> ManifestDrift {
    let is_ours = |addon: &Addon| {
        let suffix = PathBuf::from(format!("server/manifests/{}.yaml", addon.name));
        addon.source.ends_with(suffix) && !has_foreign_file(&addon.name)
    };
    ManifestDrift {
        pending: pending_addons(checksums, addons),
        unlisted: addons
            .iter()
            .filter(|addon| !checksums.contains_key(&addon.name) && is_ours(addon))
            .map(|addon| addon.name.clone())
            .collect(),
    }
}

fn pending_addons(checksums: &BTreeMap<String, String>, addons: &[Addon]) -> Vec<String> {
    let mut pending = checksums.clone();
    for addon in addons {
        if pending.get(&addon.name) == Some(&addon.checksum) {
            pending.remove(&addon.name);
        }
    }
    pending.into_keys().collect()
}

/// Returns the message of the Addon's newest Warning Event, unless the Event predates the file.
fn failure<'a>(name: &str, addons: &'a [Addon], written: Timestamp) -> Option<&'a str> {
    let addon = addons.iter().find(|addon| addon.name == name)?;
    let warning = addon.warning.as_ref()?;
    (warning.time.as_second() >= written.as_second()).then_some(warning.message.as_str())
}

fn modification_time(path: &Path) -> Result<Timestamp> {
    let context = format!("cannot read the modification time of {}", path.display());
    let time = path.metadata().and_then(|metadata| metadata.modified());
    Timestamp::try_from(time.context(&context)?).context(&context)
}

/// Makes k3s read a manifest again, for example after a user deleted the Addon. k3s skips a file
/// whose modification time is unchanged, but retries a failing file by itself.
fn request_apply(name: &str, addons: &[Addon]) -> Result<()> {
    let path = manifest_path(name);
    if failure(name, addons, modification_time(&path)?).is_some() {
        return Ok(());
    }
    File::open(&path)
        .and_then(|file| file.set_modified(SystemTime::now()))
        .context(format!(
            "cannot set the modification time of {}",
            path.display()
        ))
}

/// Waits until k3s has applied each manifest, which is when its Addon has the checksum in
/// `checksums`.
///
/// # Errors
/// Fails with the messages of k3s if a manifest keeps failing for [`FAILURE_TIMEOUT`].
async fn wait_until_applied(
    host: &Host,
    client: &Client,
    checksums: &BTreeMap<String, String>,
) -> Result<()> {
    let mut failing_since: BTreeMap<String, Instant> = BTreeMap::new();
    host.wait_for(STEP, "k3s to apply the manifests", async || {
        tokio::time::sleep(POLL_INTERVAL).await;
        let addons = retry(host, async || k3s::list_addons(client).await).await?;
        let (mut statuses, mut failed) = (Vec::new(), Vec::new());
        for name in pending_addons(checksums, &addons) {
            let written = modification_time(&manifest_path(&name))?;
            let Some(message) = failure(&name, &addons, written) else {
                statuses.push(format!("{name} is not applied yet"));
                continue;
            };
            let status = format!("{name}: {message}");
            let since = failing_since
                .entry(name.clone())
                .or_insert_with(Instant::now);
            if since.elapsed() >= FAILURE_TIMEOUT {
                retry(host, async || {
                    k3s::clear_addon_checksum(client, &name).await
                })
                .await?;
                failed.push(status.clone());
            }
            statuses.push(status);
        }
        if !failed.is_empty() {
            let description = format!("k3s cannot apply the manifest {}", failed.join("; "));
            return Err(Error::failed(description).hint(
                "fix the manifest, then run the command again. If the manifest depends on a Helm \
                 chart, wait until the chart is installed instead",
            ));
        }
        Ok(if statuses.is_empty() {
            ProbeResult::Done(())
        } else {
            ProbeResult::Missing(statuses.join("; "))
        })
    })
    .await
}

/// Deletes the objects of the Addons, and then the Addons. k3s deletes the objects if the manifest
/// is empty, but not if the file or the Addon is deleted.
async fn prune(host: &Host, client: &Client, names: &[String]) -> Result<()> {
    let _lock = lock_host(host, false)?;
    engine::audit_changes();
    let mut checksums = BTreeMap::new();
    for name in names {
        // The journal records the empty file, so the next setup removes the file after a crash.
        WriteManifestStep::new(name, "")?.apply(host).await?;
        checksums.insert(name.clone(), manifest_checksum(""));
    }
    let emptied = wait_until_applied(host, client, &checksums).await;
    for name in names {
        let path = manifest_path(name);
        RemoveManifestStep { path }.apply(host).await?;
    }
    emptied?;
    for name in names {
        retry(host, async || k3s::delete_addon(client, name).await).await?;
    }
    Ok(())
}

/// Repeats a request while the API is unavailable, until the deadline of the host.
async fn retry<T>(host: &Host, request: impl AsyncFn() -> Result<T>) -> Result<T> {
    host.wait_for(STEP, "the Kubernetes API", async || match request().await {
        Err(error) if error.is(ErrorReason::ApiUnavailable) => {
            Ok(ProbeResult::Missing(error.chain()))
        }
        result => result.map(ProbeResult::Done),
    })
    .await
}

#[cfg(test)]
mod tests {
    use k3s::AddonWarning;

    use super::*;

    fn addon(file: &str, checksum: &str) -> Addon {
        let source = Path::new("/srv/k3s/server/manifests").join(file);
        Addon {
            name: source.file_stem().unwrap().to_str().unwrap().to_owned(),
            source,
            checksum: checksum.to_owned(),
            warning: None,
        }
    }

    #[test]
    fn the_checksum_is_sha256() {
        assert_eq!(
            manifest_checksum(""),
            "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
        );
    }

    #[test]
    fn drift_covers_only_the_manifests_of_smartup() {
        let checksums = ["smartup-changed", "smartup-new", "smartup-same"]
            .into_iter()
            .map(|name| (name.to_owned(), "2".to_owned()))
            .collect();
        let addons = [
            addon("smartup-same.yaml", "2"),
            addon("smartup-changed.yaml", "1"),
            addon("smartup-removed.yaml", "1"),
            addon("smartup-foreign.yaml", "1"),
            addon("smartup-extension.yml", "1"),
            addon("custom/smartup-nested.yaml", "1"),
        ];
        let drift = find_drift(&checksums, &addons, |name| name == "smartup-foreign");
        assert_eq!(drift.pending, ["smartup-changed", "smartup-new"]);
        assert_eq!(drift.unlisted, ["smartup-removed"]);
    }

    #[test]
    fn a_warning_about_earlier_content_is_no_failure() {
        let at = |millisecond| Timestamp::from_millisecond(millisecond).unwrap();
        let addons = [Addon {
            warning: Some(AddonWarning {
                time: at(10_000),
                message: "no such kind".to_owned(),
            }),
            ..addon("smartup-a.yaml", "")
        }];
        assert_eq!(
            failure("smartup-a", &addons, at(10_500)),
            Some("no such kind")
        );
        assert_eq!(failure("smartup-a", &addons, at(11_000)), None);
        assert_eq!(failure("smartup-b", &addons, at(0)), None);
    }
}
