//! Checks that every sample and every list has a test, and checks the names that only the sources have.

mod json_output;

use std::fs;
use std::path::Path;

use serde_json::json;

use crate::samples::{all_samples, files_in};
use crate::{check_names, lost_fields};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

struct Source {
    /// The path in the repository.
    path: String,
    /// The text without comment lines.
    code: String,
}

/// Returns the Rust files in the `src` directory of each crate.
fn all_sources() -> Vec<Source> {
    let mut crates = Vec::new();
    for layer in fs::read_dir(REPOSITORY).unwrap() {
        let layer = layer.unwrap().path();
        let nested = fs::read_dir(&layer).into_iter().flatten();
        crates.extend(nested.map(|entry| entry.unwrap().path()));
        crates.push(layer);
    }
    crates.retain(|directory| directory.join("Cargo.toml").is_file());
    crates.sort();

    let mut sources = Vec::new();
    for directory in crates.iter().map(|directory| directory.join("src")) {
        if !directory.is_dir() {
            continue;
        }
        for path in files_in(&directory) {
            if path.extension().is_some_and(|suffix| suffix == "rs") {
                let text = fs::read_to_string(&path).unwrap();
                let is_code = |line: &&str| !line.trim_start().starts_with("//");
                sources.push(Source {
                    path: path.strip_prefix(REPOSITORY).unwrap().display().to_string(),
                    code: text.lines().filter(is_code).collect::<Vec<_>>().join("\n"),
                });
            }
        }
    }
    sources
}

/// Returns the sources of the binary, without their tests.
fn product_sources() -> Vec<Source> {
    let mut sources = all_sources();
    sources.retain(|Source { path, .. }| {
        !path.starts_with("integration/") && !path.contains("tests.") && !path.contains("tests/")
    });
    for Source { code, .. } in &mut sources {
        code.truncate(code.find("mod tests {").unwrap_or(code.len()));
    }
    sources
}

/// Returns the text between each `start` and the next double quote.
fn quoted_after<'a>(code: &'a str, start: &str) -> Vec<&'a str> {
    code.split(start)
        .skip(1)
        .filter_map(|rest| Some(rest.split_once('"')?.0))
        .collect()
}

/// Returns the first argument of each call of `function`, if the argument is a string literal.
fn arguments_of(function: &str) -> Vec<String> {
    let mut arguments = Vec::new();
    for source in all_sources() {
        let code: String = source.code.split_whitespace().collect();
        let found = quoted_after(&code, &format!("{function}(\""));
        arguments.extend(found.into_iter().map(str::to_owned));
    }
    arguments
}

#[test]
fn a_test_reads_each_sample() {
    let names = arguments_of("samples");
    let mut unread = all_samples();
    unread.retain(|sample| !names.iter().any(|name| sample.is_named(name)));
    assert!(unread.is_empty(), "no test reads {unread:#?}");
}

#[test]
fn the_samples_belong_to_a_known_format() {
    let files = files_in(Path::new(crate::samples::DIRECTORY));
    assert_eq!(files.len(), all_samples().len(), "raise LATEST_FORMAT");
}

#[test]
fn a_test_checks_each_list_of_names() {
    let checked = arguments_of("check_names");
    for path in files_in(Path::new(crate::names::DIRECTORY)) {
        let list = path.file_stem().unwrap().display().to_string();
        assert!(checked.contains(&list), "no test checks the list {list}");
    }
}

#[test]
fn a_missing_or_changed_value_is_lost() {
    let stored =
        json!({ "a": 0, "b": [{ "c": "x" }], "d": [1, 2], "e": { "f": true }, "g": false });
    let loaded = json!({ "b": [{ "c": "y" }], "d": [1], "g": true });
    assert_eq!(
        lost_fields(&stored, &loaded),
        ["a", "b[0].c", "d", "e.f", "g"]
    );
}

#[test]
fn an_empty_value_may_be_omitted_and_a_field_may_be_added() {
    let stored = json!({ "a": null, "b": false, "c": "", "d": [], "e": { "f": {} }, "g": 1 });
    assert!(lost_fields(&stored, &json!({ "g": 1, "h": 2 })).is_empty());
}

#[test]
fn the_public_names_of_labels_annotations_and_taints() {
    let mut names = Vec::new();
    for source in product_sources() {
        for prefix in ["smartup/", "maintenance.virtuozzo.io/"] {
            let keys = quoted_after(&source.code, &format!("\"{prefix}"));
            let is_key = |key: &&str| {
                !key.is_empty() && key.chars().all(|c| c.is_ascii_lowercase() || c == '-')
            };
            names.extend(
                keys.into_iter()
                    .filter(is_key)
                    .map(|key| format!("{prefix}{key}")),
            );
        }
    }
    check_names("labels", names);
}

#[test]
fn the_public_names_of_environment_variables() {
    let mut names = Vec::new();
    for source in product_sources() {
        // The macros `env!` and `option_env!` read the environment of the build.
        let code = source.code.replace("env!(\"", "");
        let suffixes = quoted_after(&code, "\"SMARTUP_");
        names.extend(suffixes.iter().map(|suffix| format!("SMARTUP_{suffix}")));
    }
    check_names("environment", names);
}

#[test]
fn the_public_names_of_alerts() {
    let path = Path::new(REPOSITORY).join("deploy/monitoring/alerts.yaml");
    let rules = fs::read_to_string(path).unwrap();
    let alerts = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "));
    check_names("alerts", alerts.map(str::to_owned));
}
