//! `smartup remove`: takes another host out of the cluster.

use std::process::ExitCode;

use clap::Args;
use cluster::{HostSpec, Role};
use engine::{Error, EventReporter, Result};
use lifecycle::job::removal::RemoveNode;
use lifecycle::node_removal::RemovalPart;
use serde::Serialize;

use super::args::ReachArgs;
use super::leave::RemovalArgs;
use crate::host_removal::{DepartingHost, remove_host};
use crate::local;
use crate::output::{self, ProgressDisplay};
use crate::remote::RemoteHosts;
use crate::rollout::SurveyedHost;

/// Take a host out of the cluster, also one that is dead for ever
///
/// Run as root on a server that stays, or with a cluster's file from anywhere. Only if etcd keeps
/// its quorum. The host's pods go elsewhere (disruption budgets are respected), its etcd member and
/// its node are removed, and, with -f and where it can be reached, what smartup did there is
/// undone. A new host of the same name and address can join then.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  smartup remove node4\n  smartup remove -f cluster.yaml node4")]
pub struct RemoveCommand {
    /// The host, by its node's name or address, or as the file calls it
    host: String,
    #[command(flatten)]
    how: RemovalArgs,
    #[command(flatten)]
    reach: ReachArgs,
}

#[derive(Debug, Serialize)]
struct RemoveResult<'a> {
    host: &'a str,
    done: Vec<String>,
}

impl RemoveCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let remote = self.reach.load_remote()?;
        if !self.how.yes {
            output::require_consent(&format!(
                "This takes {} out of the cluster, and its data with it.\n",
                self.host
            ))?;
        }
        let progress = ProgressDisplay::start(self.reach.output.events, verbose > 0, false);
        let done = match &remote {
            Some(remote) => self.over_ssh(remote, &progress.reporter()).await,
            None => self.remove_here(progress.reporter()).await,
        };
        progress.finish().await;
        let removal = done.map(|done| RemoveResult {
            host: &self.host,
            done,
        });
        self.reach
            .output
            .print(removal, |RemoveResult { host, done }| {
                match done.as_slice() {
                    [] => format!("{host} is not in the cluster; nothing was changed."),
                    done => done.join("\n"),
                }
            })?;
        Ok(ExitCode::SUCCESS)
    }

    async fn remove_here(&self, reporter: EventReporter) -> Result<Vec<String>> {
        let job = RemoveNode {
            called: vec![self.host.clone()],
            options: self.how.removal_options(),
            part: RemovalPart::All,
        };
        let mut done = local::run_with(job, reporter).await?;
        if !done.is_empty() {
            done.push(format!(
                "If {} is still running, run `smartup reset --removed` on that host.",
                self.host
            ));
        }
        Ok(done)
    }

    async fn over_ssh(
        &self,
        remote: &RemoteHosts,
        reporter: &EventReporter,
    ) -> Result<Vec<String>> {
        let mut called = vec![self.host.clone()];
        let is_departing = |host: &HostSpec| host.host.as_str().eq_ignore_ascii_case(&self.host);
        let involved = remote.cluster.hosts.iter();
        let involved = involved.filter(|host| host.role == Role::Server || is_departing(host));
        let mut hosts = remote.survey(involved).await?.into_iter();
        let reached = match hosts.find(|host| is_departing(host.spec)) {
            Some(SurveyedHost { spec, info }) => {
                called.extend(spec.node_ip.map(|a| a.to_string()));
                match info {
                    // A host that accepts logins must not be treated as dead.
                    Err(e) if remote.check_reachable(spec).await.is_err() => Err(e),
                    _ => Ok(spec.clone()),
                }
            }
            None => Err(Error::failed("it is not in the file")),
        };
        let host = DepartingHost {
            name: self.host.clone(),
            called,
            reached,
        };
        remove_host(remote, &host, self.how.removal_options(), reporter).await
    }
}
