//! A server's way into etcd: after those that join just now, and until it has a vote.

use std::time::{Duration, Instant};

use async_trait::async_trait;
use cluster::Role;
use engine::{Error, ErrorKind, Host, ProbeResult, Result, Step, StepState, last_lines};

use crate::JoinTarget;
use crate::etcd::{EtcdClient, EtcdError};
use crate::paths;
use crate::startup_watch::StartupWatch;

/// Time for which etcd may refuse a joiner as "unhealthy cluster". After another one's promotion it
/// does for 5 s; while a member is down it does for ever.
const UNHEALTHY_LIMIT: Duration = Duration::from_secs(30);
/// Age up to which a refusal in k3s's log counts; k3s asks again after some seconds.
const REFUSAL_AGE: Duration = Duration::from_secs(15);

/// Waits until no other server is a learner of etcd, which takes one at a time; not at all on a
/// server that has etcd's data already. `step` is told beside what is waited for.
///
/// k3s would ask each second until it is let in, and since etcd 3.7 a member that is started again
/// tries to reach, ten times a second, each of those that were refused
/// (`findings/etcd-refused-learner-is-dialled.sh`).
///
/// # Errors
/// As [`Host::wait_for`]; or when the cluster is another one than the token's.
pub(crate) async fn wait_for_etcd_turn(
    host: &Host,
    step: &str,
    cluster: &JoinTarget,
) -> Result<()> {
    if paths::etcd().join("member").exists() {
        return Ok(());
    }
    host.wait_for(
        step,
        "other servers to finish joining etcd",
        async || match cluster.find_learner().await {
            Ok(None) => Ok(ProbeResult::Done(())),
            Ok(Some(learner)) => Ok(ProbeResult::still_missing(format!(
                "{learner} is joining, and etcd admits one learner at a time"
            ))),
            Err(e) if e.kind == ErrorKind::Failed => Ok(ProbeResult::still_missing(e.what)),
            Err(e) => Err(e),
        },
    )
    .await
}

/// A joining server's etcd member has a vote, which it is given through the members that were there
/// before it ([`EtcdClient::promote_here`]).
pub struct EtcdVoteStep;

#[async_trait(?Send)]
impl Step for EtcdVoteStep {
    fn name(&self) -> String {
        "etcd member".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let votes = async { EtcdClient::connect_here()?.votes_here().await };
        Ok(match votes.await {
            Ok(true) => StepState::InSync,
            Ok(false) => StepState::drifted("promote this server to a voting member of etcd"),
            Err(e) => StepState::drifted(format!("wait for etcd: {e}")),
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let watch = StartupWatch::new(host, Role::Server);
        let promote = async || EtcdClient::connect_here()?.promote_here().await;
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
                        .explain_silence(&recent_log().await, Instant::now())
                        .map(ProbeResult::still_missing),
                    Err(e) => Ok(ProbeResult::still_missing(e.to_string())),
                },
            )
            .await
    }
}

/// What k3s has logged within [`REFUSAL_AGE`].
async fn recent_log() -> Vec<String> {
    let since = jiff::Timestamp::now().checked_sub(REFUSAL_AGE).ok();
    last_lines(&paths::unit(Role::Server), 200, since).await
}

/// etcd's refusal to take this server as a member while its cluster is not healthy.
#[derive(Debug, Default)]
struct JoinRefusal {
    /// Time since which it has been refused so, without a break.
    since: Option<Instant>,
}

impl JoinRefusal {
    /// Says why this server's etcd does not answer, by the recent lines of k3s's log.
    ///
    /// # Errors
    /// Refused when etcd has not let it in for [`UNHEALTHY_LIMIT`].
    fn explain_silence(&mut self, log: &[String], now: Instant) -> Result<&'static str> {
        let newest = log
            .iter()
            .rfind(|line| line.contains("finish joining etcd cluster"));
        if !newest.is_some_and(|line| line.contains("unhealthy cluster")) {
            self.since = None;
            return Ok("etcd is not responding yet");
        }
        if now.duration_since(*self.since.get_or_insert(now)) < UNHEALTHY_LIMIT {
            return Ok(
                "etcd admits a member only after all other members have been connected for 5s",
            );
        }
        Err(Error::refused(format!(
            "cannot add this server to etcd while a member is down: etcd has reported \"unhealthy \
             cluster\" for {}s",
            UNHEALTHY_LIMIT.as_secs()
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

    /// The first of these looks, each with its second and its log, that ends the wait.
    fn refused_at(looks: &[(u64, &[&str])]) -> Option<u64> {
        let (mut refusal, start) = (JoinRefusal::default(), Instant::now());
        looks.iter().find_map(|(second, log)| {
            let log: Vec<String> = log.iter().map(ToString::to_string).collect();
            let now = start + Duration::from_secs(*second);
            refusal.explain_silence(&log, now).err().map(|_| *second)
        })
    }

    #[test]
    fn a_refusal_that_lasts_ends_the_wait() {
        let log: &[&str] = &[LEARNER, UNHEALTHY, OTHER];
        assert_eq!(refused_at(&[(5, log), (34, log), (35, log)]), Some(35));
    }

    #[test]
    fn refusals_between_the_joins_of_others_do_not_add_up() {
        let unhealthy: &[&str] = &[UNHEALTHY];
        for between in [&[UNHEALTHY, LEARNER][..], &[OTHER], &[]] {
            let looks = [
                (0, unhealthy),
                (20, between),
                (40, unhealthy),
                (60, unhealthy),
            ];
            assert_eq!(refused_at(&looks), None, "{between:?}");
        }
    }
}
