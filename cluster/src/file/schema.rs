//! The JSON schema of cluster.yaml, for editors.

#![expect(
    dead_code,
    reason = "these types only define the schema; `read` parses the config"
)]

use std::collections::BTreeMap;

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

use super::{API_VERSION, UpdatesRules};
use crate::PreflightCheck;

/// The JSON schema of cluster.yaml (draft 2020-12), for editors. It knows the keys and the forms of
/// values, not the rules between them.
pub fn json_schema(updates: &UpdatesRules) -> Value {
    // serde's defaults are null, which is refused; what happens without a key, its description says
    let without_defaults = RecursiveTransform(|schema: &mut Schema| {
        schema.remove("default");
    });
    let mut schema = SchemaSettings::draft2020_12()
        .with_transform(without_defaults)
        .into_generator()
        .into_root_schema_for::<FileShape>()
        .to_value();
    if let Some(Value::Object(keys)) = schema.get_mut("properties") {
        keys.insert("updates".to_owned(), updates.key_schema());
    }
    schema
}

/// Cluster config for smartup: a highly available k3s cluster.
#[derive(JsonSchema)]
#[schemars(title = "cluster.yaml", rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend(
    "anyOf" = [{"required": ["vip"]}, {"required": ["endpoint"]}],
    "not" = {"required": ["vip", "endpoint"]},
    "dependentRequired" = {"dnsName": ["vip"], "vrrp": ["vip"]}
))]
struct FileShape {
    /// Version of the config format.
    #[schemars(default, schema_with = "api_version_schema")]
    api_version: (),
    /// Name of the cluster, as a DNS label. `smartup kubeconfig` uses this name for the context,
    /// cluster and user. Defaults to smartup-HOST, where HOST is the VIP or the host of the
    /// endpoint.
    #[schemars(default, schema_with = "text_schema")]
    name: (),
    /// Virtual IP (VIP) of the Kubernetes API, with an optional prefix length. Use an unused
    /// address in the subnet of the servers. Exactly one of `vip` and `endpoint` is required.
    #[schemars(default, schema_with = "text_schema")]
    vip: (),
    /// Load balancer or DNS name in front of the servers, in the form `HOST[:PORT]` or
    /// `[IPv6]:PORT`. The port defaults to `port`. With an endpoint, smartup installs no keepalived,
    /// and the servers can be in different subnets. Exactly one of `vip` and `endpoint` is required.
    #[schemars(default, schema_with = "text_schema")]
    endpoint: (),
    /// DNS name of the VIP. smartup adds the name to the API certificate, and `smartup kubeconfig`
    /// uses the name. Requires `vip`.
    #[schemars(default, schema_with = "text_schema")]
    dns_name: (),
    /// Hosts of the cluster. At least one host must be a server.
    #[schemars(length(min = 1))]
    hosts: Vec<HostShape>,
    /// Port on which the servers serve the Kubernetes API. Defaults to 9443. With `endpoint`, port
    /// 9440 is reserved for health checks.
    #[schemars(default, schema_with = "positive_schema")]
    port: (),
    /// Path to a file that contains the k3s server token, relative to the config. By default, the
    /// first server generates the token.
    #[schemars(default, schema_with = "text_schema")]
    token_file: (),
    /// Settings for VRRP, which elects the server that holds the VIP. Requires `vip`.
    #[schemars(default)]
    vrrp: VrrpShape,
    /// Encrypts Secrets at rest in etcd and in etcd snapshots. Enabled by default in new clusters.
    /// Set to true to enable encryption in an existing cluster.
    #[schemars(default, schema_with = "flag_schema")]
    secrets_encryption: (),
    /// Settings for etcd snapshots and scheduled backups.
    #[schemars(default)]
    snapshots: SnapshotsShape,
    /// Paths to Kubernetes manifests that k3s applies, which can contain `HelmChart` resources. If
    /// you remove a manifest, only `smartup apply --prune` deletes its objects.
    #[schemars(default)]
    manifests: Vec<String>,
    /// Settings for all hosts of one role. These settings take precedence over the top-level
    /// settings, and the settings of a host take precedence over both.
    #[schemars(default)]
    roles: RolesShape,
    #[schemars(flatten)]
    settings: SettingsShape,
}

#[derive(Default, JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct VrrpShape {
    /// Path to a file that contains a VRRP password of up to 8 characters. Selects VRRP version 2,
    /// which does not support IPv6.
    #[schemars(default, schema_with = "text_schema")]
    auth_pass_file: (),
    /// Sends VRRP advertisements to the address of each server, for networks without multicast.
    /// Defaults to false.
    #[schemars(default, schema_with = "flag_schema")]
    unicast: (),
}

#[derive(Default, JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct SnapshotsShape {
    /// Public age keys (age1…) that encrypt uploaded snapshots and the server token saved with each
    /// snapshot. Required with targets. If unset, the token is saved unencrypted in a file that
    /// only root can read.
    #[schemars(default)]
    recipients: Vec<String>,
    /// Interval between uploads to the backup targets. Defaults to 12h.
    #[schemars(default, schema_with = "text_schema")]
    every: (),
    /// Number of snapshots to retain in each backup target. Defaults to 28.
    #[schemars(default, schema_with = "positive_schema")]
    keep: (),
    /// Backup targets outside the cluster to which the servers upload encrypted snapshots.
    #[schemars(default)]
    targets: Vec<TargetShape>,
}

/// A backup target: an SSH server or an S3 bucket.
#[derive(JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct TargetShape {
    /// Location of the backups: `ssh://USER@HOST:PORT/DIRECTORY` or `s3://ENDPOINT/BUCKET/PREFIX`.
    #[schemars(schema_with = "text_schema")]
    url: (),
    /// Path to a file that contains the SSH private key, or `ACCESS_KEY_ID:SECRET_ACCESS_KEY` for
    /// S3.
    #[schemars(schema_with = "text_schema")]
    key_file: (),
    /// SHA256 fingerprint of the host key of the SSH server. Required for SSH targets.
    #[schemars(default, schema_with = "text_schema")]
    host_key: (),
    /// Region of the S3 bucket. Defaults to us-east-1.
    #[schemars(default, schema_with = "text_schema")]
    region: (),
}

#[derive(Default, JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct RolesShape {
    /// Settings for servers, including witnesses.
    #[schemars(default)]
    server: RoleShape,
    /// Settings for agent nodes.
    #[schemars(default)]
    agent: RoleShape,
}

#[derive(Default, JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct RoleShape {
    /// k3s settings for the hosts of this role.
    #[schemars(default)]
    k3s: RoleK3sShape,
    /// Environment variables for k3s on the hosts of this role, in the format of the top-level key.
    #[schemars(default)]
    env: BTreeMap<String, EnvShape>,
    /// Files that smartup copies to the hosts of this role.
    #[schemars(default)]
    files: Vec<HostFileShape>,
}

#[derive(Default, JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct RoleK3sShape {
    /// Keys of the k3s config file, in the format of the top-level key.
    #[schemars(default)]
    config: BTreeMap<String, K3sValueShape>,
}

/// A file that smartup copies to hosts.
#[derive(JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct HostFileShape {
    /// Path to a local text file, relative to the config.
    #[schemars(schema_with = "text_schema")]
    source: (),
    /// Absolute path of the file on the host.
    #[schemars(schema_with = "text_schema")]
    path: (),
    /// Owner of the file, in the form USER:GROUP. Defaults to root:root.
    #[schemars(default, schema_with = "text_schema")]
    owner: (),
    /// Permissions of the file, in octal notation. Defaults to 0644.
    #[schemars(default, schema_with = "mode_schema")]
    mode: (),
    /// If true, diffs hide the content of the file. Defaults to false.
    #[schemars(default, schema_with = "flag_schema")]
    secret: (),
}

/// A host of the cluster.
#[derive(JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct HostShape {
    /// SSH destination: a hostname, an IP address, or an alias from ~/.ssh/config.
    #[schemars(schema_with = "text_schema")]
    host: (),
    /// Role of the host. A server runs the control plane and etcd. An agent runs only workloads. A
    /// witness runs only etcd and provides the third vote for two servers.
    #[schemars(schema_with = "role_schema")]
    role: (),
    /// IP address of the node. For a dual-stack node, one address per IP family, separated by a
    /// comma. Defaults to the address of the network interface.
    #[schemars(default, schema_with = "text_schema")]
    node_ip: (),
    /// SHA256 fingerprint of the SSH host key. If set, smartup rejects any other host key.
    #[schemars(default, schema_with = "text_schema")]
    host_key: (),
    #[schemars(flatten)]
    settings: SettingsShape,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
struct SettingsShape {
    /// Network interface for the VIP and the pod network. Defaults to the interface in the VIP's
    /// subnet. Without such an interface, defaults to the interface of the route to the API address,
    /// or of the default route.
    #[schemars(default, schema_with = "text_schema")]
    interface: (),
    /// Container runtime. Defaults to containerd.
    #[schemars(default, schema_with = "runtime_schema")]
    runtime: (),
    /// Host firewall: a mode, or an object with the keys `mode` and `allow`. Defaults to `auto`.
    #[schemars(default)]
    firewall: FirewallShape,
    /// Settings and source of k3s. The source is a release to download, or a local binary to
    /// upload. If the version is newer than the running version, `smartup apply` upgrades the
    /// cluster. Defaults to the binary that is installed on the host.
    #[schemars(default)]
    k3s: K3sShape,
    /// Paths to image archives that k3s imports, for air-gapped hosts. Archives of a host are added
    /// to the top-level list.
    #[schemars(default)]
    images: Vec<String>,
    /// Path to a k3s registries.yaml file with registry mirrors and credentials. By default, the
    /// host keeps its own file.
    #[schemars(default, schema_with = "text_schema")]
    registries: (),
    /// k3s settings in the form of flags, for example --disable=traefik. The flags apply after
    /// k3s.config. A flag adds an item to a list, and replaces any other value.
    #[schemars(default)]
    k3s_args: Vec<String>,
    /// Environment variables for k3s. To read a secret value from a local file, write
    /// {file: PATH} as the value. Variables of a host take precedence.
    #[schemars(default)]
    env: BTreeMap<String, EnvShape>,
    /// Files that smartup copies to the hosts, for example an audit policy. An entry of a host
    /// replaces an entry with the same path.
    #[schemars(default)]
    files: Vec<HostFileShape>,
    /// Node labels, for example {disk: ssd}. Labels of a host are merged with the top-level labels
    /// and take precedence.
    #[schemars(default)]
    labels: BTreeMap<String, ScalarShape>,
    /// Node taints in the form KEY=VALUE:EFFECT. Taints of a host are merged with the top-level
    /// taints and take precedence.
    #[schemars(default)]
    taints: Vec<String>,
    /// Preflight checks whose failures are ignored. Checks of a host are added to the top-level
    /// list.
    #[schemars(default, schema_with = "checks_schema")]
    ignore: (),
    /// Time to wait for a host to become ready, for example 90s or 10m. Defaults to 10m.
    #[schemars(default, schema_with = "text_schema")]
    timeout: (),
    /// SSH settings. Unset values come from ~/.ssh/config.
    #[schemars(default)]
    ssh: SshShape,
}

#[derive(Default, JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend(
    "anyOf" = [{"required": ["path"]}, {"required": ["version"]}, {"required": ["config"]}],
    "not" = {"required": ["path", "version"]},
    "dependentRequired" = {"mirror": ["version"]}
))]
struct K3sShape {
    /// Path to a local k3s binary, relative to the config.
    #[schemars(default, schema_with = "text_schema")]
    path: (),
    /// k3s release that the hosts download, for example v1.36.3+k3s1. To pin the binary, append its
    /// checksum: v1.36.3+k3s1@sha256:CHECKSUM.
    #[schemars(default, schema_with = "text_schema")]
    version: (),
    /// Base URL of a mirror of the k3s releases. Hosts download URL/VERSION/k3s.
    #[schemars(default, schema_with = "text_schema")]
    mirror: (),
    /// Keys of the k3s config file, for example {flannel-backend: none}. A key of a role or a host
    /// replaces the inherited value, and a key that ends in + appends to the inherited list. Agent
    /// nodes receive only the keys that `k3s agent` accepts.
    #[schemars(default)]
    config: BTreeMap<String, K3sValueShape>,
}

#[derive(Default, JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
#[schemars(transform = accept_firewall_mode)]
struct FirewallShape {
    /// `auto` adds rules to firewalld or ufw if one of them is active, and installs no firewall.
    /// `firewalld` installs and starts firewalld. `none` leaves the host firewall unchanged. In
    /// every mode, only nodes and pods can reach etcd and the kubelet. Defaults to `auto`.
    #[schemars(default, schema_with = "firewall_mode_schema")]
    mode: (),
    /// Additional ports to open. Entries of a host are added to the top-level list.
    #[schemars(default)]
    allow: Vec<AllowedPortShape>,
}

/// A port to open.
#[derive(JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct AllowedPortShape {
    /// Port or port range with its protocol, for example 9100/tcp or 30000-30010/udp.
    #[schemars(schema_with = "text_schema")]
    port: (),
    /// Clients that can connect. `nodes` restricts the port to the nodes and pods of the cluster,
    /// even without a host firewall. Defaults to `nodes`.
    #[schemars(default, schema_with = "source_schema")]
    from: (),
}

#[derive(Default, JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct SshShape {
    /// SSH user. Any user other than root needs sudo.
    #[schemars(default, schema_with = "text_schema")]
    user: (),
    /// Path to a file that contains the user's sudo password, relative to the config. By default,
    /// smartup reads `$SMARTUP_SUDO_PASSWORD`, or prompts if sudo requires a password.
    #[schemars(default, schema_with = "text_schema")]
    sudo_password_file: (),
    /// SSH port.
    #[schemars(default, schema_with = "positive_schema")]
    port: (),
    /// Paths to SSH private keys.
    #[schemars(default)]
    identity_files: Vec<String>,
    /// Jump hosts in the format of OpenSSH's `ProxyJump`: a comma-separated list of
    /// [user@]host[:port], or none.
    #[schemars(default, schema_with = "text_schema")]
    jump: (),
}

/// A single value. Numbers and booleans are converted to strings.
#[derive(JsonSchema)]
#[schemars(inline, untagged)]
enum ScalarShape {
    Text(String),
    Number(f64),
    Flag(bool),
}

/// The value of a k3s setting.
#[derive(JsonSchema)]
#[schemars(inline, untagged)]
enum K3sValueShape {
    One(ScalarShape),
    List(Vec<ScalarShape>),
}

/// The value of an environment variable.
#[derive(JsonSchema)]
#[schemars(inline, untagged, deny_unknown_fields)]
enum EnvShape {
    Text(ScalarShape),
    File {
        /// Path to a file that contains the value, relative to the config.
        file: String,
    },
}

/// A variable of the environment may stand in any value.
const VARIABLE: &str = r"\$\{";

fn api_version_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "enum": [API_VERSION] })
}

fn text_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string", "minLength": 1 })
}

fn positive_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "anyOf": [
        { "type": "integer", "minimum": 1, "maximum": 65535 },
        { "type": "string", "pattern": VARIABLE }
    ] })
}

fn mode_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "anyOf": [{ "type": "string" }, { "type": "integer" }] })
}

fn flag_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "anyOf": [{ "type": "boolean" }, { "type": "string", "pattern": VARIABLE }] })
}

fn role_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "anyOf": [
        { "enum": ["server", "agent", "witness"] },
        { "type": "string", "pattern": VARIABLE }
    ] })
}

const FIREWALL_MODES: [&str; 3] = ["auto", "firewalld", "none"];

fn firewall_mode_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "anyOf": [
        { "enum": FIREWALL_MODES },
        { "type": "string", "pattern": VARIABLE }
    ] })
}

/// Makes the schema of an object also accept a firewall mode.
fn accept_firewall_mode(schema: &mut Schema) {
    let forms = json!([
        { "enum": FIREWALL_MODES },
        { "type": "string", "pattern": VARIABLE },
        { "type": "object" }
    ]);
    schema.remove("type");
    schema.insert("anyOf".to_owned(), forms);
}

fn source_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "anyOf": [
        { "enum": ["nodes", "anywhere"] },
        { "type": "string", "pattern": VARIABLE }
    ] })
}

fn checks_schema(_: &mut SchemaGenerator) -> Schema {
    let item = json!({ "anyOf": [
        { "enum": PreflightCheck::ALL },
        { "type": "string", "pattern": VARIABLE }
    ] });
    json_schema!({ "type": "array", "items": item })
}

fn runtime_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "anyOf": [
        { "enum": ["containerd", "docker"] },
        { "type": "string", "pattern": VARIABLE }
    ] })
}
