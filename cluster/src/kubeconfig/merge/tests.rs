use insta::assert_snapshot;
use proptest::prelude::*;
use serde_json::{Value as Json, json};

use super::*;
use crate::kubeconfig::EntryName;
use crate::kubeconfig::syntax::parse_yaml;

fn k3s_yaml(which: &str) -> String {
    format!(
        "apiVersion: v1\nclusters:\n- cluster:\n    certificate-authority-data: {which}CA==\n    server: https://127.0.0.1:9443\n  name: default\n\
         contexts:\n- context:\n    cluster: default\n    user: default\n  name: default\ncurrent-context: default\nkind: Config\n\
         preferences: {{}}\nusers:\n- name: default\n  user:\n    client-certificate-data: {which}CERT\n    client-key-data: {which}KEY=\n"
    )
}

fn admin_of(which: &str) -> AdminAccess {
    let name = EntryName::of_host(&"10.0.0.10".parse().unwrap());
    AdminAccess::parse(&k3s_yaml(which), "https://10.0.0.10:9443".into(), name)
        .map_err(|e| e.chain())
        .unwrap()
}

fn admin() -> AdminAccess {
    admin_of("LS0t")
}

fn merged(existing: &str) -> String {
    merge_kubeconfig(Some(existing), &admin(), false)
        .map_err(|e| e.chain())
        .unwrap()
        .text
}

fn refused(existing: &str) -> String {
    let e = merge_kubeconfig(Some(existing), &admin(), false)
        .err()
        .unwrap();
    assert!(!existing.contains("SECRET") || !format!("{e:?}").contains("SECRET"));
    format!(
        "{:?}: {}\n{}\n",
        e.kind,
        e.chain(),
        e.hint.unwrap_or_default()
    )
}

#[test]
fn renders_a_standalone_kubeconfig() {
    assert_snapshot!(admin().expose().unwrap(), @"
        apiVersion: v1
        clusters:
        - cluster:
            certificate-authority-data: LS0tCA==
            server: https://10.0.0.10:9443
          name: smartup-10.0.0.10
        contexts:
        - context:
            cluster: smartup-10.0.0.10
            user: smartup-10.0.0.10
          name: smartup-10.0.0.10
        current-context: smartup-10.0.0.10
        kind: Config
        users:
        - user:
            client-certificate-data: LS0tCERT
            client-key-data: LS0tKEY=
          name: smartup-10.0.0.10
        ");
}

#[test]
fn a_missing_or_empty_file_gets_the_full_kubeconfig() {
    let new = merge_kubeconfig(None, &admin(), false)
        .map_err(|e| e.chain())
        .unwrap();
    assert_eq!(
        (new.text.as_str(), new.change),
        (admin().expose().unwrap().as_str(), MergeChange::Added)
    );
    assert_eq!(new.current.as_deref(), Some("smartup-10.0.0.10"));
    assert_eq!(merged(""), admin().expose().unwrap());
    assert_eq!(merged("# mine\n"), admin().expose().unwrap());
    assert_eq!(merged("---\n"), admin().expose().unwrap());
}

fn values(text: &str) -> Json {
    parse_yaml(text).unwrap().unwrap()
}

#[test]
fn preserves_the_values_of_other_entries() {
    let text = merged(
        "# my clusters\napiVersion: v1\nkind: Config\npreferences: {}\ncurrent-context: prod # careful\nclusters:\n  \
         - name: prod\n    cluster: {server: 'https://prod', proxy-url: \"socks5://x\", extensions: [{name: e, extension: {a: [], b: ~}}]}\n\n\
         users:\n- user:\n    exec:\n      command: aws\n      args: [eks, get-token]\n      env: null\n  name: admin\n  note: mine\n\
         contexts:\n# work\n- context: {cluster: prod, user: admin}\n  name: prod\nx-mine:\n- 0777\n- yes\n- 1.5\n",
    );
    assert_eq!(
        rest(&text),
        json!({
            "apiVersion": "v1",
            "kind": "Config",
            "preferences": {},
            "clusters": [{"name": "prod", "cluster": {
                "server": "https://prod",
                "proxy-url": "socks5://x",
                "extensions": [{"name": "e", "extension": {"a": [], "b": null}}],
            }}],
            "users": [{"name": "admin", "note": "mine", "user": {
                "exec": {"command": "aws", "args": ["eks", "get-token"], "env": null},
            }}],
            "contexts": [{"name": "prod", "context": {"cluster": "prod", "user": "admin"}}],
            "x-mine": [511, true, 1.5],
        })
    );
    assert_eq!(values(&text)["current-context"], "prod");
}

#[test]
fn quotes_strings_that_resemble_other_types() {
    for string in [
        "yes",
        "on",
        "N",
        "yEs",
        "true",
        "null",
        "~",
        "",
        "0123",
        "1e3",
        "0x1F",
        "1_000",
        "1:30",
        ".inf",
        "2026-01-01",
        "<<",
    ] {
        let text = merged(&format!(
            "users:\n- name: '{string}'\n  user:\n    '{string}': '{string}'\n"
        ));
        for line in [
            format!("name: \"{string}\"\n"),
            format!("\"{string}\": \"{string}\"\n"),
        ] {
            assert!(text.contains(&line), "{line} is not in\n{text}");
        }
    }
}

#[test]
fn writes_a_long_value_on_one_line() {
    let long = "LS0t".repeat(100);
    let text = admin_of(&long).expose().unwrap();
    assert!(text.contains(&format!("    client-key-data: {long}KEY=\n")));
}

#[test]
fn merges_into_an_empty_kubeconfig_from_kubectl() {
    let text = merged(
        "apiVersion: v1\nclusters: null\ncontexts: []\ncurrent-context: \"\"\nkind: Config\npreferences: {}\nusers: # none yet\n",
    );
    let mut expected = values(&admin().expose().unwrap());
    expected["preferences"] = json!({});
    assert_eq!(values(&text), expected);
}

#[test]
fn json_stays_json() {
    let old = r#"{"kind": "Config", "clusters": [], "contexts": [{"name": "a", "context": {}}], "current-context": "a"}"#;
    let text = merged(old);
    let new: Json = serde_json::from_str(&text).unwrap();
    assert_eq!(new["users"], values(&admin().expose().unwrap())["users"]);
    assert_eq!(new["current-context"], "a");
    assert_eq!(rest(&text), rest(old));
}

#[test]
fn an_unchanged_kubeconfig_keeps_its_text() {
    let old = format!("# mine\n{}", admin().expose().unwrap());
    let new = merge_kubeconfig(Some(&old), &admin(), true)
        .map_err(|e| e.chain())
        .unwrap();
    assert_eq!((new.change, new.text), (MergeChange::None, old));
}

#[test]
fn updates_the_credentials_of_a_recreated_cluster() {
    let old = merged("current-context: prod\n").replace(
        "    user: smartup-10.0.0.10\n",
        "    user: smartup-10.0.0.10\n    namespace: mine\n",
    );
    assert!(old.contains("namespace"));
    let new = merge_kubeconfig(Some(&old), &admin_of("bmV3"), false)
        .map_err(|e| e.chain())
        .unwrap();
    assert_eq!(
        (new.change, new.current.as_deref()),
        (MergeChange::Updated, Some("prod"))
    );
    assert_eq!(new.text, old.replace("LS0t", "bmV3"));
}

#[test]
fn adds_missing_fields_to_existing_entries() {
    let name = "name: smartup-10.0.0.10";
    let new = values(&merged(&format!(
        "clusters:\n  - {name}\n    cluster: # by hand\n      server: https://10.0.0.10:9443 # the VIP\n      proxy-url: x\nusers: [{{{name}, user: {{}}}}]"
    )));
    let mut expected = values(&admin().expose().unwrap());
    expected["clusters"][0]["cluster"]["proxy-url"] = json!("x");
    for key in ["clusters", "contexts", "users", "current-context"] {
        assert_eq!(new[key], expected[key]);
    }
}

#[test]
fn changes_the_current_context_only_on_request() {
    let old = merged("current-context: prod\n");
    let used = merge_kubeconfig(Some(&old), &admin(), true)
        .map_err(|e| e.chain())
        .unwrap();
    assert_eq!(
        (used.change, used.current.as_deref()),
        (MergeChange::Updated, Some("smartup-10.0.0.10"))
    );
    assert_eq!(
        used.text,
        old.replace(
            "current-context: prod",
            "current-context: smartup-10.0.0.10"
        )
    );
    // The user may have deliberately left the current context unset.
    let none = merge_kubeconfig(
        Some("contexts:\n- name: a\n  context: {}\n"),
        &admin(),
        false,
    )
    .map_err(|e| e.chain())
    .unwrap();
    assert_eq!(none.current, None);
}

#[test]
fn never_overwrites_unrelated_entries() {
    let access = admin().expose().unwrap();
    let name = "name: smartup-10.0.0.10";
    let refused_with = |from: &str, to: &str| refused(&access.replacen(from, to, 1));
    assert_snapshot!([
        refused_with("https://10.0.0.10:9443", "https://10.0.0.10:6443"),
        refused_with("    server:", "    insecure-skip-tls-verify: true\n    server:"),
        refused_with("    user: smartup-10.0.0.10", "    user: me"),
        refused_with("    client-key-data:", "    token: SECRET\n    client-key-data:"),
        refused(&format!("users:\n- {name}\n  user: {{client-key-data: SECRET}}\n")),
        refused(&format!("clusters:\n- {name}\n")),
    ].concat(), @r#"
        Refused: cluster "smartup-10.0.0.10" already exists with a different server URL
        choose another name with `--name NAME`, or delete the entry with `kubectl config delete-cluster smartup-10.0.0.10`
        Refused: cluster "smartup-10.0.0.10" already exists with different TLS verification settings
        choose another name with `--name NAME`, or delete the entry with `kubectl config delete-cluster smartup-10.0.0.10`
        Refused: context "smartup-10.0.0.10" already exists with a different cluster or user
        choose another name with `--name NAME`, or delete the entry with `kubectl config delete-context smartup-10.0.0.10`
        Refused: user "smartup-10.0.0.10" already exists with a different authentication method
        choose another name with `--name NAME`, or delete the entry with `kubectl config delete-user smartup-10.0.0.10`
        Refused: user "smartup-10.0.0.10" already exists without a cluster of the same name
        choose another name with `--name NAME`, or delete the entry with `kubectl config delete-user smartup-10.0.0.10`
        Refused: cluster "smartup-10.0.0.10" already exists and is empty
        choose another name with `--name NAME`, or delete the entry with `kubectl config delete-cluster smartup-10.0.0.10`
        "#);
}

#[test]
fn rejects_an_invalid_kubeconfig() {
    assert_snapshot!([
        refused("users:\n- name: a\n  user: {token: SECRET\n"),
        refused("users:\n\t- SECRET"),
        refused("kind: Pod\napiVersion: v1\n"),
        refused("services: {web: {}}\n"),
        refused("- SECRET\n"),
        refused("SECRET"),
        refused("null\n"),
        refused("kind: Config\n---\nkind: Config\n"),
        refused("users: {a: b}\n"),
        refused("users: [SECRET]\n"),
    ].concat(), @r#"
        Invalid: invalid kubeconfig: line 3, column 9: unclosed bracket '{'
        fix the file, or select another file with `--kubeconfig PATH`
        Invalid: invalid kubeconfig: line 2, column 2: tabs disallowed within this context (block indentation)
        fix the file, or select another file with `--kubeconfig PATH`
        Invalid: not a kubeconfig file
        fix the file, or select another file with `--kubeconfig PATH`
        Invalid: not a kubeconfig file
        fix the file, or select another file with `--kubeconfig PATH`
        Invalid: not a kubeconfig file
        fix the file, or select another file with `--kubeconfig PATH`
        Invalid: not a kubeconfig file
        fix the file, or select another file with `--kubeconfig PATH`
        Invalid: not a kubeconfig file
        fix the file, or select another file with `--kubeconfig PATH`
        Invalid: invalid kubeconfig: the file contains more than one YAML document
        fix the file, or select another file with `--kubeconfig PATH`
        Invalid: invalid kubeconfig: "users" must be a list of entries with unique names
        fix the file, or select another file with `--kubeconfig PATH`
        Invalid: invalid kubeconfig: "users" must be a list of entries with unique names
        fix the file, or select another file with `--kubeconfig PATH`
        "#);
}

#[test]
fn resolves_anchors_and_aliases() {
    // PyYAML writes an anchor for each object that occurs more than once.
    let aliased = "users:\n- name: a\n  user: &id001\n    token: &id002 '0123'\n\
                   - name: b\n  user: *id001\n- name: c\n  user: {token: *id002}\n";
    let expanded = "users:\n- {name: a, user: {token: '0123'}}\n\
                    - {name: b, user: {token: '0123'}}\n- {name: c, user: {token: '0123'}}\n";
    assert_eq!(merged(aliased), merged(expanded));

    let many_aliases = format!("[&id001 a{}]", ", *id001".repeat(200));
    assert_eq!(
        parse_yaml(&many_aliases).unwrap(),
        Some(Json::from(vec!["a"; 201]))
    );
}

#[test]
fn rejects_ambiguous_content() {
    let unsupported = "YAML merge keys and tags are not supported";
    let name = "{name: smartup-10.0.0.10}";
    let same_name = format!("users: [{name}, {name}]\n");
    for (text, reason) in [
        ("clusters: []\nclusters: []\n", "duplicate key"),
        ("users: &u [*u]\n", "unsupported key or value"),
        ("<<: {users: []}\nkind: Config\n", unsupported),
        ("users: [{name: !x SECRET}]\n", unsupported),
        ("users: [{name: yEs}]\n", "must be quoted"),
        ("preferences: .inf\n", "unsupported key or value"),
        ("users: [{name: a, user: SECRET}]\n", "the wrong type"),
        (same_name.as_str(), "unique names"),
    ] {
        let error = refused(text);
        assert!(
            error.starts_with("Invalid: ") && error.contains(reason),
            "{error}"
        );
    }
}

#[test]
fn rejects_an_incomplete_admin_kubeconfig() {
    let parse_error = |text: &str| {
        AdminAccess::parse(
            text,
            String::new(),
            EntryName::of_host(&"10.0.0.10".parse().unwrap()),
        )
        .err()
        .unwrap()
        .chain()
    };
    let all = k3s_yaml("LS0t");
    assert_snapshot!([
        parse_error(""),
        parse_error("a: ["),
        parse_error(&all.replace("current-context: default\n", "")),
        parse_error(&all.replace("  name: default\n", "  name: other\n")),
        parse_error(&all.replace("    client-key-data: LS0tKEY=\n", "")),
        parse_error(&all.replace("LS0tKEY=", "LS0tKEY")),
    ].join("\n"), @r#"
        invalid admin kubeconfig: the file is empty
        invalid admin kubeconfig: line 1, column 4: unclosed bracket '['
        invalid admin kubeconfig: current-context is missing
        invalid admin kubeconfig: context "default" not found
        invalid admin kubeconfig: client-key-data is missing
        invalid admin kubeconfig: client-key-data is not valid base64
        "#);
}

/// The layouts in which users and tools write a kubeconfig list.
#[derive(Debug, Clone)]
enum List {
    Missing,
    Nothing(&'static str),
    Block(usize, Vec<Entry>),
    Flow(Vec<Entry>),
}

#[derive(Debug, Clone)]
struct Entry {
    name: String,
    value: &'static str,
    comment: bool,
    in_braces: bool,
}

#[derive(Debug, Clone)]
struct File {
    lists: [List; 3],
    order: Vec<usize>,
    current: Option<&'static str>,
    braces: bool,
    windows: bool,
    head: &'static str,
    no_last_break: bool,
}

fn entries() -> impl Strategy<Value = Vec<Entry>> {
    // The values differ between YAML 1.1 and 1.2, require quotes, or contain special
    // characters.
    let values = [
        "yes",
        "'yes'",
        "0777",
        "'0123'",
        "\"1e3\"",
        "'null'",
        "[]",
        "1.10",
        "~",
        "it's",
        "plain text",
        "a:b#c",
        "'# no: comment'",
        "\"\\t\\u00e9 \"",
        "[1, {a: b}]",
        "{}",
        "é",
    ];
    let entry = (
        "[a-z0-9]{1,8}",
        prop::sample::select(values.to_vec()),
        any::<bool>(),
        any::<bool>(),
    );
    let entry = entry.prop_map(|(name, value, comment, in_braces)| Entry {
        name: format!("n-{name}"),
        value,
        comment,
        in_braces,
    });
    prop::collection::vec(entry, 1..4)
}

fn list() -> impl Strategy<Value = List> {
    prop_oneof![
        Just(List::Missing),
        prop::sample::select(vec!["", " null", " ~", " []", " [ ]"]).prop_map(List::Nothing),
        (0..4_usize, entries()).prop_map(|(indent, entries)| List::Block(indent, entries)),
        entries().prop_map(List::Flow),
    ]
}

fn file() -> impl Strategy<Value = File> {
    let current = prop::option::of(prop::sample::select(vec![
        "",
        " \"\"",
        " null",
        " n-a",
        " 'n-b' # mine",
    ]));
    let head = prop::sample::select(vec!["", "# head\n---\n", "\u{feff}"]);
    let flags = (any::<bool>(), any::<bool>(), any::<bool>());
    let order = Just((0..6).collect::<Vec<_>>()).prop_shuffle();
    ([list(), list(), list()], order, current, head, flags).prop_map(
        |(lists, order, current, head, flags)| {
            let (braces, windows, no_last_break) = flags;
            File {
                lists,
                order,
                current,
                braces,
                windows,
                head,
                no_last_break,
            }
        },
    )
}

impl File {
    fn text(&self) -> String {
        let flow =
            |kind: &str, e: &Entry| format!("{{\"{kind}\": {{k: {}}}, name: {}}}", e.value, e.name);
        let flow_list = |kind, entries: &[Entry]| {
            format!(
                " [{}]",
                entries
                    .iter()
                    .map(|e| flow(kind, e))
                    .collect::<Vec<_>>()
                    .join(",\n    ")
            )
        };
        let list = |n: usize| {
            let (key, kind) = [
                ("clusters", "cluster"),
                ("contexts", "context"),
                ("users", "user"),
            ][n];
            let value = match &self.lists[n] {
                List::Missing => return None,
                List::Nothing(text) => (*text).to_owned(),
                List::Block(_, entries) if self.braces => flow_list(kind, entries),
                List::Flow(entries) => flow_list(kind, entries),
                List::Block(indent, entries) => {
                    let pad = " ".repeat(*indent);
                    let entry = |e: &Entry| {
                        let comment = if e.comment { "  # note: mine" } else { "" };
                        if e.in_braces {
                            format!("\n{pad}- {}{comment}", flow(kind, e))
                        } else {
                            format!(
                                "\n{pad}-   {kind}:\n{pad}     k: {}{comment}\n\n{pad}    name: {}{comment}",
                                e.value, e.name
                            )
                        }
                    };
                    entries.iter().map(entry).collect()
                }
            };
            Some(format!("{key}:{value}"))
        };
        let part = |n: &usize| match n {
            0..=2 => list(*n),
            3 => self.current.map(|c| format!("current-context:{c}")),
            4 => Some("kind: Config".to_owned()),
            _ if self.braces => Some("x: [yes, 08]".to_owned()),
            _ => Some("x: |\n  lines\n\n  of: [text\n".to_owned()),
        };
        let parts: Vec<_> = self.order.iter().filter_map(part).collect();
        let mut text = if self.braces {
            format!("{{{}\n}}\n", parts.join("\n, "))
        } else {
            parts.join("\n") + "\n"
        };
        text.insert_str(0, self.head);
        // YAML parsers disagree on whether a block scalar at the end of the file ends with a
        // line break.
        if self.no_last_break && !text.ends_with("[text\n\n") {
            text.truncate(text.trim_end().len());
        }
        if self.windows {
            text.replace('\n', "\r\n")
        } else {
            text
        }
    }
}

/// Returns the untyped values of a kubeconfig without the current context and the merged
/// entries. Missing and null lists become empty lists.
fn rest(text: &str) -> Json {
    let mut all = values(text);
    let map = all.as_object_mut().unwrap();
    map.remove("current-context");
    for key in ["clusters", "contexts", "users"] {
        let list = map.remove(key).unwrap_or_default();
        let others: Vec<_> = list
            .as_array()
            .into_iter()
            .flatten()
            .filter(|e| e["name"] != "smartup-10.0.0.10")
            .cloned()
            .map(without_null_fields)
            .collect();
        map.insert(key.into(), others.into());
    }
    all
}

/// Removes a null name or body from a list entry, because a merge omits these null fields.
fn without_null_fields(mut entry: Json) -> Json {
    entry.as_object_mut().unwrap().retain(|key, value| {
        !value.is_null() || !["name", "cluster", "context", "user"].contains(&key.as_str())
    });
    entry
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn a_merge_preserves_unrelated_content(file in file(), use_context: bool) {
        let old = file.text();
        let before = values(&old);
        let once = merge_kubeconfig(Some(&old), &admin(), use_context).map_err(|e| e.chain());
        prop_assert!(once.is_ok(), "{:?} of\n{old}", once.err());
        let once = once.unwrap();
        prop_assert_eq!(once.change, MergeChange::Added);
        prop_assert_eq!(rest(&once.text), rest(&old), "of\n{}", old);

        let had = before["current-context"].as_str().filter(|name| !name.is_empty());
        let any = before["contexts"].as_array().is_some_and(|list| !list.is_empty());
        let expected = if use_context || (had.is_none() && !any) { Some("smartup-10.0.0.10") } else { had };
        prop_assert_eq!(once.current.as_deref(), expected);

        let twice = merge_kubeconfig(Some(&once.text), &admin(), use_context).map_err(|e| e.chain()).unwrap();
        prop_assert_eq!(twice.change, MergeChange::None);
        prop_assert_eq!(&twice.text, &once.text);

        let rebuilt = merge_kubeconfig(Some(&once.text), &admin_of("bmV3"), false).map_err(|e| e.chain()).unwrap();
        prop_assert_eq!(rebuilt.change, MergeChange::Updated);
        prop_assert_eq!(rebuilt.text, once.text.replace("LS0t", "bmV3"));
    }

    #[test]
    fn any_string_keeps_its_value(string in "[ -~\n\té]{0,12}|[-+0-9.:_eExo]{1,6}") {
        // The comment selects YAML as the output format.
        let text = merged(&format!("# mine\n{}", json!({"preferences": {"list": [string], "text": string}})));
        prop_assert_eq!(&values(&text)["preferences"], &json!({"list": [string], "text": string}));
    }

    #[test]
    fn arbitrary_text_is_preserved_or_rejected(text in "[-a-z:# \\[\\]{},'\"|>&*~!\r\n\té]{0,60}", head in prop::sample::select(vec!["", "users:", "users:\n- name: "])) {
        let text = format!("{head}{text}");
        let old = if matches!(parse_yaml(&text), Ok(None)) { "{}" } else { &text };
        if let Ok(merged) = merge_kubeconfig(Some(&text), &admin(), false) {
            let (mut new, old) = (rest(&merged.text), rest(old));
            new.as_object_mut().unwrap().retain(|key, _| old.get(key).is_some() || !["apiVersion", "kind"].contains(&key.as_str()));
            prop_assert_eq!(new, old);
        }
    }
}

#[test]
fn merges_after_the_deletion_of_the_conflicting_entries() {
    let access = admin().expose().unwrap();
    for (from, to, kind) in [
        (":9443", ":6443", "cluster"),
        ("user: smartup-10.0.0.10", "user: me", "context"),
        ("client-key-data:", "token:", "user"),
    ] {
        let mut config = values(&access.replacen(from, to, 1));
        let refusal = refused(&config.to_string());
        let command = format!("`kubectl config delete-{kind} smartup-10.0.0.10`");
        assert!(refusal.contains(&command), "{refusal}");
        config[format!("{kind}s")] = json!([]);

        assert_eq!(values(&merged(&config.to_string())), values(&access));
    }
}
