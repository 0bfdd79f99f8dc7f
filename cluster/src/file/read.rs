//! From YAML to a [`ClusterSpec`](super::ClusterSpec).

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;

use super::problem::{FileProblems, TextSpan};
use super::table::{Located, ValueReader, YamlTable, parse_path};
use super::tree::{self, YamlNode};
use super::{ClusterSpec, HostSpec, SshSpec};
use crate::{
    AgeRecipient, ContainerRuntime, HostKeyFingerprint, ImageArchive, InterfaceName, JumpHost,
    K3sArg, K3sMirror, K3sSource, LabelKey, NodeAttributes, PreflightCheck, RequestedRole,
    SnapshotSchedule, SnapshotStore, SshHost, StoreUrl, TcpPort, Timeout, Vip,
};

const SMALLEST: &str =
    "the least is 'vip: 10.0.0.10' and 'hosts:' with lines like '- {host: node1, role: server}'";
const A_STORE: &str =
    "{url: ssh://backup@nas/srv/snapshots, keyFile: backup_key, hostKey: SHA256:…}";
const A_HOST: &str = "{host: node1, role: server}";

/// Reads a cluster, or says all that is wrong.
pub(super) fn read_cluster(
    source: &str,
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<ClusterSpec, FileProblems> {
    let mut reader = ValueReader {
        source,
        env,
        problems: Vec::new(),
    };
    let cluster = match tree::load_yaml(source) {
        Ok(Some(root)) => read_root(&mut reader, root),
        Ok(None) => {
            reader.wrong_with_hint(TextSpan::WHOLE, "there is nothing in it", SMALLEST);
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

fn read_root(reader: &mut ValueReader<'_>, root: YamlNode) -> Option<ClusterSpec> {
    let mut table = YamlTable::new(reader, root, "the file", "'vip: 10.0.0.10'")?;
    let vip: Option<Located<Vip>> = table.take_required(
        reader,
        "vip",
        "for example 'vip: 10.0.0.10', a free address in the hosts' subnet",
    );
    let port: Option<Located<TcpPort>> = table.take_value(reader, "port");
    let token_file = table.take_path(reader, "tokenFile");
    let (auth_pass_file, unicast) = read_vrrp(reader, &mut table);
    let secrets_encryption = table.take_flag(reader, "secretsEncryption");
    let (snapshot_recipients, snapshot_schedule) = read_snapshots(reader, &mut table);
    let common = HostSettings::read(reader, &mut table);
    let nodes = table.required_nodes(reader, "hosts", SMALLEST);
    table.report_unknown_keys(reader);

    let hosts = nodes.map_or_else(Vec::new, |nodes| read_hosts(reader, nodes, &common));
    no_host_twice(reader, &hosts);

    let vip = vip?;
    vip_is_free(reader, vip.value, &hosts);
    let unicast = match unicast {
        Some(Located { value: true, at }) => vrrp_peers(reader, at, vip.value, &hosts),
        _ => Vec::new(),
    };
    if let Some(file) = &auth_pass_file
        && vip.value.addr().is_ipv6()
    {
        reader.wrong_with_hint(
            file.at,
            "VRRP version 2, which has passwords, knows no IPv6",
            "leave authPassFile out: version 3 is used",
        );
    }
    Some(ClusterSpec {
        vip: vip.value,
        port: port.map(|p| p.value),
        token_file: token_file.map(|f| f.value),
        auth_pass_file: auth_pass_file.map(|f| f.value),
        secrets_encryption: secrets_encryption.map(|f| f.value),
        snapshot_recipients,
        snapshot_schedule,
        unicast,
        ssh: common.ssh,
        hosts: hosts.into_iter().map(|h| h.spec).collect(),
    })
}

fn read_vrrp(
    reader: &mut ValueReader<'_>,
    file: &mut YamlTable,
) -> (Option<Located<PathBuf>>, Option<Located<bool>>) {
    let Some(mut table) = file.take_table(reader, "vrrp", "'vrrp: {unicast: true}'") else {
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
    let example = "'snapshots: {recipients: [age1…]}'";
    let Some(mut table) = file.take_table(reader, "snapshots", example) else {
        return (Vec::new(), None);
    };
    let at = table.at;
    let recipients: Vec<AgeRecipient> = table
        .take_list(reader, "recipients", str::parse)
        .unwrap_or_default();
    let every = table.take_value(reader, "every");
    let keep = table.take_value::<NonZeroU16>(reader, "keep");
    let stores: Vec<SnapshotStore> = table
        .take_nodes(reader, "stores")
        .into_iter()
        .flat_map(|nodes| nodes.value)
        .filter_map(|node| read_store(reader, node))
        .collect();
    table.report_unknown_keys(reader);
    if stores.is_empty() {
        if let Some(at) = every.map(|e| e.at).or(keep.map(|k| k.at)) {
            reader.wrong_with_hint(
                at,
                "it is not said where snapshots are kept",
                format!("for example 'stores: [{A_STORE}]'"),
            );
        }
        return (recipients, None);
    }
    if recipients.is_empty() {
        reader.wrong_with_hint(
            at,
            "snapshots leave the cluster, and nobody is named for whom they are encrypted",
            "age-keygen makes a key; its public half belongs into 'recipients: [age1…]'",
        );
    }
    let schedule = SnapshotSchedule {
        every: every.map_or(SnapshotSchedule::EVERY, |e| e.value),
        keep: keep.map_or(SnapshotSchedule::KEEP, |k| k.value.get()),
        recipients: recipients.clone(),
        stores,
    };
    (recipients, Some(schedule))
}

fn read_store(reader: &mut ValueReader<'_>, node: YamlNode) -> Option<SnapshotStore> {
    let mut table = YamlTable::new(reader, node, "stores", A_STORE)?;
    let at = table.at;
    let url = table.take_required::<StoreUrl>(reader, "url", A_STORE);
    let key_file = table.take_path(reader, "keyFile");
    let host_key = table.take_value(reader, "hostKey");
    let region = table.take_value(reader, "region");
    table.report_unknown_keys(reader);
    let url = url?;
    let Some(key_file) = key_file else {
        reader.wrong_with_hint(at, "this store has no 'keyFile'", A_STORE);
        return None;
    };
    match &url.value {
        StoreUrl::Ssh { .. } if host_key.is_none() => reader.wrong_with_hint(
            at,
            "this store has no 'hostKey', so anybody could stand in for it",
            "on that host: ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub",
        ),
        StoreUrl::Ssh { .. } if region.is_some() => {
            reader.report_problem(at, "'region' is for S3");
        }
        StoreUrl::S3 { .. } if host_key.is_some() => {
            reader.report_problem(at, "'hostKey' is for SSH");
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

/// Settings that can be given for all hosts and for one.
#[derive(Default)]
struct HostSettings {
    interface: Option<InterfaceName>,
    runtime: Option<ContainerRuntime>,
    firewall: Option<bool>,
    k3s: Option<K3sSource>,
    images: Vec<ImageArchive>,
    registries: Option<PathBuf>,
    k3s_args: Vec<K3sArg>,
    attributes: NodeAttributes,
    ignore: Vec<PreflightCheck>,
    timeout: Option<Timeout>,
    ssh: SshSpec,
}

impl HostSettings {
    fn read(reader: &mut ValueReader<'_>, table: &mut YamlTable) -> Self {
        Self {
            interface: table.take_value(reader, "interface").map(|v| v.value),
            runtime: table.take_value(reader, "runtime").map(|v| v.value),
            firewall: table.take_flag(reader, "firewall").map(|v| v.value),
            k3s: read_k3s(reader, table),
            images: table
                .take_list(reader, "images", str::parse)
                .unwrap_or_default(),
            registries: table.take_path(reader, "registries").map(|v| v.value),
            k3s_args: table
                .take_list(reader, "k3sArgs", str::parse)
                .unwrap_or_default(),
            attributes: NodeAttributes {
                labels: table.take_map(reader, "labels", "'labels: {disk: ssd}'", |key| {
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

fn read_k3s(reader: &mut ValueReader<'_>, outer: &mut YamlTable) -> Option<K3sSource> {
    let example = "'k3s: {path: ./k3s}' or 'k3s: {version: v1.31.2+k3s1}'";
    let mut table = outer.take_table(reader, "k3s", example)?;
    let at = table.at;
    let empty = table.is_empty();
    let path = table.take_path(reader, "path");
    let version = table.take_value(reader, "version");
    let mirror: Option<Located<K3sMirror>> = table.take_value(reader, "mirror");
    table.report_unknown_keys(reader);
    match (path, version, mirror) {
        (Some(path), None, None) => Some(K3sSource::File(path.value)),
        (None, Some(version), mirror) => Some(K3sSource::Release {
            version: version.value,
            mirror: mirror.map(|m| m.value.into()),
        }),
        (Some(path), _, _) => {
            reader.wrong_with_hint(
                path.at,
                "k3s has a path, and a version or a mirror too",
                "use one: a file here, or a release to download",
            );
            None
        }
        (None, None, Some(mirror)) => {
            reader.wrong_with_hint(
                mirror.at,
                "k3s has a mirror, but no version to take from it",
                format!("for example {example}"),
            );
            None
        }
        (None, None, None) => {
            if empty {
                reader.wrong_with_hint(
                    at,
                    "k3s has neither a path nor a version",
                    format!("for example {example}; without k3s, the one on the host is used"),
                );
            }
            None
        }
    }
}

fn read_ssh(reader: &mut ValueReader<'_>, outer: &mut YamlTable) -> SshSpec {
    let Some(mut table) = outer.take_table(reader, "ssh", "'ssh: {user: admin, port: 2222}'")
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
    common: &HostSettings,
) -> Vec<LocatedHost> {
    let count = nodes.value.len();
    let hosts: Vec<_> = nodes
        .value
        .into_iter()
        .filter_map(|node| read_host(reader, node, common))
        .collect();
    // one that could not be read may have been the server
    if hosts.len() == count && !hosts.iter().any(|h| h.spec.runs_api()) {
        let message = if count == 0 {
            "there is no host"
        } else {
            "there is no server among the hosts"
        };
        reader.wrong_with_hint(
            nodes.at,
            message,
            "a cluster needs at least one host with 'role: server', better three",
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
    common: &HostSettings,
) -> Option<LocatedHost> {
    let mut table = YamlTable::new(reader, node, "a host", A_HOST)?;
    let host: Option<Located<SshHost>> = table.take_required(
        reader,
        "host",
        "the name, the address or the alias that ssh knows it by",
    );
    let role: Option<Located<RequestedRole>> = table.take_required(
        reader,
        "role",
        "server (control plane and etcd), agent (pods only) or witness (etcd only)",
    );
    let node_ip = table.take_parsed(reader, "nodeIp", node_address);
    let host_key = table.take_value::<HostKeyFingerprint>(reader, "hostKey");
    let own = HostSettings::read(reader, &mut table);
    table.report_unknown_keys(reader);
    let (host, role) = (host?, role?);
    let runtime = own.runtime.or(common.runtime);
    // on a host with docker among others, what stands there for all is not for it
    let for_containerd = if runtime == Some(ContainerRuntime::Docker) && common.runtime != runtime {
        &HostSettings::default()
    } else {
        common
    };
    let spec = HostSpec {
        host: host.value,
        role: role.value.k3s_role(),
        witness: role.value == RequestedRole::Witness,
        node_ip: node_ip.as_ref().map(|a| a.value),
        host_key: host_key.map(|k| k.value),
        ssh: SshSpec {
            user: own.ssh.user.or_else(|| common.ssh.user.clone()),
            port: own.ssh.port.or(common.ssh.port),
            identity_files: own
                .ssh
                .identity_files
                .or_else(|| common.ssh.identity_files.clone()),
            jump: own.ssh.jump.or_else(|| common.ssh.jump.clone()),
        },
        interface: own.interface.or_else(|| common.interface.clone()),
        runtime,
        firewall: own.firewall.or(common.firewall),
        k3s: own.k3s.or_else(|| common.k3s.clone()).unwrap_or_default(),
        images: [for_containerd.images.clone(), own.images].concat(),
        registries: own.registries.or_else(|| for_containerd.registries.clone()),
        k3s_args: [common.k3s_args.clone(), own.k3s_args].concat(),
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
                "'images' and 'registries' are for containerd, and '{}' runs docker",
                spec.host
            ),
            "leave them out; docker has `docker load --input FILE` and /etc/docker/daemon.json",
        );
    }
    Some(LocatedHost {
        spec,
        host_at: host.at,
        node_ip_at: node_ip.map_or(host.at, |a| a.at),
    })
}

fn node_address(text: &str) -> Result<IpAddr, String> {
    let addr: IpAddr = text
        .parse()
        .map_err(|_| format!("node address '{text}': is not an IPv4 or IPv6 address"))?;
    if addr.is_unspecified() || addr.is_loopback() || addr.is_multicast() {
        return Err(format!(
            "node address '{text}': is not one that other hosts could reach"
        ));
    }
    Ok(addr)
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
                    "the host '{}' is there twice, first in line {}",
                    later.spec.host, earlier.host_at.line
                ),
                "hosts behind one address: give each an alias in ~/.ssh/config",
            );
        } else {
            let message = format!(
                "this is the address of '{}' too, in line {}",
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
                "the VIP is given as the address of a host",
                "the VIP moves between the servers: choose a free address for it, and name the \
                 host by its own",
            );
        } else if h.spec.node_ip == Some(vip.addr()) {
            reader.report_problem(h.node_ip_at, "the VIP cannot be a node's own address");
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
                    "unicast VRRP (line {}) needs a server's address of the VIP's family, \
                     and {addr} is not",
                    at.line
                ),
                format!("give 'nodeIp' of the family of {}", vip.addr()),
            ),
            None => reader.wrong_with_hint(
                server.host_at,
                format!(
                    "unicast VRRP (line {}) needs the addresses of all servers, and \
                     '{}' is a name",
                    at.line, server.spec.host
                ),
                "give its 'nodeIp'",
            ),
        }
    }
    peers
}
