//! The pages of `docs/reference`, made from the command line, the schemas and the checks.

use std::fs;

use clap::{Arg, Command};
use cluster::PreflightCheck;
use lifecycle::doctor::{CHECKS, CheckScope};
use serde_json::{Value, json};

use super::{command_line, in_repository};

#[test]
fn the_reference_is_what_the_code_says() {
    const UPDATE: &str = "SMARTUP_UPDATE_DOCS";
    for (name, lines) in [
        ("commands", commands_page()),
        ("cluster-yaml", cluster_page()),
        ("api", api_page()),
        ("checks", preflight_page()),
        ("doctor", doctor_page()),
    ] {
        let path = in_repository(&format!("docs/reference/{name}.md"));
        let page = format!(
            "<!-- Made from the code: {UPDATE}=1 cargo test -->\n\n{}\n",
            lines.join("\n").trim_end()
        );
        if std::env::var_os(UPDATE).is_some() {
            fs::write(&path, &page).unwrap();
        }
        assert!(
            fs::read_to_string(path).unwrap() == page,
            "{name}.md is out of date: {UPDATE}=1 cargo test"
        );
    }
}

/// A text of the code as one line of Markdown.
fn markdown_line(text: &str) -> String {
    let mut is_code = false;
    let mut line = String::new();
    for c in text
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .chars()
    {
        is_code ^= c == '`';
        if c == '|' || (!is_code && "<*".contains(c)) {
            line.push('\\');
        }
        line.push(c);
    }
    line
}

fn commands_page() -> Vec<String> {
    let mut lines =
        vec!["# Commands\n\nThe options of `smartup` itself hold for all commands.\n".into()];
    describe_command(&mut command_line(), 0, &mut lines);
    lines
}

fn describe_command(command: &mut Command, depth: usize, lines: &mut Vec<String>) {
    let name = command.get_bin_name().unwrap_or("smartup");
    lines.push(format!("{} {name}\n", if depth < 2 { "##" } else { "###" }));
    let about = command
        .get_long_about()
        .or(command.get_about())
        .unwrap()
        .to_string();
    lines.extend(
        about
            .split("\n\n")
            .map(|paragraph| markdown_line(paragraph) + "\n"),
    );
    let examples = command
        .get_after_help()
        .map(|text| format!("\n\n{text}"))
        .unwrap_or_default();
    lines.push(format!(
        "```text\n{}{examples}\n```\n",
        command.render_usage()
    ));
    let rows: Vec<_> = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && (depth == 0 || !is_everywhere(arg)))
        .map(argument_row)
        .collect();
    if !rows.is_empty() {
        lines.push(format!(
            "| argument | meaning |\n|---|---|\n{}\n",
            rows.join("\n")
        ));
    }
    for subcommand in command.get_subcommands_mut() {
        if !subcommand.is_hide_set() && subcommand.get_name() != "help" {
            describe_command(subcommand, depth + 1, lines);
        }
    }
}

fn is_everywhere(arg: &Arg) -> bool {
    arg.is_global_set() || matches!(arg.get_long(), Some("help" | "version"))
}

fn argument_row(arg: &Arg) -> String {
    let short = arg
        .get_short()
        .map(|short| format!("-{short}, "))
        .unwrap_or_default();
    let mut meaning = vec![arg.get_help().map(ToString::to_string).unwrap_or_default()];
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values: Vec<_> = values
            .iter()
            .map(clap::builder::PossibleValue::get_name)
            .collect();
        if !values.is_empty() {
            meaning.push(format!("[one of: {}]", values.join(", ")));
        }
        let defaults: Vec<_> = arg
            .get_default_values()
            .iter()
            .map(|value| value.display().to_string())
            .collect();
        if !defaults.is_empty() {
            meaning.push(format!("[default: {}]", defaults.join(",")));
        }
    }
    format!(
        "| {} | {} |",
        markdown_line(&format!("`{short}{arg}`")),
        markdown_line(&meaning.join(" "))
    )
}

fn cluster_page() -> Vec<String> {
    let mut lines = vec!["# Keys of cluster.yaml\n\nExamples, and the rules between keys: [cluster.yaml](../usage/cluster-yaml.md).\n".into()];
    describe_object("", &cluster::file::json_schema(), &mut lines);
    lines
}

fn api_page() -> Vec<String> {
    let mut lines = vec!["# The API\n\nAs `kubectl explain` has it. How it is used: [smart updates](../usage/updates.md).\n".into()];
    for crd in updates::api::crds() {
        let schema = json!(crd.spec.versions[0].schema);
        describe_object(&crd.spec.names.kind, &schema["openAPIV3Schema"], &mut lines);
    }
    lines
}

fn preflight_page() -> Vec<String> {
    let mut lines = vec![
        "# Checks before a change\n".into(),
        "When they are made, and how one is ignored: [checks](../usage/checks.md).\n".into(),
        "| name | what is looked at | when it is not so |\n|---|---|---|".into(),
    ];
    for check in PreflightCheck::ALL {
        let (subject, otherwise) = check.description();
        lines.push(format!(
            "| `{check}` | {} | {} |",
            markdown_line(subject),
            markdown_line(otherwise)
        ));
    }
    lines
}

fn doctor_page() -> Vec<String> {
    let mut lines = vec![
        "# Checks of doctor\n".into(),
        "How they are made, and what the verdicts mean: [doctor](../usage/doctor.md).\n".into(),
    ];
    let mut checks = CHECKS.to_vec();
    checks.sort_by_key(|check| check.scope);
    for section in checks.chunk_by(|a, b| a.scope == b.scope) {
        let title = match section[0].scope {
            CheckScope::Host => "The host",
            CheckScope::Membership => "Its part in the cluster",
            CheckScope::Cluster => "The cluster",
            CheckScope::BetweenHosts => "Between hosts",
        };
        lines.push(format!("## {title}\n\n| check | fine when |\n|---|---|"));
        for check in section {
            let fine_when = markdown_line(check.fine_when);
            lines.push(format!("| `{}` | {fine_when} |", check.name));
        }
        lines.push(String::new());
    }
    lines
}

/// A table of an object's fields, and one for each object in it.
fn describe_object(path: &str, schema: &Value, lines: &mut Vec<String>) {
    if let Some(item) = schema.get("items") {
        return describe_object(&format!("{path}[]"), item, lines);
    }
    let Some(fields) = schema["properties"].as_object() else {
        return;
    };
    let fields: std::collections::BTreeMap<_, _> = fields.iter().collect();
    if !path.is_empty() {
        lines.push(format!("## {}\n", path.trim_start_matches('.')));
    }
    lines.push("| field | type | meaning |\n|---|---|---|".into());
    for (name, field) in &fields {
        let is_required = schema["required"]
            .as_array()
            .is_some_and(|all| all.contains(&json!(name)));
        let note = match field.get("default") {
            _ if is_required => ", required".into(),
            Some(default) if !default.is_object() => format!(", default `{default}`"),
            _ => String::new(),
        };
        let meaning = markdown_line(field["description"].as_str().unwrap_or_default());
        lines.push(format!(
            "| `{name}` | {}{note} | {meaning} |",
            type_name(field)
        ));
    }
    lines.push(String::new());
    for (name, field) in fields {
        describe_object(&format!("{path}.{name}"), field, lines);
    }
}

fn type_name(schema: &Value) -> String {
    if let Some(words) = schema["enum"].as_array() {
        let words: Vec<_> = words.iter().filter_map(Value::as_str).collect();
        return format!("`{}`", words.join("`, `"));
    }
    match (schema["type"].as_str(), schema["anyOf"].get(0)) {
        _ if schema["x-kubernetes-int-or-string"] == true => "integer or string".into(),
        (Some("array"), _) => format!("list of {}", type_name(&schema["items"])),
        (Some(name), _) => name.into(),
        // the other one is a variable of the environment
        (None, Some(first)) => type_name(first),
        (None, None) => panic!("no type: {schema}"),
    }
}
