//! The status that the agent writes into its node's `NodeUpdate`.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt as _;
use updates::api::{
    AgentProgress, DownloadProgress, HISTORY, NodeUpdate, NodeUpdateStatus, Outcome, Part, Phase,
    RebootNeed, StoredSnapshots, UpdateListing, UpdateRun, UpdateTransaction,
};
use updates::{BootId, PackageName, PatchName, ServiceName};

use super::next_step::ProgressReport;
use super::task::{TaskOutput, shorten_text};

/// An agent that has nothing new to say says so this often: seldom enough for thousands of nodes,
/// and several times in the day after which it counts as silent.
const REPORT: SignedDuration = SignedDuration::from_hours(4);
/// Progress that says nothing else is told this often.
const PROGRESS: SignedDuration = SignedDuration::from_mins(1);

/// Observation of the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HostObservation {
    pub kernel: String,
    pub storage_services: Vec<String>,
    /// True if the host can go back to the system before its last update.
    pub can_roll_back: bool,
    pub boot: BootId,
    pub has_vip: bool,
    pub api_endpoint: Option<String>,
    pub certificates_expire_at: Option<Timestamp>,
    pub snapshots: Option<StoredSnapshots>,
    pub failed_services: Vec<ServiceName>,
    /// None: it was not looked for in this boot.
    pub reboot: Option<RebootNeed>,
}

/// Listings that the checks have found since the agent started.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct FoundListings {
    /// The spec's `check` that is answered.
    pub check: String,
    pub packages: Option<UpdateListing<PackageName>>,
    pub patches: Option<UpdateListing<PatchName>>,
}

/// All that is new.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReportInput<'a> {
    /// The agent's version.
    pub version: &'a str,
    pub seen: &'a HostObservation,
    /// None: nothing was looked for yet.
    pub listings: Option<&'a FoundListings>,
    pub say: Option<&'a ProgressReport>,
    /// Findings of the transaction's download.
    pub downloaded: Option<&'a TaskOutput>,
    /// Part of it that was not installed, since it was refused.
    pub refused: Option<Part>,
    /// Progress of the download in `spec.download`. `None` without a request.
    pub download: Option<&'a DownloadProgress>,
}

/// Interval in which the agent of this node says so: up to an hour more often than others, so that
/// those that reported at once, as all do after a change that concerns all, do not do so for ever.
fn own_pace(node: &str) -> SignedDuration {
    let minutes = node.bytes().fold(0_u32, |sum, byte| {
        sum.wrapping_mul(31).wrapping_add(byte.into())
    }) % 60;
    REPORT - SignedDuration::from_mins(minutes.into())
}

/// The status that is to be written over what there is; None when that says it already, and lately.
pub(super) fn status_due(
    object: &NodeUpdate,
    news: ReportInput<'_>,
    now: Timestamp,
) -> Option<NodeUpdateStatus> {
    let pace = own_pace(&object.name_any());
    let before = object.status.as_ref();
    let mut status = before
        .cloned()
        .unwrap_or_else(|| NodeUpdateStatus::new(Time(now)));
    status.agent_version = news.version.into();
    status.reported_at = Time(now);
    if let Some(found) = news.listings {
        status.check.clone_from(&found.check);
        status.packages.clone_from(&found.packages);
        status.patches.clone_from(&found.patches);
    }
    let same_boot = status.boot_id.as_ref() == Some(&news.seen.boot);
    status.reboot = match &news.seen.reboot {
        Some(need) => need.clone(),
        None if same_boot => status.reboot,
        None => RebootNeed::default(),
    };
    status.kernel.clone_from(&news.seen.kernel);
    status
        .storage_services
        .clone_from(&news.seen.storage_services);
    status.can_roll_back = news.seen.can_roll_back;
    status.boot_id = Some(news.seen.boot.clone());
    status.has_vip = news.seen.has_vip;
    status.api_endpoint.clone_from(&news.seen.api_endpoint);
    status.certificates_expire_at = news.seen.certificates_expire_at.map(Time);
    status.snapshots.clone_from(&news.seen.snapshots);
    status
        .failed_services
        .clone_from(&news.seen.failed_services);
    status.download = news.download.cloned();
    let transaction = object.spec.transaction.as_ref();
    status.progress = transaction.and_then(|t| {
        transaction_progress(
            t,
            status.progress.as_ref(),
            news.say,
            news.downloaded,
            news.refused,
        )
    });
    if let Some(transaction) = transaction.filter(|t| t.phase == Phase::Finalizing) {
        record_run(transaction, &mut status, now);
    }
    let same = before.is_some_and(|b| {
        NodeUpdateStatus {
            reported_at: b.reported_at.clone(),
            ..status.clone()
        } == *b
            && is_fresh(b, pace, now)
    });
    (!same).then_some(status)
}

/// True if a status was reported less than `pace` ago.
fn is_fresh(status: &NodeUpdateStatus, pace: SignedDuration, now: Timestamp) -> bool {
    let age = now.duration_since(status.reported_at.0);
    // a time in the future comes from a clock that was set back
    age < pace && age > -pace
}

/// The status where nothing else is known: only what is said about the transaction is new. None
/// when it says that already.
pub(super) fn status_with_report(
    object: &NodeUpdate,
    say: &ProgressReport,
    now: Timestamp,
) -> Option<NodeUpdateStatus> {
    let (before, transaction) = (object.status.as_ref()?, object.spec.transaction.as_ref()?);
    let progress =
        transaction_progress(transaction, before.progress.as_ref(), Some(say), None, None);
    (progress != before.progress).then(|| NodeUpdateStatus {
        progress,
        reported_at: Time(now),
        ..before.clone()
    })
}

fn transaction_progress(
    transaction: &UpdateTransaction,
    before: Option<&AgentProgress>,
    say: Option<&ProgressReport>,
    downloaded: Option<&TaskOutput>,
    refused: Option<Part>,
) -> Option<AgentProgress> {
    let before = before.filter(|b| b.transaction == transaction.id);
    let Some(say) = say else {
        return before.cloned();
    };
    let (left_out, drain_first) = match downloaded {
        Some(TaskOutput::Downloaded {
            left_out,
            drain_first,
        }) => (left_out.clone(), *drain_first),
        _ => before
            .map(|b| (b.skipped_packages.clone(), b.drain_first))
            .unwrap_or_default(),
    };
    let (left_out, drain_first) = match refused {
        None | Some(Part::Patches) => (left_out, drain_first),
        // k3s is a part of its own
        Some(part) => {
            let is_left = |package: &&PackageName| {
                (part == Part::K3s) == package.is_k3s_update() || left_out.contains(package)
            };
            let all = transaction.packages.iter().filter(is_left).cloned();
            (all.collect(), drain_first || transaction.drain_first)
        }
    };
    let now = AgentProgress {
        transaction: transaction.id.clone(),
        phase: transaction.phase,
        outcome: say.outcome,
        at: Time(say.at),
        message: say.message.as_deref().map(shorten_text),
        part: say.part,
        skipped_packages: left_out,
        // the packages come after them
        patches_skipped: refused == Some(Part::Patches)
            || before.is_some_and(|b| b.patches_skipped),
        drain_first,
    };
    let said = before.filter(|b| {
        let alike = AgentProgress {
            at: b.at.clone(),
            ..now.clone()
        } == **b;
        let moves = transaction.phase == Phase::Installing && say.outcome == Outcome::Running;
        alike && (!moves || say.at.duration_since(b.at.0) < PROGRESS)
    });
    Some(said.cloned().unwrap_or(now))
}

/// Notes a run, once.
fn record_run(transaction: &UpdateTransaction, status: &mut NodeUpdateStatus, now: Timestamp) {
    if status
        .history
        .iter()
        .any(|run| run.transaction == transaction.id)
    {
        return;
    }
    let left_out = status
        .progress
        .as_ref()
        .filter(|progress| progress.transaction == transaction.id)
        .map(|progress| progress.skipped_packages.as_slice())
        .unwrap_or_default();
    let mut run = UpdateRun::of_transaction(transaction, now);
    run.name_packages(
        transaction
            .packages
            .iter()
            .filter(|p| !left_out.contains(p)),
    );
    if run.failure.is_none() {
        status.last_update = Some(Time(now));
    }
    status.history.insert(0, run);
    status.history.truncate(HISTORY);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use updates::api::{Answer, NodeUpdateSpec, Reboots};
    use updates::{NodePolicy, UpdateStage};

    use super::*;

    fn at(minutes: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_mins(1_000_000 + minutes)
    }

    fn seen(kernel: &str, boot: u8) -> HostObservation {
        HostObservation {
            kernel: kernel.into(),
            storage_services: vec![],
            can_roll_back: false,
            certificates_expire_at: None,
            snapshots: None,
            boot: format!("00000000-0000-0000-0000-0000000000{boot:02}")
                .parse()
                .unwrap(),
            has_vip: false,
            api_endpoint: None,
            failed_services: vec![],
            reboot: None,
        }
    }

    fn quiet(seen: &HostObservation) -> ReportInput<'_> {
        ReportInput {
            version: "1",
            seen,
            listings: None,
            say: None,
            downloaded: None,
            refused: None,
            download: None,
        }
    }

    fn transaction(phase: Phase) -> UpdateTransaction {
        UpdateTransaction {
            id: "0123456789abcdef".parse().unwrap(),
            packages: vec!["bash=5".parse().unwrap()],
            patches: vec![],
            plan: None,
            request: None,
            reboot: Reboots::Never,
            drain_first: false,
            started_at: Time(at(0)),
            boot_id: None,
            phase,
            since: Time(at(0)),
            deadline: None,
            host_modified: true,
            rebooted: false,
            rolled_back: false,
            overwritten_metadata: Vec::new(),
            remaining_pods: None,
            failure: None,
        }
    }

    fn object(phase: Option<Phase>) -> NodeUpdate {
        let mut object = NodeUpdate::new(
            "n",
            NodeUpdateSpec::new(UpdateStage::Fast, NodePolicy::Auto, "a"),
        );
        object.spec.transaction = phase.map(transaction);
        object
    }

    #[test]
    fn reports_what_is_new_at_once_and_otherwise_seldom() {
        let mut object = object(None);
        let host = seen("6.1", 1);
        object.status = status_due(&object, quiet(&host), at(0));
        let status = object.status.clone().unwrap();
        assert_eq!(
            (
                status.kernel.as_str(),
                status.check.as_str(),
                status.agent_version.as_str()
            ),
            ("6.1", "", "1")
        );
        assert_eq!(status_due(&object, quiet(&host), at(180)), None);
        assert!(status_due(&object, quiet(&host), at(240)).is_some());
        assert!(
            status_due(&object, quiet(&host), at(-240)).is_some(),
            "also when the clock was set back"
        );
        assert!(status_due(&object, quiet(&seen("6.2", 1)), at(0)).is_some());
        assert!(
            status_due(
                &object,
                quiet(&HostObservation {
                    storage_services: vec!["vstorage-mdsd.service".into()],
                    ..host.clone()
                }),
                at(0)
            )
            .is_some()
        );
        let found = FoundListings {
            check: "a".into(),
            ..FoundListings::default()
        };
        assert_eq!(
            status_due(
                &object,
                ReportInput {
                    listings: Some(&found),
                    ..quiet(&host)
                },
                at(0)
            )
            .unwrap()
            .check,
            "a"
        );
    }

    #[test]
    fn download_progress_is_reported_once_and_removed_with_its_request() {
        let mut object = object(None);
        let host = seen("6.1", 1);
        let progress = DownloadProgress {
            id: "0123456789abcdef".parse().unwrap(),
            outcome: Outcome::Done,
            message: None,
            skipped_packages: Vec::new(),
        };
        let news = ReportInput {
            download: Some(&progress),
            ..quiet(&host)
        };
        object.status = status_due(&object, news, at(0));
        assert_eq!(
            object.status.as_ref().unwrap().download.as_ref(),
            Some(&progress)
        );
        assert_eq!(status_due(&object, news, at(1)), None);
        let after = status_due(&object, quiet(&host), at(1)).unwrap();
        assert_eq!(after.download, None);
    }

    #[test]
    fn agents_that_report_at_once_do_not_always() {
        let paces: BTreeSet<_> = (0..5000)
            .map(|n| own_pace(&format!("node{n}.example.local")))
            .collect();
        assert_eq!(
            (paces.len(), paces.first(), paces.last()),
            (60, Some(&SignedDuration::from_mins(181)), Some(&REPORT))
        );
    }

    #[test]
    fn what_was_known_of_another_boot_is_not_known_any_more() {
        let mut object = object(None);
        let yes = RebootNeed {
            outdated_services: Vec::new(),
            needed: Answer::Yes,
            message: Some("a kernel".into()),
            blocked_by: None,
        };
        object.status = status_due(
            &object,
            quiet(&HostObservation {
                reboot: Some(yes.clone()),
                ..seen("6.1", 1)
            }),
            at(0),
        );
        assert_eq!(object.status.as_ref().unwrap().reboot, yes);
        assert_eq!(
            status_due(&object, quiet(&seen("6.1", 1)), at(1)),
            None,
            "an agent that was restarted has not looked yet"
        );
        assert_eq!(
            status_due(&object, quiet(&seen("6.1", 2)), at(1))
                .unwrap()
                .reboot,
            RebootNeed::default()
        );
    }

    #[test]
    fn progress_is_told_each_minute_and_keeps_what_the_download_found() {
        let mut object = object(Some(Phase::Downloading));
        let host = seen("6.1", 1);
        let said = |outcome, minutes| ProgressReport {
            outcome,
            message: None,
            part: None,
            at: at(minutes),
        };
        let left_out: Vec<PackageName> = vec!["vim=9".parse().unwrap()];
        let found = TaskOutput::Downloaded {
            left_out: left_out.clone(),
            drain_first: true,
        };
        let done = said(Outcome::Done, 0);
        object.status = status_due(
            &object,
            ReportInput {
                say: Some(&done),
                downloaded: Some(&found),
                ..quiet(&host)
            },
            at(0),
        );
        object.spec.transaction = Some(transaction(Phase::Installing));
        let running = said(Outcome::Running, 1);
        object.status = status_due(
            &object,
            ReportInput {
                say: Some(&running),
                ..quiet(&host)
            },
            at(1),
        );
        let progress = object.status.clone().unwrap().progress.unwrap();
        assert_eq!(
            (
                progress.phase,
                progress.skipped_packages,
                progress.drain_first
            ),
            (Phase::Installing, left_out.clone(), true)
        );
        let soon = ProgressReport {
            at: at(1) + SignedDuration::from_secs(59),
            ..running
        };
        assert_eq!(
            status_due(
                &object,
                ReportInput {
                    say: Some(&soon),
                    ..quiet(&host)
                },
                at(2)
            ),
            None
        );
        let refused = said(Outcome::Done, 1);
        let all = status_due(
            &object,
            ReportInput {
                say: Some(&refused),
                refused: Some(Part::Packages),
                ..quiet(&host)
            },
            at(2),
        )
        .unwrap();
        assert_eq!(
            all.progress.unwrap().skipped_packages,
            object.spec.transaction.as_ref().unwrap().packages
        );
        object.status = status_due(
            &object,
            ReportInput {
                say: Some(&refused),
                refused: Some(Part::Patches),
                ..quiet(&host)
            },
            at(2),
        );
        object.spec.transaction = Some(transaction(Phase::Verifying));
        let after = status_due(
            &object,
            ReportInput {
                say: Some(&refused),
                ..quiet(&host)
            },
            at(2),
        )
        .unwrap()
        .progress
        .unwrap();
        assert!(
            after.patches_skipped && after.skipped_packages == left_out,
            "{after:?}"
        );
        object.spec.transaction = Some(transaction(Phase::Installing));
        let later = said(Outcome::Running, 2);
        assert_eq!(
            status_due(
                &object,
                ReportInput {
                    say: Some(&later),
                    ..quiet(&host)
                },
                at(2)
            )
            .unwrap()
            .progress
            .unwrap()
            .at
            .0,
            at(2)
        );
        object.spec.transaction = None;
        assert_eq!(
            status_due(&object, quiet(&host), at(3)).unwrap().progress,
            None
        );
    }

    #[test]
    fn a_host_that_cannot_be_asked_is_told_of_once() {
        let mut object = object(Some(Phase::Downloading));
        let no = ProgressReport {
            outcome: Outcome::Failed,
            message: Some("no bus".into()),
            part: None,
            at: at(1),
        };
        assert_eq!(
            status_with_report(&object, &no, at(1)),
            None,
            "there is nothing to keep yet"
        );
        object.status = status_due(&object, quiet(&seen("6.1", 1)), at(0));
        object.status = status_with_report(&object, &no, at(1));
        let status = object.status.as_ref().unwrap();
        assert_eq!(
            (
                status.kernel.as_str(),
                status.progress.as_ref().map(|p| p.outcome)
            ),
            ("6.1", Some(Outcome::Failed))
        );
        assert_eq!(
            status_with_report(&object, &ProgressReport { at: at(2), ..no }, at(2)),
            None
        );
    }

    #[test]
    fn a_run_is_noted_once_and_the_oldest_are_forgotten() {
        let mut object = object(Some(Phase::Finalizing));
        let host = seen("6.1", 1);
        object.status = status_due(&object, quiet(&host), at(5));
        let status = object.status.clone().unwrap();
        assert_eq!(
            (status.history.len(), status.last_update),
            (1, Some(Time(at(5))))
        );
        assert_eq!(status_due(&object, quiet(&host), at(6)), None);
        for number in 0..20_u8 {
            let mut next = transaction(Phase::Finalizing);
            next.id = format!("{number:016x}").parse().unwrap();
            let failure = updates::api::UpdateFailure {
                reason: updates::api::Reason::CheckFailed,
                message: "no".into(),
                at: Time(at(6)),
            };
            next.failure = Some(failure);
            object.spec.transaction = Some(next);
            object.status = status_due(&object, quiet(&host), at(7));
        }
        let status = object.status.unwrap();
        assert_eq!(status.history.len(), HISTORY);
        assert_eq!(status.history[0].transaction.as_str(), "0000000000000013");
        assert_eq!(
            status.last_update,
            Some(Time(at(5))),
            "the others have failed"
        );
    }

    /// Names in the history after an update of so many packages, the first of which was left out.
    fn noted_names(count: usize) -> Option<String> {
        let mut ended = transaction(Phase::Finalizing);
        ended.packages = (0..count)
            .map(|n| format!("lib{n}=1").parse().unwrap())
            .collect();
        let mut object = object(None);
        let host = seen("6.1", 1);
        let mut status = status_due(&object, quiet(&host), at(4)).unwrap();
        status.progress = Some(AgentProgress {
            transaction: ended.id.clone(),
            phase: Phase::Verifying,
            outcome: Outcome::Done,
            at: Time(at(4)),
            message: None,
            part: None,
            skipped_packages: ended.packages[..1].to_vec(),
            patches_skipped: false,
            drain_first: false,
        });
        object.status = Some(status);
        object.spec.transaction = Some(ended);
        let after = status_due(&object, quiet(&host), at(5)).unwrap();
        after.history[0].package_names.clone()
    }

    #[test]
    fn a_run_names_its_packages_as_far_as_there_is_room() {
        assert_eq!(noted_names(1), None);
        assert_eq!(noted_names(3).unwrap(), "lib1, lib2");
        let many = noted_names(2000).unwrap();
        assert!(many.len() <= 256, "{many}");
        assert!(many.ends_with("lib36 and 1963 more"), "{many}");
    }
}
