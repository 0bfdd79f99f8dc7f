//! Discovers the hosts of a k3s cluster that another tool installed.

use cluster::{ApiAddress, SshHost};
use engine::{Context as _, Error, Result};
use fleet::protocol::ClusterDescription;
use lifecycle::job::describe::DescribeCluster;

use crate::generated_config::generate_config;
use crate::remote::{ConnectArgs, RemoteHosts};

/// An address that nobody has (RFC 6666), in the place of the floating one: such a cluster has
/// none, and a file must name one.
const NO_VIP: &str = "100::1";

/// Queries a server for the description of its cluster. Without `api`, the description contains no
/// k3s settings and no secrets. If `keep` is true, the uploaded smartup binary stays on the server
/// for the next job.
///
/// # Errors
/// Fails if the host is unreachable. Refuses a host that is not a server of such a cluster.
pub async fn describe_cluster(
    server: &SshHost,
    api: Option<ApiAddress>,
    connect: &ConnectArgs,
    keep: bool,
) -> Result<ClusterDescription> {
    let alone = format!("vip: {NO_VIP}\nhosts: [{{host: {server}, role: server}}]\n");
    let remote = load_text(&alone, connect, keep)?;
    let spec = remote
        .cluster
        .hosts
        .first()
        .ok_or_else(|| Error::failed("no server was specified"))?;
    let description = remote.call(spec, &DescribeCluster { api }).await;
    description.map_err(|e| e.on_host(server))
}

/// The hosts of a server's cluster, which stays as it is.
///
/// # Errors
/// As [`describe_cluster`].
pub async fn upstream_hosts(server: &SshHost, connect: &ConnectArgs) -> Result<RemoteHosts> {
    let cluster = describe_cluster(server, None, connect, false).await?;
    let config = generate_config(server, &ApiAddress::Vip(NO_VIP.parse()?), &cluster);
    load_text(&config.text, connect, false)
}

fn load_text(text: &str, connect: &ConnectArgs, keep: bool) -> Result<RemoteHosts> {
    let file = tempfile::NamedTempFile::new().context("cannot create a temporary file")?;
    std::fs::write(file.path(), text).context("cannot write a temporary file")?;
    RemoteHosts::load(file.path(), connect, keep)
}
