//! Joins a server to etcd: waits for other joining servers, then promotes the server to a voting
//! member.

use std::time::Duration;

use async_trait::async_trait;
use config::Role;
use kubernetes::EtcdError;
use system::{Error, ErrorKind, Host, ProbeResult, Result, Step, StepState, last_lines};
use tokio::time::Instant;

use crate::JoinTarget;
use crate::etcd::client::local_etcd_client;
use crate::etcd::local_member::has_etcd_data;
use crate::service::startup_watch::StartupWatch;
use crate::{K3sHost, paths};

/// The maximum time for which etcd may reject a joining server with "unhealthy cluster". etcd
/// returns this error for 5 s after the promotion of another member, and indefinitely while a
/// member is down.
const UNHEALTHY_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum age of the k3s log lines that are searched for a rejection of this server by etcd.
/// k3s retries the join after a few seconds.
const REFUSAL_AGE: Duration = Duration::from_secs(15);

/// Waits until no other server is an etcd learner, because etcd admits one learner at a time.
/// Returns immediately if this server already has etcd data. `step` is the step name for progress
/// reports.
///
/// Without this wait, k3s would retry the join every second. Since etcd 3.7, a restarted member
/// dials every rejected learner ten times per second
/// (`integration/findings/etcd-refused-learner-is-dialled.sh`).
///
/// # Errors
/// Fails if [`Host::wait_for`] fails, or if the token belongs to another cluster.
pub(crate) async fn wait_for_other_learners(
    k3s: &K3sHost,
    host: &Host,
    step: &str,
    cluster: &JoinTarget,
) -> Result<()> {
    if has_etcd_data(k3s)? {
        return Ok(());
    }
    host.wait_for(
        step,
        "other servers to finish joining etcd",
        async || match cluster.find_learner(k3s).await {
            Ok(None) => Ok(ProbeResult::Done(())),
            Ok(Some(learner)) => Ok(ProbeResult::still_missing(format!(
                "{learner} is joining, and etcd admits one learner at a time"
            ))),
            Err(e) if e.kind == ErrorKind::Failed => Ok(ProbeResult::still_missing(e.message)),
            Err(e) => Err(e),
        },
    )
    .await
}

/// The step that promotes the etcd member of a joining server to a voting member. The request goes
/// to the existing members ([`kubernetes::EtcdClient::promote_local`]).
pub struct EtcdVoteStep {
    pub(crate) k3s: K3sHost,
}

#[async_trait(?Send)]
impl Step for EtcdVoteStep {
    fn name(&self) -> String {
        "etcd member".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let votes = async { local_etcd_client(&self.k3s)?.is_local_voter().await };
        Ok(match votes.await {
            Ok(true) => StepState::InSync,
            Ok(false) => StepState::drifted("promote this server to a voting member of etcd"),
            Err(e) => StepState::waiting("wait for etcd", Some(&e.to_string())),
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let watch = StartupWatch::new(&self.k3s, host, Role::Server);
        let promote = async || local_etcd_client(&self.k3s)?.promote_local().await;
        let mut refusal = JoinRefusal::default();

        watch
            .wait_for(
                &self.name(),
                "this server to become a voting member of etcd",
                async || match promote().await {
                    Ok(true) => Ok(ProbeResult::Done(())),
                    Ok(false) => Ok(ProbeResult::still_missing(
                        "this server is joining etcd and replicating the data",
                    )),
                    Err(EtcdError::NoCertificate { .. }) => Ok(ProbeResult::still_missing(
                        "k3s has not received the etcd certificates from the cluster yet",
                    )),
                    Err(EtcdError::Unreachable { .. }) => refusal
                        .explain_unresponsive(&recent_log(&self.k3s).await, Instant::now())
                        .map(ProbeResult::still_missing),
                    Err(e) => Ok(ProbeResult::still_missing(e.to_string())),
                },
            )
            .await
    }
}

/// Returns up to 200 lines that the k3s server has logged within the last [`REFUSAL_AGE`].
async fn recent_log(k3s: &K3sHost) -> Vec<String> {
    let since = k3s.now().checked_sub(REFUSAL_AGE).ok();
    last_lines(k3s, &paths::unit(k3s, Role::Server), 200, since).await
}

/// A tracker of how long etcd has been rejecting this server with "unhealthy cluster".
#[derive(Debug, Default)]
struct JoinRefusal {
    /// The start of the current uninterrupted series of rejections. `None` if etcd is not rejecting
    /// this server.
    since: Option<Instant>,
}

impl JoinRefusal {
    /// Returns the reason why the local etcd member does not respond, based on recent lines of the
    /// k3s log.
    ///
    /// # Errors
    /// Returns `Refused` if etcd has rejected this server for [`UNHEALTHY_TIMEOUT`].
    fn explain_unresponsive(&mut self, log: &[String], now: Instant) -> Result<&'static str> {
        let newest = log
            .iter()
            .rfind(|line| line.contains("finish joining etcd cluster"));
        if !newest.is_some_and(|line| line.contains("unhealthy cluster")) {
            self.since = None;
            return Ok("etcd is not responding yet");
        }

        if now.duration_since(*self.since.get_or_insert(now)) < UNHEALTHY_TIMEOUT {
            return Ok(
                "etcd admits a member only after all other members have been connected for 5s",
            );
        }

        Err(Error::refused(format!(
            "cannot add this server to etcd while a member is down: etcd has reported \"unhealthy \
             cluster\" for {}s",
            UNHEALTHY_TIMEOUT.as_secs()
        ))
        .hint(
            "(1) find the failed server with `smartup status --local` on a server, (2) repair the \
             failed server, or run `smartup remove -f FILE HOST` (or `smartup remove --local \
             HOST` on a healthy server) if it is permanently lost, (3) run this command again. \
             Meanwhile, k3s on this host keeps trying to join",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNHEALTHY: &str = "level=info msg=\"Waiting for other members to finish joining etcd \
                             cluster: etcdserver: unhealthy cluster\"";
    const LEARNER: &str = "level=info msg=\"Waiting for other members to finish joining etcd \
                           cluster: etcdserver: too many learner members in cluster\"";
    const OTHER: &str = "level=info msg=\"Waiting for API server to become available\"";

    /// Runs a series of checks, each with a time in seconds and a log. Returns the time of the
    /// first check that fails.
    fn refused_at(checks: &[(u64, &[&str])]) -> Option<u64> {
        let (mut refusal, start) = (JoinRefusal::default(), Instant::now());
        checks.iter().find_map(|(second, log)| {
            let log: Vec<String> = log.iter().map(ToString::to_string).collect();
            let now = start + Duration::from_secs(*second);
            refusal
                .explain_unresponsive(&log, now)
                .err()
                .map(|_| *second)
        })
    }

    #[test]
    fn a_persistent_rejection_fails_the_join() {
        let log: &[&str] = &[LEARNER, UNHEALTHY, OTHER];
        assert_eq!(refused_at(&[(5, log), (34, log), (35, log)]), Some(35));
    }

    #[test]
    fn interrupted_rejections_do_not_accumulate() {
        let unhealthy: &[&str] = &[UNHEALTHY];
        for between in [&[UNHEALTHY, LEARNER][..], &[OTHER], &[]] {
            let checks = [
                (0, unhealthy),
                (20, between),
                (40, unhealthy),
                (60, unhealthy),
            ];
            assert_eq!(refused_at(&checks), None, "{between:?}");
        }
    }
}
