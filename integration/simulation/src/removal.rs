//! The commands that remove nodes and reset hosts.

use cluster::hosts::set::HostSet;
use cluster::removal::departing_host::find_departing_host;
use cluster::removal::host_removal::remove_host;
use cluster::removal::local_reset::reset_this_host;
use cluster::removal::prune::REMOVAL_OPTIONS;
use host::job::removal::ResetHost;
use host::removal::reset::ResetMode;
use system::{EventReporter, Result};

use crate::{HostId, World};

pub async fn remove(hosts: &dyn HostSet, name: &str) -> Result<String> {
    let host = find_departing_host(hosts, name).await?;
    let changes = remove_host(hosts, &host, REMOVAL_OPTIONS, &EventReporter::default()).await?;
    Ok(changes.join("\n"))
}

impl World {
    pub async fn reset(&self, host: HostId, mode: ResetMode) -> Result<()> {
        let job = ResetHost {
            packages: false,
            mode,
        };
        reset_this_host(&self.local(host).await?, job, true)
            .await
            .map(drop)
    }

    /// Executes the arguments of `smartup remove` or `smartup reset`.
    pub(crate) fn execute_removal(&self, host: HostId, args: &[&str]) -> Result<()> {
        self.run(async |w| match args {
            ["remove", "--local", name] => remove(&w.local(host).await?, name).await.map(drop),
            ["remove", "-f", _, name] => remove(&w.hosts()?, name).await.map(drop),
            ["reset", .., "--removed"] => w.reset(host, ResetMode::Removed).await,
            ["reset", .., "--force"] => w.reset(host, ResetMode::Force).await,
            ["reset", "--local"] => w.reset(host, ResetMode::KeepQuorum).await,
            _ => panic!("the simulation cannot execute smartup {args:?}"),
        })
    }
}
