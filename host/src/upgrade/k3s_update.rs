//! Runs the k3s upgrades and certificate renewals that the operator requests. An upgrade works like
//! `smartup upgrade`, but the operator has already drained the node and moved the VIP.

use std::io;
use std::path::Path;
use std::time::Duration;

use config::{K3sSource, K3sVersion, ReleaseReference};
use k3s::K3sHost;
use system::{Error, ErrorKind, EventReporter, Host, Machine, Result, RetryPolicy, RunEvent};
use tokio_util::sync::CancellationToken;
use updates_agent::K3sTask;
use updates_api::K3sUpdate;

use crate::lock::lock_host;
use crate::restart::RestartK3s;
use crate::upgrade::{HostUpgrade, UpgradeRequest};
use crate::version::VersionRecord;

/// The file in which root sets the source of k3s releases for this host, as a URL or a directory.
/// The source is not an `UpdateManager` field, because any user who can edit maintenance windows
/// could then gain root access on every node.
const MIRROR: &str = "/etc/smartup/k3s-mirror";
/// The file in which root pins the k3s releases that the operator may install on this host. Each
/// line has the form `SHA256  VERSION`. If the file does not exist, any release is allowed.
const CHECKSUMS: &str = "/etc/smartup/k3s-checksums";
/// The timeout for k3s to become ready after an upgrade. The timeout applies again after a
/// rollback.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum number of attempts at a k3s task of the operator. The task is retried only after a
/// failure that left the host unchanged.
const ATTEMPTS: u32 = 4;
/// The delay between two attempts at a k3s task of the operator.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Runs the task that the update agent has created for `unit`, including a change of k3s.
///
/// # Errors
/// Fails like [`updates_agent::run_task`].
pub async fn run_update_task(
    k3s: K3sHost,
    find_manager: updates_packages::FindManager<'_>,
    unit: updates_agent::TaskUnit,
) -> Result<()> {
    // Packages must be repairable while D-Bus is broken. Only a change of k3s requires the
    // installation.
    let k3s = k3s.rediscover().await.unwrap_or(k3s);
    let change_k3s = async |task| change_k3s(&k3s.rediscover().await?, task).await;

    Box::pin(updates_agent::run_task(
        &k3s,
        find_manager,
        unit,
        change_k3s,
    ))
    .await
}

/// Runs a k3s task that the update agent requested on this host: a download, an upgrade or a
/// certificate renewal.
///
/// # Errors
/// Returns `Refused`, without changing the host, if the release is incompatible with the other
/// nodes, etcd would lose quorum, or another operation is in progress. Fails if k3s is unhealthy
/// after the task. A failed upgrade is rolled back to the previous release.
async fn change_k3s(k3s: &K3sHost, task: K3sTask) -> Result<()> {
    VersionRecord::check(k3s, false).map_err(Error::before_any_change)?;
    retry_while_unchanged(async || Box::pin(run_once(k3s, &task)).await).await
}

/// Repeats `attempt` while it fails without changing the host, and returns the last result. The API
/// or etcd can be briefly unavailable after the update of another server, and a reported failure
/// defers the update for hours. Refusals and invalid input are final.
async fn retry_while_unchanged(attempt: impl AsyncFnMut() -> Result<()>) -> Result<()> {
    RetryPolicy::attempts(ATTEMPTS, RETRY_DELAY)
        .run_with_state(
            attempt,
            |mut attempt| async move {
                let result = attempt().await;
                (attempt, result)
            },
            |error: &Error| error.kind == ErrorKind::Failed && error.left_host_unchanged(),
            |error: &Error| {
                tracing::warn!("retrying in {}s: {}", RETRY_DELAY.as_secs(), error.chain());
            },
        )
        .await
}

async fn run_once(k3s: &K3sHost, task: &K3sTask) -> Result<()> {
    let reporter = EventReporter::new(|event| {
        if let RunEvent::Warning { message, .. } = event {
            tracing::warn!("{message}");
        }
    });

    let mut host = Host::open(k3s, reporter, CancellationToken::new(), READY_TIMEOUT).await?;
    let _lock = lock_host(&host, false)?;
    let fetched = Path::new(Host::STATE).join(Host::UPDATES).join("k3s");

    match task {
        K3sTask::Download(release) => {
            let result = async {
                let upgrade = check_upgrade(k3s, &host, release, &fetched).await?;
                upgrade.download(&host, &fetched).await
            };
            Box::pin(result).await.map_err(Error::before_any_change)
        }
        K3sTask::Update(K3sUpdate::Release(release)) => {
            let upgrade = Box::pin(check_upgrade(k3s, &host, release, &fetched))
                .await
                .map_err(Error::before_any_change)?;
            upgrade.run(&mut host, READY_TIMEOUT).await.map(drop)
        }
        K3sTask::Update(K3sUpdate::Renewal) => {
            RestartK3s::WithinUpdate.restart(k3s, &host).await?;
            k3s::record_unrenewed_certificates(k3s)
        }
    }
}

/// Checks that this host may change to the k3s release `release`, and returns the upgrade. The
/// upgrade downloads nothing if the file `fetched` already is the binary of that release.
async fn check_upgrade(
    k3s: &K3sHost,
    host: &Host,
    release: &K3sVersion,
    fetched: &Path,
) -> Result<HostUpgrade> {
    let mirror = k3s.fs.read_text(MIRROR)?;
    let mut source = source_of(
        k3s,
        release,
        mirror.as_deref(),
        k3s.fs.read_to_string(CHECKSUMS),
    )?;

    // The pinned checksum can have changed since the download.
    if let K3sSource::Release { version, .. } = &source
        && let Ok(actual) = k3s.fs.hash(fetched)
        && version.sha256().is_none_or(|pinned| pinned == actual)
        && k3s::version_of(k3s, fetched).await.as_ref() == Some(release)
    {
        source = k3s::fetched_source(k3s, fetched.to_owned())?;
    }

    let request = UpgradeRequest {
        source,
        version: release.clone(),
        ordered: false,
        drain: false,
        within_update: true,
    };
    HostUpgrade::of_this_host(k3s, host, request).await
}

/// Returns the source from which this host gets a k3s release, given the contents of [`MIRROR`] and
/// [`CHECKSUMS`].
///
/// # Errors
/// Refused if [`CHECKSUMS`] exists and is unreadable, does not list the release, or does not match
/// the binary in a mirror directory.
fn source_of(
    machine: &Machine,
    release: &K3sVersion,
    mirror: Option<&str>,
    checksums: io::Result<String>,
) -> Result<K3sSource> {
    let version = match checksums {
        Ok(list) => k3s::checksum_of(&list, release.as_str())
            .and_then(|sum| ReleaseReference::new(release.clone(), Some(&sum)))
            .ok_or_else(|| {
                Error::refused(format!("{CHECKSUMS} has no checksum for k3s {release}")).hint(
                    format!(
                        "to allow this release, add the line `CHECKSUM  {release}` to the \
                        file, where CHECKSUM is the SHA-256 of the k3s binary"
                    ),
                )
            })?,
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            ReleaseReference::new(release.clone(), None)
                .ok_or_else(|| Error::failed("invalid k3s version"))?
        }
        Err(e) => {
            return Err(Error::refused(format!("cannot read {CHECKSUMS}"))
                .because(e)
                .hint(
                    "make the file readable. If you delete the file, the operator can install \
                any k3s release on this host",
                ));
        }
    };

    match mirror.map(str::trim).filter(|mirror| !mirror.is_empty()) {
        Some(directory) if directory.starts_with('/') => {
            let path = Path::new(directory).join(release.as_str()).join("k3s");
            if let Some(pinned) = version.sha256() {
                let actual = machine.fs.hash(&path).map_err(|e| {
                    Error::refused(format!("cannot read {}", path.display())).because(e)
                })?;
                if actual != pinned {
                    return Err(Error::refused(format!(
                        "checksum mismatch: {} has SHA-256 {actual}, but {CHECKSUMS} requires \
                         {pinned}",
                        path.display()
                    ))
                    .hint("replace the binary, or correct the checksum"));
                }
            }

            Ok(K3sSource::File(path))
        }
        url => Ok(K3sSource::Release {
            version,
            mirror: url.map(|url| url.trim_end_matches('/').to_owned()),
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Runs a task that fails `failures` times with `error`. Returns whether the task succeeded,
    /// the number of attempts, and the elapsed seconds.
    async fn retry(error: Error, failures: u32) -> (bool, u32, u64) {
        let (mut attempts, started) = (0, tokio::time::Instant::now());
        let result = retry_while_unchanged(async || {
            attempts += 1;
            if attempts > failures {
                Ok(())
            } else {
                Err(error.clone())
            }
        })
        .await;
        (result.is_ok(), attempts, started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_before_any_change_is_retried() {
        let error = Error::failed("the API is unavailable").before_any_change();
        assert_eq!(retry(error.clone(), 0).await, (true, 1, 0));
        assert_eq!(retry(error.clone(), 3).await, (true, 4, 30));
        assert_eq!(retry(error, 4).await, (false, 4, 30));
    }

    #[tokio::test(start_paused = true)]
    async fn refusals_invalid_input_and_failures_after_a_change_are_final() {
        for error in [
            Error::refused("etcd would lose quorum"),
            Error::invalid("invalid version").before_any_change(),
            Error::failed("k3s did not start"),
        ] {
            assert_eq!(retry(error, 1).await, (false, 1, 0));
        }
    }

    #[test]
    fn the_mirror_file_selects_the_source_of_releases() {
        let of = |mirror| {
            let unpinned = Err(io::ErrorKind::NotFound.into());
            source_of(
                &Machine::at("/"),
                &"v1.37.3+k3s1".parse().unwrap(),
                mirror,
                unpinned,
            )
            .unwrap()
        };
        let release = |mirror: Option<&str>| K3sSource::Release {
            version: "v1.37.3+k3s1".parse().unwrap(),
            mirror: mirror.map(str::to_owned),
        };
        assert_eq!(of(None), release(None));
        assert_eq!(of(Some(" \n")), release(None));
        assert_eq!(
            of(Some("https://10.0.0.10:6443/static/k3s/\n")),
            release(Some("https://10.0.0.10:6443/static/k3s"))
        );
        assert_eq!(
            of(Some("/srv/k3s\n")),
            K3sSource::File("/srv/k3s/v1.37.3+k3s1/k3s".into())
        );
    }

    #[test]
    fn only_listed_releases_are_allowed_if_checksums_are_pinned() {
        let release: K3sVersion = "v1.37.3+k3s1".parse().unwrap();
        let sum = "a".repeat(64);
        let list = format!("{}  v1.37.2+k3s1\n{sum}  v1.37.3+k3s1\n", "b".repeat(64));
        assert_eq!(
            source_of(&Machine::at("/"), &release, None, Ok(list)).unwrap(),
            K3sSource::Release {
                version: format!("v1.37.3+k3s1@sha256:{sum}").parse().unwrap(),
                mirror: None,
            }
        );
        for checksums in [
            Ok(String::new()),
            Ok(format!("{sum}  v1.37.2+k3s1\n")),
            Ok(format!("{}  v1.37.3+k3s1\n", "z".repeat(64))),
            Err(io::ErrorKind::PermissionDenied.into()),
        ] {
            let error = source_of(&Machine::at("/"), &release, None, checksums).unwrap_err();
            assert_eq!(error.kind, ErrorKind::Refused, "{error}");
        }
    }

    #[test]
    fn a_binary_in_a_mirror_directory_must_match_the_pinned_checksum() {
        let release: K3sVersion = "v1.37.3+k3s1".parse().unwrap();
        let mirror = tempfile::tempdir().unwrap();
        let binary = mirror.path().join("v1.37.3+k3s1/k3s");
        fs::create_dir(binary.parent().unwrap()).unwrap();
        fs::write(&binary, "original").unwrap();
        let list = format!(
            "{}  v1.37.3+k3s1\n",
            Machine::at("/").fs.hash(&binary).unwrap()
        );
        let source = || {
            source_of(
                &Machine::at("/"),
                &release,
                mirror.path().to_str(),
                Ok(list.clone()),
            )
        };
        assert_eq!(source().unwrap(), K3sSource::File(binary.clone()));
        fs::write(&binary, "modified").unwrap();
        assert_eq!(source().unwrap_err().kind, ErrorKind::Refused);

        let hint = source().unwrap_err().hint.unwrap();
        assert_eq!(hint, "replace the binary, or correct the checksum");
        let machine = Machine::at("/");
        let corrected = format!("{}  {release}\n", machine.fs.hash(&binary).unwrap());
        source_of(&machine, &release, mirror.path().to_str(), Ok(corrected)).unwrap();
        fs::write(&binary, "original").unwrap();
        assert_eq!(source().unwrap(), K3sSource::File(binary));
    }
}
