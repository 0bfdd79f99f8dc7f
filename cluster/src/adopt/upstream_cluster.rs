//! Discovers the hosts of a cluster that another tool installed.

use std::path::Path;

use config::{ApiAddress, SshDestination};
use host::job::describe::DescribeCluster;
use host::job::host::GetHostInfo;
use remote::protocol::ClusterDescription;
use system::{Context as _, Error, Result};

use crate::adopt::generated_config::{generate_config, ssh_lines};
use crate::hosts::remote::RemoteHosts;
use crate::hosts::set::HostSet;

/// A placeholder VIP from the IPv6 discard prefix (RFC 6666). A cluster that another tool installed
/// has no VIP, but a cluster config must specify an API address.
const NO_VIP: &str = "100::1";

/// A function that loads the hosts of a cluster config file with the user's connection options. If
/// the second argument is true, the uploaded smartup binary stays on the hosts.
pub type LoadHosts<'a> = &'a dyn Fn(&Path, bool) -> Result<RemoteHosts>;

/// Queries a server for the description of its cluster. Without `api`, the description contains no
/// k3s settings and no secrets. If `keep` is true, the uploaded smartup binary stays on the server
/// for the next job.
///
/// # Errors
/// Fails if the host is unreachable. Refuses a host that is not a server of a cluster that another
/// tool installed.
pub async fn describe_cluster(
    server: &SshDestination,
    api: Option<ApiAddress>,
    load: LoadHosts<'_>,
    keep: bool,
) -> Result<ClusterDescription> {
    let remote = load_text(&discovery_config(server), load, keep)?;
    let spec = remote
        .cluster
        .hosts
        .first()
        .ok_or_else(|| Error::failed("no server was specified"))?;
    remote
        .call(spec, &DescribeCluster { api })
        .await
        .map_err(|e| e.on_host(&server.host))
}

/// Returns a host set that contains only `server`, for jobs that run in any cluster.
///
/// # Errors
/// Fails if `load` fails.
pub fn single_server(server: &SshDestination, load: LoadHosts<'_>) -> Result<RemoteHosts> {
    load_text(&discovery_config(server), load, false)
}

/// Returns a cluster config that lists only `server`.
fn discovery_config(server: &SshDestination) -> String {
    let host = &server.host;
    let ssh = ssh_lines(server).join("\n");
    format!("vip: {NO_VIP}\nhosts: [{{host: {host}, role: server}}]\n{ssh}\n")
}

/// Discovers the hosts of the cluster that `server` belongs to, without changing the cluster.
///
/// # Errors
/// Fails if [`describe_cluster`] fails.
pub async fn upstream_hosts(server: &SshDestination, load: LoadHosts<'_>) -> Result<RemoteHosts> {
    let cluster = describe_cluster(server, None, load, false).await?;
    load_described(server, &cluster, load)
}

/// Discovers the other hosts of the cluster of which `local` is a control plane node. The SSH
/// configuration selects the user.
///
/// # Errors
/// Fails if [`DescribeCluster`] fails.
pub async fn other_hosts(local: &dyn HostSet, load: LoadHosts<'_>) -> Result<RemoteHosts> {
    let own = local
        .local()
        .ok_or_else(|| Error::failed("the command does not act on this host"))?;
    let cluster = local.call(own, &DescribeCluster { api: None }).await?;
    let addresses = local.call(own, &GetHostInfo).await?.addresses;

    let server = SshDestination {
        user: None,
        host: own.host.clone(),
        port: None,
    };
    let mut hosts = load_described(&server, &cluster, load)?;
    let others = &mut hosts.cluster.hosts;
    others.retain(|host| {
        host.addr()
            .is_none_or(|address| !addresses.contains(&address))
    });
    Ok(hosts)
}

fn load_described(
    server: &SshDestination,
    cluster: &ClusterDescription,
    load: LoadHosts<'_>,
) -> Result<RemoteHosts> {
    let config = generate_config(server, &ApiAddress::Vip(NO_VIP.parse()?), cluster);

    let mut hosts = load_text(&config.text, load, false)?;
    // The generated name comes from the placeholder VIP.
    hosts.cluster.name = None;
    Ok(hosts)
}

fn load_text(text: &str, load: LoadHosts<'_>, keep: bool) -> Result<RemoteHosts> {
    let file = tempfile::NamedTempFile::new().context("cannot create a temporary file")?;
    std::fs::write(file.path(), text).context("cannot write a temporary file")?;
    load(file.path(), keep)
}

#[cfg(test)]
mod tests {
    use config::ClusterSpec;

    use super::*;

    #[test]
    fn the_discovery_logs_in_with_the_user_and_the_port_of_the_server() {
        for text in ["node1", "ubuntu@node1", "ubuntu@[fd00::11]:2222"] {
            let server: SshDestination = text.parse().unwrap();
            let spec = ClusterSpec::parse(&discovery_config(&server), |_| None).unwrap();
            let host = &spec.hosts[0];
            assert_eq!(
                (&host.ssh.user, &host.host, host.ssh.port),
                (&server.user, &server.host, server.port)
            );
        }
    }
}
