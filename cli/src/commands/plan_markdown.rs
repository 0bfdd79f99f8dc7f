//! Renders the output of `smartup plan` as Markdown for a pull request comment. This module
//! performs no I/O.
//!
//! Text from the hosts is placed in code fences that the text cannot close. Host names need no
//! escaping, because the cluster config does not allow markup in host names.

use std::path::Path;

use cluster::apply::report::{
    describe_causes, describe_unlisted_nodes, outcome_label, summarize_outcomes,
};
use cluster::console::HostProgress;
use remote::orchestrator::{HostOutcome, RunResults};
use system::StateChange;

/// The maximum length of the output of `smartup plan -o markdown`, in bytes. GitHub limits comments
/// to 65,536 characters, and the user may add a heading.
const MAX_LENGTH: usize = 65_000;
/// The maximum length of the host table, and of the list of failure causes, in the Markdown plan,
/// in bytes. The opening and closing code fences around the causes can each be as long as the
/// causes.
const MAX_PART: usize = 12_000;
/// The maximum length, in bytes, of the part of the Markdown plan that lists the nodes that are
/// missing from the cluster config.
const MAX_UNLISTED: usize = 4_000;

const TRUNCATION_NOTE: &str =
    "Long diffs are truncated. Run `smartup plan -v` to see the complete diffs.";

/// A host that `smartup apply` would change, with the planned changes.
struct ChangedHost<'a> {
    name: &'a str,
    role: &'static str,
    changes: Vec<&'a StateChange>,
}

/// Renders the plan as Markdown: a summary line, a table of the hosts, the causes of failures, a
/// collapsible list of changes for each host, and the nodes that `file` does not list.
pub fn plan_as_markdown(results: &RunResults<'_>, hosts: &dyn HostProgress, file: &Path) -> String {
    let mut parts = vec![
        summarize_outcomes(results),
        truncate_lines(&host_table(results), MAX_PART),
    ];

    let causes = describe_causes(results).join("\n");
    if !causes.is_empty() {
        parts.push(fenced("", &truncate_lines(&causes, MAX_PART)));
    }

    let unlisted = describe_unlisted_nodes(results, file).join("\n");
    let unlisted =
        (!unlisted.is_empty()).then(|| fenced("", &truncate_lines(&unlisted, MAX_UNLISTED)));

    let used: usize = parts.iter().chain(&unlisted).map(|p| p.len() + 2).sum();
    parts.extend(fit_changes(
        &changed_hosts(results, hosts),
        MAX_LENGTH.saturating_sub(used),
    ));
    parts.extend(unlisted);
    parts.join("\n\n")
}

fn host_table(results: &RunResults<'_>) -> String {
    let mut rows = vec!["| Host | Role | Result |\n|---|---|---|".to_owned()];
    for (_, listed, outcome) in results.hosts.iter().copied() {
        rows.push(format!(
            "| `{}` | {} | {} |",
            listed.name,
            listed.role.config_name(listed.witness),
            outcome_label(outcome)
        ));
    }
    rows.join("\n")
}

fn changed_hosts<'a>(
    results: &'a RunResults<'_>,
    hosts: &'a dyn HostProgress,
) -> Vec<ChangedHost<'a>> {
    let changed = results
        .hosts
        .iter()
        .copied()
        .filter_map(|(host, listed, outcome)| {
            let steps = hosts.changes().get(&host)?;
            matches!(outcome, Some(HostOutcome::WouldChange)).then(|| ChangedHost {
                name: &listed.name,
                role: listed.role.config_name(listed.witness),
                changes: steps.iter().flat_map(|(_, changes)| changes).collect(),
            })
        });
    changed.collect()
}

/// Renders the planned changes of all hosts as Markdown blocks of at most `max_bytes` bytes in
/// total. Truncates the longest diffs first, and then omits hosts. The output contains a note about
/// each kind of omission.
fn fit_changes(hosts: &[ChangedHost<'_>], max_bytes: usize) -> Vec<String> {
    let max_bytes = max_bytes.saturating_sub(2 * TRUNCATION_NOTE.len());
    let mut longest_diff = max_bytes;
    let mut parts: Vec<String>;

    loop {
        parts = hosts.iter().map(|h| h.details(longest_diff)).collect();
        if longest_diff == 0 || parts.iter().map(|p| p.len() + 2).sum::<usize>() <= max_bytes {
            break;
        }
        longest_diff /= 2;
    }

    let mut length = 0;
    let fitting = parts.iter().take_while(|part| {
        length += part.len() + 2;
        length <= max_bytes
    });
    let shown = fitting.count();

    if longest_diff < max_bytes {
        parts.insert(0, TRUNCATION_NOTE.into());
        parts.truncate(shown + 1);
    }
    if shown < hosts.len() {
        let omitted = hosts.len() - shown;
        parts.push(format!(
            "Changes on {} are not shown.",
            config::pluralize(omitted, "more host")
        ));
    }

    parts
}

impl ChangedHost<'_> {
    /// Renders the planned changes of the host as a collapsible `<details>` element. Each diff is
    /// truncated to `longest_diff` bytes.
    fn details(&self, longest_diff: usize) -> String {
        let lines = self.changes.iter().flat_map(|change| {
            let diff = change.diff.as_deref().map(str::trim_end);
            let diff = diff.map(|diff| truncate_lines(diff, longest_diff));
            std::iter::once(change.description.clone()).chain(diff)
        });
        let count = config::pluralize(self.changes.len(), "change");
        format!(
            "<details><summary><code>{}</code> ({}): {count}</summary>\n\n{}\n\n</details>",
            self.name,
            self.role,
            fenced("diff", &lines.collect::<Vec<_>>().join("\n"))
        )
    }
}

/// Wraps `text` in a Markdown code fence that is longer than any run of backticks in the text.
fn fenced(language: &str, text: &str) -> String {
    let longest = text.split(|c| c != '`').map(str::len).max().unwrap_or(0);
    let fence = "`".repeat(longest.max(2) + 1);
    format!("{fence}{language}\n{text}\n{fence}")
}

/// Returns the leading lines of `text` that fit in `max_bytes` bytes, followed by the number of
/// omitted lines if the text is truncated.
fn truncate_lines(text: &str, max_bytes: usize) -> String {
    if text.len() <= max_bytes {
        return text.to_owned();
    }
    let mut end = 0;
    for line in text.split_inclusive('\n') {
        if end + line.len() > max_bytes {
            break;
        }
        end += line.len();
    }
    let (kept, omitted) = text.split_at(end);
    format!(
        "{kept}… {} not shown",
        config::pluralize(omitted.lines().count(), "more line")
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use config::Role;
    use proptest::prelude::*;
    use remote::orchestrator::ListedHost;
    use system::{Error, StepOutcome};

    use remote::orchestrator::Orchestrator;

    use super::*;
    use crate::output::MultiHostProgress;

    /// Renders a plan with one host for each list of changes. A host with an empty list is
    /// unchanged, except for `h0`, which fails.
    fn plan(changes: Vec<Vec<StateChange>>) -> String {
        let names: Vec<String> = (0..changes.len()).map(|n| format!("h{n}")).collect();
        let listed = names.iter().map(|name| ListedHost {
            name: name.clone(),
            role: Role::Server,
            witness: false,
            selected: true,
        });
        let mut orchestrator = Orchestrator::new(listed.collect(), 8, true);
        let mut hosts = MultiHostProgress::new(names, None, false);
        for (host, changes) in changes.into_iter().enumerate() {
            if changes.is_empty() {
                let error = Error::failed("cannot connect to h0").hint("```is it up?");
                let unknown = false;
                let failed = HostOutcome::Failed { error, unknown };
                orchestrator.set_outcome(
                    host,
                    if host == 0 {
                        failed
                    } else {
                        HostOutcome::Unchanged
                    },
                );
                continue;
            }
            let (outcome, took) = (StepOutcome::WouldChange, Duration::ZERO);
            hosts.add_step(&mut orchestrator, host, "step", outcome, changes, took);
        }
        plan_as_markdown(&orchestrator.results(), &hosts, Path::new("cluster.yaml"))
    }

    fn change(description: &str, diff: &str) -> StateChange {
        StateChange {
            description: description.into(),
            diff: Some(diff.into()).filter(|d: &String| !d.is_empty()),
        }
    }

    #[test]
    fn renders_a_summary_a_table_and_collapsible_changes() {
        let hostile = change(
            "write /etc/motd",
            "+++ /etc/motd\n+````\n+</details> @everyone\n",
        );
        let label = change("label disk=ssd", "");
        insta::assert_snapshot!(plan(vec![vec![], vec![hostile, label], vec![]]));
    }

    #[test]
    fn the_longest_diffs_are_truncated_first() {
        let long = "+a line of a file\n".repeat(9_000);
        let hosts = vec![vec![change("long", &long), change("short", "+short\n")]; 3];
        let text = plan(hosts);
        assert!(text.len() < MAX_LENGTH && text.len() > MAX_LENGTH / 3);
        assert!(text.contains(TRUNCATION_NOTE));
        assert_eq!(text.matches("\n+short\n").count(), 3);
        assert_eq!(text.matches(" more lines not shown").count(), 3);
    }

    #[test]
    fn thousands_of_hosts_fit_in_the_length_limit() {
        let text = plan(vec![vec![change("label disk=ssd", "+a\n+b\n")]; 5_000]);
        assert!(text.len() < MAX_LENGTH, "{}", text.len());
        assert!(text.starts_with("5000 hosts: 5000 would change\n"));
        assert!(text.ends_with(" more hosts are not shown."), "{text}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn text_cannot_close_its_code_fence(text in "[`~\n a|<>]{0,40}") {
            let fenced = fenced("diff", &text);
            let lines: Vec<&str> = fenced.lines().collect();
            let fence = lines[0].trim_end_matches("diff");
            let closes = |line: &&str| line.trim().starts_with(fence);
            let closed = lines[1..].iter().position(closes);
            prop_assert_eq!(closed, Some(lines.len() - 2));
        }

        #[test]
        fn any_host_output_fits_in_the_length_limit(
            fragment in "[`a]{0,9}", times in 1_usize..9_000, hosts in 1_usize..4,
        ) {
            let long_change = change(&fragment.repeat(times), &fragment.repeat(times));
            prop_assert!(plan(vec![vec![long_change]; hosts]).len() < MAX_LENGTH);
        }
    }
}
