//! The Lease that prevents concurrent operations on a cluster.

use kube::Client;
use system::{Result, Waiter};

use crate::lease::{ClusterLease, LeaseHolder};

/// The cluster Lease of an operation. A dry run holds no Lease.
pub struct OperationLease(Option<ClusterLease>);

impl OperationLease {
    /// Acquires the Lease for `operation`. `host_name` returns the name of this host for the holder.
    ///
    /// # Errors
    /// Refuses if another operation is in progress.
    pub async fn acquire(
        host: &Waiter,
        client: &Client,
        host_name: impl FnOnce() -> Result<String>,
        operation: &str,
    ) -> Result<Self> {
        if host.dry_run.is_active() {
            return Ok(Self(None));
        }

        let holder = LeaseHolder {
            host: host_name()?,
            pid: host.process_id(),
            operation: operation.to_owned(),
        };
        let lease = ClusterLease::acquire(client, &holder, |message| {
            host.report_waiting("lease", message);
        })
        .await?;
        system::audit_changes(host);
        Ok(Self(Some(lease)))
    }

    /// Renews the Lease.
    ///
    /// # Errors
    /// Fails if the operation may have lost the Lease.
    pub async fn ensure_held(&self) -> Result<()> {
        match &self.0 {
            Some(lease) => lease.ensure_held().await,
            None => Ok(()),
        }
    }

    /// Releases the Lease, so that other operations can start.
    pub async fn release(self) {
        if let Some(lease) = self.0 {
            lease.release().await;
        }
    }
}
