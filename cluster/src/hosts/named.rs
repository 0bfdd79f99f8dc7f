//! The host set of a read-only command that names its hosts instead of a cluster config.

use std::sync::Arc;

use config::file::SshSpec;
use config::{HostSpec, Role, SshDestination};
use remote::transport::JobTransport;
use system::RunMode;

use crate::console::Console;
use crate::hosts::remote::RemoteHosts;
use crate::hosts::runner::{JobRunner, Origin};
use crate::hosts::set::HostSet;

/// Hosts that may belong to any cluster, or to none. Their runner refuses every change, and leaves
/// no binary on the hosts.
pub struct NamedHosts {
    hosts: Vec<HostSpec>,
    runner: JobRunner,
}

impl NamedHosts {
    /// Creates the host set without connecting. A repeated destination counts once.
    pub fn new(
        destinations: &[SshDestination],
        transport: Arc<dyn JobTransport>,
        console: Arc<dyn Console>,
    ) -> Self {
        Self {
            hosts: host_specs(destinations),
            runner: JobRunner::new(transport, console, Origin::Named, RunMode::DryRun),
        }
    }
}

impl HostSet for NamedHosts {
    fn runner(&self) -> &JobRunner {
        &self.runner
    }

    fn all(&self) -> &[HostSpec] {
        &self.hosts
    }

    fn config(&self) -> Option<&RemoteHosts> {
        None
    }
}

fn host_specs(destinations: &[SshDestination]) -> Vec<HostSpec> {
    let mut hosts = Vec::new();
    for destination in destinations {
        let ssh = SshSpec {
            user: destination.user.clone(),
            port: destination.port,
            ..SshSpec::default()
        };
        // No query depends on the role.
        let host = HostSpec::with_defaults(destination.host.clone(), Role::Agent, ssh);
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    hosts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_distinct_destination_keeps_its_user_and_port() {
        let destinations: [SshDestination; 3] =
            ["h1", "admin@h1:2222", "h1"].map(|text| text.parse().unwrap());

        let hosts = host_specs(&destinations);
        assert_eq!(hosts.len(), 2);
        assert_eq!(hosts[0].ssh, SshSpec::default());
        assert_eq!(hosts[1].ssh.user, destinations[1].user);
        assert_eq!(hosts[1].ssh.port, destinations[1].port);
    }
}
