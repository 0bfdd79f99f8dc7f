//! Describes when updates can start, for the user who installs the operator.

use config::json::{lenient, lenient_list, read_or_default};
use serde::Deserialize;
use serde_json::Value;
use updates_api::{Blackout, CronSchedule};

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
    use serde_json::json;

    use super::*;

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
