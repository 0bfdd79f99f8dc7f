//! Jobs that report the installed and the missing updates of a host. The jobs need no cluster.

use serde::{Deserialize, Serialize};
use system::{Error, Result};
use updates_agent::StoredHistory;
use updates_api::PackageName;
use updates_api::api::UpdateListing;

use super::{Job, JobContext};

/// A job that returns the node name and the update history of the host. A host that cannot be a
/// node returns its hostname.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetUpdateHistory;

impl Job for GetUpdateHistory {
    type Output = (String, StoredHistory);
    const RUNS_IN_ANY_CLUSTER: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        if !context.k3s.is_root() {
            return Err(
                Error::refused("reading the updates of a host requires root")
                    .hint("run the command as root"),
            );
        }

        let node = match context.k3s.node_name() {
            Ok(name) => name.to_string(),
            Err(_) => context.k3s.hostname(),
        };
        Ok((node, StoredHistory::read(&context.k3s)))
    }
}

/// A job that refreshes the package lists, and returns the updates that the host lacks under its
/// own policy. The job installs nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListMissingUpdates;

impl Job for ListMissingUpdates {
    type Output = UpdateListing<PackageName>;
    const RUNS_IN_ANY_CLUSTER: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let manager = updates_packages::detect(&context.k3s)?;
        let check = updates_agent::check_packages(&context.k3s, &*manager, Vec::new(), |_| {});
        Ok(check.await?.0)
    }
}
