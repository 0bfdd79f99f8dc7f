//! Selects the API address for `smartup init` without `--vip` and `--endpoint`.

use std::net::IpAddr;

use config::{ApiAddress, InterfaceName, Role};
use k3s::K3sHost;
use system::{Error, HostFacts, Result};

use crate::membership::Membership;

/// Returns the recorded API address of a member. On a new host, returns the node's own address as
/// an endpoint: `node_ip`, or else the address of `interface` or of the default route.
///
/// # Errors
/// Refuses if k3s is configured on this host but smartup has no record of the API address. Returns
/// `Invalid` if the host has no suitable address.
pub async fn default_api_address(
    k3s: &K3sHost,
    interface: Option<&InterfaceName>,
    node_ip: Option<IpAddr>,
) -> Result<ApiAddress> {
    if let Some(saved) = Membership::load(k3s)? {
        // After a failed `init`, the API address follows a corrected node address.
        if !saved.is_api_address() || node_ip.is_none_or(|address| address == saved.node_ip) {
            return Ok(saved.api);
        }
    } else if k3s.fs.exists(k3s::paths::env(Role::Server))? {
        return Err(Error::refused(
            "this host is already a k3s server, and the API address of its cluster is unknown",
        )
        .hint(
            "pass the address with --vip or --endpoint. The endpoint of a single node is the IP \
             address of that node",
        ));
    }

    let address = match node_ip {
        Some(address) => address,
        None => HostFacts::gather(k3s)
            .await?
            .default_address(k3s.syntax, interface)?,
    };
    Ok(ApiAddress::Endpoint(address.to_string().parse()?))
}
