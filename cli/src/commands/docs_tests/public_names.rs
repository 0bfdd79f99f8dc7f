//! Compares the command line, the schemas and the checks with the lists in `integration/formats/names`.

use std::fs;

use clap::{Arg, Command};
use config::PreflightCheck;
use integration_formats::check_names;
use serde_json::{Value, json};
use updates_api::api::{Reason, State};

use super::{command_line, in_repository};

/// Returns the spellings of an argument, its values and its environment variable. A positional
/// argument is named after its position.
fn argument_names(arg: &Arg) -> Vec<String> {
    let name = match (arg.get_long(), arg.get_short()) {
        (Some(long), _) => format!("--{long}"),
        (None, Some(short)) => format!("-{short}"),
        (None, None) => format!("<{}>", arg.get_index().unwrap()),
    };

    let mut names = Vec::new();
    let aliases = arg.get_all_aliases().unwrap_or_default();
    names.extend(aliases.iter().map(|alias| format!("--{alias}")));
    let shorts = arg.get_all_short_aliases().unwrap_or_default();
    for short in shorts.into_iter().chain(arg.get_short()) {
        names.push(format!("-{short}"));
    }
    names.extend(arg.get_env().map(|name| format!("${}", name.display())));

    if arg.get_action().takes_values() {
        for value in arg.get_possible_values() {
            let spellings = value.get_name_and_aliases();
            names.extend(spellings.map(|value| format!("{name}={value}")));
        }
    }
    names.push(name);
    names
}

/// Returns the names below `command`, each starting with `prefix`. A global flag is listed only with
/// the command that declares the flag.
fn command_names(command: &Command, parent: Option<&Command>, prefix: &str) -> Vec<String> {
    let is_inherited = |arg: &Arg| {
        let is_shared = arg.is_global_set() || matches!(arg.get_long(), Some("help" | "version"));
        is_shared
            && parent.is_some_and(|parent| {
                parent
                    .get_arguments()
                    .any(|other| other.get_id() == arg.get_id())
            })
    };

    let mut names: Vec<_> = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && !is_inherited(arg))
        .flat_map(argument_names)
        .map(|name| format!("{prefix}{name}"))
        .collect();

    for subcommand in command.get_subcommands() {
        if subcommand.is_hide_set() || subcommand.get_name() == "help" {
            continue;
        }
        let name = format!("{prefix}{}", subcommand.get_name());
        let aliases = subcommand.get_all_aliases();
        names.extend(aliases.map(|alias| format!("{prefix}{alias}")));
        names.extend(command_names(
            subcommand,
            Some(command),
            &format!("{name} "),
        ));
        names.push(name);
    }
    names
}

/// Returns the paths of the fields below `path` in a JSON Schema, and `PATH=VALUE` for each value of
/// an enum. `[]` stands for the items of a list, and `*` for the keys of a map.
fn schema_names(schema: &Value, path: &str) -> Vec<String> {
    let child = |name: &str| format!("{path}.{name}").trim_start_matches('.').to_owned();
    let list = |keyword: &str| schema[keyword].as_array().map_or_default(Vec::as_slice);

    let mut names = Vec::new();
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        names.push(child(name));
        names.extend(schema_names(field, &child(name)));
    }
    for (keyword, inner) in [
        ("items", format!("{path}[]")),
        ("additionalProperties", child("*")),
    ] {
        if let Some(nested) = schema.get(keyword) {
            names.extend(schema_names(nested, &inner));
        }
    }
    for variant in ["allOf", "anyOf", "oneOf"].into_iter().flat_map(list) {
        names.extend(schema_names(variant, path));
    }

    let values = list("enum").iter().filter_map(Value::as_str);
    names.extend(values.map(|value| format!("{path}={value}")));
    names
}

#[test]
fn commands_and_flags() {
    check_names("commands", command_names(&command_line(), None, ""));
}

#[test]
fn keys_of_the_cluster_config() {
    let schema = config::file::json_schema(updates_installer::manager_spec::updates_rules());
    check_names("cluster-yaml", schema_names(&schema, ""));
}

#[test]
fn api_fields_states_and_reasons() {
    let mut names = Vec::new();
    for crd in updates_api::api::crds() {
        let kind = &crd.spec.names.kind;
        let schema = json!(crd.spec.versions[0].schema);
        for path in schema_names(&schema["openAPIV3Schema"], "") {
            names.push(format!("{kind}: {path}"));
        }
    }
    names.extend(State::ALL.iter().map(|state| format!("state: {state}")));
    names.extend(Reason::ALL.iter().map(|reason| format!("reason: {reason}")));
    check_names("api", names);
}

#[test]
fn helm_values() {
    let path = in_repository("templates/operator/chart/values.schema.json");
    let schema: Value = fs::read_to_string(path).unwrap().parse().unwrap();
    check_names("helm-values", schema_names(&schema, ""));
}

#[test]
fn doctor_and_preflight_checks() {
    let doctor = host::doctor::CHECKS
        .iter()
        .map(|check| format!("doctor: {}", check.name));
    let preflight = PreflightCheck::ALL
        .iter()
        .map(|check| format!("preflight: {check}"));
    check_names("checks", doctor.chain(preflight));
}
