//! Status of the nodes, in words: from what was read and the time.

use std::collections::BTreeMap;

use jiff::Zoned;
use lifecycle::format_table;
use serde_json::Value;
use updates::api::{ItemsStatus, Reason, SPEC_VALID, State};
use updates::{WindowGate, time_format, window_gate};

use super::reports::{MissingFix, NodeReport, Reports};
use super::{group_view, windows};

/// A row for each node, and what holds for all of them.
pub fn in_words(manager: &Value, reports: &Reports, now: &Zoned) -> String {
    let status = manager.get("status");
    let nodes = status
        .and_then(|s| s.get("nodes")?.as_array())
        .map(Vec::as_slice)
        .unwrap_or_default();
    let spec = manager.get("spec");
    let when_common = WindowTimes::of(spec, now);
    let groups = group_view::read_groups(manager, now);
    let mut text = vec![if nodes.is_empty() {
        "The operator has not reported any node status yet.".into()
    } else {
        let line = waiting_line(nodes, reports);
        let rows = nodes
            .iter()
            .map(|node| {
                let group = groups.iter().find(|group| group.has(node));
                let when = group.and_then(|group| group.windows.as_ref());
                node_row(node, reports, &line, when.unwrap_or(&when_common))
            })
            .collect();
        format_table(
            &[
                "node",
                "stage",
                "kernel",
                "live patches",
                "packages",
                "last report",
                "next window",
                "reason",
            ],
            rows,
        )
    }];
    text.extend(group_view::groups_table(manager, &groups, nodes, now));
    text.push(String::new());
    if manager.pointer("/spec/suspend") == Some(&Value::Bool(true)) {
        text.push(
            "Updates are suspended for the cluster. Run `smartup updates resume` to resume \
             updates."
                .into(),
        );
    }
    text.extend(when_common.describe_windows());
    let conditions = status
        .and_then(|s| s.get("conditions")?.as_array())
        .map(Vec::as_slice)
        .unwrap_or_default();
    text.extend(conditions.iter().filter_map(unmet_condition));
    text.extend(describe_host_needs(reports));
    text.extend(missing_fixes_table(reports));
    text.join("\n")
}

/// Security fixes that nodes lack: a row for each package, with what it fixes and where.
fn missing_fixes_table(reports: &Reports) -> Option<String> {
    let mut missing = BTreeMap::<&MissingFix, Vec<&str>>::new();
    for (node, report) in reports {
        for fix in &report.missing_fixes {
            missing.entry(fix).or_default().push(node);
        }
    }
    let rows: Vec<_> = missing
        .into_iter()
        .map(|(fix, nodes)| missing_fix_row(fix, &nodes))
        .collect();
    let head = ["missing security fix", "advisories", "nodes"];
    (!rows.is_empty()).then(|| format!("\n{}", format_table(&head, rows)))
}

/// Row for a security fix that these nodes lack.
fn missing_fix_row(fix: &MissingFix, nodes: &[&str]) -> Vec<String> {
    let fixes: Vec<_> = fix.names.iter().map(String::as_str).collect();
    vec![fix.build.clone(), first_of(&fixes), first_of(nodes)]
}

/// The first of many names; without any, a dash.
fn first_of(names: &[&str]) -> String {
    if names.is_empty() {
        "-".into()
    } else {
        cluster::shorten_list(names, 5, ", ")
    }
}

/// Needs of hosts that no update meets, each once with all its hosts.
fn describe_host_needs(reports: &Reports) -> Vec<String> {
    let mut needs = BTreeMap::<String, Vec<&str>>::new();
    for (node, report) in reports {
        let services = report.outdated_services.join(", ");
        if !services.is_empty() {
            let need = format!(
                "restart the services that still use outdated files, or reboot: {services}"
            );
            needs.entry(need).or_default().push(node);
        }
        if let Some(why) = &report.reboot_unknown {
            let need = format!("cannot determine whether a reboot is required: {why}");
            needs.entry(need).or_default().push(node);
        }
        if let Some(blocker) = &report.reboot_blocker {
            let need = format!("reboots are blocked: {blocker}");
            needs.entry(need).or_default().push(node);
        }
    }
    let lines = needs.into_iter();
    lines
        .map(|(need, nodes)| format!("On {}: {need}", nodes.join(", ")))
        .collect()
}

/// Times at which updates may start.
pub(super) struct WindowTimes<'a> {
    gate: WindowGate,
    next: Option<jiff::Timestamp>,
    strange: Vec<&'a Value>,
    now: &'a Zoned,
}

impl<'a> WindowTimes<'a> {
    /// Those of an `UpdateManager`'s spec, or of one of its groups.
    pub(super) fn of(spec: Option<&'a Value>, now: &'a Zoned) -> Self {
        let (windows, strange) = windows::read_windows(spec);
        let at = now.timestamp();
        let next = windows
            .iter()
            .flat_map(|w| w.openings(at, 1))
            .map(|o| o.from)
            .min();
        // where there is one that is not understood, updates cannot be said to start at any time
        let gate = if windows.is_empty() && !strange.is_empty() {
            WindowGate::Closed(None)
        } else {
            window_gate(&windows, at)
        };
        Self {
            gate,
            next,
            strange,
            now,
        }
    }

    /// Time at which an update of a node may start.
    fn next_window(&self) -> String {
        match (self.gate, self.next) {
            (WindowGate::Always, _) => "any time".into(),
            (WindowGate::Open(_), _) => "open now".into(),
            (WindowGate::Closed(_), Some(next)) => {
                time_format::both_short(next, self.now.time_zone())
            }
            (WindowGate::Closed(_), None) => "unknown".into(),
        }
    }

    fn describe_windows(&self) -> Vec<String> {
        let shown = |at| time_format::local_and_utc(at, self.now.time_zone());
        let mut lines = Vec::new();
        match self.gate {
            WindowGate::Always => {
                lines.push(
                    "No maintenance windows are configured. Updates can start at any time.".into(),
                );
            }
            WindowGate::Open(until) => {
                lines.push(format!(
                    "A maintenance window is open until {}.",
                    shown(until)
                ));
            }
            WindowGate::Closed(_) => lines.push("No maintenance window is open.".into()),
        }
        match self.next {
            Some(next) => lines.push(format!(
                "The next maintenance window opens on {}.",
                shown(next)
            )),
            None if self.gate == WindowGate::Always => {}
            None => lines.push("The start of the next maintenance window is unknown.".into()),
        }
        lines.extend(
            self.strange
                .iter()
                .map(|w| format!("Invalid maintenance window: {w}")),
        );
        lines
    }
}

fn node_id(node: &Value) -> &str {
    node.get("id").and_then(Value::as_str).unwrap_or("-")
}

fn items_status(node: &Value, key: &str) -> Option<ItemsStatus> {
    node.get(key)
        .and_then(|v| serde_json::from_value(v.clone()).ok())
}

/// Those that wait for their turn, the next one first: whose last turn is the longest ago, then by
/// name.
fn waiting_line<'a>(nodes: &'a [Value], reports: &Reports) -> Vec<&'a str> {
    let waiting = nodes
        .iter()
        .filter(|node| waits_for_turn(node, "rpmPackages") || waits_for_turn(node, "readyKernel"));
    let mut line: Vec<_> = waiting
        .map(|node| {
            (
                reports.get(node_id(node)).and_then(|r| r.last_turn),
                node_id(node),
            )
        })
        .collect();
    line.sort_unstable();
    line.into_iter().map(|(_, id)| id).collect()
}

/// True if the node's updates of one kind wait for its turn.
fn waits_for_turn(node: &Value, key: &str) -> bool {
    items_status(node, key).is_some_and(|items| items.reason == Some(Reason::Queued))
}

fn node_row(node: &Value, reports: &Reports, line: &[&str], when: &WindowTimes<'_>) -> Vec<String> {
    let (patches, packages) = (
        items_status(node, "readyKernel"),
        items_status(node, "rpmPackages"),
    );
    let id = text_cell(node, "id");
    let report = reports.get(&id);
    let reported = report.map_or("-".into(), |r| {
        time_format::time_ago(when.now.timestamp().duration_since(r.at))
    });
    let held = [&packages, &patches]
        .into_iter()
        .flatten()
        .any(|items| items.status == State::Suspended);
    let next = if held { "-".into() } else { when.next_window() };
    let why = describe_reasons(packages.as_ref(), patches.as_ref(), |reason| {
        match (reason, report) {
            (Reason::Queued, _) => {
                let place = line
                    .iter()
                    .position(|waits| *waits == id)
                    .map(|n| format!(" (position {})", n + 1));
                in_a_word(reason) + &place.unwrap_or_default()
            }
            (_, Some(report)) => in_words_of(reason, report, when.now),
            (_, None) => in_a_word(reason),
        }
    });
    vec![
        id,
        text_cell(node, "stageName"),
        text_cell(node, "kernel"),
        patches.as_ref().map_or("-".into(), describe_items),
        packages.as_ref().map_or("-".into(), describe_items),
        reported,
        next,
        why,
    ]
}

/// Cell for a field of a node; a dash where it is missing.
fn text_cell(node: &Value, key: &str) -> String {
    text_field(node, key).unwrap_or("-").to_owned()
}

fn describe_items(items: &ItemsStatus) -> String {
    let word = match (&items.status, &items.reason) {
        (State::UpToDate, Some(Reason::NotSupported)) => "not supported",
        (State::UpToDate, _) => "up to date",
        (State::Suspended, _) => "suspended",
        (State::Pending, _) => "pending",
        (State::Unknown, _) => "unknown",
        (State::Other(word), _) => word,
    };
    items
        .number_of_packages_to_update
        .map_or_else(|| word.to_owned(), |n| format!("{word}, {n} available"))
}

/// Obstacle that keeps a node from being updated at present, though somebody asks for it now: not a
/// window, its download, its turn, or the time after a failure.
pub fn current_obstacle(manager: &Value, node: &str) -> Option<String> {
    if manager.pointer("/spec/suspend") == Some(&Value::Bool(true)) {
        return Some(in_a_word(&Reason::ClusterSuspended));
    }
    let nodes = manager.pointer("/status/nodes").and_then(Value::as_array)?;
    let status = nodes.iter().find(|n| node_id(n) == node)?;
    let all = [
        items_status(status, "rpmPackages"),
        items_status(status, "readyKernel"),
    ];
    if all
        .iter()
        .flatten()
        .all(|items| items.status == State::UpToDate)
    {
        return Some("the node has no updates that are ready to install".into());
    }
    let passed_over = [
        Reason::WindowClosed,
        Reason::WindowTooShort,
        Reason::RetryLater,
        Reason::Downloading,
        Reason::Queued,
    ];
    let holds = all
        .iter()
        .flatten()
        .filter(|items| items.status != State::UpToDate)
        .find_map(|items| items.reason.as_ref());
    holds
        .filter(|reason| !passed_over.contains(reason))
        .map(in_a_word)
}

/// Each reason once, that of the packages first.
fn describe_reasons(
    packages: Option<&ItemsStatus>,
    patches: Option<&ItemsStatus>,
    word: impl Fn(&Reason) -> String,
) -> String {
    let (of_packages, of_patches) = (pending_reason(packages), pending_reason(patches));
    let of_patches = of_patches.filter(|r| Some(r) != of_packages.as_ref());
    let said: Vec<_> = of_packages.iter().chain(&of_patches).map(word).collect();
    if said.is_empty() {
        "-".into()
    } else {
        said.join("; ")
    }
}

/// Reason why updates of one kind are not installed, unless all of them are.
fn pending_reason(items: Option<&ItemsStatus>) -> Option<Reason> {
    items
        .filter(|i| i.status != State::UpToDate)?
        .reason
        .clone()
}

/// With what its agent and the controller say more of it.
fn in_words_of(reason: &Reason, report: &NodeReport, now: &Zoned) -> String {
    let word = in_a_word(reason);
    match (reason, &report.phase, &report.put_off) {
        (Reason::CheckFailed | Reason::RepositoryUnreachable, ..) if !report.errors.is_empty() => {
            format!("{word}: {}", report.errors.join("; "))
        }
        (Reason::Updating, Some(phase), _) => format!("{word}: {phase}"),
        (_, None, Some(off))
            if *reason == Reason::RetryLater || reason.to_string() == off.reason =>
        {
            format!(
                "{word}: {}; next attempt on {}",
                off.message,
                time_format::both_short(off.until, now.time_zone())
            )
        }
        _ => word,
    }
}

fn in_a_word(reason: &Reason) -> String {
    match reason {
        Reason::InvalidSpec => "the UpdateManager spec is invalid".into(),
        Reason::Broken => "the node stays cordoned until it recovers from its update".into(),
        Reason::Other(word) => word.clone(),
        plain => {
            let mut meaning = plain.meaning().to_owned();
            meaning
                .get_mut(..1)
                .into_iter()
                .for_each(str::make_ascii_lowercase);
            meaning
        }
    }
}

/// A condition that does not hold.
fn unmet_condition(condition: &Value) -> Option<String> {
    // A suspension is already reported from the spec.
    if text_field(condition, "reason") == Some(Reason::ClusterSuspended.as_str()) {
        return None;
    }
    let what = match (
        text_field(condition, "type")?,
        text_field(condition, "status")?,
    ) {
        (_, "True") => return None,
        (SPEC_VALID, _) => "Invalid UpdateManager",
        (updates::api::AGENTS_REPORTING, _) => "The status may be outdated",
        (updates::api::UPDATES_ALLOWED, _) => "Updates are blocked",
        (updates::api::BUDGETS_RESPECTED, _) => "Drains can violate PodDisruptionBudgets",
        (updates::api::ALL_NODES_LISTED, _) => "The node list is incomplete",
        // a vendor's: whether it is bad that it does not hold is not known here
        _ => return None,
    };
    Some(format!(
        "{what}: {}",
        text_field(condition, "message").unwrap_or("no details available")
    ))
}

/// Field of an object, if it is a string.
fn text_field<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object.get(key).and_then(Value::as_str)
}

#[cfg(test)]
mod tests;
