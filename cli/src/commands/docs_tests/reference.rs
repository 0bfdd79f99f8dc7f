//! Generates the pages in `docs/reference` from the command line, the schemas and the checks.

use std::fs;

use clap::{Arg, Command};
use config::PreflightCheck;
use host::doctor::{CHECKS, CheckScope};
use serde_json::{Value, json};

use super::{command_line, in_repository};
use crate::commands::GLOBAL_OPTIONS;
use crate::commands::connect::SSH_OPTIONS;
use crate::commands::target::TARGET_OPTIONS;
use crate::output::OUTPUT_OPTIONS;

#[test]
fn the_reference_pages_are_up_to_date() {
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
            "<!-- Generated file. To update, run: {UPDATE}=1 cargo test -->\n\n{}\n",
            lines.join("\n").trim_end()
        );
        if std::env::var_os(UPDATE).is_some() {
            fs::write(&path, &page).unwrap();
        }
        assert!(
            fs::read_to_string(path).unwrap() == page,
            "{name}.md is out of date. To update, run: {UPDATE}=1 cargo test"
        );
    }
}

/// Joins a text into one line, and escapes the characters that Markdown would interpret.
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

/// A group of command-line options that have the same help heading and that many commands share.
/// The command reference documents the group once.
struct SharedOptions {
    heading: &'static str,
    rows: Vec<String>,
}

impl SharedOptions {
    /// The minimum number of commands that must have an option for the reference to list the option
    /// as shared. An option with fewer uses is documented with its commands.
    const MIN_USES: usize = 3;

    fn collect(root: &Command, heading: &'static str) -> Self {
        let mut uses = Vec::new();
        collect_rows(root, heading, &mut uses);
        let mut rows = Vec::new();
        for row in &uses {
            let count = uses.iter().filter(|other| *other == row).count();
            if count >= Self::MIN_USES && !rows.contains(row) {
                rows.push(row.clone());
            }
        }
        Self { heading, rows }
    }

    fn contains(&self, arg: &Arg) -> bool {
        self.rows.contains(&argument_row(arg))
    }

    /// Returns a Markdown link to this group of shared options, or `None` if the command has none
    /// of the options. The flags follow the link if the command has only some of the options.
    fn link(&self, command: &Command) -> Option<String> {
        let flags: Vec<_> = command
            .get_arguments()
            .filter(|arg| self.contains(arg))
            .filter_map(|arg| Some(format!("`--{}`", arg.get_long()?)))
            .collect();
        let anchor = self.heading.to_lowercase().replace(' ', "-");
        let link = format!("[{}](#{anchor})", self.heading);
        match flags.len() {
            0 => None,
            count if count == self.rows.len() => Some(link),
            _ => Some(format!("{link} ({})", flags.join(", "))),
        }
    }
}

/// Appends one Markdown table row for each option under the help heading `heading`, in `command`
/// and in all its documented subcommands.
fn collect_rows(command: &Command, heading: &str, rows: &mut Vec<String>) {
    let has_heading = |arg: &&Arg| arg.get_help_heading() == Some(heading);
    let options = command.get_arguments().filter(has_heading);
    rows.extend(options.map(argument_row));
    for subcommand in command.get_subcommands().filter(|c| is_documented(c)) {
        collect_rows(subcommand, heading, rows);
    }
}

fn is_documented(command: &Command) -> bool {
    !command.is_hide_set() && command.get_name() != "help"
}

fn commands_page() -> Vec<String> {
    let mut root = command_line();
    let shared = [TARGET_OPTIONS, SSH_OPTIONS, OUTPUT_OPTIONS]
        .map(|heading| SharedOptions::collect(&root, heading));
    let mut lines = vec!["# Commands\n".into()];
    lines.extend(description(&root));
    lines.push(
        "## Shared options\n\nEvery command accepts the global options. \
         Each command below lists the other shared options that the command accepts.\n"
            .into(),
    );
    for group in &shared {
        lines.push(format!("### {}\n", group.heading));
        lines.push(argument_table(&group.rows));
    }
    let global: Vec<_> = root.get_arguments().map(argument_row).collect();
    lines.push(format!("### {GLOBAL_OPTIONS}\n"));
    lines.push(argument_table(&global));
    describe_subcommands(&mut root, "##", &shared, &mut lines);
    lines
}

/// Returns the paragraphs of a command's description.
fn description(command: &Command) -> Vec<String> {
    let about = command.get_long_about().or(command.get_about());
    let about = about.unwrap().to_string();
    about
        .split("\n\n")
        .map(|paragraph| format!("{}.\n", markdown_line(paragraph).trim_end_matches('.')))
        .collect()
}

/// Appends one section for each subcommand to the command reference. `level` is the Markdown prefix
/// of the section titles.
fn describe_subcommands(
    parent: &mut Command,
    level: &str,
    shared: &[SharedOptions],
    lines: &mut Vec<String>,
) {
    for command in parent.get_subcommands_mut().filter(|c| is_documented(c)) {
        lines.push(format!("{level} {}\n", command.get_bin_name().unwrap()));
        lines.extend(description(command));
        if command.has_subcommands() {
            describe_subcommands(command, "###", shared, lines);
        } else {
            describe_usage(command, shared, lines);
        }
    }
}

/// Appends the synopsis, the examples and the arguments of a command without subcommands.
fn describe_usage(command: &mut Command, shared: &[SharedOptions], lines: &mut Vec<String>) {
    let usage = command.render_usage();
    let examples = command.get_after_help().unwrap();
    lines.push(format!("```text\n{usage}\n\n{examples}\n```\n"));
    let rows: Vec<_> = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && !is_global(arg))
        .filter(|arg| !shared.iter().any(|group| group.contains(arg)))
        .map(argument_row)
        .collect();
    if !rows.is_empty() {
        lines.push(argument_table(&rows));
    }
    let groups: Vec<_> = shared.iter().filter_map(|g| g.link(command)).collect();
    if !groups.is_empty() {
        lines.push(format!("Shared options: {}.\n", groups.join(", ")));
    }
}

fn is_global(arg: &Arg) -> bool {
    arg.is_global_set() || matches!(arg.get_long(), Some("help" | "version"))
}

fn argument_table(rows: &[String]) -> String {
    let rows = rows.join("\n");
    format!("| Argument | Description |\n|---|---|\n{rows}\n")
}

fn argument_row(arg: &Arg) -> String {
    let short = arg
        .get_short()
        .map(|short| format!("-{short}, "))
        .unwrap_or_default();
    let mut help = vec![arg.get_help().map(ToString::to_string).unwrap_or_default()];
    if arg.get_action().takes_values() {
        let defaults: Vec<_> = arg
            .get_default_values()
            .iter()
            .map(|value| value.display().to_string())
            .collect();
        if !defaults.is_empty() {
            help.push(format!("[default: {}]", defaults.join(",")));
        }
        let values = arg.get_possible_values();
        let values: Vec<_> = values
            .iter()
            .map(clap::builder::PossibleValue::get_name)
            .collect();
        if !values.is_empty() && !arg.is_hide_possible_values_set() {
            help.push(format!("[possible values: {}]", values.join(", ")));
        }
    }
    format!(
        "| {} | {} |",
        markdown_line(&format!("`{short}{arg}`")),
        markdown_line(&help.join(" "))
    )
}

fn cluster_page() -> Vec<String> {
    let mut lines = vec![
        "# cluster.yaml reference\n".into(),
        "This page lists all keys of the cluster config. For examples, see the \
         [cluster config guide](../guides/setup/cluster-config.md).\n"
            .into(),
    ];
    let schema = config::file::json_schema(cluster::config::updates_config::updates_rules());
    describe_object("", &schema, &mut lines);
    lines
}

fn api_page() -> Vec<String> {
    let mut lines = vec![
        "# UpdateManager and NodeUpdate API\n".into(),
        "This page lists the fields of the operator's custom resources. `kubectl explain` shows \
         the same descriptions. For examples, see the \
         [guide to managing updates](../guides/updates/manage-updates.md).\n"
            .into(),
    ];
    for crd in updates_api::api::crds() {
        let schema = json!(crd.spec.versions[0].schema);
        describe_object(&crd.spec.names.kind, &schema["openAPIV3Schema"], &mut lines);
    }
    lines
}

fn preflight_page() -> Vec<String> {
    let mut lines = vec![
        "# Preflight checks\n".into(),
        "smartup runs these checks on each host before changing the host. A failed check stops the \
         command, unless the table lists the result as a warning. `Fails` means that the host does \
         not meet a requirement. `Refuses` means that continuing would be unsafe, and the exit \
         code is 4.\n"
            .into(),
        "You can override both results. Pass the name of the check to `init --ignore` or `join \
         --ignore`, or add it to `ignore` in [cluster.yaml](cluster-yaml.md).\n"
            .into(),
        "| Check | Description | If the check fails |\n|---|---|---|".into(),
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
        "# Doctor checks\n".into(),
        "`smartup doctor` runs these checks. To run only some checks, pass their names to \
         `--checks`. To diagnose a specific symptom, see the \
         [troubleshooting guide](../guides/operations/troubleshooting.md).\n"
            .into(),
    ];
    let mut checks = CHECKS.to_vec();
    checks.sort_by_key(|check| check.scope);
    for section in checks.chunk_by(|a, b| a.scope == b.scope) {
        let title = match section[0].scope {
            CheckScope::Host => "Host",
            CheckScope::Membership => "Cluster membership",
            CheckScope::Cluster => "Cluster",
            CheckScope::BetweenHosts => "Between hosts",
        };
        lines.push(format!("## {title}\n\n| Check | Description |\n|---|---|"));
        for check in section {
            let description = markdown_line(check.description);
            lines.push(format!("| `{}` | {description} |", check.name));
        }
        lines.push(String::new());
    }
    lines
}

/// Appends a Markdown table of the fields in the JSON Schema of an object, and one table for each
/// nested object.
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
    lines.push("| Field | Type | Description |\n|---|---|---|".into());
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
        // The second alternative is a reference to an environment variable.
        (None, Some(first)) => type_name(first),
        (None, None) => panic!("no type: {schema}"),
    }
}
