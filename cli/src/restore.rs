//! Restores all hosts of cluster.yaml from a snapshot.

use std::time::Duration;

use cluster::{JoinToken, Role};
use engine::{Error, Result};
use fleet::protocol::WireSecret;
use fleet::rolling::{self, Outcome, RollingHost as _, Strategy};
use lifecycle::job::Job;
use lifecycle::job::snapshot::{
    ExamineRestore, FinishRestore, RejoinCluster, RestoreSnapshot, StopForRestore,
};

use crate::remote::RemoteHosts;
use crate::restore_plan::{RestoreCandidate, RestorePlan, reported_state};
use crate::rollout::{RESUME_HINT, SurveyedHost, common_ca};

/// The hosts of a restore, and their state.
pub struct ClusterRestore<'a> {
    remote: &'a RemoteHosts,
    snapshot: &'a str,
    hosts: Vec<SurveyedHost<'a>>,
    /// The state of each host, in the order of cluster.yaml.
    pub candidates: Vec<RestoreCandidate>,
}

impl<'a> ClusterRestore<'a> {
    /// Examines all hosts. If `replaces_ca` is true, the agent nodes can already have the CA that the
    /// restore brings back to the servers.
    ///
    /// # Errors
    /// Refuses if a host belongs to another cluster.
    pub async fn examine(
        remote: &'a RemoteHosts,
        snapshot: &'a str,
        replaces_ca: bool,
    ) -> Result<Self> {
        let hosts = remote.survey_without_ca(&remote.cluster.hosts).await?;
        let candidates = hosts
            .iter()
            .map(|host| examine_host(remote, host, snapshot, None));
        let candidates = futures::future::join_all(candidates).await;
        // During the restore of another cluster's snapshot, the hosts have different CAs.
        if !candidates
            .iter()
            .flat_map(|c| &c.seen)
            .any(|state| state.marker.is_some())
        {
            common_ca(
                hosts
                    .iter()
                    .filter(|host| !replaces_ca || host.role() == Role::Server),
            )?;
        }
        Ok(Self {
            remote,
            snapshot,
            hosts,
            candidates,
        })
    }

    /// Examines the snapshot again with `token`. Only servers that have the snapshot get the token.
    pub async fn try_token(&mut self, token: &JoinToken) {
        for (host, candidate) in self.hosts.iter().zip(&mut self.candidates) {
            if host.role() == Role::Server && candidate.seen.iter().any(|s| s.found.is_some()) {
                *candidate = examine_host(self.remote, host, self.snapshot, Some(token)).await;
            }
        }
    }

    /// Runs `plan`. `timeout` applies to each host. Returns a description of each change.
    ///
    /// # Errors
    /// Fails if any host fails. If only agent nodes fail, the restore is complete.
    pub async fn run(
        &self,
        plan: &RestorePlan,
        token: Option<&JoinToken>,
        timeout: Duration,
    ) -> Result<Vec<String>> {
        let first = (self.select(&[plan.first]).next())
            .ok_or_else(|| Error::failed("no server has the snapshot"))?;
        let rollout = self.remote.rollout(Strategy::Restart);
        let stop = async |host| self.call(host, &StopForRestore, "stopping k3s").await;
        let mut done =
            rolling::require_all(rollout.run(self.select(&plan.stop), stop).await)?.concat();

        let servers = (self.hosts.iter())
            .filter(|host| host.role() == Role::Server)
            .filter_map(|host| Some(host.info.as_ref().ok()?.member.as_ref()?.address));
        let job = RestoreSnapshot {
            servers: servers.collect(),
            snapshot: self.snapshot.to_owned(),
            token: token.map(wire_token),
            finish: false,
            timeout,
        };
        let restored = self
            .call(first, &job, "restoring etcd from the snapshot")
            .await;
        let restored = restored.map_err(|e| e.on_host(first.name()))?;
        done.extend(restored.changes);
        let old = restored.old_data_dirs.iter().map(|path| path.display());
        done.extend(
            old.map(|path| format!("{}: archived the old etcd data in {path}", first.name())),
        );

        let rejoin = async |host: &SurveyedHost<'_>| {
            let job = RejoinCluster {
                join_token: Some(restored.tickets.for_role(host.role()).clone()),
                finish: false,
                timeout,
            };
            self.call(host, &job, "joining the restored cluster").await
        };
        let hosts = self.select(&plan.rejoin).chain(self.select(&plan.agents));
        let rejoined = rollout.run(hosts, rejoin).await;
        let mut servers = rejoined
            .iter()
            .filter(|(host, _)| host.role() == Role::Server);
        // A marker that outlived a failed agent node would turn the next restore into a resumption.
        if servers.all(|(_, outcome)| matches!(outcome, Outcome::Done(_))) {
            let removed = self.finish(plan, first).await?;
            done.extend(
                rolling::require_all(rejoined)
                    .map_err(failed_agents)?
                    .concat(),
            );
            done.extend(removed);
        } else {
            rolling::require_all(rejoined)?;
        }
        if !plan.bare.is_empty() {
            done.push("run `smartup apply -f FILE` to join the hosts that are not set up".into());
        }
        done.extend(self.select(&plan.absent).map(|host| {
            format!(
                "{0}: skipped. If the host is permanently lost, run `smartup remove -f FILE {0}`. \
                 If the host comes back online, run `smartup reset --local --removed` on the host \
                 before the host rejoins",
                host.name()
            )
        }));
        Ok(done)
    }

    /// Removes the restore markers. The marker of the restored server is removed last.
    async fn finish(&self, plan: &RestorePlan, first: &SurveyedHost<'_>) -> Result<Vec<String>> {
        let mut job = FinishRestore {
            stale_nodes: Vec::new(),
        };
        let others = self.select(&plan.rejoin).map(|host| host.spec);
        let finished = self.remote.require_all(others, &job).await;
        finished.map_err(|e| e.hint(RESUME_HINT))?;
        let bare = plan
            .bare
            .iter()
            .filter_map(|n| reported_state(&self.candidates, *n));
        job.stale_nodes.extend(bare.map(|state| state.node.clone()));
        self.call(first, &job, "finishing the restore")
            .await
            .map_err(|e| e.on_host(first.name()))
    }

    fn select<'s>(
        &'s self,
        indexes: &[usize],
    ) -> impl Iterator<Item = &'s SurveyedHost<'a>> + use<'s, 'a> {
        let hosts: Vec<_> = indexes.iter().filter_map(|n| self.hosts.get(*n)).collect();
        hosts.into_iter()
    }

    async fn call<J: Job>(
        &self,
        host: &SurveyedHost<'_>,
        job: &J,
        what: &str,
    ) -> Result<J::Output> {
        anstream::eprintln!("{}: {what}", host.name());
        self.remote.call(host.spec, job).await.map_err(|mut error| {
            error.hint.get_or_insert_with(|| RESUME_HINT.into());
            error
        })
    }
}

fn failed_agents(error: Error) -> Error {
    error
        .within("the snapshot is restored, but some agent nodes failed")
        .hint("do not restore again. Run `smartup snapshot rejoin` on each failed agent node")
}

/// Returns `token` for a job.
pub fn wire_token(token: &JoinToken) -> WireSecret {
    WireSecret(token.expose().to_owned())
}

async fn examine_host(
    remote: &RemoteHosts,
    host: &SurveyedHost<'_>,
    snapshot: &str,
    token: Option<&JoinToken>,
) -> RestoreCandidate {
    let job = ExamineRestore {
        snapshot: snapshot.to_owned(),
        token: token.map(wire_token),
    };
    let state = match host.reached() {
        Ok(_) => remote.call(host.spec, &job).await,
        Err(error) => Err(error),
    };
    RestoreCandidate {
        host: host.name().to_owned(),
        role: host.spec.role,
        witness: host.spec.witness,
        seen: state.map_err(|e| e.chain()),
    }
}
