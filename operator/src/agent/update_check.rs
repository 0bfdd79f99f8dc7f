//! Checks for updates: when one is due, and what comes of it.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::SystemTime;

use engine::resolve_in;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use packages::REBOOT_SENTINELS;
use serde::{Deserialize, Serialize};
use updates::api::{AvailableUpdate, HostRules, K3sRequest, Phase, UpdateListing};
use updates::{HostPath, PackageName};

use super::task::FoundUpdate;

/// Interval in which the repositories are asked (7.4).
const DAILY: SignedDuration = SignedDuration::from_hours(24);
/// A user's command is asked this often whether a reboot is needed; kured has the same.
const HOURLY: SignedDuration = SignedDuration::from_hours(1);
/// Somebody who installs packages one after the other is not followed one by one.
const CALM: SignedDuration = SignedDuration::from_mins(2);
/// A look that takes longer than this hangs.
pub(super) const LIMIT: SignedDuration = SignedDuration::from_mins(15);

/// Databases of package managers; their times change when it does. rpm's newer database has a log,
/// which is written first.
const DATABASES: [&str; 11] = [
    "var/lib/dpkg/status",
    "var/lib/rpm/Packages",
    "var/lib/rpm/Packages.db",
    "var/lib/rpm/rpmdb.sqlite",
    "var/lib/rpm/rpmdb.sqlite-wal",
    "usr/lib/sysimage/rpm/Packages",
    "usr/lib/sysimage/rpm/Packages.db",
    "usr/lib/sysimage/rpm/rpmdb.sqlite",
    "usr/lib/sysimage/rpm/rpmdb.sqlite-wal",
    "var/lib/pacman/local",
    "sys/kernel/livepatch",
];

/// The modification time of this directory changes when an initrd is created, which can unblock a
/// reboot.
const BOOT: &str = "/boot";

/// Time after which an update that is not listed is forgotten. A mirror that lacks a build for a
/// while does not make it younger.
const KEPT: SignedDuration = SignedDuration::from_hours(30 * 24);

/// Times at which an update was listed first and last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ListedTimes {
    first: Timestamp,
    last: Timestamp,
}

/// The times of all updates, by name.
pub(super) type Seen = BTreeMap<String, ListedTimes>;

/// After a look that found out all that it was to.
pub(super) fn forget_old(seen: &mut Seen, now: Timestamp) {
    seen.retain(|_, times| now.duration_since(times.last) < KEPT);
}

/// Fingerprint of the host, which changes when a check would find something else.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct HostFingerprint {
    packages: Vec<Option<SystemTime>>,
    sentinels: Vec<Option<SystemTime>>,
}

impl HostFingerprint {
    pub(super) fn of_host(root: &Path, rules: &HostRules) -> Self {
        let own = rules.sentinel_file.as_ref().map(HostPath::as_str);
        Self {
            packages: DATABASES
                .iter()
                .map(|path| modified_at(&root.join(path)))
                .collect(),
            sentinels: REBOOT_SENTINELS
                .into_iter()
                .chain([BOOT])
                .chain(own)
                .map(|path| modified_at(&resolve_in(root, Path::new(path))))
                .collect(),
        }
    }
}

/// Time at which a file was last changed; None where it is not there.
fn modified_at(path: &Path) -> Option<SystemTime> {
    std::fs::metadata(path).and_then(|m| m.modified()).ok()
}

/// A look that was begun.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BegunCheck {
    pub at: Timestamp,
    pub check: String,
    pub rules: HostRules,
    pub print: HostFingerprint,
    pub listing: bool,
    /// True if what it found was seen.
    pub taken: bool,
}

/// History of the checks since the agent started.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct CheckHistory {
    /// The last one.
    pub last: Option<BegunCheck>,
    /// Time at which the last one that asked for updates began, and at which the agent had last
    /// installed something, by then.
    pub listed: Option<(Timestamp, Option<Timestamp>)>,
    /// True if that failed.
    pub failed: bool,
}

impl CheckHistory {
    /// True if what the agent last installed, at `installed`, may still be listed as available: the
    /// look that is due after it was not begun yet, or what it found was not seen.
    pub(super) fn may_lag(&self, installed: Option<Timestamp>) -> bool {
        let looks = self
            .last
            .as_ref()
            .is_some_and(|last| last.listing && !last.taken);
        looks
            || self
                .listed
                .is_none_or(|(_, before)| is_new(installed, before))
    }
}

/// True if the agent has installed something since it had last done so at `before`. Not by which is
/// later: the clock may have been set back.
fn is_new(installed: Option<Timestamp>, before: Option<Timestamp>) -> bool {
    installed.is_some() && installed != before
}

/// Facts that decide whether a check is due.
#[derive(Debug, Clone, Copy)]
pub(super) struct CheckRequest<'a> {
    pub phase: Option<Phase>,
    pub check: &'a str,
    pub rules: &'a HostRules,
    pub print: &'a HostFingerprint,
    /// Time at which the agent last installed something.
    pub installed: Option<Timestamp>,
    pub now: Timestamp,
}

/// Decides whether to look now, and if so whether for updates, too. Between the beginning of an
/// update and its reboot nothing is looked for.
pub(super) fn check_due(looks: &CheckHistory, asked: CheckRequest<'_>) -> Option<bool> {
    let CheckRequest {
        phase,
        check,
        rules,
        print,
        installed,
        now,
    } = asked;
    if !matches!(
        phase,
        None | Some(Phase::Verifying | Phase::Broken | Phase::Finalizing)
    ) {
        return None;
    }
    let (Some(last), Some((listed, before))) = (&looks.last, looks.listed) else {
        return Some(true);
    };
    let since = |at: Timestamp| now.duration_since(at).abs();
    let changed = is_new(installed, before)
        || (last.print.packages != print.packages && since(last.at) >= CALM);
    if last.check != check
        || changed
        || since(listed) >= DAILY
        || (looks.failed && since(listed) >= HOURLY)
    {
        return Some(true);
    }
    let asks = rules.sentinel_command.is_some() && since(last.at) >= HOURLY;
    (asks || last.rules != *rules || last.print.sentinels != print.sentinels).then_some(false)
}

/// Adds what is to be done to k3s to the packages that a check has found: the renewal of its
/// certificates, and the release that the node changes to next.
pub(super) fn with_k3s(
    found: Option<Result<Vec<FoundUpdate<PackageName>>, String>>,
    certificates: Option<FoundUpdate<PackageName>>,
    request: Option<&K3sRequest>,
) -> Option<Result<Vec<FoundUpdate<PackageName>>, String>> {
    let release = request.and_then(|request| {
        Some(FoundUpdate {
            published: Some(request.since.0),
            ..FoundUpdate::from(request.release.to_package().ok()?)
        })
    });
    let of_k3s: Vec<_> = certificates.into_iter().chain(release).collect();
    match found {
        Some(Ok(mut all)) => {
            all.extend(of_k3s);
            Some(Ok(all))
        }
        None if !of_k3s.is_empty() => Some(Ok(of_k3s)),
        found => found,
    }
}

/// Listing of packages, or patches, for the status after a check.
pub(super) fn update_listing<T: Clone + Ord + std::fmt::Display>(
    before: Option<&UpdateListing<T>>,
    found: Result<impl IntoIterator<Item = FoundUpdate<T>>, String>,
    seen: &mut Seen,
    now: Timestamp,
) -> UpdateListing<T> {
    match found {
        Err(why) => {
            let (checked_at, available) = before
                .map(|b| (b.checked_at.clone(), b.available.clone()))
                .unwrap_or_default();
            UpdateListing {
                checked_at,
                error: Some(why),
                unreachable: Vec::new(),
                available,
            }
        }
        Ok(found) => {
            let mut available: Vec<_> = found
                .into_iter()
                .map(|found| AvailableUpdate {
                    since: Time(
                        found
                            .published
                            .unwrap_or_else(|| first_listed(seen, &found.name.to_string(), now)),
                    ),
                    name: found.name,
                    security: found.security,
                })
                .collect();
            available.sort_by(|a, b| a.name.cmp(&b.name));
            available.dedup_by(|a, b| a.name == b.name);
            for item in &available {
                seen.entry(item.name.to_string())
                    .and_modify(|times| times.last = now)
                    .or_insert(ListedTimes {
                        first: now,
                        last: now,
                    });
            }
            UpdateListing {
                checked_at: Some(Time(now)),
                error: None,
                unreachable: Vec::new(),
                available,
            }
        }
    }
}

/// Time at which an update was first listed; `now` for a new one.
fn first_listed(seen: &Seen, name: &str, now: Timestamp) -> Timestamp {
    seen.get(name).map_or(now, |times| times.first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(minutes: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_mins(1_000_000 + minutes)
    }

    fn print(packages: u64, sentinels: bool) -> HostFingerprint {
        let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(packages);
        HostFingerprint {
            packages: vec![Some(time), None],
            sentinels: vec![sentinels.then_some(time)],
        }
    }

    #[test]
    fn looks_at_start_daily_when_asked_and_when_something_changed() {
        let rules = HostRules::default();
        let due = |looks: &CheckHistory, check: &str, print: HostFingerprint, minutes| {
            let installed = Some(at(-100));
            super::check_due(
                looks,
                CheckRequest {
                    phase: None,
                    check,
                    rules: &rules,
                    print: &print,
                    installed,
                    now: at(minutes),
                },
            )
        };
        assert_eq!(
            due(&CheckHistory::default(), "a", print(1, false), 0),
            Some(true)
        );
        let last = BegunCheck {
            at: at(0),
            check: "a".into(),
            rules: rules.clone(),
            print: print(1, false),
            listing: true,
            taken: true,
        };
        let looks = CheckHistory {
            last: Some(last),
            listed: Some((at(0), Some(at(-100)))),
            failed: false,
        };
        assert_eq!(due(&looks, "a", print(1, false), 24 * 60 - 1), None);
        assert_eq!(due(&looks, "a", print(1, false), 24 * 60), Some(true));
        assert_eq!(
            due(&looks, "a", print(1, false), -24 * 60),
            Some(true),
            "the clock was set back"
        );
        assert_eq!(due(&looks, "b", print(1, false), 0), Some(true));
        assert_eq!(
            due(&looks, "a", print(2, false), 1),
            None,
            "more may follow"
        );
        assert_eq!(due(&looks, "a", print(2, false), 2), Some(true));
        assert_eq!(due(&looks, "a", print(1, true), 0), Some(false));
        let installed = Some(at(1));
        let after = CheckRequest {
            phase: None,
            check: "a",
            rules: &rules,
            print: &print(1, false),
            installed,
            now: at(1),
        };
        assert_eq!(
            super::check_due(&looks, after),
            Some(true),
            "after an update of the agent's own at once"
        );
        let ahead = CheckHistory {
            listed: Some((at(0), Some(at(500)))),
            ..looks.clone()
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
            "once, though the clock was set back since"
        );
        let failed = CheckHistory {
            failed: true,
            ..looks.clone()
        };
        assert_eq!(due(&failed, "a", print(1, false), 59), None);
        assert_eq!(due(&failed, "a", print(1, false), 60), Some(true));
    }

    #[test]
    fn what_was_installed_may_be_listed_until_a_look_after_it_is_seen() {
        assert!(
            CheckHistory::default().may_lag(None),
            "an agent that was restarted knows of no look"
        );
        let last = BegunCheck {
            at: at(0),
            check: "a".into(),
            rules: HostRules::default(),
            print: print(1, false),
            listing: true,
            taken: true,
        };
        let looks = CheckHistory {
            last: Some(last.clone()),
            listed: Some((at(0), None)),
            failed: false,
        };
        assert!(!looks.may_lag(None), "nothing was installed");
        assert!(looks.may_lag(Some(at(-5))), "the clock was set back since");
        let begun = CheckHistory {
            last: Some(BegunCheck {
                taken: false,
                ..last.clone()
            }),
            listed: Some((at(1), Some(at(-5)))),
            ..looks.clone()
        };
        assert!(begun.may_lag(Some(at(-5))));
        assert!(
            begun.may_lag(None),
            "the reboot was ordered after the installation"
        );
        assert!(
            !CheckHistory {
                last: Some(last.clone()),
                failed: true,
                ..begun.clone()
            }
            .may_lag(Some(at(-5))),
            "one that failed is no better later"
        );
        let only_reboot = BegunCheck {
            listing: false,
            taken: false,
            ..last
        };
        assert!(
            !CheckHistory {
                last: Some(only_reboot),
                ..begun
            }
            .may_lag(Some(at(-5)))
        );
    }

    #[test]
    fn a_sentinel_file_is_seen_through_the_hosts_own_link() {
        let root = tempfile::tempdir().unwrap();
        for folder in ["run", "var", "srv"] {
            std::fs::create_dir(root.path().join(folder)).unwrap();
        }
        std::os::unix::fs::symlink("/run", root.path().join("var/run")).unwrap();
        for path in ["/var/run/reboot-please", "/run/reboot-me", "/srv/reboot"] {
            let rules = HostRules {
                sentinel_file: Some(path.parse().unwrap()),
                ..HostRules::default()
            };
            let before = HostFingerprint::of_host(root.path(), &rules);
            std::fs::write(
                root.path()
                    .join(path.replace("/var/run", "/run").trim_start_matches('/')),
                "",
            )
            .unwrap();
            assert_ne!(
                HostFingerprint::of_host(root.path(), &rules).sentinels,
                before.sentinels,
                "{path}"
            );
        }
    }

    #[test]
    fn a_change_in_boot_changes_the_fingerprint() {
        let root = tempfile::tempdir().unwrap();
        let sentinels = || HostFingerprint::of_host(root.path(), &HostRules::default()).sentinels;
        let boot = root.path().join("boot");
        std::fs::create_dir(&boot).unwrap();
        let directory = std::fs::File::open(&boot).unwrap();
        directory.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let before = sentinels();
        std::fs::write(boot.join("initrd.img-6.2"), "x").unwrap();
        assert_ne!(sentinels(), before);
    }

    #[test]
    fn asks_the_users_command_each_hour_and_never_in_the_middle_of_an_update() {
        let rules = HostRules {
            sentinel_command: Some("sentinel".parse().unwrap()),
            ..HostRules::default()
        };
        let last = BegunCheck {
            at: at(0),
            check: "a".into(),
            rules: rules.clone(),
            print: print(1, false),
            listing: true,
            taken: true,
        };
        let looks = CheckHistory {
            last: Some(last),
            listed: Some((at(0), None)),
            failed: false,
        };
        let in_phase = |looks: &CheckHistory, phase, minutes| {
            check_due(
                looks,
                CheckRequest {
                    phase,
                    check: "a",
                    rules: &rules,
                    print: &print(1, false),
                    installed: None,
                    now: at(minutes),
                },
            )
        };
        assert_eq!(in_phase(&looks, None, 59), None);
        assert_eq!(in_phase(&looks, None, 60), Some(false));
        assert_eq!(in_phase(&looks, Some(Phase::Broken), 60), Some(false));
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
    fn what_has_no_time_counts_from_when_it_was_first_seen() {
        let name = |text: &str| text.parse::<PackageName>().unwrap();
        let mut seen = Seen::new();
        let found = |names: &[&str]| {
            Ok(names
                .iter()
                .map(|n| FoundUpdate::from(name(n)))
                .collect::<Vec<_>>())
        };
        let first = update_listing(None, found(&["bb=1", "ab=1"]), &mut seen, at(0));
        assert_eq!(first.available[0].name, name("ab=1"));
        let later = update_listing(Some(&first), found(&["bb=1", "cc=2"]), &mut seen, at(60));
        let times: Vec<_> = later
            .available
            .iter()
            .map(|a| (a.name.to_string(), a.since.0))
            .collect();
        assert_eq!(
            times,
            [("bb=1".to_owned(), at(0)), ("cc=2".to_owned(), at(60))]
        );
        let after = |days: i64, seen: &mut Seen| {
            forget_old(seen, at(60 + days * 24 * 60));
            update_listing(
                None,
                found(&["ab=1"]),
                &mut seen.clone(),
                at(60 + days * 24 * 60),
            )
            .available[0]
                .since
                .0
        };
        assert_eq!(
            after(29, &mut seen),
            at(0),
            "a mirror that lacks a build for a while does not make it younger"
        );
        assert_eq!(after(31, &mut seen), at(60 + 31 * 24 * 60));
        let published = update_listing(
            Some(&later),
            Ok([FoundUpdate {
                published: Some(at(-500)),
                ..FoundUpdate::from(name("cc=2"))
            }]),
            &mut seen,
            at(120),
        );
        assert_eq!(published.available[0].since.0, at(-500));
        let failed = update_listing::<PackageName>(
            Some(&published),
            Err::<Vec<_>, _>("no network".into()),
            &mut seen,
            at(180),
        );
        assert_eq!(
            (failed.checked_at, failed.available, failed.error.as_deref()),
            (
                published.checked_at,
                published.available,
                Some("no network")
            )
        );
    }
}
