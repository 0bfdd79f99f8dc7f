use proptest::prelude::*;
use proptest::string::string_regex;
use serde_json::Value;

use super::*;
use crate::{
    CronSchedule, NodePolicy, PackageId, PatchName, TimeZoneName, UpdateStage, WindowDuration,
};

fn schemas() -> Vec<(String, Value)> {
    let name_and_schema = |crd: CustomResourceDefinition| {
        let crd = serde_json::to_value(crd).unwrap();
        let version = &crd["spec"]["versions"][0];
        (
            crd["metadata"]["name"].as_str().unwrap().to_owned(),
            version["schema"]["openAPIV3Schema"].clone(),
        )
    };
    crds().into_iter().map(name_and_schema).collect()
}

/// Collects `schema` and all nested schemas with their paths. Schemas inside `allOf`, `anyOf`,
/// `oneOf` or `not` are flagged as `logical`, because such schemas may only validate values.
fn collect_schemas<'a>(
    path: &str,
    schema: &'a Value,
    logical: bool,
    out: &mut Vec<(String, bool, &'a Value)>,
) {
    out.push((path.to_owned(), logical, schema));
    let Some(object) = schema.as_object() else {
        return;
    };
    for (key, value) in object {
        match (key.as_str(), value) {
            ("properties", Value::Object(properties)) => {
                properties.iter().for_each(|(name, schema)| {
                    collect_schemas(&format!("{path}.{name}"), schema, logical, out);
                });
            }
            ("items" | "additionalProperties", schema) => {
                collect_schemas(&format!("{path}[]"), schema, logical, out);
            }
            ("allOf" | "anyOf" | "oneOf", Value::Array(schemas)) => {
                for s in schemas {
                    collect_schemas(path, s, true, out);
                }
            }
            ("not", schema) => collect_schemas(path, schema, true, out),
            _ => {}
        }
    }
}

/// Checks the rules in "Specifying a structural schema" (Kubernetes documentation of custom
/// resources), and rejects features that Kubernetes 1.20 does not support.
#[test]
fn schemas_are_structural_since_kubernetes_1_19() {
    for (name, schema) in schemas() {
        let mut found = Vec::new();
        collect_schemas(&name, &schema, false, &mut found);
        assert!(found.len() > 15, "{name}");
        for (path, logical, schema) in found {
            let has = |key: &str| schema.get(key).is_some();
            for forbidden in [
                "$ref",
                "definitions",
                "dependencies",
                "$defs",
                "uniqueItems",
                "x-kubernetes-validations",
                "const",
            ] {
                assert!(!has(forbidden), "{path} has {forbidden}");
            }
            assert!(
                !(has("properties") && has("additionalProperties")),
                "{path}"
            );
            let null = schema
                .get("enum")
                .is_some_and(|values| values.as_array().unwrap().contains(&Value::Null));
            assert!(
                !null,
                "{path}: Kubernetes 1.20 does not accept null in an enum"
            );
            assert!(
                !schema.get("default").is_some_and(|d| d == ""),
                "{path}: Kubernetes 1.20 treats an empty string as null"
            );
            if logical {
                for forbidden in [
                    "description",
                    "type",
                    "default",
                    "additionalProperties",
                    "nullable",
                ] {
                    assert!(!has(forbidden), "{path} has {forbidden} in a logical part");
                }
            } else {
                let int_or_string =
                    schema.get("x-kubernetes-int-or-string") == Some(&Value::Bool(true));
                assert!(
                    schema["type"].is_string() != int_or_string,
                    "{path} has no type: {schema}"
                );
                assert!(schema["type"] != "array" || has("items"), "{path}");
                let is_builtin = path.contains(".conditions[]");
                assert!(
                    has("description") || is_builtin || path.ends_with("[]") || path == name,
                    "{path} has no description"
                );
            }
        }
    }
}

/// Checks that no CRD field is named like a YAML boolean. kubectl parses YAML 1.1, in which keys
/// such as `on` and `no` are booleans (YAML 1.1, "Boolean Language-Independent Type"). A field with
/// such a name would not reach the API server.
#[test]
fn no_field_name_is_a_yaml_boolean() {
    for (name, schema) in schemas() {
        let mut found = Vec::new();
        collect_schemas(&name, &schema, false, &mut found);
        for (path, ..) in found {
            let key = path.rsplit('.').next().unwrap().to_lowercase();
            assert!(
                !["y", "yes", "n", "no", "true", "false", "on", "off"].contains(&key.as_str()),
                "{path}"
            );
        }
    }
}

#[test]
fn no_description_contains_a_doctest() {
    let text = serde_json::to_string(&crds()).unwrap();
    assert!(!text.contains("```"));
}

#[test]
fn api_matches_the_virtuozzo_manual() {
    use crate::names::{GROUP, VERSION};
    let [manager, node] = crds();
    for crd in [&manager, &node] {
        assert_eq!(
            (
                crd.spec.group.as_str(),
                crd.spec.versions[0].name.as_str(),
                crd.spec.scope.as_str()
            ),
            (GROUP, VERSION, "Namespaced")
        );
    }
    let names = &manager.spec.names;
    assert_eq!(
        (
            names.kind.as_str(),
            names.plural.as_str(),
            names.singular.as_deref()
        ),
        ("UpdateManager", "updatemanagers", Some("updatemanager"))
    );
    // This status is from Virtuozzo's manual, section 7.4.6.
    let status: UpdateManagerStatus = serde_json::from_str(
        r#"{"nodes":[{"id":"node1.example.local","kernel":"3.10.0-1160.21.1.vz7.174.10","readyKernel":{"reason":"ManuallySuspended",
            "status":"Suspended"},"rpmPackages":{"numberOfPackagesToUpdate":1,"status":"Strange"},"stageName":"stable"}]}"#,
    )
    .unwrap();
    let node = &status.nodes[0];
    assert_eq!(node.ready_kernel.reason, Some(Reason::ManuallySuspended));
    assert_eq!(
        (&node.rpm_packages.status, node.stage_name),
        (&State::Other("Strange".into()), Some(UpdateStage::Stable))
    );
    assert_eq!(
        Reason::WindowClosed.meaning(),
        "The update waits for the next maintenance window"
    );
    // This spec is from Virtuozzo's manual, sections 7.4.3 and 7.4.4.
    let spec = r#"{"maintenanceWindows":[{"duration":"1h30m","schedule":"0 1 * * 1-5"}],"bannedPackages":["bash-4.2.46-34.vl7.x86_64"],
        "bannedPatches":["123-4-r5"],"suspend":true}"#;
    let spec: UpdateManagerSpec = serde_json::from_str(spec).unwrap();
    assert!(spec.suspend && spec.suspension.storage_nodes);
}

/// Returns a spec in which each object that has a default is present, but sets no value.
fn empty_groups(schema: &Value) -> Value {
    schema["properties"]
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, field)| field["default"].is_object())
        .map(|(name, field)| (name.clone(), empty_groups(field)))
        .collect()
}

#[test]
fn an_absent_and_an_empty_group_of_settings_have_the_same_defaults() {
    let (_, root) = schemas().remove(0);
    let empty = empty_groups(&root["properties"]["spec"]);
    assert!(empty["rollout"].is_object(), "{empty}");

    for spec in [serde_json::json!({}), empty] {
        let spec: UpdateManagerSpec = serde_json::from_value(spec).unwrap();
        assert_eq!(spec, UpdateManagerSpec::default());
    }
}

#[test]
fn the_spec_has_at_most_25_top_level_fields() {
    let (_, root) = schemas().remove(0);
    let fields = root["properties"]["spec"]["properties"].as_object();
    assert!(fields.unwrap().len() <= 25);
}

fn pattern(value: &Value) -> Vec<regex::Regex> {
    let compile = |v: &Value| regex::Regex::new(v["pattern"].as_str().unwrap()).unwrap();
    value.get("allOf").map_or_else(
        || vec![compile(value)],
        |all| all.as_array().unwrap().iter().map(compile).collect(),
    )
}

fn schema<T: schemars::JsonSchema>() -> Value {
    T::json_schema(&mut schemars::SchemaGenerator::default()).to_value()
}

struct StringRules {
    max_length: u64,
    patterns: Vec<regex::Regex>,
}

/// Compiling the patterns of a schedule is slow.
static SCHEDULE_RULES: std::sync::LazyLock<StringRules> =
    std::sync::LazyLock::new(|| StringRules::of(&schema::<CronSchedule>()));

impl StringRules {
    fn of(schema: &Value) -> Self {
        Self {
            max_length: schema["maxLength"].as_u64().unwrap(),
            patterns: pattern(schema),
        }
    }

    fn accepts(&self, text: &str) -> bool {
        u64::try_from(text.chars().count()).unwrap() <= self.max_length
            && self.patterns.iter().all(|p| p.is_match(text))
    }
}

fn assert_parser_matches_schema<T: schemars::JsonSchema + std::str::FromStr + std::fmt::Display>(
    text: &str,
) {
    let schema = schema::<T>();
    match text.parse::<T>() {
        Ok(value) => {
            let shown = value.to_string();
            assert!(
                StringRules::of(&schema).accepts(&shown),
                "{text} is {shown}, which the API server refuses"
            );
            assert_eq!(shown.parse::<T>().map(|v| v.to_string()).ok(), Some(shown));
        }
        Err(_) => assert!(
            !StringRules::of(&schema).accepts(text),
            "the API server accepts {text}"
        ),
    }
}

#[test]
fn parsers_match_the_schemas() {
    for zone in jiff::tz::TimeZoneDatabase::bundled().available() {
        assert_parser_matches_schema::<TimeZoneName>(zone.as_str());
    }
    for bad in [
        "",
        "Europe//Berlin",
        "/UTC",
        "a/b/c/d",
        "Europe/Berlin ",
        "+1",
    ] {
        assert_parser_matches_schema::<TimeZoneName>(bad);
    }
    for span in [
        "",
        "h",
        "m",
        "0m",
        "0h",
        "0h0m",
        "00h00m",
        "0h1m",
        "1h",
        "1h5m",
        "1h60m",
        "59m",
        "90m",
        "168h",
        "168h1m",
        "169h",
        "1h30",
        "-1h",
        "1h-1m",
        "1 h",
        "30s",
        "0s",
        "0h0m0s",
        "1m60s",
        "1s1m",
        "168h1s",
        "1.5h",
        "9999999999h",
        "+5m",
    ] {
        assert_parser_matches_schema::<WindowDuration>(span);
    }
    for patch in [
        "",
        "1-2-r3",
        "1-2-3",
        "01-2-r3",
        "1-2-r",
        "-1-2-r3",
        "1-2-r3 ",
        "999999999-0-r0",
        "1000000000-0-r0",
        "+1-2-r3",
    ] {
        assert_parser_matches_schema::<PatchName>(patch);
    }
    for name in [
        "bash-4.2.46-34.vl7.x86_64",
        "bash-4.2.46-34.vl7",
        "bash",
        "",
        "a-b-c",
        "a-b-c.noarch",
        "-b-c.noarch",
        "a--c.noarch",
        "a-b-.noarch",
        "gtk2-engines-2:2.20.2-1.fc38.i686",
        "a-x:1-1.noarch",
        "a-01:1-1.noarch",
        "a-:1-1.noarch",
        "a-1:2:3-1.noarch",
        "java-1.8.0-openjdk-1:1.8.0.372.b07-1.el8_7.x86_64",
        "libstdc++-12.2.1-4.fc37~rc1^git1.aarch64",
        "a b-1-1.noarch",
        "kernel-6.1-1.x86_65",
        "_x-1-1.s390x",
        "%{x}-1-1.noarch",
        "bash=5.2.15-2+b8",
        "libc6:amd64=2.36-9+deb12u10",
        "g++=4:12.2.0-3",
        "a=1",
        "ab=",
        "ab=a1",
        "ab=1-",
        "ab=1:2:3",
        "Ab=1",
        "ab=1_2",
        "ab:=1",
        "ab:amd64:x=1",
        "ab=1=2",
        "ab=1~rc1-1~bpo12+1",
        "ab=0:1",
        "ab=00:1",
        "ab=4294967296:1",
        "ab=x:1",
        "ab=1-1-1",
        "+ab=1",
    ] {
        assert_parser_matches_schema::<PackageId>(name);
    }
    assert_parser_matches_schema::<PackageId>(&format!("{}-1-1.noarch", "a".repeat(255)));
    for text in ["fast", "slow", "stable", "auto", "", "Fast"] {
        let valid = |schema: Value| schema["enum"].as_array().unwrap().iter().any(|v| v == text);
        assert_eq!(
            text.parse::<UpdateStage>().is_ok(),
            valid(schema::<UpdateStage>())
        );
        assert_eq!(
            text.parse::<NodePolicy>().is_ok(),
            valid(schema::<NodePolicy>())
        );
    }
}

#[test]
fn the_crds_have_no_format_that_causes_a_warning() {
    let text = serde_json::to_string(&(super::crds(), crate::upgrade_plan::plan_crd())).unwrap();
    assert!(!text.contains(r#""format":"uint"#));
}

#[test]
fn durations_accept_seconds() {
    let schema = schema::<WindowDuration>();
    for (text, seconds) in [
        ("90s", 90),
        ("1m30s", 90),
        ("1h0m0s", 3600),
        ("167h59m59s", 604_799),
    ] {
        let duration: WindowDuration = text.parse().unwrap();
        assert_eq!(duration.get().as_secs(), seconds);
        assert!(StringRules::of(&schema).accepts(text), "{text}");
        assert_parser_matches_schema::<WindowDuration>(text);
    }
}

#[test]
fn parse_errors_describe_valid_values() {
    let span = |s: &str| s.parse::<WindowDuration>().unwrap_err().to_string();
    let zone = |s: &str| s.parse::<TimeZoneName>().unwrap_err().to_string();
    let package = |s: &str| s.parse::<PackageId>().unwrap_err().to_string();
    let spans = ["", "90", "1.5s", "0m", "169h", "-1h", "1 month"].map(span);
    let zones = ["", "Europe/Berln", "Mars/Olympus"].map(zone);
    let packages = [
        "bash",
        "bash-4.2.46-34.vl7",
        "b@sh-1-1.noarch",
        "a-x:1-1.noarch",
        "Bash=1",
        "bash=x",
        "bash:=1",
        "bash=x:1",
    ]
    .map(package);
    let others = [
        "123-4-5".parse::<PatchName>().unwrap_err(),
        "now".parse::<NodePolicy>().unwrap_err(),
        "auto".parse::<UpdateStage>().unwrap_err(),
    ];
    let others = others.map(|e| e.to_string());
    insta::assert_snapshot!([&spans[..], &zones, &packages, &others].concat().join("\n"), @"
    invalid duration '': must be a number with a unit, such as 90s, 10m or 1h30m
    invalid duration '90': must be a number with a unit, such as 90s, 10m or 1h30m
    invalid duration '1.5s': must be whole seconds
    invalid duration '0m': must be greater than zero
    invalid duration '169h': must be at most 168h (one week)
    invalid duration '-1h': must be greater than zero
    invalid duration '1 month': must be at most 168h (one week)
    invalid time zone '': must be an IANA time zone name (e.g. Europe/Berlin or UTC)
    invalid time zone 'Europe/Berln': must be an IANA time zone name (did you mean Europe/Berlin?)
    invalid time zone 'Mars/Olympus': must be an IANA time zone name (e.g. Europe/Berlin or UTC)
    invalid package 'bash': must be NAME-VERSION-RELEASE.ARCH (e.g. bash-4.2.46-34.vl7.x86_64) or NAME=VERSION (e.g. bash=5.2.15-2+b8)
    invalid package 'bash-4.2.46-34.vl7': must end with an architecture, e.g. bash-4.2.46-34.vl7.x86_64
    invalid package 'b@sh-1-1.noarch': 'b@sh' is not a valid RPM package name
    invalid package 'a-x:1-1.noarch': the epoch must be a number
    invalid package 'Bash=1': 'Bash' is not a valid Debian package name
    invalid package 'bash=x': must have a valid Debian version, e.g. bash=5.2.15-2+b8
    invalid package 'bash:=1': must have an architecture after ':', e.g. bash:amd64=5.2.15-2
    invalid package 'bash=x:1': the epoch must be a number
    invalid live patch '123-4-5': must be X-Y-rZ, e.g. 123-4-r5
    invalid stage 'now': must be fast, slow, stable or auto
    invalid stage 'auto': must be fast, slow or stable
    ");
}

/// Generates strings that match the first pattern in the schema of `T`.
fn from_pattern<T: schemars::JsonSchema>() -> impl Strategy<Value = String> {
    let schema = schema::<T>();
    let text = pattern(&schema)[0]
        .as_str()
        .trim_start_matches('^')
        .trim_end_matches('$')
        .to_owned();
    string_regex(&text).unwrap()
}

fn cron_field() -> impl Strategy<Value = String> {
    string_regex(r"(\*|L|\+[0-9]|[0-9]{1,2}|[a-z]{3})(-([0-9]{1,2}|FRI|dec))?(/[0-9]{1,2}|#[0-6L])?(,(\*|[0-9]{1,2})(-[0-9]{1,2})?(/[0-9])?)?").unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn values_that_match_the_schema_parse(span in from_pattern::<WindowDuration>(), patch in from_pattern::<PatchName>(), package in from_pattern::<PackageId>()) {
        prop_assert!(span.parse::<WindowDuration>().is_ok(), "{span}");
        prop_assert!(patch.parse::<PatchName>().is_ok(), "{patch}");
        prop_assert!(package.len() > 255 || package.parse::<PackageId>().is_ok(), "{package}");
    }

    #[test]
    fn parser_and_schema_agree_on_random_text(text in "[a-z0-9:=.~+^_-]{1,20}(\\.noarch|\\.x86_64)?", span in "[0-9]{0,3}h?[0-9]{0,4}m?([0-9]{1,3}s)?") {
        assert_parser_matches_schema::<PackageId>(&text);
        if span.parse::<WindowDuration>().is_ok() { assert_parser_matches_schema::<WindowDuration>(&span); }
    }

    #[test]
    fn parser_and_schema_agree_on_schedules(fields in prop::collection::vec(cron_field(), 4..=6)) {
        let text = fields.join(" ");
        let server = SCHEDULE_RULES.accepts(&text);
        match text.parse::<CronSchedule>() {
            Ok(schedule) => prop_assert!(server && SCHEDULE_RULES.accepts(&schedule.to_string()), "the API server refuses {text}"),
            // A pattern cannot detect descending ranges or dates that do not exist.
            Err(e) => prop_assert!(!server || e.reason.contains("ascending order") || e.reason.contains("does not exist"), "{e}"),
        }
    }
}

/// Returns the text and the YAML blocks of the kured migration guide.
fn kured_page() -> (&'static str, Vec<&'static str>) {
    let page = include_str!("../../../../docs/guides/migration/from-kured.md");
    let blocks = page.split("```yaml\n").skip(1);
    (
        page,
        blocks
            .filter_map(|block| block.split("```").next())
            .collect(),
    )
}

#[test]
fn kured_guide_uses_only_known_fields() {
    let (_, blocks) = kured_page();
    let written: Value = serde_saphyr::from_str(blocks[1]).unwrap();
    let manager: UpdateManager = serde_json::from_value(written.clone()).unwrap();
    let read = serde_json::to_value(&manager).unwrap();
    assert_fields_preserved("", &written, &read);
}

/// Asserts that every field in `written` is still present in `read`, which proves that no field is
/// unknown.
fn assert_fields_preserved(path: &str, written: &Value, read: &Value) {
    match written {
        Value::Object(fields) => {
            for (name, value) in fields {
                assert_fields_preserved(&format!("{path}.{name}"), value, &read[name]);
            }
        }
        _ => assert!(!read.is_null(), "{path} is an unknown field"),
    }
}

/// All flags of kured 1.23, from `kured --help`.
const KURED_FLAGS: &str = "alert-filter-match-only alert-filter-regexp alert-firing-only annotate-nodes \
    blocking-pod-selector concurrency drain-delay drain-grace-period drain-pod-selector \
    drain-timeout ds-name ds-namespace end-time force-reboot lock-annotation lock-release-delay \
    lock-ttl log-format message-template-drain message-template-reboot message-template-uncordon \
    metrics-host metrics-port node-id notify-url period post-reboot-node-labels \
    pre-reboot-node-labels prefer-no-schedule-taint prometheus-url reboot-command reboot-days \
    reboot-delay reboot-method reboot-sentinel reboot-sentinel-command reboot-signal \
    skip-wait-for-delete-timeout slack-channel slack-hook-url slack-username start-time time-zone";

#[test]
fn kured_guide_covers_every_flag() {
    let (page, _) = kured_page();
    let table = page.split("## Flag reference").nth(1).unwrap();
    let missing = |argument: &&str| !table.contains(&format!("`--{argument}`"));
    let missing: Vec<_> = KURED_FLAGS.split_whitespace().filter(missing).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn a_trial_boot_outlasts_the_reboot_timeout_but_not_a_shutdown_on_top() {
    let minutes = |timeouts: serde_json::Value| {
        let timeouts: super::PhaseTimeouts = serde_json::from_value(timeouts).unwrap();
        timeouts.host_limits(false).trial_boot_seconds / 60
    };

    assert_eq!(minutes(serde_json::json!({})), 40);
    assert_eq!(minutes(serde_json::json!({ "reboot": "20m" })), 40);
    assert_eq!(minutes(serde_json::json!({ "reboot": "1h" })), 60);
    assert_eq!(minutes(serde_json::json!({ "verify": "2m" })), 40);
}
