//! The top-level keys of cluster.yaml, and the resulting [`ClusterSpec`].

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::API_VERSION;
use super::api::ApiKeys;
use super::host_spec::{
    HostNodes, HostSpec, InheritedKeys, LocatedHost, SharedSettings, SshSpec, read_hosts,
};
use super::k3s_settings::{Roles, Scope};
use super::keys::{Flatten, config_keys, mapping_schema, optional, read_mapping, required};
use super::problem::{FileProblems, TextSpan};
use super::removed_keys::RemovedKey;
use super::snapshots::Snapshots;
use super::table::{Located, ValueReader};
use super::tree::{self, YamlNode};
use super::updates::{UpdatesRules, UpdatesTable, read_updates};
use super::value::{ConfigValue, scalar_values};
use crate::{
    AgeRecipient, ApiAddress, ClusterName, DnsName, ManifestSpec, Role, RouterId, SnapshotSchedule,
    SshHost, TcpPort, Vip,
};

const EXAMPLE_HINT: &str = "run `smartup config example` to print an example config";

config_keys! {
    /// Cluster config for smartup: a highly available k3s cluster.
    struct ClusterKeys {
        /// Version of the config format.
        _api_version: Option<ApiVersion> = optional("apiVersion"),
        /// Name of the cluster, as a DNS label. `smartup kubeconfig` uses this name for the context,
        /// cluster and user. Defaults to smartup-HOST, where HOST is the VIP or the host of the
        /// endpoint.
        name: Option<ClusterName> = optional("name"),
        api: ApiKeys = Flatten,
        /// Path to a file that contains the k3s server token, relative to the config. By default, the
        /// first server generates the token. If you remove this key, an existing cluster keeps its token.
        token_file: Option<PathBuf> = optional("tokenFile"),
        /// Settings for VRRP, which elects the server that holds the VIP. Requires `vip`.
        vrrp: VrrpKeys = optional("vrrp"),
        /// Encrypts Secrets at rest in etcd and in etcd snapshots. Enabled by default in new clusters.
        /// smartup refuses the value true if an existing cluster does not encrypt Secrets.
        /// If you remove this key, an existing cluster keeps its setting.
        secrets_encryption: Option<bool> = optional("secretsEncryption"),
        /// Settings that keep applications available when a node fails.
        availability: AvailabilityOptions = optional("availability"),
        /// Settings for etcd snapshots and scheduled backups.
        snapshots: Snapshots = optional("snapshots"),
        // `UpdatesRules::key_schema` provides the description and the schema of this key.
        updates: Option<UpdatesTable> = optional("updates"),
        /// Kubernetes manifests to apply, which can contain `HelmChart` resources. An entry is a path, or
        /// `{source: PATH, secret: true}`. Only `smartup apply --prune` deletes objects.
        manifests: Vec<ManifestSpec> = optional("manifests"),
        inherited: InheritedKeys = Flatten,
        /// Settings for all hosts of one role. These settings take precedence over the top-level
        /// settings, and the settings of a host take precedence over both.
        roles: Roles = optional("roles"),
        /// Hosts of the cluster. At least one host must be a server.
        hosts: Option<Located<HostNodes>> = required("hosts", EXAMPLE_HINT),
    }
}

config_keys! {
    /// The keys of `vrrp`.
    struct VrrpKeys {
        /// Path to a file that contains a VRRP password of up to 8 characters. Selects VRRP version 2,
        /// which does not support IPv6. If you remove this key, an existing cluster keeps its password and
        /// its VRRP version until the VIP changes.
        auth_pass_file: Option<Located<PathBuf>> = optional("authPassFile"),
        /// VRRP router ID, from 1 to 255. Must be unique on the network, and cannot be changed later.
        /// By default, the ID is derived from the VIP. If you remove this key, an existing cluster keeps
        /// its ID until the VIP changes.
        router_id: Option<RouterId> = optional("routerId"),
        /// Sends VRRP advertisements to the address of each server, for networks without multicast.
        /// Defaults to false.
        unicast: Option<Located<bool>> = optional("unicast"),
    }
}

impl ConfigValue for VrrpKeys {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        read_mapping(reader, node, key, "`vrrp: {unicast: true}`")
    }

    fn schema() -> Value {
        mapping_schema::<Self>()
    }
}

config_keys! {
    /// The keys of `availability`, which are also flags of `smartup init`.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
    pub struct AvailabilityOptions {
        /// Runs several CoreDNS replicas on different nodes, so that cluster DNS survives a failure or
        /// a drain. Defaults to true, or to false in an adopted cluster.
        #[arg(long, value_name = "BOOL")]
        pub scale_dns: Option<bool> = optional("scaleDns"),
        /// Removes the pods of an unreachable node from their Services within seconds. Defaults to
        /// true, or to false in an adopted cluster.
        #[arg(long, value_name = "BOOL")]
        pub withdraw_dead_nodes: Option<bool> = optional("withdrawDeadNodes"),
    }
}

impl ConfigValue for AvailabilityOptions {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        read_mapping(reader, node, key, "`availability: {scaleDns: true}`")
    }

    fn schema() -> Value {
        mapping_schema::<Self>()
    }
}

/// A marker for a valid `apiVersion` in cluster.yaml, which must equal [`API_VERSION`].
struct ApiVersion;

scalar_values! {
    ApiVersion => parse_api_version, json!({ "enum": [API_VERSION] });
}

fn parse_api_version(text: &str) -> Result<ApiVersion, String> {
    if text == API_VERSION {
        Ok(ApiVersion)
    } else {
        Err(format!(
            "unsupported apiVersion '{text}': this version of smartup supports {API_VERSION}"
        ))
    }
}

/// Returns the JSON schema of cluster.yaml (draft 2020-12), for editors. The schema covers the keys
/// and the value types, but not all rules that involve several values.
pub fn json_schema(updates: &UpdatesRules) -> Value {
    let mut schema = mapping_schema::<ClusterKeys>();
    schema["$schema"] = "https://json-schema.org/draft/2020-12/schema".into();
    schema["title"] = "cluster.yaml".into();
    schema["properties"]["updates"] = updates.key_schema();
    schema
}

/// The parsed content of cluster.yaml. An omitted setting is `None`, which selects the default.
///
/// Paths are not resolved. A relative path is relative to the directory of the config.
///
/// # Examples
/// ```
/// use config::ClusterSpec;
///
/// let config = "vip: 10.0.0.10\nhosts: [{host: node1, role: server}]\n";
/// let spec = ClusterSpec::parse(config, |_| None)?;
/// assert_eq!(spec.servers().count(), 1);
///
/// // The error lists every problem with its position.
/// let invalid = format!("{config}port: https\ntimeout: soon\n");
/// let problems = ClusterSpec::parse(&invalid, |_| None).unwrap_err();
/// let lines: Vec<usize> = problems.0.iter().map(|problem| problem.line).collect();
/// assert_eq!(lines, [3, 4]);
/// assert!(problems.to_text("cluster.yaml").starts_with("cluster.yaml:3:"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSpec {
    /// The name of the cluster, which `smartup kubeconfig` uses for the cluster, user and context
    /// entries. `None` selects `smartup-HOST`, where `HOST` is the host of the API address.
    pub name: Option<ClusterName>,
    /// The address of the cluster's Kubernetes API: a VIP, or an endpoint such as a load balancer.
    pub api: ApiAddress,
    /// A DNS name of the VIP, for the API certificate and for kubeconfigs. `None` with an endpoint.
    pub dns_name: Option<DnsName>,
    /// The port on which the servers serve the Kubernetes API. Defaults to [`TcpPort::API`].
    pub port: Option<TcpPort>,
    /// The file that contains the server token. If `None`, the first server generates the token.
    pub token_file: Option<PathBuf>,
    /// The file that contains the VRRP password. A password selects VRRP version 2.
    pub auth_pass_file: Option<PathBuf>,
    /// The VRRP router ID. If `None`, a new cluster derives the ID from the VIP.
    pub router_id: Option<RouterId>,
    /// True if Secrets are encrypted in etcd. If `None`, a new cluster enables encryption, and an
    /// existing cluster keeps its setting.
    pub secrets_encryption: Option<bool>,
    pub availability: AvailabilityOptions,
    /// The age public keys for encrypting the server tokens that are saved with etcd snapshots. If
    /// the list is empty, the tokens are not encrypted.
    pub snapshot_recipients: Vec<AgeRecipient>,
    /// The schedule for uploading snapshots to backup targets. `None` disables the uploads.
    pub snapshot_schedule: Option<SnapshotSchedule>,
    /// The fields of the `UpdateManager` spec that the config sets. `None` if the config does not
    /// manage the operator.
    pub updates: Option<Value>,
    /// The keys of an earlier version that the config still sets. [`Self::updates`] omits these keys.
    pub removed_keys: Vec<&'static RemovedKey>,
    /// The file that contains the URL of the webhook for notifications. If `None`, the cluster keeps
    /// its URL.
    pub notify_url_file: Option<PathBuf>,
    /// The manifests that smartup applies through the Kubernetes API.
    pub manifests: Vec<ManifestSpec>,
    /// The addresses of all servers that run the API, for unicast VRRP. An empty list selects
    /// multicast.
    pub unicast: Vec<IpAddr>,
    /// The default SSH settings, which each host can override.
    pub ssh: SshSpec,
    /// The hosts of the cluster, in config order. The list contains at least one server and no
    /// duplicates.
    pub hosts: Vec<HostSpec>,
}

impl ClusterSpec {
    /// Parses a config, except for the content of the `updates` key. `env` returns the value of an
    /// environment variable.
    ///
    /// # Errors
    /// Returns all problems in the config.
    pub fn parse(text: &str, env: impl Fn(&str) -> Option<String>) -> Result<Self, FileProblems> {
        read_cluster(text, &env, None)
    }

    /// Parses a cluster config like [`Self::parse`], but also reads and validates the content of
    /// the `updates` key.
    ///
    /// # Errors
    /// Returns all problems in the config.
    pub fn parse_with_updates(
        text: &str,
        env: impl Fn(&str) -> Option<String>,
        rules: &UpdatesRules,
    ) -> Result<Self, FileProblems> {
        read_cluster(text, &env, Some(rules))
    }

    /// Returns the servers, including witnesses, in config order. The first server that runs the
    /// API initializes the cluster.
    pub fn servers(&self) -> impl Iterator<Item = &HostSpec> {
        self.hosts.iter().filter(|h| h.role == Role::Server)
    }

    /// Returns the servers that run the Kubernetes API, which are all servers except witnesses, in
    /// config order.
    pub fn api_servers(&self) -> impl Iterator<Item = &HostSpec> {
        self.hosts.iter().filter(|h| h.runs_api())
    }

    /// Returns the spec for a host that the config does not list. The host inherits the top-level
    /// SSH settings, and all other settings have their defaults.
    pub fn unlisted_host(&self, host: SshHost, role: Role) -> HostSpec {
        HostSpec::with_defaults(host, role, self.ssh.clone())
    }

    /// Returns the warnings about removed keys, and about a valid but unusual number of servers.
    pub fn warnings(&self) -> Vec<String> {
        let removed = self.removed_keys.iter().map(|key| key.warning("updates"));
        removed.chain(self.servers_warning()).collect()
    }

    /// Warns about a single API server with witnesses, or about an even number of etcd members.
    fn servers_warning(&self) -> Option<String> {
        let servers = self.servers().count();
        let warning = if self.api_servers().count() == 1 && servers > 1 {
            "only one server runs the Kubernetes API, so the API is not highly available; add a \
             second server"
                .to_owned()
        } else if servers == 2 {
            "2 servers cannot tolerate a failure; add a third server or a witness (etcd-only \
             server)"
                .to_owned()
        } else if servers > 0 && servers.is_multiple_of(2) {
            format!(
                "{servers} etcd members tolerate no more failures than {} members; use an odd \
                 number of servers, including witnesses (etcd-only servers)",
                servers - 1
            )
        } else {
            return None;
        };
        Some(warning)
    }
}

/// Parses a cluster config. On failure, returns all errors in the config.
fn read_cluster(
    source: &str,
    env: &dyn Fn(&str) -> Option<String>,
    rules: Option<&UpdatesRules>,
) -> Result<ClusterSpec, FileProblems> {
    let schema = || rules.map_or_else(mapping_schema::<ClusterKeys>, json_schema);
    let mut reader = ValueReader::new(source, env, &schema);

    let cluster = match tree::load_yaml(source) {
        Ok(Some(root)) => read_root(&mut reader, root, rules),
        Ok(None) => {
            reader.report_with_hint(TextSpan::WHOLE, "the file is empty", EXAMPLE_HINT);
            None
        }
        Err(problem) => {
            reader.problems.push(*problem);
            None
        }
    };

    match cluster {
        Some(cluster) if reader.problems.is_empty() => Ok(cluster),
        _ => Err(FileProblems::new(source, reader.problems)),
    }
}

fn read_root(
    reader: &mut ValueReader<'_>,
    root: YamlNode,
    rules: Option<&UpdatesRules>,
) -> Option<ClusterSpec> {
    let mut keys: ClusterKeys = read_mapping(reader, root, "the config", "`vip: 10.0.0.10`")?;

    let updates = keys
        .updates
        .zip(rules)
        .map_or_default(|(table, rules)| read_updates(reader, table.0, rules));
    let level = keys.inherited.take_level(reader, Scope::Shared);
    let shared = SharedSettings {
        api: keys.api.address,
        all: keys.inherited,
        level,
        roles: keys.roles,
    };

    let hosts = keys
        .hosts
        .map_or_else(Vec::new, |nodes| read_hosts(reader, nodes, &shared));
    check_duplicate_hosts(reader, &hosts);

    let address = shared.api?;
    let mut peers = Vec::new();

    if let Some(vip) = address.vip() {
        check_vip_is_unused(reader, vip, &hosts);
        if let Some(Located { value: true, at }) = keys.vrrp.unicast {
            peers = vrrp_peers(reader, at, vip, &hosts);
        }
        if let Some(file) = &keys.vrrp.auth_pass_file
            && vip.addr().is_ipv6()
        {
            reader.report_with_hint(
                file.at,
                "vrrp.authPassFile requires VRRP version 2, which does not support an IPv6 VIP",
                "remove `authPassFile` to use VRRP version 3",
            );
        }
    }

    Some(ClusterSpec {
        name: keys.name,
        api: address,
        dns_name: keys.api.dns_name,
        port: keys.api.port,
        token_file: keys.token_file,
        auth_pass_file: keys.vrrp.auth_pass_file.map(|f| f.value),
        router_id: keys.vrrp.router_id,
        secrets_encryption: keys.secrets_encryption,
        availability: keys.availability,
        snapshot_recipients: keys.snapshots.recipients,
        snapshot_schedule: keys.snapshots.schedule,
        updates: updates.spec,
        removed_keys: updates.removed,
        notify_url_file: updates.url_file,
        manifests: keys.manifests,
        unicast: peers,
        ssh: shared.all.ssh,
        hosts: hosts.into_iter().map(|h| h.spec).collect(),
    })
}

/// Reports hosts with the same name or address, because such entries would give one machine two
/// roles.
fn check_duplicate_hosts(reader: &mut ValueReader<'_>, hosts: &[LocatedHost]) {
    let mut by_name = HashMap::new();
    let mut by_address = HashMap::new();
    for (index, later) in hosts.iter().enumerate() {
        let name = later.spec.host.as_str().to_ascii_lowercase();
        let first_with_name = *by_name.entry(name).or_insert(index);
        let first_with_address = match later.spec.addr() {
            Some(address) => *by_address.entry(address).or_insert(index),
            None => index,
        };

        let first = first_with_name.min(first_with_address);
        if first == index {
            continue;
        }
        let earlier = &hosts[first];
        if first == first_with_name {
            reader.report_with_hint(
                later.host_at,
                format!(
                    "duplicate host '{}' (first defined on line {})",
                    later.spec.host, earlier.host_at.line
                ),
                "if several hosts share an SSH address, define an alias for each host in \
                 ~/.ssh/config",
            );
        } else {
            let message = format!(
                "duplicate IP address (also used by host '{}' on line {})",
                earlier.spec.host, earlier.node_ip_at.line
            );
            reader.report_problem(later.node_ip_at, message);
        }
    }
}

fn check_vip_is_unused(reader: &mut ValueReader<'_>, vip: Vip, hosts: &[LocatedHost]) {
    for h in hosts {
        if h.spec.host.addr() == Some(vip.addr()) {
            reader.report_with_hint(
                h.host_at,
                "the address of a host must differ from the VIP",
                "set `vip` to an unused address, and set `host` to the host's own address",
            );
        } else if h.spec.node_ip == Some(vip.addr()) {
            reader.report_problem(h.node_ip_at, "nodeIp must differ from the VIP");
        }
    }
}

/// Returns the peers for unicast VRRP: the addresses of the servers that run the API. Reports each
/// server whose address is unknown or is not in the IP family of the VIP.
fn vrrp_peers(
    reader: &mut ValueReader<'_>,
    at: TextSpan,
    vip: Vip,
    hosts: &[LocatedHost],
) -> Vec<IpAddr> {
    let mut peers = Vec::new();
    for server in hosts.iter().filter(|h| h.spec.runs_api()) {
        match server.spec.addr() {
            Some(addr) if addr.is_ipv4() == vip.addr().is_ipv4() => peers.push(addr),
            Some(addr) => reader.report_with_hint(
                server.node_ip_at,
                format!(
                    "vrrp.unicast (line {}) requires server addresses in the IP family of the \
                     VIP, but this server has {addr}",
                    at.line
                ),
                format!(
                    "set `nodeIp` to an address in the same IP family as {}",
                    vip.addr()
                ),
            ),
            None => reader.report_with_hint(
                server.host_at,
                format!(
                    "vrrp.unicast (line {}) requires the IP address of every server, but '{}' is \
                     a hostname",
                    at.line, server.spec.host
                ),
                "set `nodeIp` for this host",
            ),
        }
    }
    peers
}
