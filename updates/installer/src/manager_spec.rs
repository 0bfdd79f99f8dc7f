//! Validates the `UpdateManager` before anything is applied, with the same rules for flags,
//! cluster.yaml and manifests.

use std::sync::LazyLock;

use config::file::UpdatesRules;
use kube::api::DynamicObject;
use serde::Deserialize as _;
use serde_json::{Value, json};
use system::{Error, Result};
use updates_api::api::UpdateManagerSpec;
use updates_api::names::{GROUP, INSTANCE, NAMESPACE, VERSION};
use updates_api::to_stored_form;

/// Returns the schema and the validation of the `UpdateManager` spec.
pub fn updates_rules() -> &'static UpdatesRules {
    // Generating the schema takes much longer than parsing a cluster config.
    static RULES: LazyLock<UpdatesRules> = LazyLock::new(generate_rules);
    &RULES
}

fn generate_rules() -> UpdatesRules {
    let crds = updates_api::api::crds();
    let crd = crds
        .iter()
        .find(|crd| crd.spec.names.kind == "UpdateManager");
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

/// Fails with `Invalid` if the API server would refuse `spec`, or if the operator could not use `spec`.
pub(crate) fn check_spec(spec: &Value) -> Result<()> {
    updates_rules()
        .check_spec(spec)
        .map_err(|errors| Error::invalid(format!("invalid UpdateManager: {errors}")))
}

/// Validates an `UpdateManager` for smartup's operator, and converts the object to the form that the
/// API server accepts.
///
/// # Errors
/// Fails like [`check_spec`], and for an object that the operator would ignore.
pub(crate) fn prepare_manager(manager: &mut DynamicObject) -> Result<()> {
    let api_version = format!("{GROUP}/{VERSION}");
    let types = manager.types.clone().unwrap_or_default();
    let name = manager.metadata.name.clone().unwrap_or_default();
    let namespace = &mut manager.metadata.namespace;
    let namespace = namespace.get_or_insert_with(|| NAMESPACE.to_owned());

    for (field, found, expected) in [
        (
            "apiVersion",
            types.api_version.as_str(),
            api_version.as_str(),
        ),
        ("metadata.name", name.as_str(), INSTANCE),
        ("metadata.namespace", namespace.as_str(), NAMESPACE),
    ] {
        if found != expected {
            let message = format!("the operator ignores an UpdateManager with the {field} {found}");
            return Err(Error::invalid(message).hint(format!("set {field} to {expected}")));
        }
    }

    let mut fields = manager.data.as_object().into_iter().flatten();
    if let Some((key, _)) = fields.find(|(key, _)| !matches!(key.as_str(), "spec" | "status")) {
        let message = format!("invalid UpdateManager: unknown key '{key}' at the top level");
        return Err(Error::invalid(message).hint("put all settings under `spec`"));
    }

    if let Some(spec) = manager.data.get_mut("spec") {
        check_spec(spec)?;
        to_stored_form(spec, &updates_rules().schema);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prepare(metadata: &str, rest: &str) -> Result<Value> {
        let text =
            format!("apiVersion: {GROUP}/v1\nkind: UpdateManager\nmetadata: {metadata}\n{rest}");
        let value: Value = serde_saphyr::from_str(&text).unwrap();
        let mut manager: DynamicObject = serde_json::from_value(value).unwrap();
        prepare_manager(&mut manager).map(|()| json!(manager))
    }

    #[test]
    fn a_manager_that_the_operator_ignores_is_invalid() {
        for metadata in ["{name: production}", "{name: default, namespace: other}"] {
            let error = prepare(metadata, "").unwrap_err();
            assert_eq!(error.kind.exit_code(), 2, "{metadata}");
        }

        let manager = prepare("{name: default}", "").unwrap();
        assert_eq!(manager["metadata"]["namespace"], NAMESPACE);
    }

    #[test]
    fn a_manifest_follows_the_rules_of_the_cluster_config() {
        for (rest, expected) in [
            (
                "spec: {maintenanceWindows: [{schedule: 0 2 * * 6, duration: 4h, timeZone: PST}]}",
                "invalid time zone",
            ),
            ("spec: {bannedPackages: [bash=1, bash=1]}", "duplicate"),
            ("spec: {suspnd: true}", "did you mean 'suspend'?"),
            ("spec: {stageDelays: {fast: 4000}}", "spec.stageDelays"),
            (
                "spec: {suspension: {storageNodeSelector: {a: 1}}}",
                "string",
            ),
            ("suspend: true", "top level"),
        ] {
            let error = prepare("{name: default}", rest).unwrap_err();
            assert_eq!(error.kind.exit_code(), 2);
            assert!(error.message.contains(expected), "{}", error.message);
        }

        let valid = "spec: {blackouts: null, suspension: {storageNodeSelector: {a: '${A}'}}}";
        prepare("{name: default}", valid).unwrap();
    }

    #[test]
    fn durations_and_schedules_get_the_form_of_the_crd() {
        let spec = "spec:
  maintenanceWindows: [{schedule: 0 2 * * Saturday, duration: 1d}]
  groups: [{name: 1d, soakTime: 90min}]
  timeouts: {reboot: 20 minutes, verify: 90m}
  healthChecks: {watchTime: 0 days}
";
        let expected = json!({
            "maintenanceWindows": [{ "schedule": "0 2 * * SAT", "duration": "24h" }],
            "groups": [{ "name": "1d", "soakTime": "1h30m" }],
            "timeouts": { "reboot": "20m", "verify": "90m" },
            "healthChecks": { "watchTime": "0m" },
        });
        assert_eq!(prepare("{name: default}", spec).unwrap()["spec"], expected);
    }
}
