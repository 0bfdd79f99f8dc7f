//! The lists of the names that the programs of users rely on.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

pub(crate) const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/names");
const CHANGELOG: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../CHANGELOG.md");
const UPDATE: &str = "SMARTUP_UPDATE_DOCS";
const REMOVED: &str = " (removed)";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    InUse,
    Removed,
}

struct NameList(BTreeMap<String, Status>);

impl NameList {
    fn parse(text: &str) -> Self {
        let entry = |line: &str| match line.strip_suffix(REMOVED) {
            Some(name) => (name.to_owned(), Status::Removed),
            None => (line.to_owned(), Status::InUse),
        };
        Self(text.lines().map(entry).collect())
    }

    fn to_text(&self) -> String {
        let mut text = String::new();
        for (name, status) in &self.0 {
            text.push_str(name);
            if *status == Status::Removed {
                text.push_str(REMOVED);
            }
            text.push('\n');
        }
        text
    }

    /// Never deletes or changes an entry, so that the removal of a name is a deliberate edit.
    fn add(&mut self, names: &BTreeSet<String>) {
        for name in names {
            self.0.entry(name.clone()).or_insert(Status::InUse);
        }
    }

    fn problems(&self, current: &BTreeSet<String>, changelog: &str) -> Vec<String> {
        let mut problems: Vec<_> = current
            .iter()
            .filter(|name| !self.0.contains_key(*name))
            .map(|name| format!("{name} is not listed; run `{UPDATE}=1 cargo test public_names`"))
            .collect();

        for (name, status) in &self.0 {
            let problem = match (status, current.contains(name)) {
                (Status::InUse, false) => {
                    "has disappeared; restore the name, or append ` (removed)` to its line, and add \
                     an upgrade step to CHANGELOG.md"
                }
                (Status::Removed, true) => "exists; delete ` (removed)` from its line",
                (Status::Removed, false) if !self.has_upgrade_step(name, changelog) => {
                    "is removed; add an upgrade step with the name in backticks to CHANGELOG.md"
                }
                _ => continue,
            };
            problems.push(format!("{name} {problem}"));
        }
        problems
    }

    /// Returns true if the changelog mentions `name`, or a removed command or field that contains
    /// `name`. The mention omits a prefix such as `UpdateManager: `.
    fn has_upgrade_step(&self, name: &str, changelog: &str) -> bool {
        let parents = name.match_indices([' ', '.', '[', '=']);
        parents
            .map(|(end, _)| &name[..end])
            .chain([name])
            .filter(|name| self.0.get(*name) == Some(&Status::Removed))
            .map(|name| name.split_once(": ").map_or(name, |(_, path)| path))
            .any(|mention| changelog.contains(&format!("`{mention}`")))
    }
}

/// Fails unless `names/LIST.txt` has exactly the `current` names, apart from the removed names that
/// have an upgrade step in the changelog. With `SMARTUP_UPDATE_DOCS`, first adds the new names.
#[track_caller]
pub fn check_names(list: &str, current: impl IntoIterator<Item = String>) {
    let current: BTreeSet<String> = current.into_iter().collect();
    let path = Path::new(DIRECTORY).join(format!("{list}.txt"));
    let mut listed = NameList::parse(&fs::read_to_string(&path).unwrap());

    if std::env::var_os(UPDATE).is_some() {
        listed.add(&current);
        fs::write(&path, listed.to_text()).unwrap();
    }

    let problems = listed.problems(&current, &fs::read_to_string(CHANGELOG).unwrap());
    assert!(
        problems.is_empty(),
        "integration/formats/names/{list}.txt:\n{}",
        problems.join("\n")
    );
}

/// Returns `METRIC` and `METRIC LABEL` for each sample in the response of `/metrics`. No label value
/// may contain a comma.
pub fn metric_names(response: &str) -> Vec<String> {
    let mut names = Vec::new();
    for line in response.lines().filter(|line| !line.starts_with('#')) {
        let (metric, rest) = line.split_once(['{', ' ']).unwrap();
        names.push(metric.to_owned());

        let labels = rest.split(',').filter_map(|pair| pair.split_once('='));
        names.extend(labels.map(|(label, _)| format!("{metric} {label}")));
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|&name| name.to_owned()).collect()
    }

    fn passes(list: &str, current: &[&str], changelog: &str) -> bool {
        NameList::parse(list)
            .problems(&names(current), changelog)
            .is_empty()
    }

    #[test]
    fn a_new_name_and_a_missing_name_fail() {
        assert!(passes("a\nb\n", &["a", "b"], ""));
        assert!(!passes("a\n", &["a", "b"], ""));
        assert!(!passes("a\nb\n", &["a"], "`b`"));
    }

    #[test]
    fn a_removed_name_needs_an_upgrade_step() {
        assert!(passes("Kind: a.b (removed)", &[], "Delete `a.b`."));
        assert!(!passes("Kind: a.b (removed)", &[], "Delete `a.bc`."));
        assert!(!passes("a (removed)", &["a"], "`a`"));
    }

    #[test]
    fn only_a_removed_parent_stands_for_its_children() {
        assert!(passes("a (removed)\na --b (removed)", &[], "`a`"));
        assert!(!passes("a\na --b (removed)", &["a"], "`a`"));
        assert!(!passes("a (removed)\nab (removed)", &[], "`a`"));
    }

    #[test]
    fn an_update_only_adds_names() {
        let mut list = NameList::parse("b\nc (removed)\n");
        list.add(&names(&["a", "c"]));
        assert_eq!(list.to_text(), "a\nb\nc (removed)\n");
    }

    #[test]
    fn a_metric_has_a_name_for_each_label() {
        let response = "# TYPE a counter\na_total 1\nb{c=\"\",d=\"e\"} 0\n# EOF\n";
        assert_eq!(metric_names(response), ["a_total", "b", "b c", "b d"]);
    }
}
