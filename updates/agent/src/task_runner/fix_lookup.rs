//! The part of an update check that finds the builds for `smartup updates run` and `updates report --cve`.

use std::time::Duration;

use system::{Error, Machine, Result};
use updates_api::api::{FixBuilds, FixLookup, FixRequest, UpdateListing};
use updates_packages::{FindManager, PackageManager};

use crate::state_dir::StateDir;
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
    let mut lookup = match task {
        FixTask::LookUp(request) => return search(host, &*manager, request, check).await,
        FixTask::Repeat(request, earlier) => {
            let mut lookup = search(host, &*manager, request, check).await?;
            lookup.keep_builds(earlier);
            lookup
        }
        FixTask::Confirm(lookup) => lookup.clone(),
    };
    lookup.confirm(&manager.installed(host).await?);
    Ok(lookup)
}

async fn search(
    host: &Machine,
    manager: &dyn PackageManager,
    request: &FixRequest,
    check: &CheckResult,
) -> Result<FixLookup> {
    let (Some(Ok(listed)), None) = (&check.packages, &check.refusal) else {
        return Err(Error::failed("the check for updates failed"));
    };

    let mut lookup = manager.look_up_fixes(host, request, listed).await?;
    if request.security {
        // Only the earlier listings show that a build includes the fix of a replaced build.
        let mut seen = StateDir::of(host).first_seen()?;
        let listing = UpdateListing {
            unclassified: check.unclassified,
            kubernetes_packages: check.kubernetes_packages.clone(),
            ..seen.list_packages(listed.clone(), host.now())
        };
        lookup.targets.push(FixBuilds::of_security(&listing));
    }
    Ok(lookup)
}
