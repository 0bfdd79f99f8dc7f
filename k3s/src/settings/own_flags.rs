//! The flags and variables that smartup writes to the environment file of a managed unit.
//!
//! A flag overrides or extends the same setting in a config file. smartup therefore omits each of
//! its optional flags if the config has that setting.

use std::net::IpAddr;

use config::{K3sConfig, NodeService, Role};
use ipnet::IpNet;
use system::{Error, Result};

use crate::config::flags::flag_name;
use crate::settings::desired::{CIDR_KEYS, default_cidrs, items_of, parse_items};
use crate::{AGENT_TOKEN, EffectiveSettings, EnvFile, K3sFlags, K3sSettings};

/// The flags of a server that runs only etcd (k3s, "Managing Server Roles").
///
/// The cloud controller cannot be disabled, because that setting must match on all servers. k3s
/// exits if a leader cannot reach the API, so a witness that is the leader would fail together with
/// an API server. The cloud controller of a witness therefore runs without leader election and
/// without controllers.
const WITNESS: [&str; 6] = [
    "--disable-apiserver",
    "--disable-controller-manager",
    "--disable-scheduler",
    "--kube-cloud-controller-manager-arg=leader-elect=false",
    "--kube-cloud-controller-manager-arg=controllers=-route",
    "--node-taint=node-role.kubernetes.io/etcd=true:NoExecute",
];

/// The inputs from which smartup derives the k3s flags of a managed unit.
pub(crate) struct OwnFlags<'a> {
    pub(crate) settings: &'a K3sSettings,
    /// The k3s settings that the user has requested through smartup.
    pub(crate) desired: &'a K3sConfig,
    /// The settings from the administrator's config files.
    pub(crate) files: &'a EffectiveSettings,
    /// The settings from the administrator's config files and from the present command line.
    pub(crate) present: &'a EffectiveSettings,
}

impl OwnFlags<'_> {
    /// Returns the k3s flags that smartup itself sets on this host, without the optional flags that
    /// the config supersedes.
    ///
    /// # Errors
    /// Returns `Invalid` if the cluster is dual-stack and the interface lacks an IP family.
    pub(crate) fn flags(&self) -> Result<K3sFlags> {
        let settings = self.settings;
        let mut flags = K3sFlags::default();

        if settings.role == Role::Server {
            if settings.first {
                flags.add("--cluster-init");
            }
            flags.add(&format!("--tls-san={}", settings.api.host()));
            flags.add(&format!("--https-listen-port={}", settings.port));
            if let Some(timing) = settings.etcd {
                flags.set_etcd_timing(timing);
            }
            if settings.witness {
                flags.merge(&K3sFlags::from_iter(WITNESS));
            }
        }

        if self.configured("node-ip").is_empty() {
            let addresses: Vec<String> = self.node_ips()?.iter().map(ToString::to_string).collect();
            flags.add(&format!("--node-ip={}", addresses.join(",")));
        }
        flags.add(&format!("--flannel-iface={}", settings.interface));
        if settings.host.uses_docker() {
            flags.add("--docker");
        }

        if settings.node_ip.is_ipv6() && settings.role == Role::Server {
            // The default networks of k3s are IPv4 networks.
            for (key, default) in CIDR_KEYS.into_iter().zip(default_cidrs(true)) {
                if self.present.values(key).is_empty() {
                    flags.add(&format!("--{key}={default}"));
                }
            }
        }

        Ok(self.without_superseded(&flags))
    }

    /// Returns the new value of `K3S_EXTRA_FLAGS`. Hand-written flags in `existing` are kept.
    pub(crate) fn merge_into(&self, existing: &K3sFlags, own: &K3sFlags) -> K3sFlags {
        let mut flags = self.without_superseded(existing);
        flags.merge(own);
        flags.merge(&self.settings.cluster_flags);
        flags
    }

    fn without_superseded(&self, flags: &K3sFlags) -> K3sFlags {
        flags
            .iter()
            .filter(|flag| !self.is_superseded(flag))
            .collect()
    }

    /// Returns true for an optional flag of smartup that the config replaces or makes unnecessary.
    fn is_superseded(&self, flag: &str) -> bool {
        let name = flag_name(flag).trim_start_matches('-');
        let is_configured = !self.configured(name).is_empty();
        match name {
            "node-ip" => is_configured,
            // Without the flag, k3s also starts after the interface has been renamed.
            "flannel-iface" => {
                is_configured || self.settings.has_default_route || !self.uses_flannel()
            }
            "cluster-cidr" | "service-cidr" => {
                let is_default = |cidr: &IpNet| flag == format!("--{name}={cidr}");
                is_configured && default_cidrs(true).iter().any(is_default)
            }
            "etcd-arg=heartbeat-interval" | "etcd-arg=election-timeout" => {
                let option = name.trim_start_matches("etcd-arg=");
                let mut items = items_of(self.desired, "etcd-arg");
                items.extend(self.files.values("etcd-arg"));
                items
                    .iter()
                    .any(|item| item.split('=').next() == Some(option))
            }
            _ => false,
        }
    }

    /// Returns the values of the k3s config key `key` from the user's settings, or else from the
    /// administrator's config files.
    fn configured(&self, key: &str) -> Vec<String> {
        Some(items_of(self.desired, key))
            .filter(|items| !items.is_empty())
            .unwrap_or_else(|| self.files.values(key))
    }

    fn uses_flannel(&self) -> bool {
        match self.settings.role {
            Role::Server => {
                let key = "flannel-backend";
                self.desired.value(key).or(self.present.value(key)) != Some("none")
            }
            Role::Agent => self
                .settings
                .network
                .as_ref()
                .is_none_or(|network| !network.services.contains(&NodeService::ExternalCni)),
        }
    }

    /// Returns the pod networks of the cluster on a server, or the pod and service networks on an
    /// agent node. The first item is the first pod network. The result is empty if the networks are
    /// not specified.
    fn cidrs(&self) -> Vec<IpNet> {
        if self.settings.role == Role::Agent {
            return self
                .settings
                .network
                .as_ref()
                .map_or_default(|n| n.cidrs.clone());
        }
        let configured = self.configured("cluster-cidr");
        if configured.is_empty() {
            parse_items(&self.present.values("cluster-cidr"))
        } else {
            parse_items(&configured)
        }
    }

    /// Returns the addresses for `--node-ip`: one address of this host for each IP family of the
    /// cluster. A pair of addresses that is already in use keeps its order. Otherwise, the order
    /// follows `cluster-cidr`.
    fn node_ips(&self) -> Result<Vec<IpAddr>> {
        let settings = self.settings;
        let own = settings.node_ip;
        let is_other_family = |address: &IpAddr| address.is_ipv6() != own.is_ipv6();

        // An address that is already in use takes precedence, so that the choice is stable.
        let mut present: Vec<IpAddr> = parse_items(&self.present.values("node-ip"));
        present.retain(|address| settings.addresses.contains(address));
        if let [first, second] = present[..]
            && present.contains(&own)
            && first.is_ipv6() != second.is_ipv6()
        {
            return Ok(present);
        }

        let networks: Vec<IpAddr> = self.cidrs().iter().map(IpNet::addr).collect();
        if networks.iter().all(is_other_family) || !networks.iter().any(is_other_family) {
            return Ok(vec![own]);
        }

        let other = present
            .iter()
            .chain(&settings.addresses)
            .copied()
            .find(is_other_family)
            .ok_or_else(|| {
                let family = if own.is_ipv6() { "IPv4" } else { "IPv6" };
                Error::invalid(format!(
                "the cluster is dual-stack, but interface {} has no global {family} address",
                settings.interface
            ))
            .hint(format!(
                "add an {family} address to the interface, or list one address of each family in \
                 the k3s setting `node-ip`"
            ))
            })?;

        Ok(if networks.first().is_some_and(is_other_family) {
            vec![other, own]
        } else {
            vec![own, other]
        })
    }
}

/// Sets the token, the URL and the flags in the environment file of a managed unit (Virtuozzo's
/// manual, section 7.4.1). Other lines are kept.
pub(crate) fn render_environment(
    mut env: EnvFile,
    settings: &K3sSettings,
    flags: &K3sFlags,
) -> EnvFile {
    env.set("K3S_TOKEN", settings.token.expose());
    if let Some(token) = &settings.agent_token {
        env.set(AGENT_TOKEN, token.expose());
    }
    if settings.first {
        // With a URL, the first server would try to join itself.
        env.unset("K3S_URL");
    } else {
        env.set("K3S_URL", &settings.join_url());
    }
    env.set_flags(flags);
    env
}
