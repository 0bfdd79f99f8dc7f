//! The keys of a host entry, the keys that hosts can override, and the resulting [`HostSpec`].

use std::collections::BTreeMap;
use std::mem;
use std::net::IpAddr;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::files::Files;
use super::host_settings::HostSettings;
use super::k3s_settings::{EnvTable, K3sSection, Level, Roles, Scope};
use super::keys::{
    Flatten, Merge as _, config_keys, mapping_schema, merged_keys, optional, read_mapping, required,
};
use super::node_ip;
use super::problem::TextSpan;
use super::table::{Located, ValueReader, list_items};
use super::tree::YamlNode;
use super::value::{ConfigValue, scalar_values, text_schema};
use crate::{
    ApiAddress, EnvValue, FileSpec, HostKeyFingerprint, ImageArchive, K3sArg, K3sConfig, K3sSource,
    LabelKey, LabelValue, NodeAttributes, PreflightCheck, RequestedRole, Role, SshDestination,
    SshHost, SshUser, Taint, TcpPort, Timeout,
};

const HOST_EXAMPLE: &str = "`{host: node1, role: server}`";

config_keys! {
    /// A host of the cluster.
    struct HostKeys {
        /// SSH destination: a hostname, an IP address, or an alias from ~/.ssh/config.
        host: Option<Located<SshHost>> = required(
            "host",
            "set `host` to a hostname, an IP address, or an alias from ~/.ssh/config",
        ),
        /// Role of the host. A server runs the control plane and etcd. An agent runs only workloads. A
        /// witness runs only etcd and provides the third vote for two servers.
        role: Option<RequestedRole> = required(
            "role",
            "set `role` to server (control plane and etcd), agent (workloads only) or witness \
             (etcd only)",
        ),
        /// IP address of the node. For a dual-stack node, one address per IP family, separated by a
        /// comma. Defaults to the address of the network interface. If you remove this key, an existing
        /// node keeps its address. The second address of a dual-stack node returns to the default.
        node_ip: Option<Located<NodeIps>> = optional("nodeIp"),
        /// SHA256 fingerprint of the SSH host key. If set, smartup rejects any other host key.
        host_key: Option<HostKeyFingerprint> = optional("hostKey"),
        inherited: InheritedKeys = Flatten,
    }
}

config_keys! {
    /// The keys that are valid both at the top level and in a host entry. `read_host` merges the
    /// two values of each key, and then applies the default.
    pub(super) struct InheritedKeys {
        /// Settings and source of k3s. The source is a release to download, or a local binary to
        /// upload. If the version is newer than the running version, `smartup apply` upgrades the
        /// cluster. Defaults to the binary that is installed on the host.
        k3s: K3sSection = optional("k3s"),
        settings: HostSettings = Flatten,
        /// Paths to image archives that k3s imports, for air-gapped hosts. Archives of a host are added
        /// to the top-level list.
        images: Vec<ImageArchive> = optional("images"),
        /// Path to a k3s registries.yaml file with registry mirrors and credentials. By default, the
        /// host keeps its own file.
        registries: Option<PathBuf> = optional("registries"),
        /// k3s settings in the form of flags, for example --disable=traefik. The flags apply after
        /// k3s.config. A flag adds an item to a list, and replaces any other value.
        k3s_args: Vec<Located<K3sArg>> = optional("k3sArgs"),
        /// Environment variables for k3s. To read a secret value from a local file, write
        /// {file: PATH} as the value. Variables of a host take precedence.
        env: Option<EnvTable> = optional("env"),
        /// Files that smartup copies to the hosts, for example an audit policy. An entry of a host
        /// replaces an entry with the same path.
        files: Files = optional("files"),
        /// Node labels, for example {disk: ssd}. Labels of a host are merged with the top-level labels
        /// and take precedence.
        labels: BTreeMap<LabelKey, LabelValue> = optional("labels"),
        /// Node taints in the form KEY=VALUE:EFFECT. Taints of a host are merged with the top-level
        /// taints and take precedence.
        taints: Vec<Taint> = optional("taints"),
        /// Preflight checks whose failures are ignored. Checks of a host are added to the top-level
        /// list.
        ignore: Vec<PreflightCheck> = optional("ignore"),
        /// Time to wait for a host to become ready, for example 90s or 10m. Defaults to 10m.
        timeout: Option<Timeout> = optional("timeout"),
        /// SSH settings. Unset values come from ~/.ssh/config.
        pub ssh: SshSpec = optional("ssh"),
    }
}

merged_keys! {
    /// The SSH settings of a host. If the user, port, keys or jump hosts are `None`, the value comes
    /// from `~/.ssh/config`.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct SshSpec {
        /// SSH user. Any user other than root needs sudo.
        pub user: Option<SshUser> = optional("user"),
        /// SSH port.
        pub port: Option<TcpPort> = optional("port"),
        /// Paths to SSH private keys.
        pub identity_files: Option<Vec<PathBuf>> = optional("identityFiles"),
        /// Jump hosts in the format of OpenSSH's `ProxyJump`: a comma-separated list of
        /// [user@]host[:port], or none.
        pub jump: Option<Vec<SshDestination>> = optional("jump"),
        /// Path to a file that contains the user's sudo password, relative to the config. By default,
        /// smartup reads `$SMARTUP_SUDO_PASSWORD`, or prompts if sudo requires a password.
        pub sudo_password_file: Option<PathBuf> = optional("sudoPasswordFile"),
    }
}

struct NodeIps(Vec<IpAddr>);

scalar_values! {
    NodeIps => |text| node_ip::parse_addresses("nodeIp", text).map(NodeIps), text_schema();
    Vec<SshDestination> => parse_jumps, text_schema();
}

/// A host entry of cluster.yaml, merged with the settings for all hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostSpec {
    /// The SSH destination: a hostname, an IP address or an alias.
    pub host: SshHost,
    /// The k3s role of the host: server or agent. A witness counts as a server.
    pub role: Role,
    /// True for a witness, which is a server that runs only etcd.
    pub witness: bool,
    /// The IP address of the node from `nodeIp` or the k3s setting `node-ip`, or `None` if unset.
    /// For a dual-stack node, the address in the IP family of the VIP, or the first address if the
    /// cluster has an endpoint.
    pub node_ip: Option<IpAddr>,
    /// The fingerprint of the only SSH host key that smartup accepts from this host, if pinned.
    pub host_key: Option<HostKeyFingerprint>,
    pub ssh: SshSpec,
    pub settings: HostSettings,
    /// The source of the host's k3s binary: a release to download, a file, or the binary that is
    /// already installed.
    pub k3s: K3sSource,
    /// The image archives for containerd: the top-level archives, followed by the archives of this
    /// host.
    pub images: Vec<ImageArchive>,
    /// The local file that contains the [`RegistriesConfig`](super::RegistriesConfig) for k3s.
    pub registries: Option<PathBuf>,
    /// The k3s settings from `k3s.config` and `k3sArgs`, merged in the order all hosts, role, host.
    /// An agent node also has the [`NETWORK`](crate::k3s_keys::NETWORK) settings of the servers.
    pub k3s_config: K3sConfig,
    /// The environment variables for k3s on this host, merged by name from the settings for all
    /// hosts, the role and the host.
    pub env: BTreeMap<String, EnvValue>,
    /// The files that smartup copies to this host, merged by destination path from the settings for
    /// all hosts, the role and the host.
    pub files: Vec<FileSpec>,
    /// The labels and taints of the node, merged from the top level and the host entry.
    pub attributes: NodeAttributes,
    /// The preflight checks whose failures are ignored: the top-level checks, followed by the
    /// checks of this host.
    pub ignore: Vec<PreflightCheck>,
    /// The time to wait for the host to become ready.
    pub timeout: Timeout,
}

impl HostSpec {
    /// Returns the spec of a host whose other settings all have their defaults.
    pub fn with_defaults(host: SshHost, role: Role, ssh: SshSpec) -> Self {
        Self {
            host,
            role,
            witness: false,
            node_ip: None,
            host_key: None,
            ssh,
            settings: HostSettings::default(),
            k3s: K3sSource::Host,
            images: Vec::new(),
            registries: None,
            k3s_config: K3sConfig::default(),
            env: BTreeMap::new(),
            files: Vec::new(),
            attributes: NodeAttributes::default(),
            ignore: Vec::new(),
            timeout: Timeout::READY,
        }
    }

    /// Returns true for a server that is not a witness.
    pub fn runs_api(&self) -> bool {
        self.role == Role::Server && !self.witness
    }

    /// Returns the node address from `nodeIp`, or else the SSH destination if that is an IP
    /// address. Returns `None` if the config specifies no address for the host.
    pub fn addr(&self) -> Option<IpAddr> {
        self.node_ip.or_else(|| self.host.addr())
    }
}

impl ConfigValue for SshSpec {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        read_mapping(reader, node, key, "`ssh: {user: admin, port: 2222}`")
    }

    fn schema() -> Value {
        mapping_schema::<Self>()
    }
}

/// Parses jump hosts in the syntax of OpenSSH's `ProxyJump`: a comma-separated list, or `none`.
fn parse_jumps(text: &str) -> Result<Vec<SshDestination>, crate::InvalidInput> {
    if text == "none" {
        Ok(Vec::new())
    } else {
        text.split(',').map(|jump| jump.trim().parse()).collect()
    }
}

impl InheritedKeys {
    /// Moves `k3s.config`, `k3sArgs`, `env` and `files` out of these settings into a [`Level`],
    /// which is one layer in the merge of the settings for all hosts, a role and a host.
    pub fn take_level(&mut self, reader: &mut ValueReader<'_>, scope: Scope) -> Level {
        Level::new(
            reader,
            scope,
            self.k3s.config.take(),
            mem::take(&mut self.k3s_args),
            self.env.take(),
            mem::take(&mut self.files),
        )
    }

    fn attributes(&self) -> NodeAttributes {
        NodeAttributes {
            labels: self.labels.clone(),
            taints: self.taints.iter().cloned().collect(),
        }
    }
}

/// The settings of cluster.yaml outside of `hosts` that each host entry inherits or depends on.
pub(super) struct SharedSettings {
    /// The VIP or the endpoint of the cluster. `None` if the API address in the config is missing
    /// or invalid.
    pub api: Option<ApiAddress>,
    pub all: InheritedKeys,
    /// The top-level values of `k3s.config`, `k3sArgs`, `env` and `files`, which were moved out of
    /// the field `all`.
    pub level: Level,
    pub roles: Roles,
}

/// The unparsed YAML entries of `hosts` in cluster.yaml. [`read_hosts`] parses the entries later,
/// because the entries depend on the [`SharedSettings`].
pub(super) struct HostNodes(Vec<YamlNode>);

impl ConfigValue for HostNodes {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        list_items(reader, node, key).map(Self)
    }

    fn schema() -> Value {
        let host = mapping_schema::<HostKeys>();
        json!({ "type": "array", "minItems": 1, "items": host })
    }
}

/// Reads the host entries, and merges each entry with `shared`. Reports and skips invalid entries.
pub(super) fn read_hosts(
    reader: &mut ValueReader<'_>,
    nodes: Located<HostNodes>,
    shared: &SharedSettings,
) -> Vec<LocatedHost> {
    let count = nodes.value.0.len();
    let hosts: Vec<_> = nodes
        .value
        .0
        .into_iter()
        .filter_map(|node| read_host(reader, node, shared))
        .collect();

    // Skip this check if a host entry is invalid, because that entry may be the server.
    if hosts.len() == count && !hosts.iter().any(|h| h.spec.runs_api()) {
        let message = if count == 0 {
            "the list of hosts is empty"
        } else {
            "no host has the role server"
        };
        reader.report_with_hint(
            nodes.at,
            message,
            "add a host with `role: server`, or three such hosts for high availability",
        );
    }
    hosts
}

/// A host entry, with the positions of its `host` and `nodeIp` values in the config.
pub(super) struct LocatedHost {
    pub spec: HostSpec,
    pub host_at: TextSpan,
    pub node_ip_at: TextSpan,
}

fn read_host(
    reader: &mut ValueReader<'_>,
    node: YamlNode,
    shared: &SharedSettings,
) -> Option<LocatedHost> {
    let keys: HostKeys = read_mapping(reader, node, "the host entry", HOST_EXAMPLE)?;
    let mut own = keys.inherited;
    let level = own.take_level(reader, Scope::Host);

    let host = keys.host?;
    let role = keys.role?;

    let common = &shared.all;
    let k3s_role = role.k3s_role();
    let mut merged = shared.roles.merge(&shared.level, k3s_role, &level);

    let (listed, node_ip_at) = keys
        .node_ip
        .map_or((Vec::new(), host.at), |l| (l.value.0, l.at));
    let api = shared.api.as_ref();
    let node_ip = node_ip::resolve(&listed, &mut merged.config, api).unwrap_or_else(|e| {
        reader.report_problem(node_ip_at, e.to_string());
        None
    });

    let settings = common.settings.overridden_by(&own.settings);
    // If only this host selects Docker, the top-level `images` and `registries` do not apply to the
    // host.
    let for_containerd = if settings.uses_docker() && !common.settings.uses_docker() {
        &InheritedKeys::default()
    } else {
        common
    };

    let attributes = common.attributes().overridden_by(&own.attributes());
    let source = common.k3s.source.overridden_by(&own.k3s.source);
    let spec = HostSpec {
        host: host.value,
        role: k3s_role,
        witness: role == RequestedRole::Witness,
        node_ip,
        host_key: keys.host_key,
        ssh: common.ssh.overridden_by(&own.ssh),
        settings,
        k3s: source.unwrap_or_default(),
        images: for_containerd.images.overridden_by(&own.images),
        registries: for_containerd.registries.overridden_by(&own.registries),
        k3s_config: merged.config,
        env: merged.env,
        files: merged.files,
        attributes,
        ignore: common.ignore.overridden_by(&own.ignore),
        timeout: own.timeout.or(common.timeout).unwrap_or(Timeout::READY),
    };

    if spec.settings.uses_docker() && (!spec.images.is_empty() || spec.registries.is_some()) {
        reader.report_with_hint(
            host.at,
            format!(
                "'images' and 'registries' require containerd, but host '{}' uses docker",
                spec.host
            ),
            "remove 'images' and 'registries'. With Docker, load images with `docker load --input \
             FILE`, and configure registries in /etc/docker/daemon.json",
        );
    }

    Some(LocatedHost {
        spec,
        host_at: host.at,
        node_ip_at,
    })
}
