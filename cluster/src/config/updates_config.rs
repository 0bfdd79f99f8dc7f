//! Connects the `updates` key of cluster.yaml to the `UpdateManager` API.

use std::sync::LazyLock;

use config::file::UpdatesRules;
use config::json::{lenient, lenient_list, read_or_default};
use serde::Deserialize;
use serde_json::{Value, json};
use updates_api::api::UpdateManagerSpec;
use updates_api::{Blackout, CronSchedule, names};

const KIND: &str = "UpdateManager";

/// Returns the schema and the validation of the `UpdateManager` spec.
pub fn updates_rules() -> &'static UpdatesRules {
    // Generating the schema takes much longer than parsing a cluster config.
    static RULES: LazyLock<UpdatesRules> = LazyLock::new(generate_rules);
    &RULES
}

fn generate_rules() -> UpdatesRules {
    let crds = updates_api::api::crds();
    let crd = crds.iter().find(|crd| crd.spec.names.kind == KIND);
    let root = crd
        .and_then(|crd| crd.spec.versions.first()?.schema.as_ref())
        .and_then(|validation| validation.open_api_v3_schema.as_ref());
    let spec_schema = root.and_then(|root| root.properties.as_ref()?.get("spec"));
    UpdatesRules {
        schema: json!(spec_schema),
        validate: |spec| {
            let parsed = UpdateManagerSpec::deserialize(spec);
            parsed.map(drop).map_err(|e| e.to_string())
        },
    }
}

/// Returns the manifest of an `UpdateManager` with only the fields of `spec`. Server-side apply
/// therefore keeps all other fields, such as bans and approvals.
pub fn manager_manifest(spec: &Value) -> String {
    let manager = json!({
        "apiVersion": format!("{}/{}", names::GROUP, names::VERSION),
        "kind": KIND,
        "metadata": { "name": names::INSTANCE, "namespace": names::NAMESPACE },
        "spec": spec,
    });
    manager.to_string()
}

/// The maintenance windows and the pilot in the spec of an `UpdateManager`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct UpdateSchedule {
    #[serde(deserialize_with = "lenient_list")]
    maintenance_windows: Vec<WindowText>,
    #[serde(deserialize_with = "lenient_list")]
    groups: Vec<GroupSchedule>,
    #[serde(deserialize_with = "lenient_list")]
    blackouts: Vec<Blackout>,
    #[serde(deserialize_with = "lenient_list")]
    pilot_nodes: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GroupSchedule {
    #[serde(deserialize_with = "lenient")]
    name: String,
    #[serde(deserialize_with = "lenient_list")]
    maintenance_windows: Vec<WindowText>,
}

/// A maintenance window as the user wrote the window in cluster.yaml.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WindowText {
    #[serde(deserialize_with = "lenient")]
    schedule: String,
    #[serde(deserialize_with = "lenient")]
    duration: String,
    #[serde(deserialize_with = "lenient")]
    time_zone: Option<String>,
}

/// Describes when updates can start under `spec`, with one sentence per line.
pub fn describe_schedule(spec: &Value) -> String {
    let schedule: UpdateSchedule = read_or_default(spec);
    let mut lines = vec![match describe_windows(&schedule.maintenance_windows) {
        Some(windows) => {
            format!("Updates and reboots can start in these maintenance windows: {windows}.")
        }
        None => "Updates and reboots can start at any time, including immediately.".to_owned(),
    }];

    for group in &schedule.groups {
        let name = &group.name;
        lines.extend(describe_windows(&group.maintenance_windows).map(|windows| {
            format!("The node group {name} uses its own maintenance windows: {windows}.")
        }));
    }

    lines.extend(
        schedule
            .blackouts
            .iter()
            .map(|blackout| format!("No update starts {blackout}.")),
    );

    if !schedule.pilot_nodes.is_empty() {
        lines.push(format!(
            "Pilot: smartup patches only {}. The other nodes keep their own updaters.",
            schedule.pilot_nodes.join(", ")
        ));
    }
    lines.join("\n")
}

/// Returns a warning for each schedule in `spec` that probably opens more often than intended.
pub fn schedule_warnings(spec: &Value) -> Vec<String> {
    let schedule: UpdateSchedule = read_or_default(spec);
    let of_groups = schedule.groups.iter().flat_map(|g| &g.maintenance_windows);
    schedule
        .maintenance_windows
        .iter()
        .chain(of_groups)
        .filter_map(|window| window.schedule.parse::<CronSchedule>().ok()?.warning())
        .collect()
}

/// Describes the maintenance windows of a spec or of a node group in one line. Returns `None` if
/// there are no windows.
fn describe_windows(windows: &[WindowText]) -> Option<String> {
    let describe = |window: &WindowText| {
        let zone = window.time_zone.as_deref().unwrap_or("UTC");
        format!("'{}' for {} ({zone})", window.schedule, window.duration)
    };
    let windows: Vec<String> = windows.iter().map(describe).collect();
    (!windows.is_empty()).then(|| windows.join(", "))
}

#[cfg(test)]
mod tests {
    use config::ClusterSpec;
    use config::file::{EXAMPLE, FileProblems};
    use host::operator_install::OperatorManifest;

    use super::*;

    fn parse(updates: &str) -> Result<Value, FileProblems> {
        let text = format!("vip: 10.0.0.10\nhosts: [{{host: a, role: server}}]\n{updates}");
        let cluster = ClusterSpec::parse_with_updates(&text, |_| None, updates_rules())?;
        Ok(cluster.updates.unwrap())
    }

    #[test]
    fn the_example_is_a_valid_spec() {
        let lines: Vec<&str> = EXAMPLE
            .lines()
            .skip_while(|line| *line != "# updates:")
            .map_while(|line| line.strip_prefix("# "))
            .collect();
        let spec = parse(&lines.join("\n")).unwrap();
        insta::assert_snapshot!(describe_schedule(&spec), @"Updates and reboots can start in these maintenance windows: '0 2 * * 6' for 4h (Europe/Berlin).");
    }

    #[test]
    fn the_config_accepts_the_default_of_every_field() {
        let mut spec = json!(UpdateManagerSpec::default());
        let expected = spec.clone();
        spec["anyTime"] = true.into();
        assert_eq!(parse(&format!("updates: {spec}")).unwrap(), expected);
    }

    #[test]
    fn the_manifest_sets_only_the_configured_fields() {
        let spec = parse("updates: {anyTime: true, maxUnavailable: 2}").unwrap();
        let manifest = OperatorManifest::parse(&manager_manifest(&spec)).unwrap();
        assert_eq!(
            manifest.update_manager().unwrap().value.data["spec"],
            json!({ "maintenanceWindows": [], "maxUnavailable": 2 })
        );
    }

    #[test]
    fn invalid_fields_are_reported_on_their_line() {
        for field in [
            "maxUnavailable: 0%",
            "reboot: sometimes",
            "stageDelays: {fast: 4000}",
            "stageDelays: {quick: 1}",
            "groups: [{name: a}, {name: a}]",
            "groups: [{name: a, maintenanceWindows: [{schedule: never, duration: 1h}]}]",
        ] {
            let problems = parse(&format!("updates:\n  anyTime: true\n  {field}"));
            let lines: Vec<usize> = problems.unwrap_err().0.iter().map(|p| p.line).collect();
            assert_eq!(lines, [5], "{field}");
        }
    }

    #[test]
    fn a_misplaced_field_gets_its_place_in_the_spec() {
        let problems = parse("updates: {anyTime: true, securityOnly: true}").unwrap_err();
        let hint = problems.0[0].hint.as_deref().unwrap();
        assert!(hint.contains("`updates.host.packages`"), "{hint}");
    }

    #[test]
    fn the_schedule_includes_the_windows_of_groups() {
        let windows = json!([{ "schedule": "0 1 * * *", "duration": "2h" }]);
        let groups = json!([{ "name": "db", "maintenanceWindows": windows }, { "name": "web" }]);
        insta::assert_snapshot!(describe_schedule(&json!({ "groups": groups })), @"
        Updates and reboots can start at any time, including immediately.
        The node group db uses its own maintenance windows: '0 1 * * *' for 2h (UTC).
        ");
    }
}
