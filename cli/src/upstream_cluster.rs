//! Clusters that k3s's own installer has made: which hosts they have, as one of their servers says.

use std::fmt::Write as _;

use cluster::{SshHost, Vip};
use engine::{Context as _, Error, Result};
use fleet::protocol::ClusterDescription;
use lifecycle::job::cluster::DescribeCluster;

use crate::remote::{ConnectArgs, RemoteHosts};

/// An address that nobody has (RFC 6666), in the place of the floating one: such a cluster has
/// none, and a file must name one.
const NO_VIP: &str = "100::1";

/// Asks a server over SSH which hosts its cluster has.
///
/// # Errors
/// When it cannot be reached, or is no server of such a cluster.
pub async fn describe_cluster(
    server: &SshHost,
    connect: &ConnectArgs,
) -> Result<ClusterDescription> {
    let alone = format!("vip: {NO_VIP}\nhosts: [{{host: {server}, role: server}}]\n");
    let remote = load_text(&alone, connect)?;
    let spec = remote
        .cluster
        .hosts
        .first()
        .ok_or_else(|| Error::failed("there is no server to ask"))?;
    let description = remote.call(spec, &DescribeCluster).await;
    description.map_err(|e| e.on_host(server))
}

/// The hosts of a server's cluster, which stays as it is.
///
/// # Errors
/// As [`describe_cluster`].
pub async fn upstream_hosts(server: &SshHost, connect: &ConnectArgs) -> Result<RemoteHosts> {
    let cluster = describe_cluster(server, connect).await?;
    load_text(&cluster_file(server, NO_VIP.parse()?, &cluster), connect)
}

fn load_text(text: &str, connect: &ConnectArgs) -> Result<RemoteHosts> {
    let file = tempfile::NamedTempFile::new().context("cannot make a temporary file")?;
    std::fs::write(file.path(), text).context("cannot write a temporary file")?;
    RemoteHosts::load(file.path(), connect, false)
}

/// The cluster.yaml of such a cluster: hosts are called by their addresses, which each of them has
/// for the others.
pub fn cluster_file(asked: &SshHost, vip: Vip, cluster: &ClusterDescription) -> String {
    let mut text = format!(
        "# The cluster of {asked}, as smartup adopt found it.\nvip: {}\nport: {}\nhosts:\n",
        vip.addr(),
        cluster.port
    );
    for node in &cluster.nodes {
        let _ = writeln!(
            text,
            "  - {{host: {}, role: {}}} # {}",
            node.address, node.role, node.name
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use cluster::{Role, TcpPort, file::ClusterSpec};
    use fleet::protocol::ClusterNode;

    use super::*;

    #[test]
    fn the_file_is_one_of_smartups() {
        let node = |name: &str, role, address: &str| ClusterNode {
            name: name.into(),
            role,
            address: address.into(),
            has_attributes: false,
        };
        let cluster = ClusterDescription {
            port: "6443".parse::<TcpPort>().unwrap(),
            nodes: vec![
                node("a", Role::Server, "10.0.0.1"),
                node("b", Role::Agent, "10.0.0.2"),
            ],
        };
        let text = cluster_file(
            &"a".parse().unwrap(),
            "10.0.0.10".parse().unwrap(),
            &cluster,
        );
        insta::assert_snapshot!(text, @r"
        # The cluster of a, as smartup adopt found it.
        vip: 10.0.0.10
        port: 6443
        hosts:
          - {host: 10.0.0.1, role: server} # a
          - {host: 10.0.0.2, role: agent} # b
        ");
        let spec = ClusterSpec::parse(&text, |_| None).unwrap();
        assert_eq!((spec.servers().count(), spec.hosts.len()), (1, 2));
    }
}
