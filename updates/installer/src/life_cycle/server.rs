//! The server on which the life cycle of the operator runs, if it does not run on a workstation.

use async_trait::async_trait;
use config::NodeName;
use kube::Client;
use kubernetes::{MemberState, OperationLease};
use system::{Result, Waiter};

/// The facts that only a server of the cluster can provide.
#[async_trait(?Send)]
pub trait Server {
    /// Returns the name of the server's Node.
    fn node_name(&self) -> Result<NodeName>;

    /// Returns the health of each etcd member. The list is empty if the cluster uses another
    /// datastore.
    async fn etcd_members(&self) -> Result<Vec<MemberState>>;
}

/// Acquires the Lease that prevents concurrent operations. `server` is `None` on a workstation.
pub(super) async fn acquire_lease(
    server: Option<&dyn Server>,
    host: &Waiter,
    client: &Client,
    operation: &str,
) -> Result<OperationLease> {
    let name = || match server {
        Some(server) => Ok(server.node_name()?.to_string()),
        None => Ok(host.hostname()),
    };
    OperationLease::acquire(host, client, name, operation).await
}
