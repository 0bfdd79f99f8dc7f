//! Update slots, which are stored as numbered Leases. A node holds a slot during an update. If two
//! controllers try to acquire the same slot, the API server rejects the second request.

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, OwnerReference};
use kube::api::{Api, DeleteParams, ListParams, ObjectMeta, PostParams, Preconditions};
use kube::{Client, ResourceExt as _};
use updates_api::{UpdateSlot, names};

/// The label of the Leases that represent update slots. Selecting by this label excludes the leader
/// election Lease, whose constant renewals are irrelevant.
pub const LABEL: &str = "maintenance.virtuozzo.io/update-lock";

fn slot_leases(client: &Client) -> Api<Lease> {
    Api::namespaced(client.clone(), names::NAMESPACE)
}

fn lease_name(number: u32) -> String {
    format!("{}{number}", names::LOCK_PREFIX)
}

/// Lists the occupied update slots, sorted by slot number.
pub async fn taken_slots(client: &Client) -> kube::Result<Vec<UpdateSlot>> {
    let all = slot_leases(client)
        .list(&ListParams::default().labels(LABEL))
        .await?;
    let mut slots: Vec<_> = all.items.iter().filter_map(UpdateSlot::of).collect();
    slots.sort();
    Ok(slots)
}

/// Returns the names of the nodes that the operator is updating or is about to update. The list is
/// empty if smart updates are not installed.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn updating_nodes(client: &Client) -> kube::Result<Vec<String>> {
    let slots = taken_slots(client).await?;
    Ok(slots.into_iter().map(|slot| slot.node).collect())
}

/// Creates the Lease for an update slot. The Node owns the Lease, so that deleting the Node also
/// deletes the Lease.
///
/// # Errors
/// Fails with HTTP 409 if the slot is occupied.
pub async fn take_slot(client: &Client, slot: &UpdateSlot, now: Timestamp) -> kube::Result<()> {
    let owner = OwnerReference {
        api_version: "v1".into(),
        kind: "Node".into(),
        name: slot.node.clone(),
        uid: slot.uid.clone(),
        ..OwnerReference::default()
    };
    let metadata = ObjectMeta {
        name: Some(lease_name(slot.number)),
        namespace: Some(names::NAMESPACE.into()),
        labels: Some([(LABEL.to_owned(), "true".to_owned())].into()),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    let spec = LeaseSpec {
        holder_identity: Some(slot.node.clone()),
        acquire_time: Some(MicroTime(now)),
        ..LeaseSpec::default()
    };

    slot_leases(client)
        .create(
            &PostParams::default(),
            &Lease {
                metadata,
                spec: Some(spec),
            },
        )
        .await
        .map(drop)
}

/// Deletes the Lease of an update slot if `is_free` returns true for the current holder. A Lease
/// that changes concurrently is kept. Returns true if the Lease was deleted.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn free_slot(
    client: &Client,
    number: u32,
    is_free: impl AsyncFn(&UpdateSlot) -> kube::Result<bool>,
) -> kube::Result<bool> {
    let api = slot_leases(client);
    let name = lease_name(number);
    let Some(lease) = api.get_opt(&name).await? else {
        return Ok(false);
    };
    let Some(slot) = UpdateSlot::of(&lease) else {
        return Ok(false);
    };

    if !is_free(&slot).await? {
        return Ok(false);
    }

    let preconditions = Preconditions {
        uid: lease.uid(),
        resource_version: lease.resource_version(),
    };
    match api
        .delete(
            &name,
            &DeleteParams {
                preconditions: Some(preconditions),
                ..DeleteParams::default()
            },
        )
        .await
    {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(false),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    fn slot(number: u32, node: &str) -> UpdateSlot {
        UpdateSlot {
            number,
            node: node.into(),
            uid: format!("uid-{node}"),
        }
    }

    #[tokio::test]
    async fn a_slot_cannot_be_acquired_twice() {
        let api = FakeApi::default();
        let client = api.client();
        take_slot(&client, &slot(0, "h1"), Timestamp::UNIX_EPOCH)
            .await
            .unwrap();
        let Err(kube::Error::Api(status)) =
            take_slot(&client, &slot(0, "h2"), Timestamp::UNIX_EPOCH).await
        else {
            panic!("the slot was acquired twice")
        };
        assert_eq!(status.code, 409);
        take_slot(&client, &slot(1, "h2"), Timestamp::UNIX_EPOCH)
            .await
            .unwrap();
        let lease = api.get("/apis/coordination.k8s.io/v1/namespaces/vz-maintenance-operator/leases/smartup-update-0").unwrap();
        assert_eq!(lease["metadata"]["ownerReferences"][0]["uid"], "uid-h1");
        let lease: Lease = serde_json::from_value(lease).unwrap();
        assert_eq!(UpdateSlot::of(&lease).unwrap(), slot(0, "h1"));
    }

    #[tokio::test]
    async fn a_slot_is_released_only_if_unused_and_unchanged() {
        let api = FakeApi::default();
        let client = api.client();
        take_slot(&client, &slot(0, "h1"), Timestamp::UNIX_EPOCH)
            .await
            .unwrap();
        assert!(!free_slot(&client, 0, async |_| Ok(false)).await.unwrap());
        // Another node acquires the slot between the read and the deletion.
        let path = "/apis/coordination.k8s.io/v1/namespaces/vz-maintenance-operator/leases/smartup-update-0";
        let raced = free_slot(&client, 0, async |_| {
            api.change(path, |lease| lease["spec"]["holderIdentity"] = json!("h3"));
            Ok(true)
        });
        assert!(!raced.await.unwrap() && api.get(path).is_some());
        assert!(
            free_slot(&client, 0, async |slot| Ok(slot.node == "h3"))
                .await
                .unwrap()
        );
        assert!(
            api.get(path).is_none() && !free_slot(&client, 0, async |_| Ok(true)).await.unwrap()
        );
    }
}
