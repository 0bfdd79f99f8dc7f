//! The files and objects that earlier releases have stored.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde_json::Value;
use tempfile::TempDir;

pub(crate) const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/samples");
pub(crate) const LATEST_FORMAT: u32 = 2;

/// The samples that format 1 does not have, with the first format that has them.
const ADDED_LATER: [(&str, u32); 4] = [
    ("failed-scripts", 2),
    ("k3s-restart", 2),
    ("restrictions", 2),
    ("unprepared-rollbacks", 3),
];

/// A file that the code of an earlier release has written.
#[derive(Debug, Clone)]
pub struct Sample {
    pub format: u32,
    pub path: PathBuf,
}

impl Sample {
    pub fn text(&self) -> String {
        fs::read_to_string(&self.path).unwrap()
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text()).unwrap_or_else(|e| panic!("{self:?}: {e}"))
    }

    /// Returns each line of a file such as the journal.
    pub fn json_lines(&self) -> Vec<Value> {
        let text = self.text();
        text.lines().map(|line| line.parse().unwrap()).collect()
    }

    /// Returns the root directory of a host that has only this sample, at the absolute `path`.
    pub fn on_host(&self, path: &str) -> TempDir {
        let root = tempfile::tempdir().unwrap();
        let target = root.path().join(path.trim_start_matches('/'));
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::copy(&self.path, target).unwrap();
        root
    }

    /// Fails unless `loaded` has every value of this sample.
    #[track_caller]
    pub fn assert_whole(&self, loaded: &impl Serialize) {
        self.assert_part_whole(&self.json(), loaded);
    }

    /// Fails unless `loaded` has every value of `stored`, which is a part of this sample.
    #[track_caller]
    pub fn assert_part_whole(&self, stored: &Value, loaded: &impl Serialize) {
        let lost = lost_fields(stored, &serde_json::to_value(loaded).unwrap());
        assert!(lost.is_empty(), "{} loses {lost:?}", self.path.display());
    }

    /// Returns true if `name` is the name of the file or of one of its directories.
    pub(crate) fn is_named(&self, name: &str) -> bool {
        let relative = self.path.strip_prefix(DIRECTORY).unwrap();
        relative.iter().skip(1).any(|part| part == name)
    }
}

/// Returns the samples of all formats whose file or directory has the name `name`, oldest format
/// first. Panics if a format has no such sample, unless a later format has added the sample.
///
/// Pass a string literal, because a test searches the sources for the samples that are in use.
pub fn samples(name: &str) -> Vec<Sample> {
    let mut found = all_samples();
    found.retain(|sample| sample.is_named(name));

    let added = ADDED_LATER.iter().find(|(added, _)| *added == name);
    for format in added.map_or(1, |(_, first)| *first)..=LATEST_FORMAT {
        assert!(
            found.iter().any(|sample| sample.format == format),
            "format {format} has no sample named {name}; see integration/formats/README.md"
        );
    }
    found
}

/// Returns the data that `component` has added to the journals of all formats. Panics if a format has none.
pub fn journal_data(component: &str) -> Vec<(Sample, Value)> {
    let mut found = Vec::new();
    for sample in samples("journal") {
        for entry in sample.json_lines() {
            if entry["component"] == component {
                found.push((sample.clone(), entry["data"].clone()));
            }
        }
    }

    for format in 1..=LATEST_FORMAT {
        assert!(
            found.iter().any(|(sample, _)| sample.format == format),
            "no journal of format {format} has an entry of the component {component}"
        );
    }
    found
}

pub(crate) fn all_samples() -> Vec<Sample> {
    let mut all = Vec::new();
    for format in 1..=LATEST_FORMAT {
        let files = files_in(&Path::new(DIRECTORY).join(format.to_string()));
        all.extend(files.into_iter().map(|path| Sample { format, path }));
    }
    all
}

/// Returns the sorted paths of all files below `directory`.
pub(crate) fn files_in(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_in(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Returns the path of each value of `stored` that is missing or different in `loaded`, such as
/// `spec.groups[0].name`. `loaded` may have additional fields, and may omit a null, false or empty value.
pub fn lost_fields(stored: &Value, loaded: &Value) -> Vec<String> {
    lost_below("", stored, loaded)
}

fn lost_below(path: &str, stored: &Value, loaded: &Value) -> Vec<String> {
    match (stored, loaded) {
        (Value::Object(fields), Value::Object(_) | Value::Null) => {
            let separator = if path.is_empty() { "" } else { "." };
            fields
                .iter()
                .flat_map(|(name, value)| {
                    lost_below(&format!("{path}{separator}{name}"), value, &loaded[name])
                })
                .collect()
        }
        (Value::Array(items), Value::Array(kept)) if items.len() == kept.len() => items
            .iter()
            .zip(kept)
            .enumerate()
            .flat_map(|(index, (item, kept))| lost_below(&format!("{path}[{index}]"), item, kept))
            .collect(),
        _ if stored == loaded || (is_empty(stored) && is_empty(loaded)) => Vec::new(),
        _ => vec![path.to_owned()],
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(_) => false,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}
