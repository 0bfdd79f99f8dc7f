//! Merge patches that write the planner's decisions to the API.

use serde_json::{Value, json};
use updates_api::api::NodeUpdateSpec;
use updates_api::diff_patch;

/// Returns the merge patch (RFC 7396) that changes the spec `before` into `after`, with `null` for
/// removed fields. Returns `None` if the specs are equal.
pub fn spec_patch(before: &NodeUpdateSpec, after: &NodeUpdateSpec) -> Option<Value> {
    let before = serde_json::to_value(before).unwrap_or_default();
    let after = serde_json::to_value(after).unwrap_or_default();
    diff_patch(&before, &after).map(|spec| json!({ "spec": spec }))
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::apply_merge_patch;
    use updates_api::{NodePolicy, UpdateStage};

    use super::*;

    #[test]
    fn spec_patch_transforms_the_old_spec_into_the_new_spec() {
        let idle = NodeUpdateSpec::new(UpdateStage::Slow, NodePolicy::Auto, "a");
        let busy: NodeUpdateSpec = serde_json::from_value(json!({
            "stage": "slow", "requestedStage": "auto", "check": "a",
            "transaction": {
                "id": "0123456789abcdef", "packages": ["bash-5-1.noarch"], "reboot": "never", "startedAt": "2026-11-21T12:00:00Z",
                "phase": "Checking", "since": "2026-11-21T12:00:00Z", "deadline": "2026-11-21T12:05:00Z",
            },
        }))
        .unwrap();
        let patches = [(&idle, &busy), (&busy, &idle), (&busy, &busy)].map(|(from, to)| {
            let mut patched = serde_json::to_value(from).unwrap();
            let patch = spec_patch(from, to);
            apply_merge_patch(
                &mut patched,
                patch
                    .as_ref()
                    .and_then(|p| p.get("spec"))
                    .unwrap_or(&json!({})),
            );
            assert_eq!(
                &serde_json::from_value::<NodeUpdateSpec>(patched).unwrap(),
                to
            );
            patch
        });
        assert_eq!(
            (&patches[1], &patches[2]),
            (&Some(json!({ "spec": { "transaction": null } })), &None)
        );
    }
}
