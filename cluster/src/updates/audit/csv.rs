//! Formats the report as tables or as CSV. All times are in UTC.

use host::format_table;
use jiff::Timestamp;
use updates_api::PackageName;
use updates_api::api::State;
use updates_api::time_format::in_utc;

use super::report::{Fix, NodeReport, ShownStatus};

const CSV_HEADER: &str = "node,kind,package,old_version,new_version,advisories,missing_since,\
    state,reason,until,message,installed_at,checked_at";

/// Returns the package, the old version and the new version.
fn version_cells(fix: &Fix) -> [String; 3] {
    let old = fix.from.as_ref().map(PackageName::version);
    let name = fix.to.name().to_owned();
    [name, old.unwrap_or_default(), fix.to.version()]
}

/// Describes the status of a node, with the number of blocked fixes if other fixes are not blocked.
fn status_cell(report: &NodeReport) -> String {
    let (status, total) = (&report.status, report.missing.len());
    let fixes = report.missing.iter();
    let blocked = fixes
        .filter(|fix| fix.status.state == State::Blocked)
        .count();
    if status.state == State::Blocked && (1..total).contains(&blocked) {
        format!("{blocked} of {total} fixes {}", status.message)
    } else {
        status.message.clone()
    }
}

/// Formats a table of the nodes, followed by the errors, the missing fixes and the installed fixes.
pub fn format_report(nodes: &[NodeReport]) -> String {
    let time = |at: Option<Timestamp>| at.map_or_else(|| "unknown".to_owned(), in_utc);
    let mut summary = Vec::new();
    let mut missing = Vec::new();
    let mut installed = Vec::new();
    let mut errors = Vec::new();
    for report in nodes {
        let node = &report.node;
        let count = match (report.missing_count, report.missing.len()) {
            (Some(count), _) => count.to_string(),
            (None, 0) => "unknown".to_owned(),
            (None, known) => format!("at least {known}"),
        };
        let checked = time(report.checked_at);
        summary.push(vec![node.clone(), count, checked, status_cell(report)]);
        errors.extend(report.errors.iter().map(|error| format!("{node}: {error}")));

        let row = |fix: &Fix, status: String| {
            let [package, old, new] = version_cells(fix);
            let since = time(fix.missing_since);
            vec![node.clone(), package, old, new, since, status]
        };
        for entry in &report.missing {
            missing.push(row(&entry.fix, entry.status.message.clone()));
        }
        for entry in &report.installed {
            let status = format!("{} ({})", in_utc(entry.installed_at), entry.message);
            installed.push(row(&entry.fix, status));
        }
    }

    let mut sections = vec![
        format_table(&["node", "missing fixes", "checked", "status"], summary),
        errors.join("\n"),
        fix_table("Missing", "status", missing),
        fix_table("Installed", "installed", installed),
    ];
    let mut fixes = nodes.iter().flat_map(|node| &node.missing);
    if fixes.any(|entry| entry.fix.advisories.is_empty()) {
        let hint = "The repositories list no CVE for some fixes. With the operator, `smartup updates run --all \
            --cve ID` looks up a CVE and installs its fix.";
        sections.push(hint.to_owned());
    }
    if nodes
        .iter()
        .any(|n| !n.history_from_host && n.host.is_none())
    {
        let hint = "The Kubernetes API has only the latest installed fixes. To read the complete \
            history from the hosts, pass `-f FILE`.";
        sections.push(hint.to_owned());
    }
    sections.retain(|section| !section.is_empty());
    sections.join("\n\n")
}

fn fix_table(kind: &str, last: &str, rows: Vec<Vec<String>>) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let header = ["node", "package", "from", "to", "missing since", last];
    format!("{kind} security fixes:\n{}", format_table(&header, rows))
}

/// Formats one row for each node, error, missing fix and installed fix. The row of a node
/// distinguishes a node without missing fixes from a node that was not checked.
pub fn format_csv(nodes: &[NodeReport]) -> String {
    let time = |at: Option<Timestamp>| at.map(|at| format!("{at:.0}")).unwrap_or_default();
    let fix_cells = |fix: &Fix| {
        let [package, old, new] = version_cells(fix);
        let since = time(fix.missing_since);
        [package, old, new, fix.advisories.join(" "), since]
    };
    let status_cells = |status: &ShownStatus| {
        let reason = status.reason.iter().map(ToString::to_string).collect();
        let state = status.state.to_string();
        let until = time(status.until);
        [state, reason, until, status.message.clone()]
    };
    let message_cells = |message: &str| ["", "", "", message].map(str::to_owned);

    let mut lines = vec![CSV_HEADER.to_owned()];
    for node in nodes {
        let mut add = |kind: &str, fix: Option<&Fix>, status: [String; 4], installed_at| {
            let cells = [node.node.clone(), kind.to_owned()]
                .into_iter()
                .chain(fix.map(fix_cells).unwrap_or_default())
                .chain(status)
                .chain([time(installed_at), time(node.checked_at)]);
            lines.push(cells.map(csv_field).collect::<Vec<_>>().join(","));
        };

        add("node", None, status_cells(&node.status), None);
        for error in &node.errors {
            add("error", None, message_cells(error), None);
        }
        for entry in &node.missing {
            let status = status_cells(&entry.status);
            add("missing", Some(&entry.fix), status, None);
        }
        for entry in &node.installed {
            let status = message_cells(&entry.message);
            let at = Some(entry.installed_at);
            add("installed", Some(&entry.fix), status, at);
        }
    }
    lines.join("\n")
}

/// Quotes a field as in RFC 4180. A leading apostrophe keeps a spreadsheet from running text from a
/// node or a repository as a formula.
fn csv_field(mut text: String) -> String {
    if text.trim_start().starts_with(['=', '+', '-', '@']) {
        text.insert(0, '\'');
    }
    if text.contains([',', ';', '"', '\n', '\r']) {
        text = format!("\"{}\"", text.replace('"', "\"\""));
    }
    text
}
