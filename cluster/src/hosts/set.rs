//! The hosts on which an operation runs: the hosts of a cluster config, or only this host.

use std::ops::Deref;

use config::HostSpec;
use host::job::{Change, Job};
use system::{Error, ErrorReason, EventReporter, Result};

use crate::hosts::deployment::Deployment;
use crate::hosts::local::LocalHost;
use crate::hosts::remote::{RemoteHosts, UNREACHABLE_HINT};
use crate::hosts::runner::JobRunner;

/// The hosts of a command. An operation takes `&dyn HostSet`, which dereferences to the
/// [`JobRunner`], and uses the same sequence for local, remote and dry runs.
pub trait HostSet {
    fn runner(&self) -> &JobRunner;

    fn all(&self) -> &[HostSpec];

    /// Returns the cluster config, or `None` if the command has none.
    fn config(&self) -> Option<&RemoteHosts>;

    /// Returns the cluster config with the files that the hosts receive, if the files were read.
    fn deployment(&self) -> Option<&Deployment> {
        None
    }

    /// Returns this host in a local run, and `None` otherwise.
    fn local(&self) -> Option<&HostSpec> {
        if !self.runner().is_local() {
            return None;
        }
        self.all().first()
    }

    /// Returns the servers. A local run returns this host in any role, because a job that needs a
    /// server reports its own error on an agent node.
    fn servers(&self) -> Vec<&HostSpec> {
        match self.config() {
            Some(config) => config.cluster.servers().collect(),
            None => self.all().iter().collect(),
        }
    }

    /// Like [`Self::servers`], without the witnesses of cluster.yaml.
    fn api_servers(&self) -> Vec<&HostSpec> {
        self.servers()
            .into_iter()
            .filter(|server| !server.witness)
            .collect()
    }
}

impl HostSet for LocalHost {
    fn runner(&self) -> &JobRunner {
        self
    }

    fn all(&self) -> &[HostSpec] {
        std::slice::from_ref(&self.spec)
    }

    fn config(&self) -> Option<&RemoteHosts> {
        None
    }
}

impl HostSet for RemoteHosts {
    fn runner(&self) -> &JobRunner {
        self
    }

    fn all(&self) -> &[HostSpec] {
        &self.cluster.hosts
    }

    fn config(&self) -> Option<&RemoteHosts> {
        Some(self)
    }
}

impl HostSet for Deployment {
    fn deployment(&self) -> Option<&Deployment> {
        Some(self)
    }

    fn runner(&self) -> &JobRunner {
        self
    }

    fn all(&self) -> &[HostSpec] {
        &self.cluster.hosts
    }

    fn config(&self) -> Option<&RemoteHosts> {
        Some(self)
    }
}

impl Deref for dyn HostSet + '_ {
    type Target = JobRunner;

    fn deref(&self) -> &JobRunner {
        self.runner()
    }
}

impl dyn HostSet + '_ {
    /// Runs an idempotent job on the first reachable API server. If the connection is lost, the
    /// next server runs the job. `job` builds the job, and receives true if the connection was lost
    /// during an earlier attempt.
    ///
    /// # Errors
    /// Fails if no server is reachable, or if the job fails.
    pub async fn run_on_a_server<J: Job>(
        &self,
        job: impl Fn(bool) -> J,
        reporter: &EventReporter,
    ) -> Result<J::Output> {
        let run =
            async |server: &HostSpec, resumed| self.run(server, &job(resumed), reporter).await;
        self.on_a_server(run, reporter).await
    }

    /// Like `run_on_a_server`, but a dry run only records the changes and returns `None`.
    ///
    /// # Errors
    /// Fails if no server is reachable, or if the job fails.
    pub async fn change_on_a_server<J: Change>(
        &self,
        job: impl Fn(bool) -> J,
        reporter: &EventReporter,
    ) -> Result<Option<J::Output>> {
        if !self.is_dry_run() {
            return self.run_on_a_server(job, reporter).await.map(Some);
        }

        let preview = async |server: &HostSpec, _| self.dry_run(server, &job(false)).await;
        for change in self.on_a_server(preview, reporter).await? {
            self.plan(change);
        }
        Ok(None)
    }

    async fn on_a_server<T>(
        &self,
        attempt: impl AsyncFn(&HostSpec, bool) -> Result<T>,
        reporter: &EventReporter,
    ) -> Result<T> {
        let mut failures = Vec::new();
        let mut resumed = false;
        for server in self.api_servers() {
            if let Err(e) = self.check_reachable(server).await {
                failures.push(format!("{}: {}", server.host, e.chain_with_hint()));
                continue;
            }

            match attempt(server, resumed).await {
                Err(e) if e.is(ErrorReason::HostUnreachable) => {
                    reporter.warn(
                        format!(
                            "lost the connection to {}, trying the next server: {}",
                            server.host,
                            e.chain()
                        ),
                        None,
                    );
                    failures.push(format!("{}: {}", server.host, e.chain()));
                    resumed = true;
                }
                Err(e) if e.is(ErrorReason::OtherCluster) => return Err(e.on_host(&server.host)),
                result => return result,
            }
        }

        Err(Error::failed(format!(
            "cannot reach any server:\n  {}",
            failures.join("\n  ")
        ))
        .hint(UNREACHABLE_HINT))
    }
}

impl RemoteHosts {
    /// Runs an idempotent job on the first reachable API server, like any [`HostSet`].
    ///
    /// # Errors
    /// Fails if no server is reachable, or if the job fails.
    pub async fn run_on_a_server<J: Job>(
        &self,
        job: impl Fn(bool) -> J,
        reporter: &EventReporter,
    ) -> Result<J::Output> {
        <dyn HostSet>::run_on_a_server(self, job, reporter).await
    }
}
