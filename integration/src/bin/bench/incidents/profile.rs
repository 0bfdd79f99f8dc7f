//! Shows where the time of a rollout goes, from the recorded Nodes and `NodeUpdates`.

use std::ops::Range;
use std::time::Duration;

use integration::report::{Table, median, row};
use serde_json::Value;

use super::updater::Side;
use crate::applications::history::{Event, cordons, periods, text};

/// The name for the time from a cordon until the uncordon, which overlaps the phases of smartup.
const CORDONED: &str = "Cordoned";

/// A time in which a node was in one phase, and waited for the same thing.
#[derive(Debug)]
struct Span {
    node: String,
    phase: String,
    waiting_for: String,
    time: Range<Duration>,
}

/// The spans of one rollout, in the order of their starts.
#[derive(Debug, Default)]
pub struct Profile(Vec<Span>);

impl Profile {
    /// Keeps the spans that start within `rollout`. `updates` is empty for the other tools.
    pub fn of(nodes: &[Event], updates: &[Event], rollout: &Range<Duration>) -> Self {
        let cordoned = cordons(nodes)
            .into_iter()
            .map(|(node, time)| ((node, CORDONED.to_owned(), String::new()), time));

        let mut spans: Vec<_> = periods(updates, state_of)
            .into_iter()
            .chain(cordoned)
            .filter(|(_, time)| rollout.contains(&time.start))
            .map(|((node, phase, waiting_for), time)| Span {
                node,
                phase,
                waiting_for,
                time: time.start..time.end.min(rollout.end),
            })
            .collect();
        spans.sort_by_key(|span| span.time.start);
        Self(spans)
    }

    /// Returns the time of the last uncordon, or the end of the last update.
    pub fn end(&self) -> Option<Duration> {
        self.0.iter().map(|span| span.time.end).max()
    }

    /// Returns one row for each span, with times since `start`.
    pub fn timeline(&self, start: Duration) -> Table {
        let cells = |span: &Span| {
            row([
                &seconds(span.time.start.saturating_sub(start)),
                &seconds(span.time.end.saturating_sub(span.time.start)),
                &span.node,
                &span.phase,
                &span.waiting_for,
            ])
        };
        Table {
            title: "Timeline of the rollout, in seconds",
            head: row(["Start", "Duration", "Node", "Phase", "Waiting for"]),
            rows: self.0.iter().map(cells).collect(),
        }
    }

    /// Returns the names of the nodes in the order of their updates.
    fn nodes(&self) -> Vec<&str> {
        distinct(self.0.iter().map(|span| span.node.as_str()))
    }

    /// Returns the total time in `phase` of the node at `position`, or `None` if that node skipped the phase.
    fn time_in(&self, position: usize, phase: &str) -> Option<Duration> {
        let node = *self.nodes().get(position)?;
        self.0
            .iter()
            .filter(|span| span.node == node && span.phase == phase)
            .map(|span| span.time.end.saturating_sub(span.time.start))
            .reduce(Duration::saturating_add)
    }
}

/// Returns the node, the phase and `waitingFor` of a `NodeUpdate`, or nothing for an idle node.
fn state_of(update: &Value) -> Vec<(String, String, String)> {
    let transaction = &update["spec"]["transaction"];
    if transaction.is_null() {
        return Vec::new();
    }
    vec![(
        text(&update["metadata"]["name"]).to_owned(),
        text(&transaction["phase"]).to_owned(),
        text(&transaction["waitingFor"]).to_owned(),
    )]
}

/// Returns the median time of each phase. Nodes count by their position, because their order differs between runs.
pub fn table(runs: &[(Side, &Profile)]) -> Table {
    let spans = runs.iter().flat_map(|(_, profile)| &profile.0);
    let mut phases = distinct(spans.map(|span| span.phase.as_str()));
    phases.sort_by_key(|phase| *phase == CORDONED);

    let mut rows = Vec::new();
    for side in distinct(runs.iter().map(|(side, _)| *side)) {
        let profiles: Vec<&Profile> = runs
            .iter()
            .filter(|(other, _)| *other == side)
            .map(|(_, profile)| *profile)
            .collect();

        let nodes = profiles.iter().map(|profile| profile.nodes().len()).max();
        for position in 0..nodes.unwrap_or(0) {
            let mut cells = row([side.title(), &(position + 1).to_string()]);
            for phase in &phases {
                let times: Vec<_> = profiles
                    .iter()
                    .filter_map(|profile| profile.time_in(position, phase))
                    .collect();
                cells.push(if times.is_empty() {
                    "-".to_owned()
                } else {
                    seconds(median(&times))
                });
            }
            rows.push(cells);
        }
    }

    let head = ["Side", "Node"].into_iter().chain(phases);
    Table {
        title: "Phases of each node, in seconds",
        head: head.map(str::to_owned).collect(),
        rows,
    }
}

/// Returns the `values` in the order of their first occurrences.
fn distinct<T: PartialEq>(values: impl Iterator<Item = T>) -> Vec<T> {
    let mut found = Vec::new();
    for value in values {
        if !found.contains(&value) {
            found.push(value);
        }
    }
    found
}

fn seconds(time: Duration) -> String {
    format!("{:.1}", time.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn version(second: u64, node: &str, spec: &Value) -> Event {
        Event::at_second(
            second,
            json!({"metadata": {"name": node, "uid": node}, "spec": spec}),
        )
    }

    #[test]
    fn the_spans_of_a_phase_add_up_for_each_node() {
        let phase = |name: &str| json!({"transaction": {"phase": name}});
        let updates = [
            version(10, "h2", &phase("Draining")),
            version(12, "h2", &phase("Installing")),
            version(15, "h2", &phase("Draining")),
            version(19, "h2", &json!({})),
            version(20, "h1", &phase("Installing")),
            version(21, "h1", &json!({})),
        ];
        let nodes = [
            version(11, "h2", &json!({"unschedulable": true})),
            version(18, "h2", &json!({})),
        ];

        let at = Duration::from_secs;
        let profile = Profile::of(&nodes, &updates, &(at(5)..at(30)));
        assert_eq!(profile.end(), Some(at(21)));

        let Table { head, rows, .. } = table(&[(Side::Smartup, &profile)]);
        assert_eq!(head[1..], ["Node", "Draining", "Installing", CORDONED]);
        assert_eq!(rows[0][1..], ["1", "6.0", "3.0", "7.0"]);
        assert_eq!(rows[1][1..], ["2", "-", "1.0", "-"]);
    }
}
