//! Formats the report for a terminal: one row for each source package, the reasons why the fixes are
//! missing, a summary, and the next command.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use config::{format_table, pluralize, shorten_list, shorten_names};
use jiff::Timestamp;
use updates_api::api::{FixGaps, SecurityFix, Severity, State};
use updates_api::{Notice, PatchStatus, is_kernel_source};

use super::report::{MissingEntry, NodeReport, Report};

const TABLE_WIDTH: usize = 100;
/// The space that [`format_table`] leaves after each column.
const COLUMN_GAP: usize = 3;
/// The width above which the table counts the nodes instead of naming them.
const NODES_WIDTH: usize = 24;

/// The missing fixes of one source package on all nodes.
#[derive(Default)]
struct Row<'a> {
    source: &'a str,
    severity: Option<Severity>,
    date: Option<Timestamp>,
    ids: BTreeSet<&'a str>,
    /// The lower bound for the number of IDs, because each node reports only 16 IDs.
    id_count: usize,
    has_unknown_ids: bool,
    in_use: bool,
    has_kernel: bool,
    nodes: BTreeSet<&'a str>,
}

impl<'a> Row<'a> {
    fn add(&mut self, node: &'a str, entry: &'a MissingEntry) {
        let fix = &entry.fix;
        self.source = &entry.source;
        self.nodes.insert(node);
        self.in_use |= entry.in_use;
        self.has_kernel |= fix.to.is_kernel();
        self.severity = self.severity.max(fix.severity);
        let date = fix.date.or(fix.missing_since);
        self.date = self.date.into_iter().chain(date).min();

        self.ids.extend(fix.advisories.iter().map(String::as_str));
        let count = fix.advisory_count.and_then(|n| usize::try_from(n).ok());
        self.id_count = self.id_count.max(count.unwrap_or(0)).max(self.ids.len());
        self.has_unknown_ids |= count.is_none();
    }

    /// Lists the newest IDs that fit into `width` characters, and counts the other IDs.
    fn ids_cell(&self, width: usize) -> String {
        let mut newest: Vec<_> = self.ids.iter().copied().collect();
        newest.sort_by(|a, b| SecurityFix::cmp_ids(b, a));
        let listing = |shown: usize| {
            let ids: Vec<_> = newest.iter().take(shown).copied().collect();
            let ids = ids.join(" ");
            match self.id_count - shown {
                0 if self.has_unknown_ids => format!("{ids} +?"),
                0 => ids,
                others => format!("{ids} +{others}"),
            }
        };

        let mut listings = (1..=self.ids.len()).rev().map(listing);
        match listings.find(|cell| cell.len() <= width) {
            Some(cell) => cell,
            None if self.id_count > 0 => pluralize(self.id_count, "ID"),
            None if self.has_unknown_ids => "unknown".to_owned(),
            None if is_kernel_source(self.source) && !self.has_kernel => {
                "only headers or tools".to_owned()
            }
            None => "none named".to_owned(),
        }
    }

    /// Names or counts the nodes. Returns `None` if the report has a single node.
    fn nodes_cell(&self, total: usize) -> Option<String> {
        let names = self.nodes.iter().copied().collect::<Vec<_>>().join(", ");
        (total > 1).then(|| match self.nodes.len() {
            count if count == total => "all".to_owned(),
            count if names.len() > NODES_WIDTH => format!("{count} of {total}"),
            _ => names,
        })
    }
}

/// Formats the report. The table starts with the running kernel and the running services. Each
/// part starts with the highest severity, and then with the oldest fix.
pub fn format_report(report: &Report) -> String {
    let nodes = &report.nodes;
    let mut rows: BTreeMap<_, Row<'_>> = BTreeMap::new();
    for (node, entry) in missing_fixes(nodes) {
        rows.entry(&entry.source)
            .or_default()
            .add(&node.node, entry);
    }
    let mut rows: Vec<_> = rows.into_values().collect();
    rows.sort_by_key(|row| {
        (
            Reverse((row.in_use && row.has_kernel, row.in_use, row.severity)),
            row.date.unwrap_or(Timestamp::MAX),
        )
    });

    let mut conclusion = summary(report, &rows);
    conclusion.extend(report.notices.iter().map(describe_notice));
    conclusion.extend(next_steps(nodes));
    conclusion.extend(report.headline.clone());

    let mut sections = vec![
        fix_table(&rows, nodes.len()),
        causes(nodes).join("\n"),
        errors(nodes).join("\n"),
        conclusion.join("\n"),
    ];
    sections.retain(|section| !section.is_empty());
    sections.join("\n\n")
}

fn missing_fixes(nodes: &[NodeReport]) -> impl Iterator<Item = (&NodeReport, &MissingEntry)> {
    (nodes.iter()).flat_map(|node| node.missing.iter().map(move |entry| (node, entry)))
}

fn fix_table(rows: &[Row<'_>], node_count: usize) -> String {
    if rows.is_empty() {
        return String::new();
    }

    let mut header = Vec::new();
    let mut cells = vec![Vec::new(); rows.len()];
    let mut width = TABLE_WIDTH;
    let mut add_column = |name: &'static str, cell: &dyn Fn(&Row<'_>, usize) -> Option<String>| {
        let column: Vec<_> = rows.iter().map(|row| cell(row, width)).collect();
        let Some(widest) = column.iter().flatten().map(String::len).max() else {
            return;
        };

        width = width.saturating_sub(widest.max(name.len()) + COLUMN_GAP);
        header.push(name);
        for (row, cell) in cells.iter_mut().zip(column) {
            row.push(cell.unwrap_or_else(|| "-".to_owned()));
        }
    };

    add_column("package", &|row, _| Some(row.source.to_owned()));
    add_column("in use", &|row, _| row.in_use.then(|| "yes".to_owned()));
    add_column("severity", &|row, _| Some(row.severity?.to_string()));
    add_column("fix date", &|row, _| {
        Some(row.date?.strftime("%Y-%m-%d").to_string())
    });
    add_column("nodes", &|row, _| row.nodes_cell(node_count));
    add_column("CVE", &|row, width| Some(row.ids_cell(width)));
    format_table(&header, cells)
}

/// The source packages and the nodes that share a status.
#[derive(Default)]
struct Cause<'a> {
    sources: BTreeSet<&'a str>,
    nodes: BTreeSet<&'a str>,
    remedies: BTreeSet<&'a str>,
}

/// Describes each status once, starting with the worst status.
fn causes(nodes: &[NodeReport]) -> Vec<String> {
    let mut causes: BTreeMap<&PatchStatus, Cause<'_>> = BTreeMap::new();
    for (node, entry) in missing_fixes(nodes) {
        if let Some(status) = &entry.status.cause {
            let cause = causes.entry(status).or_default();
            cause.sources.insert(&entry.source);
            cause.nodes.insert(&node.node);
            cause.remedies.extend(entry.remedy.as_deref());
        }
    }

    // The summary mentions the ordinary updates that need no administrator.
    for node in nodes.iter().filter(|n| n.status.state != State::Pending) {
        if let Some(status) = &node.status.cause
            && (node.missing.is_empty() || node.status.state == State::Unknown)
        {
            causes.entry(status).or_default().nodes.insert(&node.node);
        }
    }

    let mut lines = Vec::new();
    for (status, cause) in causes.into_iter().rev() {
        lines.push(status.to_string());
        lines.push(if cause.sources.is_empty() {
            format!("  on {}", list(cause.nodes))
        } else {
            format!("  {} on {}", list(cause.sources), list(cause.nodes))
        });

        let remedies = Vec::from_iter(cause.remedies);
        if !remedies.is_empty() {
            lines.push(format!("  {}", shorten_list(&remedies, 3, "\n  ")));
        }
    }
    lines
}

fn errors(nodes: &[NodeReport]) -> Vec<String> {
    let mut errors: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for node in nodes {
        for error in &node.errors {
            errors.entry(error).or_default().insert(node.node.as_str());
        }
    }

    errors
        .into_iter()
        .map(|(error, nodes)| format!("{}: {error}", list(nodes)))
        .collect()
}

/// Summarizes the table. A verdict counts the missing fixes itself, and names what is not covered.
fn summary(report: &Report, rows: &[Row<'_>]) -> Vec<String> {
    let (nodes, has_verdict) = (&report.nodes, report.headline.is_some());
    let gaps = FixGaps::union(nodes.iter().map(|node| &node.gaps));
    let uncovered = gaps.describe_uncovered(&report.notices);

    let names = |selects: fn(&NodeReport) -> bool| {
        let selected = nodes.iter().filter(|node| selects(node));
        Some(list(selected.map(|node| node.node.as_str()))).filter(|names| !names.is_empty())
    };
    let mut lines = Vec::new();

    if !has_verdict && let Some(lacking) = names(|node| !node.missing.is_empty()) {
        let fixes = missing_fixes(nodes).map(|(_, entry)| entry.fix.to.name());
        let packages = pluralize(fixes.collect::<BTreeSet<_>>().len(), "package");
        lines.push(match rows.len() {
            1 => format!("1 security fix ({packages}) is missing on {lacking}."),
            count => format!("{count} security fixes ({packages}) are missing on {lacking}."),
        });
    }
    if let Some(unchecked) = names(|node| node.missing_count.is_none()) {
        lines.push(format!(
            "The check of {unchecked} is incomplete, so unlisted fixes may be missing."
        ));
    }
    if let Some(unmarked) = names(|node| node.has_unclassified) {
        lines.push(format!(
            "The distribution of {unmarked} marks no fixes, so any update can be one."
        ));
    }
    if let Some(patched) = names(|node| {
        node.missing_count == Some(0) && !node.has_unclassified && node.gaps.known_until.is_none()
    }) {
        lines.push(if uncovered.is_some() {
            format!("No security fix of the distribution is missing on {patched}.")
        } else {
            format!("No security fix is missing on {patched}.")
        });
    }
    if !has_verdict {
        lines.extend(uncovered);
    }
    lines.extend(dated_nodes(nodes));
    if let Some(pending) = names(|n| n.missing.is_empty() && n.status.state == State::Pending) {
        lines.push(format!(
            "Other updates or a reboot are pending on {pending}."
        ));
    }

    let unnamed = rows.iter().filter(|row| row.has_unknown_ids);
    let unnamed = list(unnamed.map(|row| row.source));
    if !unnamed.is_empty() {
        lines.push(format!(
            "Some CVEs of {unnamed} are unknown, because no changelog or advisory was available."
        ));
    }
    lines
}

/// Returns one sentence for each day after which the fixes of some nodes are unknown.
fn dated_nodes(nodes: &[NodeReport]) -> Vec<String> {
    let mut days: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for node in nodes {
        if let Some(until) = node.gaps.known_until {
            let day = until.strftime("%Y-%m-%d").to_string();
            days.entry(day).or_default().push(node.node.as_str());
        }
    }

    days.into_iter()
        .map(|(day, names)| format!("The fixes after {day} are unknown on {}.", list(names)))
        .collect()
}

fn describe_notice(notice: &Notice) -> String {
    match notice.command() {
        Some(command) => format!("{} Run `{command}`.", notice.text()),
        None => notice.text(),
    }
}

/// Returns the commands that install the missing fixes on the hosts without the operator.
fn next_steps(nodes: &[NodeReport]) -> Vec<String> {
    let is_pending = |entry: &MissingEntry| entry.status.state == State::Pending;
    let manual: Vec<_> = missing_fixes(nodes)
        .filter(|(node, _)| node.install_command.is_some())
        .collect();

    let mut lines = Vec::new();
    if manual.iter().any(|(_, entry)| !is_pending(entry)) {
        lines.push("The blocked fixes need the remedies above.".to_owned());
    }
    let installable = manual.iter().filter(|(_, entry)| is_pending(entry));
    lines.extend(describe_manual_installation(installable.filter_map(
        |(node, _)| Some((node.node.as_str(), node.install_command.as_deref()?)),
    )));

    lines
}

/// Returns one instruction for each distinct command, given the host and the command of each fix.
pub(super) fn describe_manual_installation<'a>(
    commands: impl Iterator<Item = (&'a str, &'a str)>,
) -> Vec<String> {
    let mut hosts: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (host, command) in commands {
        hosts.entry(command).or_default().insert(host);
    }

    let describe = |(command, hosts): (&str, BTreeSet<&str>)| {
        format!(
            "To install the fixes, run `sudo {command}` on {}.",
            list(hosts)
        )
    };
    hosts.into_iter().map(describe).collect()
}

fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    shorten_names(&Vec::from_iter(names))
}
