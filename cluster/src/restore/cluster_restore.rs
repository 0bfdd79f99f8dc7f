//! Restores the hosts of cluster.yaml, or only this server, from a snapshot.

use std::time::Duration;

use config::{JoinToken, NodeName, Role};
use host::job::Change;
use host::job::snapshot::{
    DeleteNodePassword, ExamineRestore, FinishRestore, RejoinCluster, RestoreSnapshot,
    StopForRestore,
};
use remote::protocol::WireSecret;
use remote::rolling::{self, Outcome, RollingHost as _, Strategy};
use system::{Error, ErrorReason, Result};

use crate::hosts::rollout::{RESUME_HINT, SurveyedHost, common_ca};
use crate::hosts::set::HostSet;
use crate::restore::restore_plan::{RestoreCandidate, RestorePlan};

/// A restore of a whole cluster from an etcd snapshot, with the state that each host reported.
pub struct ClusterRestore<'a> {
    remote: &'a dyn HostSet,
    snapshot: &'a str,
    hosts: Vec<SurveyedHost<'a>>,
    /// The restore state that each host reported, in the order of cluster.yaml.
    pub candidates: Vec<RestoreCandidate>,
}

impl<'a> ClusterRestore<'a> {
    /// Queries the restore state of all hosts, including whether each host has `snapshot`. If
    /// `replaces_ca` is true, the agent nodes can already have the CA that the restore brings back
    /// to the servers.
    ///
    /// # Errors
    /// Refuses if a host belongs to another cluster. Fails if the settings of a server would prevent
    /// its setup after the restore.
    pub async fn examine(
        remote: &'a dyn HostSet,
        snapshot: &'a str,
        replaces_ca: bool,
    ) -> Result<Self> {
        let hosts = remote.survey_without_ca(remote.all()).await?;
        let candidates = hosts
            .iter()
            .map(|host| examine_host(remote, host, snapshot, None));
        let candidates = futures::future::join_all(candidates).await;

        // During the restore of another cluster's snapshot, the hosts have different CAs.
        if !candidates
            .iter()
            .flat_map(|c| &c.state)
            .any(|state| state.marker.is_some())
        {
            common_ca(
                hosts
                    .iter()
                    .filter(|host| !replaces_ca || host.role() == Role::Server),
            )?;
        }

        for (host, candidate) in hosts.iter().zip(&candidates) {
            if let Ok(state) = &candidate.state
                && let Some(failure) = &state.settings_error
            {
                return Err(remote.on_host(host.spec, Error::from(failure.clone())));
            }
        }

        Ok(Self {
            remote,
            snapshot,
            hosts,
            candidates,
        })
    }

    /// Examines the snapshot again with the server token `token`. Only servers that have the
    /// snapshot receive the token.
    pub async fn try_token(&mut self, token: &JoinToken) {
        for (host, candidate) in self.hosts.iter().zip(&mut self.candidates) {
            if host.role() == Role::Server && candidate.state.iter().any(|s| s.found.is_some()) {
                *candidate = examine_host(self.remote, host, self.snapshot, Some(token)).await;
            }
        }
    }

    /// Plans the restore. `without` lists the lost hosts by their names in cluster.yaml.
    ///
    /// # Errors
    /// Refuses if a server that the restore cannot stop may still run the old cluster. Returns
    /// `Invalid` if no server has a usable snapshot.
    pub fn plan(&self, without: &[String]) -> Result<RestorePlan> {
        if self.remote.is_local() {
            self.candidates
                .iter()
                .try_for_each(|host| check_local(host, self.snapshot))?;
        }
        let plan = RestorePlan::of(&self.candidates, self.snapshot, without)?;

        // In a local run, the user stops the other servers, and the restore job checks the result.
        if !self.remote.is_local() {
            for state in self.candidates.iter().flat_map(|host| &host.state) {
                state.others.may_stop_all(plan.rejoin.len() + 1)?;
            }
        }
        Ok(plan)
    }

    /// Restores the cluster according to `plan`. `timeout` applies to each host. Returns a
    /// description of each change, which a dry run skips.
    ///
    /// # Errors
    /// Fails if any host fails. If only agent nodes fail, the function fails although the snapshot
    /// is fully restored.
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
        let mut changes =
            rolling::require_all(rollout.run(self.select(&plan.stop), stop).await)?.concat();

        let servers = (self.hosts.iter())
            .filter(|host| host.role() == Role::Server)
            .filter_map(|host| Some(host.info.as_ref().ok()?.member.as_ref()?.address));
        let job = RestoreSnapshot {
            servers: servers.collect(),
            snapshot: self.snapshot.to_owned(),
            token: token.map(wire_token),
            timeout,
        };
        let restored = self
            .call(first, &job, "restoring etcd from the snapshot")
            .await
            .map_err(|e| self.remote.on_host(first.spec, e))?;

        if let Some(restored) = &restored {
            changes.extend_from_slice(&restored.changes);
            let old = restored.old_data_dirs.iter().map(|path| path.display());
            changes.extend(
                old.map(|path| format!("{}: archived the old etcd data in {path}", first.name())),
            );
        }

        let rejoin = async |host: &SurveyedHost<'_>| {
            // The checks of a rejoin need the restored cluster, which a dry run does not create.
            let Some(restored) = &restored else {
                let change = match host.role() {
                    Role::Server => {
                        &format!("archive the old etcd data, and join {}", first.name())
                    }
                    Role::Agent => "restart k3s",
                };
                self.remote.plan(format!("{}: {change}", host.name()));
                return Ok(Vec::new());
            };

            let job = RejoinCluster {
                join_token: Some(restored.join_tokens.for_role(host.role()).clone()),
                finish: false,
                timeout,
            };
            self.rejoin(host, first, &job).await
        };
        let hosts = self.select(&plan.rejoin).chain(self.select(&plan.agents));
        let mut rejoined = rollout.run(hosts, rejoin).await;

        for &n in &plan.missed {
            if let Err(error) = &self.candidates[n].state {
                if self.remote.is_dry_run() {
                    self.remote.plan(format!(
                        "{}: cannot rejoin: {}",
                        self.hosts[n].name(),
                        error.chain()
                    ));
                } else {
                    rejoined.push((&self.hosts[n], Outcome::Failed(error.clone())));
                }
            }
        }

        let mut servers = rejoined
            .iter()
            .filter(|(host, _)| host.role() == Role::Server);
        // A marker that outlived a failed agent node would turn the next restore into a resumption.
        if servers.all(|(_, outcome)| matches!(outcome, Outcome::Done(_))) {
            let removed = self.finish(plan, first).await?;
            changes.extend(
                rolling::require_all(rejoined)
                    .map_err(failed_agents)?
                    .concat(),
            );
            changes.extend(removed);
        } else {
            rolling::require_all(rejoined)?;
        }

        changes.extend(self.remote.planned());

        if !plan.not_set_up.is_empty() {
            changes
                .push("run `smartup apply -f FILE` to join the hosts that are not set up".into());
        }
        changes.extend(self.select(&plan.absent).map(|host| {
            format!(
                "{0}: skipped. If the host is permanently lost, run `smartup remove -f FILE {0}`. \
                 If the host comes back online, run `smartup reset --local --removed` on the host \
                 before the host rejoins",
                host.name()
            )
        }));
        Ok(changes)
    }

    /// Joins `host` to the cluster that was restored on `first`. If the host was reinstalled after
    /// the snapshot, replaces the node password of the previous installation.
    async fn rejoin(
        &self,
        host: &SurveyedHost<'_>,
        first: &SurveyedHost<'_>,
        job: &RejoinCluster,
    ) -> Result<Vec<String>> {
        let join = async || self.call(host, job, "joining the restored cluster").await;
        let rejection = match join().await {
            Err(error) if error.is(ErrorReason::NodePasswordRejected) => error,
            result => return result,
        };

        let node = self.unique_node_name(host).ok_or(rejection)?;
        let deletion = DeleteNodePassword { node: node.clone() };
        self.remote.perform(first.spec, &deletion).await?;

        let mut changes = join().await?;
        changes.push(format!(
            "{node}: replaced the node password from the snapshot"
        ));
        Ok(changes)
    }

    /// Returns the node name of `host`, or `None` if another host reports the same name.
    fn unique_node_name(&self, host: &SurveyedHost<'_>) -> Option<&NodeName> {
        let own = self.candidates.iter().find(|c| c.host == host.name())?;
        let node = &own.state.as_ref().ok()?.node;

        let states = self.candidates.iter().flat_map(|c| &c.state);
        (states.filter(|state| state.node == *node).count() == 1).then_some(node)
    }

    /// Removes the restore markers from all servers, and deletes the Node objects of the hosts that
    /// are not set up.
    ///
    /// The marker of the restored server is removed first. While that marker exists, a resumed
    /// restore stops every server without a marker, which would lose the new quorum.
    async fn finish(&self, plan: &RestorePlan, first: &SurveyedHost<'_>) -> Result<Vec<String>> {
        let mut job = FinishRestore {
            stale_nodes: plan.stale_nodes(&self.candidates),
        };
        let changes = self
            .call(first, &job, "finishing the restore")
            .await
            .map_err(|e| self.remote.on_host(first.spec, e))?;

        job.stale_nodes.clear();
        let others = self.select(&plan.rejoin).map(|host| host.spec);
        self.remote.change_all(others, &job).await.map_err(|e| {
            e.within("the snapshot is restored, but a server did not finish")
                .hint(
                    "do not restore again. Run `smartup snapshot rejoin` on each server on which \
                 `smartup doctor` reports an unfinished restore",
                )
        })?;
        Ok(changes)
    }

    fn select<'s>(
        &'s self,
        indexes: &[usize],
    ) -> impl Iterator<Item = &'s SurveyedHost<'a>> + use<'s, 'a> {
        let hosts: Vec<_> = indexes.iter().filter_map(|n| self.hosts.get(*n)).collect();
        hosts.into_iter()
    }

    /// Runs a job. A dry run records the changes of the job, and returns an empty output.
    async fn call<J: Change<Output: Default>>(
        &self,
        host: &SurveyedHost<'_>,
        job: &J,
        action: &str,
    ) -> Result<J::Output> {
        self.remote.announce(host.spec, action);
        self.remote
            .change(host.spec, job)
            .await
            .map(Option::unwrap_or_default)
            .map_err(|mut error| {
                error.hint.get_or_insert_with(|| RESUME_HINT.into());
                error
            })
    }
}

/// Checks that the only host of a local run is a server that has the snapshot.
fn check_local(host: &RestoreCandidate, snapshot: &str) -> Result<()> {
    let state = host.state.as_ref().map_err(Error::clone)?;
    host::snapshot::require_server(state.role)?;

    match state.found {
        Some(_) => Ok(()),
        None => Err(
            Error::invalid(format!("snapshot {snapshot} not found on this host"))
                .hint("list the available snapshots with `smartup snapshot list`"),
        ),
    }
}

fn failed_agents(error: Error) -> Error {
    error
        .within("the snapshot is restored, but some agent nodes failed")
        .hint("do not restore again. Run `smartup snapshot rejoin` on each failed agent node")
}

/// Wraps `token` in a `WireSecret`, so that a job can carry the token to a host.
fn wire_token(token: &JoinToken) -> WireSecret {
    WireSecret(token.expose().to_owned())
}

async fn examine_host(
    remote: &dyn HostSet,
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
        state,
    }
}
