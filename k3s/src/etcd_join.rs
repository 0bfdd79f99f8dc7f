//! A server's way into etcd: after those that join just now, and until it has a vote.

use std::path::Path;

use async_trait::async_trait;
use cluster::Role;
use engine::{ErrorKind, Host, ProbeResult, Result, Step, StepState};

use crate::JoinTarget;
use crate::etcd::{EtcdClient, EtcdError};
use crate::settings::paths;
use crate::startup_watch::StartupWatch;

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
    if Path::new(paths::ETCD).join("member").exists() {
        return Ok(());
    }
    host.wait_for(step, "its turn to join etcd", async || {
        match cluster.find_learner().await {
            Ok(None) => Ok(ProbeResult::Done(())),
            Ok(Some(learner)) => Ok(ProbeResult::still_missing(format!(
                "{learner} is joining, and etcd takes one server at a time"
            ))),
            Err(e) if e.kind == ErrorKind::Failed => Ok(ProbeResult::still_missing(e.what)),
            Err(e) => Err(e),
        }
    })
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
            Ok(false) => StepState::drifted("give this server its vote in etcd"),
            Err(e) => StepState::drifted(format!("wait for etcd: {e}")),
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let watch = StartupWatch::new(host, Role::Server);
        let promote = async || EtcdClient::connect_here()?.promote_here().await;
        watch
            .wait_for(
                &self.name(),
                "this server's vote in etcd",
                async || match promote().await {
                    Ok(true) => Ok(ProbeResult::Done(())),
                    Ok(false) => Ok(ProbeResult::still_missing(
                        "the other servers let it in, and it copies their data",
                    )),
                    Err(EtcdError::NoCertificate { .. }) => Ok(ProbeResult::still_missing(
                        "k3s has not been let in by the cluster yet",
                    )),
                    Err(EtcdError::Unreachable { .. }) => {
                        Ok(ProbeResult::still_missing("etcd does not answer yet"))
                    }
                    Err(e) => Ok(ProbeResult::still_missing(e.to_string())),
                },
            )
            .await
    }
}
