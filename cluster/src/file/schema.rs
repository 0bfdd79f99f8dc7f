//! The JSON schema of cluster.yaml, for editors.

#![expect(
    dead_code,
    reason = "the shapes are only described, never made: `read` makes a Cluster at once"
)]

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

use crate::PreflightCheck;

/// The JSON schema of cluster.yaml (draft 2020-12), for editors. It knows the keys and the forms of
/// values, not the rules between them.
pub fn json_schema() -> Value {
    // serde's defaults are null, which is refused; what happens without a key, its description says
    let without_defaults = RecursiveTransform(|schema: &mut Schema| {
        schema.remove("default");
    });
    SchemaSettings::draft2020_12()
        .with_transform(without_defaults)
        .into_generator()
        .into_root_schema_for::<FileShape>()
        .to_value()
}

/// A k3s cluster behind a floating address, for smartup.
#[derive(JsonSchema)]
#[schemars(title = "cluster.yaml", rename_all = "camelCase", deny_unknown_fields)]
struct FileShape {
    /// Virtual IP (VIP) of the API, with an optional prefix length. Use an unused address in the
    /// subnet of all servers and agent nodes.
    #[schemars(schema_with = "text_schema")]
    vip: (),
    /// The hosts, at least one of them a server.
    #[schemars(length(min = 1))]
    hosts: Vec<HostShape>,
    /// Port of the API. Default: 9443.
    #[schemars(default, schema_with = "positive_schema")]
    port: (),
    /// File with the cluster's secret, relative to this file. Default: the first server makes one.
    #[schemars(default, schema_with = "text_schema")]
    token_file: (),
    /// How the servers agree on who has the floating address.
    #[schemars(default)]
    vrrp: VrrpShape,
    /// Encrypt Secrets in etcd and in its snapshots. true also has a cluster that runs without do
    /// so. Default: a new cluster does, one that runs stays as it is.
    #[schemars(default, schema_with = "flag_schema")]
    secrets_encryption: (),
    /// How snapshots of etcd are kept.
    #[schemars(default)]
    snapshots: SnapshotsShape,
    #[schemars(flatten)]
    settings: SettingsShape,
}

#[derive(Default, JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct VrrpShape {
    /// File with a password of at most 8 characters: uses VRRP version 2. Not with IPv6.
    #[schemars(default, schema_with = "text_schema")]
    auth_pass_file: (),
    /// Send adverts to each server's address, where the network has no multicast. Default: false.
    #[schemars(default, schema_with = "flag_schema")]
    unicast: (),
}

#[derive(Default, JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct SnapshotsShape {
    /// Keys of age's (age1…) for which the tokens of snapshots are encrypted. Default: they are in
    /// files that only root can read.
    #[schemars(default)]
    recipients: Vec<String>,
    /// Interval from one snapshot that leaves the cluster to the next. Default: 12h.
    #[schemars(default, schema_with = "text_schema")]
    every: (),
    /// Number of snapshots that each store keeps. Default: 28.
    #[schemars(default, schema_with = "positive_schema")]
    keep: (),
    /// Places away from the servers where snapshots are kept, encrypted for the recipients.
    #[schemars(default)]
    stores: Vec<StoreShape>,
}

/// A place where snapshots are kept.
#[derive(JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct StoreShape {
    /// `ssh://USER@HOST:PORT/FOLDER`, or `s3://ENDPOINT/BUCKET/PREFIX`.
    #[schemars(schema_with = "text_schema")]
    url: (),
    /// File with the private key for SSH, or with `ACCESS_KEY_ID:SECRET_ACCESS_KEY` for S3.
    #[schemars(schema_with = "text_schema")]
    key_file: (),
    /// Fingerprint of the only key that the host may show, as in SHA256:…; for SSH.
    #[schemars(default, schema_with = "text_schema")]
    host_key: (),
    /// Region of the bucket, for S3. Default: us-east-1.
    #[schemars(default, schema_with = "text_schema")]
    region: (),
}

/// A host.
#[derive(JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct HostShape {
    /// What ssh is told: a name, an address, or an alias of ~/.ssh/config.
    #[schemars(schema_with = "text_schema")]
    host: (),
    /// server: control plane and etcd. agent: pods only. witness: etcd only, beside two servers.
    #[schemars(schema_with = "role_schema")]
    role: (),
    /// Its own address. Default: the interface's address in the VIP's subnet.
    #[schemars(default, schema_with = "text_schema")]
    node_ip: (),
    /// Fingerprint of the only host key that is accepted, as in SHA256:….
    #[schemars(default, schema_with = "text_schema")]
    host_key: (),
    #[schemars(flatten)]
    settings: SettingsShape,
}

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
struct SettingsShape {
    /// Interface of the VIP and of the pod network. Default: the one whose subnet holds the VIP.
    #[schemars(default, schema_with = "text_schema")]
    interface: (),
    /// What runs the containers. Default: containerd.
    #[schemars(default, schema_with = "runtime_schema")]
    runtime: (),
    /// Whether the firewall is opened for what the role needs. Default: true.
    #[schemars(default, schema_with = "flag_schema")]
    firewall: (),
    /// Where k3s comes from: a path, or a version. Default: the one on the host.
    #[schemars(default)]
    k3s: K3sShape,
    /// Archives of container images that k3s imports, for hosts without a registry. A host's own
    /// are added.
    #[schemars(default)]
    images: Vec<String>,
    /// File with k3s's registries.yaml: mirrors, and how to log in to them. Default: as the host
    /// has it.
    #[schemars(default, schema_with = "text_schema")]
    registries: (),
    /// Flags for k3s, each with its value: --disable=traefik. A host's own are added.
    #[schemars(default)]
    k3s_args: Vec<String>,
    /// Labels of the nodes: {disk: ssd}. A host's own are added, and go first.
    #[schemars(default)]
    labels: std::collections::BTreeMap<String, LabelShape>,
    /// Taints of the nodes, each as KEY=VALUE:EFFECT. A host's own are added, and go first.
    #[schemars(default)]
    taints: Vec<String>,
    /// Checks that may fail. A host's own are added.
    #[schemars(default, schema_with = "checks_schema")]
    ignore: (),
    /// How long a host may take to be ready, as in 90s or 10m. Default: 10m.
    #[schemars(default, schema_with = "text_schema")]
    timeout: (),
    /// How hosts are reached. Default: as ~/.ssh/config has it.
    #[schemars(default)]
    ssh: SshShape,
}

#[derive(Default, JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend(
    "oneOf" = [{"required": ["path"]}, {"required": ["version"]}],
    "dependentRequired" = {"mirror": ["version"]}
))]
struct K3sShape {
    /// A binary, relative to this file.
    #[schemars(default, schema_with = "text_schema")]
    path: (),
    /// A release that the hosts download, as in v1.31.2+k3s1; pinned to one binary with its
    /// SHA-256, as in v1.31.2+k3s1@sha256:….
    #[schemars(default, schema_with = "text_schema")]
    version: (),
    /// Where releases are, laid out as k3s's own: URL/VERSION/k3s.
    #[schemars(default, schema_with = "text_schema")]
    mirror: (),
}

#[derive(Default, JsonSchema)]
#[schemars(inline, rename_all = "camelCase", deny_unknown_fields)]
struct SshShape {
    /// The user to log in as; other than root, it needs sudo without a password.
    #[schemars(default, schema_with = "text_schema")]
    user: (),
    /// The SSH port.
    #[schemars(default, schema_with = "positive_schema")]
    port: (),
    /// Files with private keys.
    #[schemars(default)]
    identity_files: Vec<String>,
    /// Hosts on the way, as ssh's `ProxyJump` has it: [user@]host[:port],…, or none.
    #[schemars(default, schema_with = "text_schema")]
    jump: (),
}

/// What YAML takes for a number or a truth value is a text here.
#[derive(JsonSchema)]
#[schemars(inline, untagged)]
enum LabelShape {
    Text(String),
    Number(f64),
    Flag(bool),
}

/// A variable of the environment may stand in any value.
const VARIABLE: &str = r"\$\{";

fn text_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string", "minLength": 1 })
}

fn positive_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "anyOf": [
        { "type": "integer", "minimum": 1, "maximum": 65535 },
        { "type": "string", "pattern": VARIABLE }
    ] })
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
