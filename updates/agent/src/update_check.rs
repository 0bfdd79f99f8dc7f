//! Scheduling of update checks, and processing of the check results.

use std::collections::BTreeSet;
use std::time::SystemTime;

use jiff::{SignedDuration, Timestamp};
use k3s::K3sHost;
use system::Machine;
use updates_api::api::{
    FixBuilds, FixRequest, HostRules, K3sRequest, PackageSelection, Phase, UpdateListing,
    UpdateTransaction, WithheldKernels,
};
use updates_api::{
    CveId, FoundUpdate, HostPath, K3sUpdate, PackageName, TransactionId, UpdateImpact,
    is_kernel_source,
};
use updates_packages::{
    AvailableUpgrades, PackageManager, PackageUpgrade, REBOOT_SENTINELS, database_paths,
    packaged_paths,
};

use super::outdated_services::{loaded_files, replaced_files};
use super::state_dir::StateDir;
use super::task::shorten_text;

/// The interval at which the update agent queries the package repositories for updates (section 7.4
/// of the Virtuozzo manual).
const LISTING_INTERVAL: SignedDuration = SignedDuration::from_hours(24);
/// The interval between two runs of the user's reboot sentinel command, as in kured. Also the retry
/// interval after a failed listing.
const RECHECK_INTERVAL: SignedDuration = SignedDuration::from_hours(1);
/// The minimum delay between checks that package database changes trigger, so that a series of
/// manual installations does not cause one check each.
const DEBOUNCE_DELAY: SignedDuration = SignedDuration::from_mins(2);
/// The time without a write to the package database after which an installation counts as finished.
const QUIET_PERIOD: SignedDuration = SignedDuration::from_secs(30);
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
    pub(super) fn of_host(host: &Machine, rules: &HostRules) -> Self {
        let custom_sentinel = rules.sentinel_file.as_ref().map(HostPath::as_str);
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
                .collect(),
        }
    }
}

/// Returns the modification time of a file, or `None` if the file does not exist.
fn modified_at(host: &Machine, path: &str) -> Option<SystemTime> {
    host.fs.metadata(path).and_then(|m| m.modified()).ok()
}

/// An update check that the update agent has started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StartedCheck {
    pub at: Timestamp,
    pub check: String,
    pub rules: HostRules,
    pub fingerprint: HostFingerprint,
    pub listing: bool,
    /// True if the update agent has read the result of the check.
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
    /// True if the last check that listed updates failed.
    pub failed: bool,
    /// The last update at whose end the listing was expired.
    pub expired_for: Option<TransactionId>,
    /// The withheld kernels that a check has passed to the host since the last transaction.
    pub withheld: Option<WithheldKernels>,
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

    /// Returns true if a check must pass `withheld` to the host. `holds_kernel` is true if smartup
    /// overrides the default kernel, so that the host can still withhold other kernels.
    pub(super) fn lacks_verdict(&self, withheld: &WithheldKernels, holds_kernel: bool) -> bool {
        (holds_kernel || !withheld.is_empty()) && self.withheld.as_ref() != Some(withheld)
    }

    /// Requires a new listing, once for each update. An administrator may have downgraded a package
    /// since the listing that followed the installation.
    pub(super) fn expire_listing(&mut self, update: &TransactionId) {
        if self.expired_for.as_ref() != Some(update) {
            self.expired_for = Some(update.clone());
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

    let (Some(last), Some((listed, before))) = (&history.last, history.listed) else {
        return Some(true);
    };

    let since = |at: Timestamp| now.duration_since(at).abs();
    let mut writes = fingerprint.packages.iter().flatten();
    let is_installing =
        writes.any(|&at| Timestamp::try_from(at).is_ok_and(|at| since(at) < QUIET_PERIOD));
    let changed = is_new(installed, before)
        || (last.fingerprint.packages != fingerprint.packages
            && since(listed) >= DEBOUNCE_DELAY
            && !is_installing);
    if last.check != check
        || changed
        || last.rules.installer != rules.installer
        || last.rules.packages != rules.packages
        || last.rules.trial_boot != rules.trial_boot
        || since(listed) >= LISTING_INTERVAL
        || (history.failed && since(listed) >= RECHECK_INTERVAL)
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
    found: Option<Result<Vec<FoundUpdate<PackageName>>, String>>,
    certificates: Option<FoundUpdate<PackageName>>,
    request: Option<&K3sRequest>,
) -> Option<Result<Vec<FoundUpdate<PackageName>>, String>> {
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

/// Returns the package builds that a host lacks. Adds unreachable repositories to `unreachable`.
pub(super) async fn find_packages(
    host: &K3sHost,
    manager: &dyn PackageManager,
    available: AvailableUpgrades,
    unreachable: &mut Vec<String>,
) -> system::Result<Vec<FoundUpdate<PackageName>>> {
    let failed = available.unreachable.iter();
    unreachable.extend(failed.map(|repository| shorten_text(&repository.to_string())));

    let mut found: Vec<_> = available.upgrades.into_iter().map(found_update).collect();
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
fn omit_unrelated_kernel_ids(found: &mut [FoundUpdate<PackageName>]) {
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
    found: &mut [FoundUpdate<PackageName>],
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

fn found_update(upgrade: PackageUpgrade) -> FoundUpdate<PackageName> {
    FoundUpdate {
        disruptive_trigger: upgrade.impact != UpdateImpact::of_package(upgrade.package.name()),
        published: upgrade.published,
        security: upgrade.security,
        installed: upgrade.installed,
        requires: upgrade.requires,
        ..upgrade.package.into()
    }
}

/// Links all builds in one cycle, so that the builds are only installed together.
fn require_each_other(found: &mut [FoundUpdate<PackageName>]) {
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
) -> system::Result<(UpdateListing<PackageName>, Vec<FixBuilds>)> {
    progress("reading the package lists and the changelogs or advisories");
    let mut unreachable = Vec::new();
    let available = query_upgrades(host, manager, &PackageSelection::default()).await?;
    if let Some(refusal) = available.refusal {
        return Err(system::Error::refused(refusal));
    }

    let unclassified = available.unclassified;
    let found = find_packages(host, manager, available, &mut unreachable).await?;

    let builds = if cves.is_empty() {
        Vec::new()
    } else {
        progress("searching the changelogs or advisories");
        let request = FixRequest {
            at: host.now().into(),
            packages: Vec::new(),
            cves,
            install: false,
        };
        manager.look_up_fixes(host, &request, &found).await?.targets
    };

    let mut seen = StateDir::of(host).first_seen()?;
    let listing = UpdateListing {
        unreachable,
        unclassified,
        ..seen.list_packages(found, host.now())
    };
    Ok((listing, builds))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(minutes: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_mins(1_000_000 + minutes)
    }

    fn fingerprint(packages: u64, sentinels: bool) -> HostFingerprint {
        let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(packages);
        HostFingerprint {
            packages: vec![Some(time), None],
            sentinels: vec![sentinels.then_some(time)],
        }
    }

    /// unattended-upgrades changes the package database and creates the reboot sentinel.
    #[test]
    fn a_reboot_check_does_not_hide_an_installation_by_the_host() {
        let rules = HostRules::default();
        let mut history = CheckHistory::default();

        for (minute, written, sentinel, expected) in [
            (0, -60, false, Some(true)),
            (1, 1, true, Some(false)),
            (2, 1, true, Some(true)),
            (9, 1, true, None),
            // The package manager is still writing.
            (10, 10, true, None),
            (11, 10, true, Some(true)),
            (20, 10, true, None),
        ] {
            let fingerprint = HostFingerprint {
                packages: vec![Some(SystemTime::from(at(written)))],
                sentinels: vec![sentinel.then_some(SystemTime::UNIX_EPOCH)],
            };
            let request = CheckRequest {
                phase: None,
                check: "a",
                rules: &rules,
                fingerprint: &fingerprint,
                installed: None,
                now: at(minute),
            };
            assert_eq!(check_due(&history, request), expected, "minute {minute}");

            if let Some(listing) = expected {
                let started = StartedCheck {
                    at: at(minute),
                    check: "a".into(),
                    rules: rules.clone(),
                    fingerprint,
                    listing,
                    result_read: true,
                };
                history.record(started, None);
            }
        }
    }

    #[test]
    fn checks_at_startup_daily_on_request_and_after_changes() {
        let rules = HostRules::default();
        let due = |history: &CheckHistory, check: &str, fingerprint: HostFingerprint, minutes| {
            let installed = Some(at(-100));
            super::check_due(
                history,
                CheckRequest {
                    phase: None,
                    check,
                    rules: &rules,
                    fingerprint: &fingerprint,
                    installed,
                    now: at(minutes),
                },
            )
        };
        assert_eq!(
            due(&CheckHistory::default(), "a", fingerprint(1, false), 0),
            Some(true)
        );
        let last = StartedCheck {
            at: at(0),
            check: "a".into(),
            rules: rules.clone(),
            fingerprint: fingerprint(1, false),
            listing: true,
            result_read: true,
        };
        let history = CheckHistory {
            last: Some(last),
            listed: Some((at(0), Some(at(-100)))),
            failed: false,
            expired_for: None,
            withheld: None,
        };
        assert_eq!(due(&history, "a", fingerprint(1, false), 24 * 60 - 1), None);
        assert_eq!(
            due(&history, "a", fingerprint(1, false), 24 * 60),
            Some(true)
        );
        assert_eq!(
            due(&history, "a", fingerprint(1, false), -24 * 60),
            Some(true),
            "the clock was set back"
        );
        assert_eq!(due(&history, "b", fingerprint(1, false), 0), Some(true));
        assert_eq!(
            due(&history, "a", fingerprint(2, false), 1),
            None,
            "more manual installations may follow"
        );
        assert_eq!(due(&history, "a", fingerprint(2, false), 2), Some(true));
        assert_eq!(due(&history, "a", fingerprint(1, true), 0), Some(false));
        let mut reselected = history.clone();
        let selection = &mut reselected.last.as_mut().unwrap().rules.packages;
        selection.security_only = Some(true);
        assert_eq!(due(&reselected, "a", fingerprint(1, false), 0), Some(true));
        let installed = Some(at(1));
        let after = CheckRequest {
            phase: None,
            check: "a",
            rules: &rules,
            fingerprint: &fingerprint(1, false),
            installed,
            now: at(1),
        };
        assert_eq!(
            super::check_due(&history, after),
            Some(true),
            "a check is due immediately after an installation by the update agent"
        );
        let ahead = CheckHistory {
            listed: Some((at(0), Some(at(500)))),
            ..history.clone()
        };
        assert_eq!(
            super::check_due(
                &ahead,
                CheckRequest {
                    installed: Some(at(500)),
                    ..after
                }
            ),
            None,
            "only one check is due, even if the clock was set back"
        );
        let failed = CheckHistory {
            failed: true,
            ..history.clone()
        };
        assert_eq!(due(&failed, "a", fingerprint(1, false), 59), None);
        assert_eq!(due(&failed, "a", fingerprint(1, false), 60), Some(true));
    }

    #[test]
    fn the_end_of_an_update_expires_the_listing_once() {
        let mut history = CheckHistory::default();
        for is_stale in [true, false] {
            history.listed = Some((Timestamp::UNIX_EPOCH, None));
            history.expire_listing(&"0123456789abcdef".parse().unwrap());
            assert_eq!(history.may_lag(None), is_stale);
        }
    }

    #[test]
    fn the_listing_is_stale_until_the_check_after_an_installation_is_read() {
        assert!(
            CheckHistory::default().may_lag(None),
            "a restarted update agent has no check history"
        );
        let last = StartedCheck {
            at: at(0),
            check: "a".into(),
            rules: HostRules::default(),
            fingerprint: fingerprint(1, false),
            listing: true,
            result_read: true,
        };
        let history = CheckHistory {
            last: Some(last.clone()),
            listed: Some((at(0), None)),
            failed: false,
            expired_for: None,
            withheld: None,
        };
        assert!(!history.may_lag(None), "nothing was installed");
        assert!(
            history.may_lag(Some(at(-5))),
            "the clock was set back since"
        );
        let started = CheckHistory {
            last: Some(StartedCheck {
                result_read: false,
                ..last.clone()
            }),
            listed: Some((at(1), Some(at(-5)))),
            ..history.clone()
        };
        assert!(started.may_lag(Some(at(-5))));
        assert!(
            started.may_lag(None),
            "the reboot task was created after the installation"
        );
        assert!(
            !CheckHistory {
                last: Some(last.clone()),
                failed: true,
                ..started.clone()
            }
            .may_lag(Some(at(-5))),
            "a failed check counts as finished"
        );
        let only_reboot = StartedCheck {
            listing: false,
            result_read: false,
            ..last
        };
        assert!(
            !CheckHistory {
                last: Some(only_reboot),
                ..started
            }
            .may_lag(Some(at(-5)))
        );
    }

    #[test]
    fn resolves_symlinks_to_a_sentinel_file_within_the_host_root() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["run", "var", "srv"] {
            std::fs::create_dir(root.path().join(directory)).unwrap();
        }
        std::os::unix::fs::symlink("/run", root.path().join("var/run")).unwrap();
        for path in ["/var/run/reboot-please", "/run/reboot-me", "/srv/reboot"] {
            let rules = HostRules {
                sentinel_file: Some(path.parse().unwrap()),
                ..HostRules::default()
            };
            let before = HostFingerprint::of_host(&Machine::at(root.path()), &rules);
            std::fs::write(
                root.path()
                    .join(path.replace("/var/run", "/run").trim_start_matches('/')),
                "",
            )
            .unwrap();
            assert_ne!(
                HostFingerprint::of_host(&Machine::at(root.path()), &rules).sentinels,
                before.sentinels,
                "{path}"
            );
        }
    }

    #[test]
    fn a_change_in_boot_changes_the_fingerprint() {
        let root = tempfile::tempdir().unwrap();
        let sentinels =
            || HostFingerprint::of_host(&Machine::at(root.path()), &HostRules::default()).sentinels;
        let boot = root.path().join("boot");
        std::fs::create_dir(&boot).unwrap();
        let directory = std::fs::File::open(&boot).unwrap();
        directory.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let before = sentinels();
        std::fs::write(boot.join("initrd.img-6.2"), "x").unwrap();
        assert_ne!(sentinels(), before);
    }

    #[test]
    fn runs_the_sentinel_command_hourly_but_not_during_an_update() {
        let rules = HostRules {
            sentinel_command: Some("sentinel".parse().unwrap()),
            ..HostRules::default()
        };
        let last = StartedCheck {
            at: at(0),
            check: "a".into(),
            rules: rules.clone(),
            fingerprint: fingerprint(1, false),
            listing: true,
            result_read: true,
        };
        let history = CheckHistory {
            last: Some(last),
            listed: Some((at(0), None)),
            failed: false,
            expired_for: None,
            withheld: None,
        };
        let in_phase = |history: &CheckHistory, phase, minutes| {
            check_due(
                history,
                CheckRequest {
                    phase,
                    check: "a",
                    rules: &rules,
                    fingerprint: &fingerprint(1, false),
                    installed: None,
                    now: at(minutes),
                },
            )
        };
        assert_eq!(in_phase(&history, None, 59), None);
        assert_eq!(in_phase(&history, None, 60), Some(false));
        assert_eq!(in_phase(&history, Some(Phase::Verifying), 60), Some(false));
        for phase in [
            Phase::Checking,
            Phase::Downloading,
            Phase::ReleasingVip,
            Phase::PreparingDrain,
            Phase::Draining,
            Phase::Installing,
            Phase::Rebooting,
        ] {
            assert_eq!(
                in_phase(&CheckHistory::default(), Some(phase), 60),
                None,
                "{phase}"
            );
        }
    }

    #[test]
    fn a_check_after_a_reboot_waits_unless_the_update_is_late_or_has_failed() {
        let waits = |phase: &str, reason: Option<&str>, minutes| {
            let failure =
                reason.map(|r| serde_json::json!({ "reason": r, "message": "m", "at": at(0) }));
            let transaction = serde_json::json!({
                "id": "0123456789abcdef", "reboot": "when-needed", "startedAt": at(0),
                "periods": [{ "node": "h1", "transaction": "0123456789abcdef", "since": at(0), "change": "Install", "booted": true }],
                "phase": phase, "since": at(0), "deadline": at(20), "failure": failure,
            });
            let transaction: UpdateTransaction = serde_json::from_value(transaction).unwrap();
            delays_uncordon(&transaction, SignedDuration::from_mins(minutes))
        };

        assert!(waits("Verifying", None, 9));
        assert!(!waits("Verifying", None, 10));
        assert!(!waits("Verifying", Some("RebootFailed"), 1));
        assert!(!waits("Recovering", None, 1));
    }

    #[test]
    fn a_failed_check_keeps_the_known_updates() {
        let found = vec!["bash=2".parse::<PackageName>().unwrap().into()];
        let before = updates_api::SeenUpdates::default().list_packages(found, at(0));

        let mut failed = failed_listing(Some(&before), "no network".into());
        assert_eq!(failed.error.take().as_deref(), Some("no network"));
        assert_eq!(failed, before);
    }

    #[test]
    fn all_pacman_builds_form_one_cycle() {
        let names = ["a", "b", "c"].map(|n| format!("{n}-1-1.any").parse::<PackageName>().unwrap());
        let mut found = names.clone().map(FoundUpdate::from);
        require_each_other(&mut found);

        let [a, b, c] = names;
        assert_eq!(found.map(|update| update.requires), [[c], [a], [b]]);
    }

    /// In Debian 12, linux-libc-dev contains the whole changelog of the kernel.
    #[test]
    fn headers_have_the_ids_of_the_kernel_only_next_to_a_kernel() {
        let mut found = ["linux-libc-dev=2", "linux-image-amd64=2"].map(|name| FoundUpdate {
            source: Some("linux".to_owned()),
            security: Some(updates_api::api::SecurityFix::named([
                "CVE-2026-1000".to_owned()
            ])),
            ..name.parse::<PackageName>().unwrap().into()
        });

        for (length, count) in [(2, 1), (1, 0)] {
            omit_unrelated_kernel_ids(&mut found[..length]);
            assert_eq!(found[0].security.as_ref().unwrap().count, Some(count));
        }
    }
}
