//! The host set of a command that acts on this host.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use config::file::SshSpec;
use config::{HostSpec, Role};
use host::job::{InProcess, InProcessHost};
use k3s::K3sHost;
use system::{Result, RunMode};
use tokio_util::sync::CancellationToken;

use crate::console::{Console, ProgressOptions};
use crate::hosts::runner::{JobRunner, Origin};

const FALLBACK_NAME: &str = "localhost";

/// This host, with a runner that runs jobs in this process.
#[derive(Clone)]
pub struct LocalHost {
    /// The name and the role of this host. A host without k3s has the role of a server.
    pub spec: HostSpec,
    /// This host, with the k3s installation that existed at the start of the command.
    pub k3s: K3sHost,
    runner: JobRunner,
}

impl LocalHost {
    /// Creates the host set for `k3s`. The host is named after its node, or `localhost` if the node
    /// name is invalid.
    ///
    /// # Errors
    /// Fails if neither name is a valid hostname.
    pub fn new(
        k3s: K3sHost,
        console: Arc<dyn Console>,
        mode: RunMode,
        progress: ProgressOptions,
    ) -> Result<Self> {
        let node = k3s.node_name();
        let name = node.as_ref().map_or(FALLBACK_NAME, |node| node.as_str());
        let name = name.parse().or_else(|_| FALLBACK_NAME.parse())?;
        let role = k3s.installation().map_or(Role::Server, |found| found.role);
        let spec = HostSpec::with_defaults(name, role, SshSpec::default());

        let host = k3s.clone();
        let transport = InProcess::new(move |_| {
            Ok(InProcessHost {
                k3s: host.clone(),
                killed: CancellationToken::new(),
            })
        });
        let runner = JobRunner::new(Arc::new(transport), console, Origin::Local(progress), mode);
        Ok(Self { spec, k3s, runner })
    }
}

impl Deref for LocalHost {
    type Target = JobRunner;

    fn deref(&self) -> &JobRunner {
        &self.runner
    }
}

impl DerefMut for LocalHost {
    fn deref_mut(&mut self) -> &mut JobRunner {
        &mut self.runner
    }
}
