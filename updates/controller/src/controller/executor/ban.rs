//! Adds automatic bans to the spec of the `UpdateManager`, like a user's edit.

use jiff::Timestamp;
use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams};
use system::{Context as _, Error, Result};
use updates_api::api::UpdateManager;
use updates_api::names::{CONTROLLER_MANAGER, INSTANCE, NAMESPACE};
use updates_planner::{Ban, bans_patch};

/// The maximum number of attempts to write a ban to the `UpdateManager` if the write conflicts
/// with concurrent writes.
const MAX_ATTEMPTS: usize = 10;

/// Returns an untyped API for the `UpdateManager`, so that edits preserve invalid entries and
/// fields from newer versions.
fn manager_api(client: &Client) -> Api<DynamicObject> {
    let resource = ApiResource::erase::<UpdateManager>(&());
    Api::namespaced_with(client.clone(), NAMESPACE, &resource)
}

/// Writes a ban to the `UpdateManager`. The write is idempotent.
///
/// # Errors
/// Fails if the API is unavailable or rejects the request, or if every attempt conflicts with a
/// concurrent write.
pub(super) async fn write_bans(client: &Client, ban: &Ban, now: Timestamp) -> Result<()> {
    let api = manager_api(client);
    let params = PatchParams::apply(CONTROLLER_MANAGER);
    let to_error = |e: kube::Error| {
        Error::failed(format!(
            "cannot ban the versions that failed on node {}: {}",
            ban.node,
            k3s::describe_api_error(&e)
        ))
    };

    for _ in 0..MAX_ATTEMPTS {
        let manager = serde_json::to_value(api.get(INSTANCE).await.map_err(to_error)?)
            .context("cannot serialize the UpdateManager")?;

        let patch = bans_patch(&manager, ban, now).map_err(|e| Error::failed(e.to_string()))?;
        let Some(patch) = patch else {
            return Ok(());
        };
        match api.patch(INSTANCE, &params, &Patch::Merge(patch)).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            result => return result.map(drop).map_err(to_error),
        }
    }

    Err(Error::failed(format!(
        "cannot write a ban: the UpdateManager was modified concurrently {MAX_ATTEMPTS} times"
    )))
}

#[cfg(test)]
mod tests {
    use k3s_fake_api::FakeApi;
    use serde_json::json;
    use updates_api::UpdateItem;

    use super::*;

    const MANAGER: &str = "/apis/maintenance.virtuozzo.io/v1/namespaces/vz-maintenance-operator/updatemanagers/default";

    fn ban() -> Ban {
        let bans = ["bash-5-1.noarch", "123-4-r5"]
            .map(|i| i.parse::<UpdateItem>().unwrap())
            .to_vec();
        Ban {
            bans,
            node: "h1".into(),
            message: "the host rebooted".into(),
        }
    }

    #[tokio::test]
    async fn preserves_concurrent_edits_by_users() {
        let api = FakeApi::default();
        api.put(
            MANAGER,
            json!({ "spec": { "bannedPackages": ["old-1-1.noarch"], "suspend": false } }),
        );
        let mut edits = 0;
        api.on(move |objects, request| {
            if request.method == "PATCH" && request.path == MANAGER && edits < 3 {
                edits += 1;
                objects.change(MANAGER, |m| {
                    m["spec"]["suspend"] = json!(true);
                    m["spec"]["bannedPackages"]
                        .as_array_mut()
                        .unwrap()
                        .push(json!(format!("users{edits}-1-1.noarch")));
                });
            }
            None
        });
        let now: Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();
        write_bans(&api.client(), &ban(), now).await.unwrap();
        let manager = api.get(MANAGER).unwrap();
        let banned = json!([
            "old-1-1.noarch",
            "users1-1-1.noarch",
            "users2-1-1.noarch",
            "users3-1-1.noarch",
            "bash-5-1.noarch"
        ]);
        assert_eq!(
            (
                &manager["spec"]["bannedPackages"],
                &manager["spec"]["suspend"]
            ),
            (&banned, &json!(true))
        );
        assert_eq!(manager["spec"]["bannedPatches"], json!(["123-4-r5"]));
        let note = manager["metadata"]["annotations"][updates_api::names::BANS_ANNOTATION]
            .as_str()
            .unwrap();
        let words = [
            "bash-5-1.noarch",
            "123-4-r5",
            "h1",
            "the host rebooted",
            "2026-11-21T12:00:00Z",
        ];
        assert!(
            words.iter().all(|word| note.contains(word)),
            "the note must name the items, node, time and cause: {note}"
        );
        // A repeated write, for example after a controller crash, changes nothing.
        let before = api
            .changes()
            .iter()
            .filter(|c| c.ends_with("/default"))
            .count();
        write_bans(&api.client(), &ban(), now).await.unwrap();
        assert_eq!(
            api.changes()
                .iter()
                .filter(|c| c.ends_with("/default"))
                .count(),
            before
        );
    }

    #[tokio::test]
    async fn gives_up_after_repeated_conflicts() {
        let api = FakeApi::default();
        api.put(MANAGER, json!({ "spec": {} }));
        api.fail("PATCH", MANAGER, 409);
        let e = write_bans(&api.client(), &ban(), Timestamp::UNIX_EPOCH)
            .await
            .unwrap_err();
        assert!(e.message.contains("10 times"), "{}", e.message);
    }
}
