//! Scheduling of update checks, and processing of the check results.

pub(super) mod audit;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::SystemTime;

use jiff::{SignedDuration, Timestamp};
use system::Machine;
use updates_api::api::{
    FailureCause, FixBuilds, FixRequest, HostRules, K3sRequest, PackageSelection, Phase,
    UpdateListing, UpdateTransaction, WithheldKernels,
};
use updates_api::{
    CveId, FoundUpdate, HostPath, K3sUpdate, LISTING_INTERVAL, PackageId, TransactionId,
    is_kernel_source,
};
use updates_packages::{
    AvailableUpgrades, PackageManager, PackageUpgrade, REBOOT_SENTINELS, database_paths,
    packaged_paths,
};

use super::node_runtime::{K3sHost, NodeRuntime, next_boot};
use super::outdated_services::{loaded_files, replaced_files};
use super::services::drain::predict_drains;
use super::state_dir::StateDir;
use super::task::shorten_text;

/// The interval between two runs of the user's reboot sentinel command, as in kured. Also the longest
/// retry interval after a failed listing.
const RECHECK_INTERVAL: SignedDuration = SignedDuration::from_hours(1);
/// The first retry interval after a failed listing. The sync of a mirror takes minutes.
const MIN_RETRY_INTERVAL: SignedDuration = SignedDuration::from_mins(5);
/// The minimum delay between checks that package database changes trigger, so that a series of
/// manual installations does not cause one check each.
const DEBOUNCE_DELAY: SignedDuration = SignedDuration::from_mins(2);
/// The time without a write to the package database after which an installation counts as finished.
const QUIET_PERIOD: SignedDuration = SignedDuration::from_secs(30);
/// The time for which checks wait for a busy package manager before they report its lock. The value
/// covers a long manual upgrade, but not a forgotten prompt.
const BUSY_TIMEOUT: SignedDuration = SignedDuration::from_hours(1);
/// The time after which a running update check counts as hung.
pub(super) const CHECK_TIMEOUT: SignedDuration = SignedDuration::from_mins(15);

/// The directory that has one entry for each loaded live patch.
const LIVE_PATCHES: &str = "/sys/kernel/livepatch";

/// The paths whose modification triggers a new reboot check, because the modification can block or
/// unblock a reboot. For example, the modification time of `/boot` changes with a new initrd.
const BOOT_PATHS: [&str; 3] = ["/boot", "/etc/fstab", "/etc/crypttab"];

/// A fingerprint of the host that changes when an update check would return a different result.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct HostFingerprint {
    packages: Vec<Option<SystemTime>>,
    sentinels: Vec<Option<SystemTime>>,
}

impl HostFingerprint {
    pub(super) fn of_host(host: &Machine, rules: &HostRules, runtime: &NodeRuntime) -> Self {
        let custom_sentinel = rules.sentinel_file.as_ref().map(HostPath::as_str);
        let of_kubernetes = next_boot::settings(host, runtime);
        Self {
            packages: database_paths()
                .chain([LIVE_PATCHES])
                .map(|path| modified_at(host, path))
                .collect(),
            sentinels: REBOOT_SENTINELS
                .into_iter()
                .chain(BOOT_PATHS)
                .chain(custom_sentinel)
                .map(|path| modified_at(host, path))
                .chain(of_kubernetes.iter().map(|path| modified_at(host, path)))
                .collect(),
        }
    }
}

/// Returns the modification time of a file, or `None` if the file does not exist.
fn modified_at(host: &Machine, path: impl AsRef<Path>) -> Option<SystemTime> {
    host.fs.metadata(path).and_then(|m| m.modified()).ok()
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StartedCheck {
    pub at: Timestamp,
    pub check: String,
    pub rules: HostRules,
    pub fingerprint: HostFingerprint,
    pub listing: bool,
    pub result_read: bool,
}

/// The history of the update checks since the update agent started.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct CheckHistory {
    /// The update check that was started most recently, or `None` if no check has been started.
    pub last: Option<StartedCheck>,
    /// The start time of the last check that listed updates, and the time of the update agent's
    /// last installation before that check.
    pub listed: Option<(Timestamp, Option<Timestamp>)>,
    /// The time since which every listing has failed or has been incomplete.
    pub failing_since: Option<Timestamp>,
    /// The last update at whose end the listing was expired.
    pub expired_for: Option<TransactionId>,
    /// The withheld kernels that a check has passed to the host since the last transaction.
    pub withheld: Option<WithheldKernels>,
    /// The time since which all listings have found the package manager busy.
    pub busy_since: Option<Timestamp>,
    /// True if the last listing was discarded because the package manager was busy.
    pub is_postponed: bool,
}

impl CheckHistory {
    /// Records the start of a check. A reboot check lists no updates, so a change of the package
    /// database remains pending.
    pub(super) fn record(&mut self, mut started: StartedCheck, installed: Option<Timestamp>) {
        if started.listing {
            self.listed = Some((started.at, installed));
        } else if let Some(last) = self.last.take() {
            started.fingerprint.packages = last.fingerprint.packages;
        }
        self.last = Some(started);
    }

    /// Records whether a listing that ended at `now` has found the package manager busy. Returns true
    /// if the listing is postponed, so that its result must be discarded.
    pub(super) fn postpone_if_busy(&mut self, is_busy: bool, now: Timestamp) -> bool {
        self.busy_since = is_busy.then(|| self.busy_since.unwrap_or(now));
        self.is_postponed = self
            .busy_since
            .is_some_and(|since| now.duration_since(since).abs() < BUSY_TIMEOUT);

        if self.is_postponed {
            self.listed = None;
        }
        self.is_postponed
    }

    /// Returns true if a check must pass `withheld` to the host. `holds_kernel` is true if smartup
    /// overrides the default kernel, so that the host can still withhold other kernels.
    pub(super) fn lacks_verdict(&self, withheld: &WithheldKernels, holds_kernel: bool) -> bool {
        (holds_kernel || !withheld.is_empty()) && self.withheld.as_ref() != Some(withheld)
    }

    /// Requires a new listing at the end of an update, unless the host is unchanged since a listing of that
    /// update. An administrator may have downgraded a package. Acts only once for each update.
    pub(super) fn expire_listing(
        &mut self,
        update: &TransactionId,
        started_at: Timestamp,
        fingerprint: impl FnOnce() -> HostFingerprint,
    ) {
        if self.expired_for.as_ref() == Some(update) {
            return;
        }
        self.expired_for = Some(update.clone());

        let is_current = self.failing_since.is_none()
            && self.listed.is_some_and(|(at, _)| at > started_at)
            && self
                .last
                .as_ref()
                .is_some_and(|last| last.fingerprint == fingerprint());
        if !is_current {
            self.listed = None;
        }
    }

    /// Returns true if the items that were installed at `installed` may still be listed as
    /// available. The listing is stale until the next check has started and the result has been
    /// read.
    pub(super) fn may_lag(&self, installed: Option<Timestamp>) -> bool {
        let is_listing = self
            .last
            .as_ref()
            .is_some_and(|last| last.listing && !last.result_read);
        is_listing
            || self
                .listed
                .is_none_or(|(_, before)| is_new(installed, before))
    }
}

/// Returns true if the update agent has run another installation since the installation at
/// `before`. Compares for inequality instead of order, because the clock may have been set back.
fn is_new(installed: Option<Timestamp>, before: Option<Timestamp>) -> bool {
    installed.is_some() && installed != before
}

/// The inputs that determine whether an update check is due.
#[derive(Debug, Clone, Copy)]
pub(super) struct CheckRequest<'a> {
    pub phase: Option<Phase>,
    pub check: &'a str,
    pub rules: &'a HostRules,
    pub fingerprint: &'a HostFingerprint,
    /// The start time of the update agent's last installation or repair, or `None` if the last task
    /// is running or of another kind.
    pub installed: Option<Timestamp>,
    pub now: Timestamp,
}

/// Returns `Some(true)` if a full update check is due, `Some(false)` if only a reboot check is due,
/// and `None` otherwise. No check is due from the start of an update until after the reboot.
pub(super) fn check_due(history: &CheckHistory, request: CheckRequest<'_>) -> Option<bool> {
    let CheckRequest {
        phase,
        check,
        rules,
        fingerprint,
        installed,
        now,
    } = request;

    if phase.is_some_and(|p| !matches!(p, Phase::Verifying | Phase::Recovering | Phase::Finalizing))
    {
        return None;
    }

    let since = |at: Timestamp| now.duration_since(at).abs();
    let (last, (listed, before)) = match (&history.last, history.listed) {
        (Some(last), Some(listed)) => (last, listed),
        (Some(last), None) if history.is_postponed && since(last.at) < DEBOUNCE_DELAY => {
            return None;
        }
        _ => return Some(true),
    };

    let is_installing = fingerprint
        .packages
        .iter()
        .flatten()
        .any(|&at| Timestamp::try_from(at).is_ok_and(|at| since(at) < QUIET_PERIOD));
    let changed = is_new(installed, before)
        || (last.fingerprint.packages != fingerprint.packages
            && since(listed) >= DEBOUNCE_DELAY
            && !is_installing);
    // Each retry waits for as long as the checks have been failing, which doubles the interval.
    let is_retry_due = history.failing_since.is_some_and(|start| {
        let interval = listed.duration_since(start);
        since(listed) >= interval.clamp(MIN_RETRY_INTERVAL, RECHECK_INTERVAL)
    });
    if last.check != check
        || changed
        || last.rules.installer != rules.installer
        || last.rules.packages != rules.packages
        || last.rules.trial_boot != rules.trial_boot
        || since(listed) >= LISTING_INTERVAL
        || is_retry_due
    {
        return Some(true);
    }

    let is_sentinel_due = rules.sentinel_command.is_some() && since(last.at) >= RECHECK_INTERVAL;
    (is_sentinel_due || last.rules != *rules || last.fingerprint.sentinels != fingerprint.sentinels)
        .then_some(false)
}

/// Returns true if a check would only delay the uncordon of a host that has just booted. A rollback
/// needs the reboot blockers, so a check waits for at most half of the phase's timeout.
pub(super) fn delays_uncordon(transaction: &UpdateTransaction, uptime: SignedDuration) -> bool {
    let since = transaction.since.0;
    let deadline = transaction.deadline.as_ref();

    transaction.phase() == Phase::Verifying
        && transaction.rebooted()
        && transaction.failure.is_none()
        && !transaction.has_rollback()
        && deadline.is_some_and(|at| uptime < at.0.duration_since(since) / 2)
}

/// Adds the pending k3s updates to the packages that a check found. The k3s updates are the
/// certificate renewal and the node's next k3s release.
pub(super) fn with_k3s(
    found: Option<Result<Vec<FoundUpdate<PackageId>>, String>>,
    certificates: Option<FoundUpdate<PackageId>>,
    request: Option<&K3sRequest>,
) -> Option<Result<Vec<FoundUpdate<PackageId>>, String>> {
    let release = request.and_then(|request| {
        Some(FoundUpdate {
            published: Some(request.since.0),
            ..FoundUpdate::from(K3sUpdate::release_package(&request.release).ok()?)
        })
    });
    let k3s_updates: Vec<_> = certificates.into_iter().chain(release).collect();
    match found {
        Some(Ok(mut all)) => {
            all.extend(k3s_updates);
            Some(Ok(all))
        }
        None if !k3s_updates.is_empty() => Some(Ok(k3s_updates)),
        found => found,
    }
}

/// Returns the listing after a failed check, which keeps the updates of the last successful check.
pub(super) fn failed_listing<T: Clone>(
    before: Option<&UpdateListing<T>>,
    reason: String,
) -> UpdateListing<T> {
    UpdateListing {
        error: Some(reason),
        unreachable: Vec::new(),
        ..before.cloned().unwrap_or_default()
    }
}

/// Returns the listing of a check that has ended at `now`, with the start of its failures. `before` is the
/// reported listing, so that a restart of the update agent does not postpone the alarm.
pub(super) fn with_failure_start<T>(
    mut listing: UpdateListing<T>,
    before: Option<&UpdateListing<T>>,
    now: Timestamp,
) -> UpdateListing<T> {
    let earlier = before.and_then(|before| before.failing_since.as_ref());
    let start = earlier.map_or(now, |earlier| earlier.0.min(now));
    let has_failed = listing.errors().next().is_some();
    listing.failing_since = has_failed.then(|| start.into());
    listing
}

/// Returns true if `error` only means that another process is using the package manager.
pub(super) fn is_locked(error: &system::Error) -> bool {
    updates_packages::failure_cause(error) == Some(FailureCause::Locked)
}

/// Refreshes the repository metadata, and returns the upgrades that the package manager offers.
pub(super) async fn query_upgrades(
    host: &Machine,
    manager: &dyn PackageManager,
    selection: &PackageSelection,
) -> system::Result<AvailableUpgrades> {
    let seen = StateDir::of(host).first_seen()?;
    manager
        .available(host, selection, &seen.known_fixes())
        .await
}

/// Returns the package builds that a host lacks. Adds each reason why that list can be incomplete
/// to `unreachable`.
pub(super) async fn find_packages(
    host: &K3sHost,
    manager: &dyn PackageManager,
    available: AvailableUpgrades,
    unreachable: &mut Vec<String>,
) -> system::Result<Vec<FoundUpdate<PackageId>>> {
    unreachable.extend(
        available
            .unreachable
            .iter()
            .map(|repository| shorten_text(&repository.to_string())),
    );

    // A package manager lists no update for a partially installed build, whose fixes may not be in
    // effect. A failed query must not hide the updates that were found.
    match manager.unclean_packages(host).await {
        Ok(names) if names.is_empty() => {}
        Ok(names) => {
            let message = format!("partially installed packages: {}", names.join(", "));
            unreachable.push(shorten_text(&message));
        }
        Err(e) if is_locked(&e) => return Err(e),
        Err(e) => {
            let e = e.within("cannot check for partially installed packages");
            unreachable.push(shorten_text(&e.chain()));
        }
    }

    match manager.failed_scripts(host).await {
        Ok(builds) => unreachable.extend(builds.iter().map(|build| {
            format!("the post-install script of {build} has failed; reinstall the package")
        })),
        Err(e) => {
            let e = e.within("cannot check for failed package scripts");
            unreachable.push(shorten_text(&e.chain()));
        }
    }

    let mut found: Vec<_> = available.upgrades.into_iter().map(found_update).collect();
    // The download decides about the drain.
    if let Err(e) = predict_drains(host, manager, &mut found).await {
        tracing::warn!("cannot predict which updates need a drain: {}", e.chain());
    }
    if !manager.supports_partial_upgrades() {
        require_each_other(&mut found);
    }

    found.extend(available.blocked.into_iter().map(|entry| FoundUpdate {
        blocked: Some((entry.cause, shorten_text(&entry.message))),
        ..found_update(entry.upgrade)
    }));

    // A failure leaves the listing incomplete, but must not stop the installation of updates.
    let not_running = async {
        updates_packages::updates_not_running(host, manager, &replaced_files(host).await?).await
    };
    match not_running.await {
        Ok(builds) => found.extend(builds),
        Err(e) => {
            let e = e.within("cannot check whether the installed updates are running");
            unreachable.push(shorten_text(&e.chain()));
        }
    }

    if !found.is_empty() {
        let sources = manager.source_names(host).await?;
        for FoundUpdate { name, source, .. } in &mut found {
            *source = sources
                .get(name.name())
                .filter(|s| *s != name.name())
                .cloned();
        }
    }

    omit_unrelated_kernel_ids(&mut found);
    // The marks only affect the order of the report.
    if let Err(e) = mark_fixes_in_use(host, manager, &mut found).await {
        tracing::warn!(
            "cannot determine which fixes affect running services: {}",
            e.chain()
        );
    }
    Ok(found)
}

/// Removes the kernel's IDs from its headers and tools, unless the host also lacks a kernel.
fn omit_unrelated_kernel_ids(found: &mut [FoundUpdate<PackageId>]) {
    if found.iter().any(|update| update.name.is_kernel()) {
        return;
    }

    for update in found {
        if update.source.as_deref().is_some_and(is_kernel_source)
            && let Some(fix) = &mut update.security
            && !fix.in_use
        {
            fix.names.clear();
            fix.count = Some(0);
            fix.severity = None;
        }
    }
}

/// Marks the fixes for the packages whose code a running service has loaded.
async fn mark_fixes_in_use(
    host: &Machine,
    manager: &dyn PackageManager,
    found: &mut [FoundUpdate<PackageId>],
) -> system::Result<()> {
    let vulnerable: BTreeSet<_> = found
        .iter()
        .filter(|update| update.security.is_some())
        .filter_map(|update| update.installed.clone())
        .collect();
    if vulnerable.is_empty() {
        return Ok(());
    }
    let files = loaded_files(host)?;
    if files.is_empty() {
        return Ok(());
    }

    let paths = files.iter().flat_map(|file| packaged_paths(file)).collect();
    let loaded = manager.owners(host, &paths, &vulnerable).await?;
    for update in found {
        if let (Some(fix), Some(installed)) = (&mut update.security, &update.installed) {
            fix.in_use |= loaded.contains(installed);
        }
    }
    Ok(())
}

fn found_update(upgrade: PackageUpgrade) -> FoundUpdate<PackageId> {
    FoundUpdate {
        published: upgrade.published,
        security: upgrade.security,
        installed: upgrade.installed,
        requires: upgrade.requires,
        ..upgrade.package.into()
    }
}

/// Links all builds in one cycle, so that the builds are only installed together.
fn require_each_other(found: &mut [FoundUpdate<PackageId>]) {
    let mut previous = found.last().map(|last| last.name.clone());
    for update in found {
        update.requires = previous.replace(update.name.clone()).into_iter().collect();
    }
}

/// Lists the package updates that this host lacks under its own policy, and installs nothing. If the
/// update agent runs on the host, the updates have the dates that the update agent has recorded.
///
/// Also returns the builds that fix each of the `cves`. `progress` receives a description of each
/// slow step.
///
/// # Errors
/// Fails if the package manager fails, or if the recorded dates cannot be read.
pub async fn check_packages(
    host: &K3sHost,
    manager: &dyn PackageManager,
    cves: Vec<CveId>,
    progress: impl Fn(&str),
) -> system::Result<(UpdateListing<PackageId>, Vec<FixBuilds>)> {
    progress("reading the package lists and the changelogs or advisories");
    let mut unreachable = Vec::new();
    let available = query_upgrades(host, manager, &PackageSelection::default()).await?;
    if let Some(refusal) = available.refusal {
        return Err(system::Error::refused(refusal));
    }

    let (unclassified, coverage) = (available.unclassified, available.coverage.clone());
    let mut found = find_packages(host, manager, available, &mut unreachable).await?;

    let builds = if cves.is_empty() {
        Vec::new()
    } else {
        progress("searching the changelogs or advisories");
        let request = FixRequest {
            cves,
            ..FixRequest::new(host.now())
        };
        manager.look_up_fixes(host, &request, &found).await?.targets
    };

    let mut seen = StateDir::of(host).first_seen()?;
    seen.assume_fixes(&mut found);
    let listing = UpdateListing {
        unreachable,
        unclassified,
        coverage,
        ..seen.list_packages(found, host.now())
    };
    Ok((listing, builds))
}

#[cfg(test)]
mod tests;
