//! Discovers the hosts of a k3s cluster that another tool installed.

use std::path::Path;

use cluster::{ApiAddress, SshHost};
use engine::{Context as _, Error, Result};
use fleet::protocol::ClusterDescription;
use lifecycle::job::describe::DescribeCluster;

use crate::adopt::generated_config::generate_config;
use crate::hosts::remote::RemoteHosts;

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
/// Fails if the host is unreachable. Refuses a host that is not a server of a k3s cluster that
/// another tool installed.
pub async fn describe_cluster(
    server: &SshHost,
    api: Option<ApiAddress>,
    load: LoadHosts<'_>,
    keep: bool,
) -> Result<ClusterDescription> {
    let config = format!("vip: {NO_VIP}\nhosts: [{{host: {server}, role: server}}]\n");
    let remote = load_text(&config, load, keep)?;
    let spec = remote
        .cluster
        .hosts
        .first()
        .ok_or_else(|| Error::failed("no server was specified"))?;
    let description = remote.call(spec, &DescribeCluster { api }).await;
    description.map_err(|e| e.on_host(server))
}

/// Discovers the hosts of the cluster that `server` belongs to, without changing the cluster.
///
/// # Errors
/// Fails if [`describe_cluster`] fails.
pub async fn upstream_hosts(server: &SshHost, load: LoadHosts<'_>) -> Result<RemoteHosts> {
    let cluster = describe_cluster(server, None, load, false).await?;
    let config = generate_config(server, &ApiAddress::Vip(NO_VIP.parse()?), &cluster);
    load_text(&config.text, load, false)
}

fn load_text(text: &str, load: LoadHosts<'_>, keep: bool) -> Result<RemoteHosts> {
    let file = tempfile::NamedTempFile::new().context("cannot create a temporary file")?;
    std::fs::write(file.path(), text).context("cannot write a temporary file")?;
    load(file.path(), keep)
}
