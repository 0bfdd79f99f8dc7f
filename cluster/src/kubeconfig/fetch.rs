//! Gets the admin kubeconfig from this server, or from the servers of a cluster config.

use config::{ApiHost, HostSpec, Role};
use host::Membership;
use host::job::cluster::GetKubeconfig;
use remote::protocol::KubeconfigResponse;
use system::{Error, ErrorReason, Machine, Result};

use crate::hosts::remote::RemoteHosts;
use crate::kubeconfig::admin::{AdminAccess, EntryName};

/// Reads the admin kubeconfig of this server.
///
/// # Errors
/// Returns `Refused` unless the process runs as root on a server that smartup manages.
pub fn local_admin_access(machine: &Machine, name: Option<EntryName>) -> Result<AdminAccess> {
    let hint = "run this command as root on a server that smartup manages, or pass `-f FILE`";
    if !machine.is_root() {
        return Err(Error::refused("reading the admin kubeconfig requires root").hint(hint));
    }

    let membership = Membership::load(machine)?.ok_or_else(|| {
        Error::refused("this host is not part of a cluster that smartup manages").hint(hint)
    })?;
    if membership.role != Role::Server {
        return Err(Error::refused(
            "this host is an agent node, and only servers have the admin kubeconfig",
        )
        .hint(hint));
    }

    let file = machine
        .fs
        .read_optional(k3s::paths::KUBECONFIG)?
        .ok_or_else(|| {
            Error::failed(format!("{} does not exist", k3s::paths::KUBECONFIG))
                .hint("run `smartup status --local` to check whether k3s has started")
        })?;
    let url = membership.kubeconfig_url();
    AdminAccess::parse(
        &String::from_utf8_lossy(&file.content),
        url,
        name.unwrap_or_else(|| EntryName::of_host(&membership.api.host())),
    )
}

/// Fetches the admin credentials for the user's kubeconfig from a server. The URL contains the DNS
/// name of the VIP if the cluster has one.
pub async fn cluster_admin_access(
    remote: &RemoteHosts,
    name: Option<EntryName>,
) -> Result<AdminAccess> {
    let (response, _) = fetch_kubeconfig(remote).await?;
    let name = name
        .or_else(|| remote.cluster.name.as_ref().map(EntryName::from))
        .unwrap_or_else(|| EntryName::of_host(&response.api.host()));
    let url = match response.dns_name {
        Some(dns_name) => ApiHost::Name(dns_name).url(response.port),
        None => response.api.url(response.port),
    };
    AdminAccess::parse(&response.text.0, url, name)
}

/// Returns the kubeconfig for smartup's own API clients, and the server that provided it. The URL
/// never contains the DNS name of a VIP, because that name may not resolve.
///
/// # Errors
/// Fails if no server provides a valid kubeconfig.
pub async fn fetch_admin_access(remote: &RemoteHosts) -> Result<(AdminAccess, &HostSpec)> {
    let (response, server) = fetch_kubeconfig(remote).await?;
    let name = EntryName::of_host(&response.api.host());
    let access = AdminAccess::parse(&response.text.0, response.api.url(response.port), name)?;
    Ok((access, server))
}

/// Requests the admin kubeconfig from the servers in the order of cluster.yaml. Returns the first
/// successful response and the server that sent it.
async fn fetch_kubeconfig(remote: &RemoteHosts) -> Result<(KubeconfigResponse, &HostSpec)> {
    let mut failures = Vec::new();
    for server in remote.cluster.servers() {
        match remote.call(server, &GetKubeconfig).await {
            Ok(response) => return Ok((response, server)),
            Err(e) if e.is(ErrorReason::OtherCluster) => return Err(e.on_host(&server.host)),
            Err(e) => failures.push(format!("{}: {}", server.host, e.chain())),
        }
    }
    Err(Error::failed(format!(
        "cannot get the kubeconfig from any server:\n  {}",
        failures.join("\n  ")
    ))
    .hint("run `smartup status -f FILE` to check the servers"))
}
