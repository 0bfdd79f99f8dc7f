//! Derives the fields of `-o json` and `--events json` from the declarations of the serialized types.
//!
//! Most of these types are private and have no schema, so this module reads the sources in the
//! layout of rustfmt. A type with its own implementation of `Serialize` has no fields here.

use std::collections::BTreeSet;

use super::{Source, product_sources, quoted_after};
use crate::check_names;

/// The name of each output, with the types that the output has at its top level or as list items.
/// `updates status` prints the `UpdateManager`, whose fields have their own list.
const OUTPUTS: [(&str, &[&str]); 27] = [
    ("--dry-run", &["DryRunReport"]),
    ("--events", &["RunEvent", "LastEvent", "HostDoneEvent"]),
    ("apply", &["AppliedHost"]),
    ("certificates renew", &["RenewalReport"]),
    ("disable", &["DisableResult"]),
    ("doctor", &["HostFinding"]),
    ("drill", &["FaultReport"]),
    ("enable-updates", &["EnableResult"]),
    ("init", &["SetupReport"]),
    ("reboot", &["RequestResult"]),
    ("remove", &["RemoveResult"]),
    ("reset", &["HostResult", "ResetReport"]),
    ("reset --local", &["UndoneChange"]),
    ("run", &["HostOutput"]),
    ("snapshot list", &["SnapshotRow"]),
    ("snapshot restore", &["RestoreReport"]),
    ("snapshot save --upload", &["BackupReport"]),
    ("snapshot stop", &["DoneReport"]),
    ("status", &["StatusReport"]),
    ("status --kubeconfig", &["ApiReport"]),
    ("token rotate", &["RotationReport"]),
    ("updates history", &["PastUpdate"]),
    ("updates plan", &["ShownPlan", "DrainReadiness"]),
    ("updates report", &["audit/Report"]),
    ("updates report --cve", &["CveAnswer"]),
    ("updates rollback --offline", &["OfflineResult"]),
    ("updates status --bans", &["ListedBan"]),
];

/// The outputs that a file builds with `json!`.
const LITERAL_OUTPUTS: [(&str, &str); 5] = [
    ("--events", "cli/src/commands/local_run.rs"),
    ("--events", "cli/src/output/multi_host_progress.rs"),
    ("config validate", "cli/src/commands/config.rs"),
    ("status", "cli/src/commands/status.rs"),
    ("upgrade --local", "cli/src/commands/upgrade.rs"),
];

/// A struct or an enum that derives `Serialize`.
struct Type<'a> {
    source: &'a Source,
    name: &'a str,
    attributes: String,
    members: Vec<Member<'a>>,
}

/// A field or a variant. The fields of a variant follow the variant.
struct Member<'a> {
    attributes: String,
    /// The declaration without its visibility, such as `name: String,` or `Failed {`.
    text: &'a str,
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty())
}

/// Returns the value of `key = "value"` in serde's attributes.
fn setting<'a>(attributes: &'a str, key: &str) -> Option<&'a str> {
    let values = quoted_after(attributes, &format!("{key} = \""));
    values.first().copied()
}

fn has_flag(attributes: &str, flags: &[&str]) -> bool {
    words(attributes).any(|word| flags.contains(&word))
}

fn parse_types(source: &Source) -> Vec<Type<'_>> {
    let mut types = Vec::new();
    for item in source.code.split("\n#[derive(").skip(1) {
        let (derives, rest) = item.split_once(")]").unwrap();
        if !has_flag(derives, &["Serialize"]) {
            continue;
        }

        let lines: Vec<_> = rest.lines().collect();
        let is_declaration = |line: &&str| line.starts_with(char::is_lowercase);
        let start = lines.iter().position(is_declaration).unwrap();
        let mut after_keyword =
            words(lines[start]).skip_while(|word| !["struct", "enum"].contains(word));
        types.push(Type {
            source,
            name: after_keyword.nth(1).unwrap_or_default(),
            attributes: lines[..start].concat(),
            members: if lines[start].ends_with('{') {
                parse_members(&lines[start + 1..])
            } else {
                Vec::new()
            },
        });
    }
    types
}

fn parse_members<'a>(lines: &[&'a str]) -> Vec<Member<'a>> {
    let mut members = Vec::new();
    let mut attributes = String::new();
    for line in lines.iter().copied().take_while(|line| *line != "}") {
        let line = line.trim();
        if line.starts_with("#[") || !(attributes.is_empty() || attributes.ends_with(']')) {
            attributes.push_str(line);
        } else if line.starts_with(char::is_alphabetic) {
            let text = match line.split_once(' ') {
                Some((first, rest)) if first == "pub" || first.starts_with("pub(") => rest,
                _ => line,
            };
            let attributes = std::mem::take(&mut attributes);
            members.push(Member { attributes, text });

            let inline_fields = text.split_once(" { ").map_or("", |(_, fields)| fields);
            for text in inline_fields.split(", ").filter(|text| text.contains(": ")) {
                let attributes = String::new();
                members.push(Member { attributes, text });
            }
        }
    }
    members
}

/// Returns the serialized name of a member. `rule` is the value of `rename_all`.
fn serialized_name(member: &Member<'_>, rule: Option<&str>) -> String {
    if let Some(name) = setting(&member.attributes, "rename") {
        return name.to_owned();
    }

    let name = words(member.text).next().unwrap();
    let mut snake_case = String::new();
    for c in name.chars() {
        if c.is_uppercase() && !snake_case.is_empty() {
            snake_case.push('_');
        }
        snake_case.push(c.to_ascii_lowercase());
    }

    match rule {
        None => name.to_owned(),
        Some("lowercase") => name.to_lowercase(),
        Some("snake_case") => snake_case,
        Some("kebab-case") => snake_case.replace('_', "-"),
        Some("camelCase") => {
            let mut parts = snake_case.split('_');
            let first = parts.next().unwrap().to_owned();
            parts.fold(first, |name, part| {
                format!("{name}{}{}", part[..1].to_uppercase(), &part[1..])
            })
        }
        Some(other) => panic!("unknown rule {other}"),
    }
}

/// Returns the name of the crate of a file, as a `use` declaration has it.
fn crate_of(source: &Source) -> String {
    let (directory, _) = source.path.split_once("/src/").unwrap();
    directory.replace(['/', '-'], "_")
}

/// Returns the type that a path such as `Outage` or `k3s::Outage` means in `source`.
fn resolve<'a>(types: &'a [Type<'a>], source: &Source, path: &str) -> Option<&'a Type<'a>> {
    let (first, name) = (words(path).next()?, words(path).last()?);
    let mut found: Vec<_> = types.iter().filter(|other| other.name == name).collect();
    if first == name
        && let Some(local) = found.iter().find(|other| other.source.path == source.path)
    {
        return Some(*local);
    }

    let mut imports = source.code.split("\nuse ").skip(1);
    let import = imports.find(|rest| has_flag(rest.split(';').next().unwrap(), &[first]));
    let origin = match import.map_or(Some(first), |import| words(import).next())? {
        "crate" | "self" | "super" => crate_of(source),
        other => other.to_owned(),
    };

    if found.iter().any(|other| crate_of(other.source) == origin) {
        found.retain(|other| crate_of(other.source) == origin);
    } else {
        // For example, `k3s` exports types of `k3s_safety`.
        found.retain(|other| crate_of(other.source).starts_with(&format!("{origin}_")));
    }
    assert!(found.len() < 2, "{path} is ambiguous in {}", source.path);
    found.pop()
}

/// Returns the paths of the fields and the enum values of `of`, each starting with `path`.
fn fields(types: &[Type<'_>], of: &Type<'_>, path: &str) -> Vec<String> {
    if setting(&of.attributes, "into").is_some() {
        return Vec::new();
    }
    let nested = |member: &Member<'_>, declaration: &str, path: &str| -> Vec<String> {
        if has_flag(&member.attributes, &["serialize_with"]) {
            return Vec::new();
        }
        declaration
            .split(|c: char| !c.is_alphanumeric() && !"_:".contains(c))
            .filter_map(|name| resolve(types, of.source, name))
            .filter(|inner| inner.name != of.name || inner.source.path != of.source.path)
            .flat_map(|inner| fields(types, inner, path))
            .collect()
    };

    let mut names = Vec::new();
    let mut parent = path.to_owned();
    let mut field_rule = setting(&of.attributes, "rename_all");
    for member in &of.members {
        if has_flag(&member.attributes, &["skip", "skip_serializing"]) {
            continue;
        }

        if member.text.starts_with(char::is_uppercase) {
            let name = serialized_name(member, setting(&of.attributes, "rename_all"));
            field_rule = setting(&member.attributes, "rename_all")
                .or(setting(&of.attributes, "rename_all_fields"));
            parent = match setting(&of.attributes, "tag") {
                Some(tag) => format!("{path}.{tag}={name}"),
                None if has_flag(&of.attributes, &["untagged"]) => path.to_owned(),
                None => format!("{path}={name}"),
            };
            if parent != path {
                names.push(parent.clone());
            }
            if let Some((_, content)) = member.text.split_once('(') {
                names.extend(nested(member, content, &parent));
            }
        } else if let Some((_, declaration)) = member.text.split_once(": ") {
            let mut field = parent.clone();
            if !has_flag(&member.attributes, &["flatten", "transparent"]) {
                field = format!("{parent}.{}", serialized_name(member, field_rule));
                names.push(field.clone());
            }
            if has_flag(declaration, &["Vec", "BTreeSet"]) || declaration.contains('[') {
                field.push_str("[]");
            }
            names.extend(nested(member, declaration, &field));
        }
    }
    names
}

/// Returns the only type with the name `NAME`, or `DIRECTORY/NAME` if several types have the name.
fn root_type<'a>(types: &'a [Type<'a>], root: &str) -> &'a Type<'a> {
    let (directory, name) = root.split_once('/').unwrap_or(("", root));
    let found: Vec<_> = types
        .iter()
        .filter(|other| other.name == name && other.source.path.contains(directory))
        .collect();
    assert_eq!(found.len(), 1, "the number of types named {root}");
    found[0]
}

/// Returns the keys in the `json!` macros of a file, and the names of the events.
fn literal_fields(code: &str) -> Vec<String> {
    let keys = code
        .match_indices("\": ")
        .filter_map(|(end, _)| Some(code[..end].rsplit_once('"')?.1.to_owned()));
    let events = quoted_after(code, "\"event\": \"");
    keys.chain(events.iter().map(|event| format!("event={event}")))
        .collect()
}

#[test]
fn the_public_names_of_the_json_output() {
    let sources = product_sources();
    let types: Vec<_> = sources.iter().flat_map(parse_types).collect();

    let mut names = BTreeSet::new();
    for (output, roots) in OUTPUTS {
        for root in roots {
            for path in fields(&types, root_type(&types, root), "") {
                names.insert(format!("{output}: {}", path.trim_start_matches(['.', '='])));
            }
        }
    }
    // `StateChange::for_output` removes this field.
    names.retain(|name| !name.contains("changes[].kind"));

    for (output, path) in LITERAL_OUTPUTS {
        let source = sources.iter().find(|source| source.path == path).unwrap();
        for field in literal_fields(&source.code) {
            names.insert(format!("{output}: {field}"));
        }
    }
    check_names("json-output", names);
}
