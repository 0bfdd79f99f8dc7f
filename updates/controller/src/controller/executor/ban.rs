//! Records the consequences of crashes in the `UpdateManager`. Bans are added to the spec like a
//! user's edit, and holds are written to the status. Expired bans are removed.

use jiff::{SignedDuration, Timestamp};
use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams};
use serde_json::json;
use system::{Context as _, Error, Result};
use updates_api::UpdateItem;
use updates_api::api::{CrashBans, UpdateManager};
use updates_api::names::{CONTROLLER_MANAGER, INSTANCE, NAMESPACE};
use updates_planner::{CrashAttribution, bans_patch, unban_patch};

/// The maximum number of attempts to write crash bans to the `UpdateManager` if the write conflicts
/// with concurrent writes.
const MAX_ATTEMPTS: usize = 10;

/// Returns an untyped API for the `UpdateManager`, so that edits preserve invalid entries and
/// fields from newer versions.
fn manager_api(client: &Client) -> Api<DynamicObject> {
    let resource = ApiResource::erase::<UpdateManager>(&());
    Api::namespaced_with(client.clone(), NAMESPACE, &resource)
}

/// Writes the bans and holds of a crash to the `UpdateManager`. The write is idempotent.
///
/// # Errors
/// Fails if the API is unavailable or rejects the request, or if every attempt conflicts with a
/// concurrent write.
pub(super) async fn write_bans(
    client: &Client,
    attribution: &CrashAttribution,
    now: Timestamp,
) -> Result<()> {
    let api = manager_api(client);
    let params = PatchParams::apply(CONTROLLER_MANAGER);
    let to_error = |e: kube::Error| {
        Error::failed(format!(
            "cannot record the crash of node {} in the UpdateManager: {}",
            attribution.node,
            k3s::describe_api_error(&e)
        ))
    };

    for _ in 0..MAX_ATTEMPTS {
        let manager = serde_json::to_value(api.get(INSTANCE).await.map_err(to_error)?)
            .context("cannot serialize the UpdateManager")?;

        let patch =
            bans_patch(&manager, attribution, now).map_err(|e| Error::failed(e.to_string()))?;
        if let Some(patch) = patch {
            match api.patch(INSTANCE, &params, &Patch::Merge(patch)).await {
                Ok(_) => {}
                Err(kube::Error::Api(status)) if status.code == 409 => continue,
                Err(e) => return Err(to_error(e)),
            }
        }

        let status = json!({ "status": { "crashHolds": attribution.holds } });
        return api
            .patch_status(INSTANCE, &params, &Patch::Merge(status))
            .await
            .map(drop)
            .map_err(to_error);
    }

    Err(Error::failed(format!(
        "cannot record a crash: the UpdateManager was modified concurrently {MAX_ATTEMPTS} times"
    )))
}

/// Returns the cutoff time for crash bans. Bans that were created before the cutoff have expired.
/// Returns `None` if crash bans never expire.
pub(super) fn ban_expiry(bans: CrashBans, now: Timestamp) -> Option<Timestamp> {
    let days = SignedDuration::from_hours(24 * i64::from(bans.days));
    (bans.days > 0).then(|| now.saturating_sub(days).unwrap_or(Timestamp::MIN))
}

/// Removes the crash bans that were created before `until`, and returns the unbanned items.
///
/// # Errors
/// Fails if the API is unavailable or rejects the request, or if a concurrent write conflicts. The
/// next pass retries the removal.
pub(super) async fn remove_expired_bans(
    client: &Client,
    until: Timestamp,
) -> Result<Vec<UpdateItem>> {
    let api = manager_api(client);
    let to_error = |e: kube::Error| {
        Error::failed(format!(
            "cannot remove expired bans: {}",
            k3s::describe_api_error(&e)
        ))
    };

    let manager = serde_json::to_value(api.get(INSTANCE).await.map_err(to_error)?)
        .context("cannot serialize the UpdateManager")?;
    let found = unban_patch(&manager, until).map_err(|e| Error::failed(e.to_string()))?;
    let Some((expired, patch)) = found else {
        return Ok(Vec::new());
    };

    let params = PatchParams::apply(CONTROLLER_MANAGER);
    api.patch(INSTANCE, &params, &Patch::Merge(patch))
        .await
        .map_err(to_error)?;
    Ok(expired)
}

#[cfg(test)]
mod tests {
    use k3s_fake_api::FakeApi;

    use super::*;

    const MANAGER: &str = "/apis/maintenance.virtuozzo.io/v1/namespaces/vz-maintenance-operator/updatemanagers/default";

    fn attribution() -> CrashAttribution {
        let bans = ["bash-5-1.noarch", "123-4-r5"]
            .map(|i| i.parse::<UpdateItem>().unwrap())
            .to_vec();
        CrashAttribution {
            cause: updates_planner::BanCause::Crash,
            bans,
            holds: Vec::new(),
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
            (request.path == format!("{MANAGER}/status"))
                .then(|| (200, objects.get(MANAGER).cloned().unwrap()))
        });
        let now: Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();
        write_bans(&api.client(), &attribution(), now)
            .await
            .unwrap();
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
        write_bans(&api.client(), &attribution(), now)
            .await
            .unwrap();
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
        let e = write_bans(&api.client(), &attribution(), Timestamp::UNIX_EPOCH)
            .await
            .unwrap_err();
        assert!(e.message.contains("10 times"), "{}", e.message);
    }
}
