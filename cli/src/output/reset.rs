//! Formats the changes that a reset has reverted or kept.

use cluster::removal::cluster_reset::ResetReport;
use system::{UndoOutcome, UndoneChange};

/// Formats the result of `smartup reset` on one host: the number of reverted changes, followed by a
/// line for each change that was kept.
pub fn describe_host_reset(report: &ResetReport) -> String {
    let count = filter_changes(&report.reverted, UndoOutcome::Reverted).count();
    let mut text = format!("{} reverted", config::pluralize(count, "change"));
    for kept in report
        .reverted
        .iter()
        .filter(|u| u.outcome == UndoOutcome::Kept)
    {
        text.push_str("\n  kept: ");
        text.push_str(&kept.description);
    }
    text
}

/// Formats the result of a reset as a list of the reverted changes and the kept changes, followed
/// by a summary line.
pub fn describe_reset(all: &[UndoneChange]) -> String {
    let mut text: Vec<String> = filter_changes(all, UndoOutcome::Reverted)
        .map(|u| u.description.clone())
        .collect();

    let kept: Vec<_> = filter_changes(all, UndoOutcome::Kept)
        .map(|u| format!("  {}", u.description))
        .collect();
    if !kept.is_empty() {
        text.push("kept:".into());
        text.extend(kept);
    }

    let reverted = filter_changes(all, UndoOutcome::Reverted).count();
    let reverted = config::pluralize(reverted, "change");
    text.push(match filter_changes(all, UndoOutcome::Kept).count() {
        0 => format!("Reset complete: {reverted} reverted"),
        kept => format!("Reset complete: {reverted} reverted, {kept} kept"),
    });
    text.join("\n")
}

/// Returns the changes that have the given undo outcome: reverted or kept.
fn filter_changes(
    all: &[UndoneChange],
    outcome: UndoOutcome,
) -> impl Iterator<Item = &UndoneChange> {
    all.iter().filter(move |u| u.outcome == outcome)
}
