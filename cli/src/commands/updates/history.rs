//! `smartup updates history`: lists the finished updates.

use clap::Args;
use jiff::{Timestamp, Zoned};
use system::{BasicConsole as _, Error, Result};
use updates_client::history::{format_history, past_updates};

use super::time_argument::{Direction, parse_time};
use crate::commands::api_target::ApiTargetArgs;
use crate::output::{self, Terminal};

#[derive(Debug, Args)]
pub struct HistoryCommand {
    /// Names of the nodes to show [default: all nodes]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Show only the updates that finished since this date or time, or within this duration, e.g.
    /// 2027-01-04 or 12h
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_start(text, &Zoned::now()))]
    since: Option<Timestamp>,
    #[command(flatten)]
    format: output::FormatArgs,
}

impl HistoryCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let sources = Box::pin(target.open_audit()).await?;
        let nodes = Box::pin(sources.read_records(&self.nodes)).await?;
        let mut errors = Vec::new();
        if sources.lacks_nodes {
            errors.push("the history of the other nodes is unavailable".to_owned());
        } else if sources.has_only_this_host() {
            Terminal.notice(
                "Without the operator, this history covers only this host. To include the other \
                 hosts, pass -f with the cluster config.",
            );
        }
        for node in &nodes {
            errors.extend(node.errors.iter().map(|e| format!("{}: {e}", node.node)));
        }

        let history = past_updates(nodes, self.since);
        if errors.is_empty() || !history.is_empty() {
            output::print_data(&history, self.format.output, |all| {
                format_history(all, &self.nodes, self.since, Zoned::now().time_zone())
            })?;
        }

        if errors.is_empty() {
            return Ok(());
        }
        Err(Error::failed("the update history is incomplete")
            .because(errors.join("\n  "))
            .hint("resolve the reported errors, and run the command again"))
    }
}

fn parse_start(text: &str, now: &Zoned) -> Result<Timestamp, &'static str> {
    parse_time(text, now, Direction::Past)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_accepts_dates_and_durations() {
        let now = "2026-12-28T12:00:00[Europe/Berlin]".parse().unwrap();
        for (text, start) in [
            ("2026-12-24", "2026-12-23T23:00:00Z"),
            ("08:00", "2026-12-28T07:00:00Z"),
            ("18:00", "2026-12-27T17:00:00Z"),
            ("12h", "2026-12-27T23:00:00Z"),
            ("2 days ago", "2026-12-26T11:00:00Z"),
        ] {
            assert_eq!(parse_start(text, &now).unwrap().to_string(), start);
        }
        assert!(parse_start("monday", &now).is_err());
    }
}
