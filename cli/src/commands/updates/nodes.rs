//! `smartup updates suspend` and `resume`.

use clap::Args;
use jiff::{Timestamp, Zoned};
use system::Result;
use updates_api::edit::{ManagerEdit, NodeEdit};
use updates_client::edits::{patch_manager, patch_node_labels};
use updates_client::status::stop::describe_remains;

use super::time_argument::{Direction, parse_time};
use crate::commands::api_target::ApiTargetArgs;
use crate::output;

#[derive(Debug, Args)]
pub struct SuspendCommand {
    /// Names of the nodes to suspend [default: the whole cluster]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Emergency stop for the whole cluster: also start no eviction, installation, rollback or reboot
    /// in the updates that are in progress
    #[arg(long, conflicts_with = "nodes")]
    abort: bool,
    /// Resume updates automatically at the start of a local date (2028-01-04), at a time
    /// (18:00 or 2028-01-04T08:00, with Z for UTC), or after a duration (12h, 3d, 2w)
    #[arg(
        long,
        value_name = "TIME",
        conflicts_with = "abort",
        value_parser = |text: &str| parse_end(text, &Zoned::now())
    )]
    until: Option<Timestamp>,
}

impl SuspendCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let (cluster_edit, node_edit) = match self.until {
            Some(end) => (ManagerEdit::SuspendUntil(end), NodeEdit::SuspendUntil(end)),
            None if self.abort => (ManagerEdit::SuspendAndAbort, NodeEdit::Suspend),
            None => (ManagerEdit::Suspend, NodeEdit::Suspend),
        };
        edit_cluster_or_nodes(target, &self.nodes, cluster_edit, node_edit).await
    }
}

/// Parses the value of `--until`. A time without an offset is in the time zone of `now`.
fn parse_end(text: &str, now: &Zoned) -> Result<Timestamp, &'static str> {
    let end = parse_time(text, now, Direction::Future)?;
    if end <= now.timestamp() {
        return Err("must be in the future");
    }
    Ok(end)
}

#[derive(Debug, Args)]
pub struct ResumeCommand {
    /// Names of the nodes to resume [default: the whole cluster]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
}

impl ResumeCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        edit_cluster_or_nodes(target, &self.nodes, ManagerEdit::Resume, NodeEdit::Resume).await
    }
}

async fn edit_cluster_or_nodes(
    target: &ApiTargetArgs,
    nodes: &[String],
    cluster_edit: ManagerEdit,
    node_edit: NodeEdit,
) -> Result<()> {
    let (objects, nodes) = target.open_nodes(nodes).await?;
    if !nodes.is_empty() {
        return patch_node_labels(&objects, &nodes, node_edit, output::print_progress).await;
    }

    let is_stop = matches!(cluster_edit, ManagerEdit::SuspendAndAbort);
    patch_manager(&objects, &[cluster_edit], output::print_progress).await?;

    // The stop is in force, so the command must not appear to have failed.
    if is_stop && !objects.dry_run {
        let lines = describe_remains(&objects).await.unwrap_or_else(|e| {
            vec![format!(
                "cannot tell which updates still run: {}",
                e.chain()
            )]
        });
        for line in lines {
            output::print_progress(&line);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn until_accepts_future_dates_times_and_durations() {
        let now = "2026-12-28T12:00:00.2[Europe/Berlin]".parse().unwrap();
        for (text, end) in [
            ("2027-01-04", "2027-01-03T23:00:00Z"),
            ("2027-01-04 08:00", "2027-01-04T07:00:00Z"),
            ("2027-01-04T08:00Z", "2027-01-04T08:00:00Z"),
            ("2027-01-04T08:00-05:00", "2027-01-04T13:00:00Z"),
            ("90m", "2026-12-28T12:30:00Z"),
            ("18:00", "2026-12-28T17:00:00Z"),
            ("8:00", "2026-12-29T07:00:00Z"),
            ("08:00:00", "2026-12-29T07:00:00Z"),
            ("2 Days", "2026-12-30T11:00:00Z"),
            ("2w", "2027-01-11T11:00:00Z"),
        ] {
            assert_eq!(parse_end(text, &now).unwrap().to_string(), end);
        }
        for text in [
            "2026-12-28",
            "-1h",
            "2027-02-30",
            "monday",
            "36:00:00",
            "18",
        ] {
            assert!(parse_end(text, &now).is_err(), "{text}");
        }
    }
}
