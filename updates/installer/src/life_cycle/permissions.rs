//! Derives the optional permissions of the controller from the settings of the `UpdateManager`.

use config::json::{lenient, spec_of};
use serde::Deserialize;
use serde_json::Value;

use crate::ManifestOptions;

/// The settings of an `UpdateManager` that require additional permissions for the controller.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PermissionSettings {
    #[serde(deserialize_with = "lenient")]
    drain: DrainMethod,
    #[serde(deserialize_with = "lenient")]
    hooks: HookJobs,
}

/// The hooks for which the controller creates Jobs.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct HookJobs {
    #[serde(deserialize_with = "lenient")]
    pre_drain_job: Option<String>,
    #[serde(deserialize_with = "lenient")]
    post_update_job: Option<String>,
}

/// The drain setting that selects the deletion of pods instead of their eviction.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DrainMethod {
    #[serde(deserialize_with = "lenient")]
    disable_eviction: bool,
}

/// Returns the permissions that the controller needs for any of these `UpdateManager` objects.
pub(super) fn controller_permissions(managers: &[&Value]) -> ManifestOptions {
    let specs: Vec<PermissionSettings> = managers.iter().copied().map(spec_of).collect();
    ManifestOptions {
        pod_deletion: specs.iter().any(|spec| spec.drain.disable_eviction),
        job_hooks: specs
            .iter()
            .any(|spec| spec.hooks.pre_drain_job.is_some() || spec.hooks.post_update_job.is_some()),
        ..ManifestOptions::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_controller_gets_only_the_required_permissions() {
        let permissions = |specs: &[Value]| {
            let managers: Vec<_> = specs.iter().map(|spec| json!({ "spec": spec })).collect();
            let permissions = controller_permissions(&managers.iter().collect::<Vec<_>>());
            (permissions.pod_deletion, permissions.job_hooks)
        };
        let (empty, deletes) = (json!({}), json!({ "drain": { "disableEviction": true } }));
        assert_eq!(permissions(&[]), (false, false));
        assert_eq!(permissions(&[empty.clone(), deletes]), (true, false));
        assert_eq!(
            permissions(&[json!({ "hooks": { "postUpdateJob": "go-on" } }), empty]),
            (false, true)
        );
    }
}
