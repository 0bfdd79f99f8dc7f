//! Generates the pages in `docs/reference` from the command line, the schemas and the checks.

use std::collections::BTreeMap;
use std::fs;

use clap::{Arg, Command};
use config::PreflightCheck;
use host::doctor::{CHECKS, CheckScope};
use serde_json::{Value, json};
use updates_api::api::{Reason, State};
use updates_api::names;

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

/// Returns the anchor that GitHub and mdBook derive from a heading.
fn anchor(heading: &str) -> String {
    heading
        .to_lowercase()
        .replace(' ', "-")
        .replace(['.', '[', ']'], "")
}

/// The heading of the shared options that belong to no other group.
const OTHER_OPTIONS: &str = "Other shared options";
const SHARED_HEADINGS: [&str; 4] = [TARGET_OPTIONS, SSH_OPTIONS, OUTPUT_OPTIONS, OTHER_OPTIONS];

/// A group of options that many commands share. The command reference documents the group once.
struct SharedOptions {
    heading: &'static str,
    rows: Vec<String>,
}

impl SharedOptions {
    /// An option with fewer uses is documented with its first command.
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

    /// Returns a link to this group if `command` has all of its options, and otherwise the flags
    /// that the command has.
    fn mentions(&self, command: &Command) -> Vec<String> {
        let flags: Vec<_> = own_arguments(command)
            .filter(|arg| self.contains(arg))
            .filter_map(flag)
            .collect();

        if flags.len() == self.rows.len() && self.heading != OTHER_OPTIONS {
            vec![format!("[{}](#{})", self.heading, anchor(self.heading))]
        } else {
            flags
        }
    }
}

/// Appends one table row for each option under `heading`, in `command` and in all its documented
/// subcommands.
fn collect_rows(command: &Command, heading: &str, rows: &mut Vec<String>) {
    rows.extend(
        own_arguments(command)
            .filter(|arg| !arg.is_positional() && shared_heading(arg) == heading)
            .map(argument_row),
    );
    for subcommand in command.get_subcommands().filter(|c| is_documented(c)) {
        collect_rows(subcommand, heading, rows);
    }
}

fn shared_heading(arg: &Arg) -> &str {
    arg.get_help_heading()
        .filter(|heading| SHARED_HEADINGS.contains(heading))
        .unwrap_or(OTHER_OPTIONS)
}

fn own_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && !is_global(arg))
}

/// Returns `None` for a positional argument.
fn flag(arg: &Arg) -> Option<String> {
    Some(format!("`--{}`", arg.get_long()?))
}

fn is_documented(command: &Command) -> bool {
    !command.is_hide_set() && command.get_name() != "help"
}

fn commands_page() -> Vec<String> {
    let mut root = command_line();
    let shared = SHARED_HEADINGS.map(|heading| SharedOptions::collect(&root, heading));

    let mut lines = vec!["# Commands\n".into()];
    lines.extend(description(&root));
    lines.push("For more examples of a command, add `--help`.\n".into());
    lines.push(
        "## Shared options\n\nEvery command accepts the global options. \
         Each command below lists the other shared options that the command accepts.\n"
            .into(),
    );

    let global: Vec<_> = root.get_arguments().map(argument_row).collect();
    lines.push(format!("### {GLOBAL_OPTIONS}\n"));
    lines.push(argument_table(&global));
    for group in &shared {
        lines.push(format!("### {}\n", group.heading));
        lines.push(argument_table(&group.rows));
    }

    let mut sections = CommandSections {
        shared: &shared,
        first_use: BTreeMap::new(),
        lines,
    };
    sections.add_subcommands(&mut root, "##");
    sections.lines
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

struct CommandSections<'a> {
    shared: &'a [SharedOptions],
    /// The name of the command that documents each table row.
    first_use: BTreeMap<String, String>,
    lines: Vec<String>,
}

impl CommandSections<'_> {
    /// `level` is the Markdown prefix of the section titles.
    fn add_subcommands(&mut self, parent: &mut Command, level: &str) {
        for command in parent.get_subcommands_mut().filter(|c| is_documented(c)) {
            let name = command.get_bin_name().unwrap().to_owned();
            self.lines.push(format!("{level} {name}\n"));
            self.lines.extend(description(command));

            if command.has_subcommands() {
                self.add_subcommands(command, "###");
            } else {
                self.lines.push(synopsis(command));
                self.add_arguments(command, &name);
            }
        }
    }

    fn add_arguments(&mut self, command: &Command, name: &str) {
        let mut rows = Vec::new();
        let mut repeated: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for arg in own_arguments(command) {
            if self.shared.iter().any(|group| group.contains(arg)) {
                continue;
            }

            let row = argument_row(arg);
            if let Some(flag) = flag(arg)
                && let Some(earlier) = self.first_use.get(&row)
            {
                repeated.entry(earlier.clone()).or_default().push(flag);
            } else {
                self.first_use.insert(row.clone(), name.to_owned());
                rows.push(row);
            }
        }

        if !rows.is_empty() {
            self.lines.push(argument_table(&rows));
        }
        for (earlier, flags) in repeated {
            self.lines.push(format!(
                "As in [{earlier}](#{}): {}.\n",
                anchor(&earlier),
                flags.join(", ")
            ));
        }

        let shared: Vec<_> = self
            .shared
            .iter()
            .flat_map(|group| group.mentions(command))
            .collect();
        if !shared.is_empty() {
            self.lines.push(format!(
                "[Shared options](#shared-options): {}.\n",
                shared.join(", ")
            ));
        }
    }
}

/// Returns a code block with the first example. The usage precedes the example if the command has
/// positional or required arguments.
fn synopsis(command: &mut Command) -> String {
    let help = command.get_after_help().unwrap().to_string();
    let example: Vec<_> = help
        .strip_prefix("Examples:\n")
        .unwrap()
        .lines()
        .take_while(|line| !line.is_empty())
        .map(str::trim)
        .collect();
    let example = example.join("\n");

    let usage = command.render_usage().to_string();
    if usage.ends_with("[OPTIONS]") {
        format!("```text\n{example}\n```\n")
    } else {
        format!("```text\n{usage}\n\n{example}\n```\n")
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
        .map_or_default(|short| format!("-{short}, "));
    let mut help = vec![arg.get_help().map_or_default(ToString::to_string)];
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
        "This page lists the keys of the cluster config. For examples, see the \
         [cluster config guide](../guides/setup/cluster-config.md). In addition to the keys below, \
         `updates` accepts every field of the [UpdateManager spec](api.md#spec).\n"
            .into(),
    ];

    let rules = updates_installer::manager_spec::updates_rules();
    let mut schema = config::file::json_schema(rules);
    remove_fields(&mut schema["properties"]["updates"], &rules.schema);
    lines.extend(SchemaTables::new("", &schema).lines());
    lines
}

/// Removes the fields that `other` also has, except for objects with additional fields.
fn remove_fields(schema: &mut Value, other: &Value) {
    let Some(fields) = schema.get_mut("properties").and_then(Value::as_object_mut) else {
        return;
    };

    fields.retain(|name, field| {
        let Some(other) = other["properties"].get(name) else {
            return true;
        };

        remove_fields(field, other);
        field["properties"]
            .as_object()
            .is_some_and(|rest| !rest.is_empty())
    });
}

fn api_page() -> Vec<String> {
    let crd = updates_api::api::crds()
        .into_iter()
        .find(|crd| crd.spec.names.kind == "UpdateManager")
        .unwrap();
    let schema = json!(crd.spec.versions[0].schema);
    let manager = &schema["openAPIV3Schema"]["properties"];

    let mut lines = vec![
        "# UpdateManager API\n".into(),
        format!(
            "The UpdateManager `{}` in the namespace `{}` has the settings of the operator. Its API \
             version is `{}/{}`. For examples, see the \
             [guide to managing updates](../guides/updates/manage-updates.md).\n",
            names::INSTANCE,
            names::NAMESPACE,
            names::GROUP,
            names::VERSION
        ),
        "The operator writes the status, and one NodeUpdate for each node. Do not edit either. For \
         their fields, run `kubectl explain updatemanager.status` or `kubectl explain nodeupdate`.\n"
            .into(),
    ];
    lines.extend(SchemaTables::new("spec", &manager["spec"]).lines());

    lines.push("## Node labels\n\n| Label | Description |\n|---|---|".into());
    lines.push(format!(
        "| `{}` | Stage of the node: `fast`, `slow`, `stable` or `auto`. |",
        names::POLICY_LABEL
    ));
    lines.push(format!(
        "| `{}` | Suspends updates on the node, regardless of the value. |\n",
        names::SUSPEND_LABEL
    ));

    let conditions = &manager["status"]["properties"]["conditions"]["description"];
    lines.push("## Conditions\n".into());
    lines.push(format!("{}\n", markdown_line(conditions.as_str().unwrap())));

    lines.push("## States\n\n| State | Description |\n|---|---|".into());
    for state in State::ALL {
        lines.push(format!("| `{state}` | {}. |", state.meaning()));
    }

    lines.push(
        "\n## Reasons\n\nEach state except `UpToDate` has a reason. `smartup updates status` prints \
         the remedy.\n\n| Reason | Description |\n|---|---|"
            .into(),
    );
    for reason in Reason::ALL {
        lines.push(format!("| `{reason}` | {}. |", reason.meaning()));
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

/// The objects in a JSON Schema, with their paths. The root is the first object.
struct SchemaTables<'a> {
    objects: Vec<(String, &'a Value)>,
}

impl<'a> SchemaTables<'a> {
    fn new(path: &str, schema: &'a Value) -> Self {
        let mut tables = Self {
            objects: Vec::new(),
        };
        tables.collect(path, schema);
        tables
    }

    fn collect(&mut self, path: &str, schema: &'a Value) {
        if let Some(item) = schema.get("items") {
            return self.collect(&format!("{path}[]"), item);
        }
        if schema.get("properties").is_none() {
            return;
        }

        self.objects.push((path.to_owned(), schema));
        for (name, field) in sorted_fields(schema) {
            self.collect(format!("{path}.{name}").trim_start_matches('.'), field);
        }
    }

    /// Returns the title of the table for an object or a list of objects. Objects with equal fields
    /// share the table of the least nested object.
    fn title(&self, schema: &Value) -> Option<&str> {
        let fields = schema.get("items").unwrap_or(schema).get("properties")?;
        self.objects
            .iter()
            .filter(|(_, object)| object["properties"] == *fields)
            .map(|(path, _)| path.as_str())
            .min_by_key(|path| path.matches('.').count())
    }

    fn lines(&self) -> Vec<String> {
        let (root_path, root) = &self.objects[0];
        let mut lines = Vec::new();
        for (path, object) in &self.objects {
            if self.title(object) != Some(path.as_str()) {
                continue;
            }

            if !path.is_empty() {
                lines.push(format!("## {path}\n"));
            }
            lines.push("| Field | Type | Description |\n|---|---|---|".into());

            let mut inherited = Vec::new();
            for (name, field) in sorted_fields(object) {
                if path != root_path && root["properties"].get(name) == Some(field) {
                    inherited.push(format!("`{name}`"));
                } else {
                    lines.push(self.row(object, name, field));
                }
            }
            lines.push(String::new());

            if !inherited.is_empty() {
                lines.push(format!(
                    "These top-level fields are also valid here: {}.\n",
                    inherited.join(", ")
                ));
            }
        }
        lines
    }

    fn row(&self, object: &Value, name: &str, field: &Value) -> String {
        let label = match self.title(field) {
            Some(title) => format!("[`{name}`](#{})", anchor(title)),
            None => format!("`{name}`"),
        };
        let meaning = markdown_line(field["description"].as_str().unwrap_or_default());

        let is_required = object["required"]
            .as_array()
            .is_some_and(|all| all.contains(&json!(name)));
        let note = match field.get("default") {
            _ if is_required => ", required".into(),
            _ if meaning.contains("Defaults to") => String::new(),
            Some(default) if !default.is_object() && *default != json!([]) => {
                format!(", default `{default}`")
            }
            _ => String::new(),
        };
        format!("| {label} | {}{note} | {meaning} |", type_name(field))
    }
}

fn sorted_fields(object: &Value) -> BTreeMap<&String, &Value> {
    object["properties"]
        .as_object()
        .into_iter()
        .flatten()
        .collect()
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
