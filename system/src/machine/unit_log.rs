//! Reads the log of a unit from the systemd journal.

use std::time::Duration;

use crate::Machine;

/// Returns the last log lines of a unit, oldest first. If `since` is set, omits earlier lines.
/// Returns an empty list if the systemd journal cannot be read.
pub async fn last_lines(
    machine: &Machine,
    unit: &str,
    lines: usize,
    since: Option<jiff::Timestamp>,
) -> Vec<String> {
    let mut args: Vec<String> = [
        "--unit",
        unit,
        "--output",
        "cat",
        "--no-pager",
        "--quiet",
        "--lines",
    ]
    .map(str::to_owned)
    .into();
    args.push(lines.to_string());
    if let Some(since) = since {
        args.push(format!("--since=@{}", since.as_second()));
    }

    match machine
        .run("journalctl", &args, Duration::from_secs(10))
        .await
    {
        Ok(out) if out.success() => out.stdout.lines().map(str::to_owned).collect(),
        _ => Vec::new(),
    }
}
