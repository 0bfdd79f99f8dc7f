//! Connects the `updates` key of cluster.yaml to the `UpdateManager` API.

use serde_json::{Value, json};
use updates_api::names;

/// Returns the manifest of an `UpdateManager` with only the fields of `spec`. Server-side apply
/// therefore keeps all other fields, such as bans and approvals.
pub fn manager_manifest(spec: &Value) -> String {
    let manager = json!({
        "apiVersion": format!("{}/{}", names::GROUP, names::VERSION),
        "kind": "UpdateManager",
        "metadata": { "name": names::INSTANCE, "namespace": names::NAMESPACE },
        "spec": spec,
    });
    manager.to_string()
}

#[cfg(test)]
mod tests {
    use config::ClusterSpec;
    use config::file::{EXAMPLE, FileProblems};
    use updates_api::api::UpdateManagerSpec;
    use updates_installer::life_cycle::OperatorManifest;
    use updates_installer::manager_spec::updates_rules;
    use updates_installer::schedule::describe_schedule;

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
            "bannedPackages: [bash=5.2-1, bash=5.2-1]",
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
    fn the_removed_keys_are_dropped_with_a_warning() {
        let text = "
vip: 10.0.0.10
hosts: [{host: a, role: server}]
updates:
  anyTime: true
  drain: {ignoreDaemonSets: false, force: true}
  rollout: {download: {maxConcurrent: 5, outsideWindow: true}}
  timeouts: {check: 9m, download: 1h}
";
        let cluster = ClusterSpec::parse_with_updates(text, |_| None, updates_rules()).unwrap();

        insta::assert_snapshot!(cluster.warnings().join("\n"), @"
        ignoring the removed key `updates.drain.ignoreDaemonSets`: DaemonSet pods always stay on the node, and never block a drain; delete the key from the file
        ignoring the removed key `updates.rollout.download`: nodes download during a maintenance window, three at a time, or `maxUnavailable` at a time if that number is higher; delete the key from the file
        ignoring the removed key `updates.timeouts.check`: the checks before an update always time out after 5 minutes; delete the key from the file
        ");
        let expected = json!({
            "maintenanceWindows": [],
            "drain": { "force": true },
            "rollout": {},
            "timeouts": { "download": "1h" },
        });
        assert_eq!(cluster.updates, Some(expected));
    }

    #[test]
    fn a_removed_key_is_unknown_in_another_section() {
        assert!(parse("updates: {anyTime: true, drain: {check: 9m}}").is_err());
    }
}
