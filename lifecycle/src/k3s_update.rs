//! Changes of a host's k3s that the maintenance operator orders: the same as `smartup upgrade`, on
//! a node that the operator has drained, and whose floating address is elsewhere.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use cluster::{K3sSource, K3sVersion};
use engine::{Context as _, Error, ErrorKind, EventReporter, Host, Result, RunEvent};
use operator::K3sTask;
use tokio_util::sync::CancellationToken;
use updates::{K3sRelease, K3sUpdate};

use crate::lock::lock_host;
use crate::restart::RestartK3s;
use crate::upgrade::{HostUpgrade, UpgradeRequest};

/// File in which root says from where this host has its releases: a URL, or a folder. An
/// `UpdateManager` cannot: whoever may edit maintenance windows would be root on every node.
const MIRROR: &str = "/etc/smartup/k3s-mirror";
/// File in which root pins the releases that the operator may install on this host. Each line has
/// the form `SHA256  VERSION`. If the file does not exist, any release is allowed.
const CHECKSUMS: &str = "/etc/smartup/k3s-checksums";
/// Time for k3s to be ready in its new version, and again in the old one where it is put back.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum number of attempts at a task that fails before it changes the host.
const ATTEMPTS: u32 = 4;
/// The delay between two attempts.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Does to this host's k3s what its agent has ordered.
///
/// # Errors
/// Refused where nothing was changed: the release does not go with the others, etcd does not bear
/// it, or another operation is under way. Failed where k3s does not work afterwards; a release that
/// does not has made way for the one before it.
pub async fn change_k3s(task: K3sTask) -> Result<()> {
    retry_while_unchanged(async || Box::pin(run_once(&task)).await).await
}

/// Repeats `attempt` while it fails without changing the host, and returns the last result. The API
/// or etcd can be briefly unavailable after the update of another server, and a reported failure
/// defers the update for hours. Refusals and invalid input are final.
async fn retry_while_unchanged(mut attempt: impl AsyncFnMut() -> Result<()>) -> Result<()> {
    for _ in 1..ATTEMPTS {
        match attempt().await {
            Err(error) if error.kind == ErrorKind::Failed && error.left_host_unchanged() => {
                tracing::warn!("retrying in {}s: {}", RETRY_DELAY.as_secs(), error.chain());
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
    attempt().await
}

async fn run_once(task: &K3sTask) -> Result<()> {
    let reporter = EventReporter::new(|event| {
        if let RunEvent::Warning { message, .. } = event {
            tracing::warn!("{message}");
        }
    });
    let mut host = Host::open(reporter, CancellationToken::new(), TIMEOUT).await?;
    let _lock = lock_host(&host, false)?;
    let fetched = Path::new(Host::STATE).join(Host::UPDATES).join("k3s");
    match task {
        K3sTask::Download(release) => {
            let result = async {
                let upgrade = check_upgrade(&host, release, &fetched).await?;
                upgrade.download(&host, &fetched).await
            };
            Box::pin(result).await.map_err(Error::before_any_change)
        }
        K3sTask::Update(K3sUpdate::Release(release)) => {
            let upgrade = Box::pin(check_upgrade(&host, release, &fetched)).await;
            let upgrade = upgrade.map_err(Error::before_any_change)?;
            upgrade.carry_out(&mut host, TIMEOUT).await.map(drop)
        }
        K3sTask::Update(K3sUpdate::Renewal) => {
            RestartK3s::WithinUpdate.restart(&host).await?;
            k3s::note_renewal()
        }
    }
}

/// Checks that this host may change to `release`. The returned upgrade downloads nothing if the
/// file `fetched` already is that release.
async fn check_upgrade(host: &Host, release: &K3sRelease, fetched: &Path) -> Result<HostUpgrade> {
    let mirror = fs::read_to_string(MIRROR).ok();
    let mut source = source_of(release, mirror.as_deref(), fs::read_to_string(CHECKSUMS))?;
    // The pinned checksum can have changed since the download.
    if let K3sSource::Release { version, .. } = &source
        && let Ok(actual) = engine::hash(fetched)
        && version.sha256().is_none_or(|pinned| pinned == actual)
        && k3s::version_of(fetched).await.as_deref() == Some(release.as_str())
    {
        source = k3s::fetched_source(fetched.to_owned())?;
    }
    let request = UpgradeRequest {
        source,
        version: release.as_str().parse()?,
        ordered: false,
        drain: false,
        within_update: true,
    };
    HostUpgrade::of_this_host(host, request).await
}

/// Returns the source of a release, given the contents of [`MIRROR`] and [`CHECKSUMS`].
///
/// # Errors
/// Refused if [`CHECKSUMS`] exists and is unreadable, does not list the release, or does not match
/// the binary in a mirror directory.
fn source_of(
    release: &K3sRelease,
    mirror: Option<&str>,
    checksums: io::Result<String>,
) -> Result<K3sSource> {
    let release = release.as_str();
    let version: K3sVersion = match checksums {
        Ok(list) => k3s::checksum_of(&list, release)
            .and_then(|sum| format!("{release}@sha256:{sum}").parse::<K3sVersion>().ok())
            .ok_or_else(|| {
                Error::refused(format!("{CHECKSUMS} has no checksum for k3s {release}")).hint(
                    format!(
                        "to allow this release, add the line `CHECKSUM  {release}` to the \
                        file, where CHECKSUM is the SHA-256 of the k3s binary"
                    ),
                )
            })?,
        Err(e) if e.kind() == io::ErrorKind::NotFound => release
            .parse::<K3sVersion>()
            .context("invalid k3s version")?,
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
            let path = Path::new(directory).join(release).join("k3s");
            if let Some(pinned) = version.sha256() {
                let actual = engine::hash(&path).map_err(|e| {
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
    fn root_says_where_releases_are() {
        let of = |mirror| {
            let unpinned = Err(io::ErrorKind::NotFound.into());
            source_of(&"v1.37.3+k3s1".parse().unwrap(), mirror, unpinned).unwrap()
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
        let release: K3sRelease = "v1.37.3+k3s1".parse().unwrap();
        let sum = "a".repeat(64);
        let list = format!("{}  v1.37.2+k3s1\n{sum}  v1.37.3+k3s1\n", "b".repeat(64));
        assert_eq!(
            source_of(&release, None, Ok(list)).unwrap(),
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
            let error = source_of(&release, None, checksums).unwrap_err();
            assert_eq!(error.kind, ErrorKind::Refused, "{error}");
        }
    }

    #[test]
    fn a_binary_in_a_mirror_directory_must_match_the_pinned_checksum() {
        let release: K3sRelease = "v1.37.3+k3s1".parse().unwrap();
        let mirror = tempfile::tempdir().unwrap();
        let binary = mirror.path().join("v1.37.3+k3s1/k3s");
        fs::create_dir(binary.parent().unwrap()).unwrap();
        fs::write(&binary, "original").unwrap();
        let list = format!("{}  v1.37.3+k3s1\n", engine::hash(&binary).unwrap());
        let source = || source_of(&release, mirror.path().to_str(), Ok(list.clone()));
        assert_eq!(source().unwrap(), K3sSource::File(binary.clone()));
        fs::write(&binary, "modified").unwrap();
        assert_eq!(source().unwrap_err().kind, ErrorKind::Refused);
    }
}
