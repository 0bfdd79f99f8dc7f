//! The part of an update check that serves `smartup updates run --package` and `--cve`.

use std::time::Duration;

use system::{Error, Machine, Result};
use updates_api::api::FixLookup;
use updates_packages::FindManager;

use crate::task::{CheckResult, FixTask};

/// The timeout for a lookup. The rest of the 15 minutes of a check is for the listing.
const LOOKUP_TIMEOUT: Duration = Duration::from_mins(10);

/// Returns the builds for a request. `check` is the result of the listing that has just finished.
pub(super) async fn run(
    host: &Machine,
    find_manager: FindManager<'_>,
    task: &FixTask,
    check: &CheckResult,
) -> FixLookup {
    let result =
        tokio::time::timeout(LOOKUP_TIMEOUT, look_up(host, find_manager, task, check)).await;
    match result {
        Ok(Ok(lookup)) => lookup,
        Ok(Err(e)) => task.failed(&e.chain()),
        Err(_) => task.failed("the lookup timed out; use --package"),
    }
}

async fn look_up(
    host: &Machine,
    find_manager: FindManager<'_>,
    task: &FixTask,
    check: &CheckResult,
) -> Result<FixLookup> {
    let manager = find_manager(host)?;
    match (task, &check.packages) {
        (FixTask::Confirm(lookup), _) => {
            let mut lookup = lookup.clone();
            lookup.confirm(&manager.installed(host).await?);
            Ok(lookup)
        }
        (FixTask::LookUp(request), Some(Ok(listed))) if check.refusal.is_none() => {
            manager.look_up_fixes(host, request, listed).await
        }
        (FixTask::LookUp(_), _) => Err(Error::failed("the check for updates failed")),
    }
}
