//! The settings of a host that are both keys of cluster.yaml and flags of `init` and `join`.

use serde::{Deserialize, Serialize};

use super::firewall::FirewallSettings;
use super::keys::{merged_keys, optional};
use crate::{ContainerRuntime, InterfaceName};

merged_keys! {
    /// The settings that a user requests for a host. Each field declares a key, a flag and their
    /// description. `None` selects the default.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
    #[serde(default)]
    pub struct HostSettings {
        /// Network interface for the VIP and the pod network. Defaults to the interface that has the
        /// node's address. On a new host, defaults to the interface in the VIP's subnet, or else to
        /// the interface of the route to the API address or of the default route.
        #[arg(long, value_name = "NAME")]
        pub interface: Option<InterfaceName> = optional("interface"),
        /// Container runtime: containerd or docker. Defaults to containerd, or to the runtime of an
        /// adopted host.
        #[arg(long)]
        pub runtime: Option<ContainerRuntime> = optional("runtime"),
        /// Host firewall: a mode, or an object with the keys `mode` and `allow`. Defaults to `auto`.
        #[command(flatten)]
        pub firewall: FirewallSettings = optional("firewall"),
    }
}

impl HostSettings {
    pub fn uses_docker(&self) -> bool {
        self.runtime == Some(ContainerRuntime::Docker)
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use super::*;
    use crate::ClusterSpec;

    #[test]
    fn flags_and_keys_yield_the_same_settings() {
        let command = HostSettings::augment_args(Command::new("init"));
        assert_eq!(command.get_positionals().count(), 0, "add #[arg(long)]");

        let flags = "init --interface eth1 --runtime docker --firewall none";
        let matches = command.try_get_matches_from(flags.split(' ')).unwrap();
        let from_flags = HostSettings::from_arg_matches(&matches).unwrap();

        let config = "{vip: 10.0.0.10, interface: eth0, runtime: docker, \
                      hosts: [{host: a, role: server, interface: eth1, firewall: none}]}";
        let cluster = ClusterSpec::parse(config, |_| None).unwrap();
        assert_eq!(cluster.hosts[0].settings, from_flags);
    }
}
