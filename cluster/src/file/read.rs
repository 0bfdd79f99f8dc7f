//! From YAML to a [`ClusterSpec`](super::ClusterSpec).

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;

use super::api::ApiKeys;
use super::files::read_manifests;
use super::firewall::FirewallKeys;
use super::k3s_settings::{CONFIG_EXAMPLE, Level, Roles, Scope};
use super::node_ip;
use super::problem::{FileProblems, TextSpan};
use super::table::{Located, ValueReader, YamlTable, parse_path};
use super::tree::{self, YamlNode};
use super::updates::{self, UpdatesRules, read_updates};
use super::{API_VERSION, ClusterSpec, HostSpec, SshSpec};
use crate::{
    AgeRecipient, ApiAddress, ContainerRuntime, HostKeyFingerprint, ImageArchive, InterfaceName,
    JumpHost, K3sMirror, K3sSource, LabelKey, NodeAttributes, PreflightCheck, RequestedRole,
    SnapshotSchedule, SnapshotStore, SshHost, StoreUrl, Timeout, Vip,
};

const EXAMPLE_HINT: &str = "run `smartup config example` to print an example config";
const TARGET_EXAMPLE: &str =
    "`{url: \"ssh://backup@nas/srv/snapshots\", keyFile: backup_key, hostKey: \"SHA256:…\"}`";
const HOST_EXAMPLE: &str = "`{host: node1, role: server}`";

/// Reads a cluster, or says all that is wrong.
pub(super) fn read_cluster(
    source: &str,
    env: &dyn Fn(&str) -> Option<String>,
    rules: Option<&UpdatesRules>,
) -> Result<ClusterSpec, FileProblems> {
    let mut reader = ValueReader {
        source,
        env,
        problems: Vec::new(),
    };
    let cluster = match tree::load_yaml(source) {
        Ok(Some(root)) => read_root(&mut reader, root, rules),
        Ok(None) => {
            reader.wrong_with_hint(TextSpan::WHOLE, "the file is empty", EXAMPLE_HINT);
            None
        }
        Err(problem) => {
            reader.problems.push(*problem);
            None
        }
    };
    let mut problems = reader.problems;
    problems.sort_by_key(|p| (p.line, p.column));
    // an anchor's value may be wrong in many places
    problems.dedup();
    cluster
        .filter(|_| problems.is_empty())
        .ok_or(FileProblems(problems))
}

fn read_root(
    reader: &mut ValueReader<'_>,
    root: YamlNode,
    rules: Option<&UpdatesRules>,
) -> Option<ClusterSpec> {
    let mut table = YamlTable::new(reader, root, "the config", "`vip: 10.0.0.10`")?;
    table.take_parsed(reader, "apiVersion", check_api_version);
    let name = table.take_value(reader, "name").map(|name| name.value);
    let api = ApiKeys::read(reader, &mut table);
    let token_file = table.take_path(reader, "tokenFile");
    let (auth_pass_file, unicast) = read_vrrp(reader, &mut table);
    let secrets_encryption = table.take_flag(reader, "secretsEncryption");
    let (snapshot_recipients, snapshot_schedule) = read_snapshots(reader, &mut table);
    let updates = table
        .take_table(reader, "updates", updates::EXAMPLE)
        .zip(rules)
        .map(|(table, rules)| read_updates(reader, table, rules));
    let manifests = read_manifests(reader, &mut table);
    let shared = SharedSettings {
        api: api.address,
        all: HostSettings::read(reader, &mut table, Scope::Shared),
        roles: Roles::read(reader, &mut table),
    };
    let nodes = table.required_nodes(reader, "hosts", EXAMPLE_HINT);
    table.report_unknown_keys(reader);

    let hosts = nodes.map_or_else(Vec::new, |nodes| read_hosts(reader, nodes, &shared));
    no_host_twice(reader, &hosts);

    let address = shared.api?;
    let mut peers = Vec::new();
    if let Some(vip) = address.vip() {
        vip_is_free(reader, vip, &hosts);
        if let Some(Located { value: true, at }) = unicast {
            peers = vrrp_peers(reader, at, vip, &hosts);
        }
        if let Some(file) = &auth_pass_file
            && vip.addr().is_ipv6()
        {
            reader.wrong_with_hint(
                file.at,
                "vrrp.authPassFile requires VRRP version 2, which does not support an IPv6 VIP",
                "remove `authPassFile` to use VRRP version 3",
            );
        }
    }
    Some(ClusterSpec {
        name,
        api: address,
        dns_name: api.dns_name,
        port: api.port,
        token_file: token_file.map(|f| f.value),
        auth_pass_file: auth_pass_file.map(|f| f.value),
        secrets_encryption: secrets_encryption.map(|f| f.value),
        snapshot_recipients,
        snapshot_schedule,
        updates,
        manifests,
        unicast: peers,
        ssh: shared.all.ssh,
        hosts: hosts.into_iter().map(|h| h.spec).collect(),
    })
}

fn check_api_version(text: &str) -> Result<(), String> {
    if text == API_VERSION {
        Ok(())
    } else {
        Err(format!(
            "unsupported apiVersion '{text}': this version of smartup supports {API_VERSION}"
        ))
    }
}

fn read_vrrp(
    reader: &mut ValueReader<'_>,
    file: &mut YamlTable,
) -> (Option<Located<PathBuf>>, Option<Located<bool>>) {
    let Some(mut table) = file.take_table(reader, "vrrp", "`vrrp: {unicast: true}`") else {
        return (None, None);
    };
    let auth_pass_file = table.take_path(reader, "authPassFile");
    let unicast = table.take_flag(reader, "unicast");
    table.report_unknown_keys(reader);
    (auth_pass_file, unicast)
}

fn read_snapshots(
    reader: &mut ValueReader<'_>,
    file: &mut YamlTable,
) -> (Vec<AgeRecipient>, Option<SnapshotSchedule>) {
    let example = "`snapshots: {recipients: [age1…]}`";
    let Some(mut table) = file.take_table(reader, "snapshots", example) else {
        return (Vec::new(), None);
    };
    let at = table.at;
    let recipients: Vec<AgeRecipient> = table
        .take_list(reader, "recipients", str::parse)
        .unwrap_or_default();
    let every = table.take_value(reader, "every");
    let keep = table.take_value::<NonZeroU16>(reader, "keep");
    let targets: Vec<SnapshotStore> = table
        .take_nodes(reader, "targets")
        .into_iter()
        .flat_map(|nodes| nodes.value)
        .filter_map(|node| read_target(reader, node))
        .collect();
    table.report_unknown_keys(reader);
    if targets.is_empty() {
        if let Some(at) = every.map(|e| e.at).or(keep.map(|k| k.at)) {
            reader.wrong_with_hint(
                at,
                "snapshots.every and snapshots.keep require snapshots.targets",
                format!("add a backup target to `targets`, for example {TARGET_EXAMPLE}"),
            );
        }
        return (recipients, None);
    }
    if recipients.is_empty() {
        reader.wrong_with_hint(
            at,
            "snapshots.targets requires snapshots.recipients (an age public key)",
            "run `age-keygen`, and add the public key to `recipients`",
        );
    }
    let schedule = SnapshotSchedule {
        every: every.map_or(SnapshotSchedule::EVERY, |e| e.value),
        keep: keep.map_or(SnapshotSchedule::KEEP, |k| k.value.get()),
        recipients: recipients.clone(),
        targets,
    };
    (recipients, Some(schedule))
}

fn read_target(reader: &mut ValueReader<'_>, node: YamlNode) -> Option<SnapshotStore> {
    let mut table = YamlTable::new(reader, node, "the backup target", TARGET_EXAMPLE)?;
    let at = table.at;
    let url = table.take_required::<StoreUrl>(
        reader,
        "url",
        "set `url` to ssh://USER@HOST/DIRECTORY or s3://ENDPOINT/BUCKET/PREFIX",
    );
    let key_file = table.take_path(reader, "keyFile");
    let host_key = table.take_value(reader, "hostKey");
    let region = table.take_value(reader, "region");
    table.report_unknown_keys(reader);
    let url = url?;
    let Some(key_file) = key_file else {
        reader.wrong_with_hint(
            at,
            "missing required key 'keyFile' in the backup target",
            "set `keyFile` to a file that contains the SSH private key, or \
             ACCESS_KEY_ID:SECRET_ACCESS_KEY for S3",
        );
        return None;
    };
    match &url.value {
        StoreUrl::Ssh { .. } if host_key.is_none() => reader.wrong_with_hint(
            at,
            "an SSH backup target requires 'hostKey' to verify the identity of the server",
            "run `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` on the backup server to print \
             the fingerprint",
        ),
        StoreUrl::Ssh { .. } if region.is_some() => {
            reader.report_problem(at, "'region' is valid only for an S3 backup target");
        }
        StoreUrl::S3 { .. } if host_key.is_some() => {
            reader.report_problem(at, "'hostKey' is valid only for an SSH backup target");
        }
        _ => {}
    }
    Some(SnapshotStore {
        url: url.value,
        key_file: key_file.value,
        host_key: host_key.map(|k| k.value),
        region: region.map(|r| r.value),
    })
}

/// The settings outside of `hosts` on which a host entry depends.
struct SharedSettings {
    /// `None` if the API address is missing or invalid.
    api: Option<ApiAddress>,
    all: HostSettings,
    roles: Roles,
}

/// Settings that can be given for all hosts and for one.
#[derive(Default)]
struct HostSettings {
    interface: Option<InterfaceName>,
    runtime: Option<ContainerRuntime>,
    firewall: FirewallKeys,
    k3s: Option<K3sSource>,
    images: Vec<ImageArchive>,
    registries: Option<PathBuf>,
    level: Level,
    attributes: NodeAttributes,
    ignore: Vec<PreflightCheck>,
    timeout: Option<Timeout>,
    ssh: SshSpec,
}

impl HostSettings {
    fn read(reader: &mut ValueReader<'_>, table: &mut YamlTable, scope: Scope) -> Self {
        let (k3s, config) = read_k3s(reader, table);
        Self {
            interface: table.take_value(reader, "interface").map(|v| v.value),
            runtime: table.take_value(reader, "runtime").map(|v| v.value),
            firewall: FirewallKeys::read(reader, table),
            k3s,
            images: table
                .take_list(reader, "images", str::parse)
                .unwrap_or_default(),
            registries: table.take_path(reader, "registries").map(|v| v.value),
            level: Level::read(reader, table, config, scope),
            attributes: NodeAttributes {
                labels: table.take_map(reader, "labels", "`labels: {disk: ssd}`", |key| {
                    key.parse().and_then(LabelKey::require_settable)
                }),
                taints: table
                    .take_list(reader, "taints", str::parse)
                    .into_iter()
                    .flatten()
                    .collect(),
            },
            ignore: table
                .take_list(reader, "ignore", str::parse)
                .unwrap_or_default(),
            timeout: table.take_value(reader, "timeout").map(|v| v.value),
            ssh: read_ssh(reader, table),
        }
    }
}

/// Returns the source of the k3s binary and the unparsed value of `k3s.config`.
fn read_k3s(
    reader: &mut ValueReader<'_>,
    outer: &mut YamlTable,
) -> (Option<K3sSource>, Option<YamlTable>) {
    let example = "`k3s: {version: v1.36.3+k3s1}` or `k3s: {path: ./k3s}`";
    let Some(mut table) = outer.take_table(reader, "k3s", example) else {
        return (None, None);
    };
    let at = table.at;
    let empty = table.is_empty();
    let path = table.take_path(reader, "path");
    let version = table.take_value(reader, "version");
    let mirror: Option<Located<K3sMirror>> = table.take_value(reader, "mirror");
    let config = table.take_table(reader, "config", CONFIG_EXAMPLE);
    table.report_unknown_keys(reader);
    let source = match (path, version, mirror) {
        (Some(path), None, None) => Some(K3sSource::File(path.value)),
        (None, Some(version), mirror) => Some(K3sSource::Release {
            version: version.value,
            mirror: mirror.map(|m| m.value.into()),
        }),
        (Some(path), _, _) => {
            reader.wrong_with_hint(
                path.at,
                "k3s.path cannot be combined with k3s.version or k3s.mirror",
                "use `path` to upload a local binary, or `version` to download a release",
            );
            None
        }
        (None, None, Some(mirror)) => {
            reader.wrong_with_hint(
                mirror.at,
                "k3s.mirror requires k3s.version",
                "add the release to download, for example `version: v1.36.3+k3s1`",
            );
            None
        }
        (None, None, None) => {
            if empty {
                reader.wrong_with_hint(
                    at,
                    "k3s requires 'version', 'path' or 'config'",
                    format!(
                        "set a value such as {example}. To use the k3s binary that is installed \
                         on the host, remove the key"
                    ),
                );
            }
            None
        }
    };
    (source, config)
}

fn read_ssh(reader: &mut ValueReader<'_>, outer: &mut YamlTable) -> SshSpec {
    let Some(mut table) = outer.take_table(reader, "ssh", "`ssh: {user: admin, port: 2222}`")
    else {
        return SshSpec::default();
    };
    let ssh = SshSpec {
        user: table.take_value(reader, "user").map(|v| v.value),
        port: table.take_value(reader, "port").map(|v| v.value),
        identity_files: table.take_list(reader, "identityFiles", parse_path),
        jump: table
            .take_parsed(reader, "jump", parse_jumps)
            .map(|v| v.value),
        sudo_password_file: table.take_path(reader, "sudoPasswordFile").map(|v| v.value),
    };
    table.report_unknown_keys(reader);
    ssh
}

/// Parses jump hosts as ssh's `ProxyJump` has them: with commas between, or `none`.
fn parse_jumps(text: &str) -> Result<Vec<JumpHost>, crate::InvalidInput> {
    if text == "none" {
        Ok(Vec::new())
    } else {
        text.split(',').map(|jump| jump.trim().parse()).collect()
    }
}

fn read_hosts(
    reader: &mut ValueReader<'_>,
    nodes: Located<Vec<YamlNode>>,
    shared: &SharedSettings,
) -> Vec<LocatedHost> {
    let count = nodes.value.len();
    let hosts: Vec<_> = nodes
        .value
        .into_iter()
        .filter_map(|node| read_host(reader, node, shared))
        .collect();
    // one that could not be read may have been the server
    if hosts.len() == count && !hosts.iter().any(|h| h.spec.runs_api()) {
        let message = if count == 0 {
            "the list of hosts is empty"
        } else {
            "no host has the role server"
        };
        reader.wrong_with_hint(
            nodes.at,
            message,
            "add a host with `role: server`, or three such hosts for high availability",
        );
    }
    hosts
}

/// A host, and where its parts stand.
struct LocatedHost {
    spec: HostSpec,
    host_at: TextSpan,
    node_ip_at: TextSpan,
}

impl LocatedHost {
    /// True if both hosts have the same name, in whichever case.
    fn has_same_name(&self, other: &Self) -> bool {
        self.spec
            .host
            .as_str()
            .eq_ignore_ascii_case(other.spec.host.as_str())
    }
}

fn read_host(
    reader: &mut ValueReader<'_>,
    node: YamlNode,
    shared: &SharedSettings,
) -> Option<LocatedHost> {
    let mut table = YamlTable::new(reader, node, "the host entry", HOST_EXAMPLE)?;
    let host: Option<Located<SshHost>> = table.take_required(
        reader,
        "host",
        "set `host` to a hostname, an IP address, or an alias from ~/.ssh/config",
    );
    let role: Option<Located<RequestedRole>> = table.take_required(
        reader,
        "role",
        "set `role` to server (control plane and etcd), agent (workloads only) or witness (etcd \
         only)",
    );
    let listed = table.take_parsed(reader, "nodeIp", |text| {
        node_ip::parse_addresses("nodeIp", text)
    });
    let host_key = table.take_value::<HostKeyFingerprint>(reader, "hostKey");
    let own = HostSettings::read(reader, &mut table, Scope::Host);
    table.report_unknown_keys(reader);
    let (host, role) = (host?, role?);
    let common = &shared.all;
    let k3s_role = role.value.k3s_role();
    let mut merged = shared.roles.merge(&common.level, k3s_role, &own.level);
    let (listed, node_ip_at) = listed.map_or((Vec::new(), host.at), |l| (l.value, l.at));
    let api = shared.api.as_ref();
    let node_ip = node_ip::resolve(&listed, &mut merged.config, api).unwrap_or_else(|e| {
        reader.report_problem(node_ip_at, e.to_string());
        None
    });
    let runtime = own.runtime.or(common.runtime);
    // on a host with docker among others, what stands there for all is not for it
    let for_containerd = if runtime == Some(ContainerRuntime::Docker) && common.runtime != runtime {
        &HostSettings::default()
    } else {
        common
    };
    let spec = HostSpec {
        host: host.value,
        role: k3s_role,
        witness: role.value == RequestedRole::Witness,
        node_ip,
        host_key: host_key.map(|k| k.value),
        ssh: SshSpec {
            user: own.ssh.user.or_else(|| common.ssh.user.clone()),
            port: own.ssh.port.or(common.ssh.port),
            identity_files: own
                .ssh
                .identity_files
                .or_else(|| common.ssh.identity_files.clone()),
            jump: own.ssh.jump.or_else(|| common.ssh.jump.clone()),
            sudo_password_file: own
                .ssh
                .sudo_password_file
                .or_else(|| common.ssh.sudo_password_file.clone()),
        },
        interface: own.interface.or_else(|| common.interface.clone()),
        runtime,
        firewall: common.firewall.merge(&own.firewall),
        k3s: own.k3s.or_else(|| common.k3s.clone()).unwrap_or_default(),
        images: [for_containerd.images.clone(), own.images].concat(),
        registries: own.registries.or_else(|| for_containerd.registries.clone()),
        k3s_config: merged.config,
        env: merged.env,
        files: merged.files,
        attributes: common.attributes.overridden_by(&own.attributes),
        ignore: [common.ignore.clone(), own.ignore].concat(),
        timeout: own.timeout.or(common.timeout).unwrap_or(Timeout::READY),
    };
    if spec.runtime == Some(ContainerRuntime::Docker)
        && (!spec.images.is_empty() || spec.registries.is_some())
    {
        reader.wrong_with_hint(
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

/// No two hosts with one name or one address: that would be one machine with two roles.
fn no_host_twice(reader: &mut ValueReader<'_>, hosts: &[LocatedHost]) {
    for (i, later) in hosts.iter().enumerate() {
        let Some(earlier) = hosts.iter().take(i).find(|h| {
            h.has_same_name(later)
                || later.spec.addr().is_some() && h.spec.addr() == later.spec.addr()
        }) else {
            continue;
        };
        if earlier.has_same_name(later) {
            reader.wrong_with_hint(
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

fn vip_is_free(reader: &mut ValueReader<'_>, vip: Vip, hosts: &[LocatedHost]) {
    for h in hosts {
        if h.spec.host.addr() == Some(vip.addr()) {
            reader.wrong_with_hint(
                h.host_at,
                "the address of a host must differ from the VIP",
                "set `vip` to an unused address, and set `host` to the host's own address",
            );
        } else if h.spec.node_ip == Some(vip.addr()) {
            reader.report_problem(h.node_ip_at, "nodeIp must differ from the VIP");
        }
    }
}

/// The servers' addresses, which all must be known and of the VIP's family.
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
            Some(addr) => reader.wrong_with_hint(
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
            None => reader.wrong_with_hint(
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
