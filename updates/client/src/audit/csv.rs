//! Formats the report as CSV. All times are in UTC.

use jiff::Timestamp;
use updates_api::PackageId;

use super::cve::CveAnswer;
use super::report::{Fix, Report, ShownStatus};

const CSV_HEADER: &str = "node,kind,package,old_version,new_version,advisories,advisory_count,\
    severity,fix_date,missing_since,state,reason,until,message,installed_at,checked_at";

/// Formats one row for each node, error, missing fix and installed fix, and one row without a node
/// for each notice. The row of a node distinguishes a node without missing fixes from a node that
/// was not checked.
pub fn format_csv(report: &Report) -> String {
    let fix_cells = |fix: &Fix| {
        [
            fix.to.name().to_owned(),
            fix.from.iter().map(PackageId::version).collect(),
            fix.to.version(),
            fix.advisories.join(" "),
            fix.advisory_count.iter().map(ToString::to_string).collect(),
            fix.severity.iter().map(ToString::to_string).collect(),
            time(fix.date),
            time(fix.missing_since),
        ]
    };
    let status_cells = |status: &ShownStatus| {
        let reason = status.reason.iter().map(ToString::to_string).collect();
        let state = status.state.to_string();
        let until = time(status.until);
        [state, reason, until, status.message.clone()]
    };
    let message_cells = |message: &str| ["", "", "", message].map(str::to_owned);
    let row = |names: [&str; 2],
               fix: Option<&Fix>,
               status: [String; 4],
               times: [Option<Timestamp>; 2]| {
        let cells = (names.map(str::to_owned).into_iter())
            .chain(fix.map_or_default(fix_cells))
            .chain(status)
            .chain(times.map(time));
        csv_row(cells)
    };

    let mut lines = vec![CSV_HEADER.to_owned()];
    for node in &report.nodes {
        let mut add = |kind: &str, fix: Option<&Fix>, status: [String; 4], installed_at| {
            let times = [installed_at, node.checked_at];
            lines.push(row([node.node.as_str(), kind], fix, status, times));
        };

        add("node", None, status_cells(&node.status), None);
        for error in &node.errors {
            add("error", None, message_cells(error), None);
        }
        let until = node.gaps.known_until;
        let dated =
            until.map(|day| format!("The fixes after {} are unknown.", day.strftime("%Y-%m-%d")));
        for notice in dated.into_iter().chain(node.gaps.describe_uncovered(&[])) {
            add("notice", None, message_cells(&notice), None);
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
    for notice in &report.notices {
        let status = message_cells(&notice.text());
        lines.push(row(["", "notice"], None, status, [None; 2]));
    }
    lines.join("\n")
}

/// Formats one row for each vulnerability and node.
pub fn format_cve_csv(answers: &[CveAnswer]) -> String {
    let mut lines = vec!["cve,node,state,message,installed_at,running_since".to_owned()];
    for answer in answers {
        let (cve, state) = (answer.cve.to_string(), answer.state.to_string());
        let cells = [cve, answer.node.clone(), state, answer.message.clone()];
        let times = [answer.installed_at, answer.running_since].map(time);
        lines.push(csv_row(cells.into_iter().chain(times)));
    }
    lines.join("\n")
}

fn time(at: Option<Timestamp>) -> String {
    at.map_or_default(|at| format!("{at:.0}"))
}

fn csv_row(cells: impl Iterator<Item = String>) -> String {
    cells.map(csv_field).collect::<Vec<_>>().join(",")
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
