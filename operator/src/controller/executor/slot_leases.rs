//! The places for nodes that are being updated: Leases with numbers. Two that take the same one at
//! once get in each other's way.

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, OwnerReference};
use kube::api::{Api, DeleteParams, ListParams, ObjectMeta, PostParams, Preconditions};
use kube::{Client, ResourceExt as _};
use updates::{UpdateSlot, names};

/// The label of such leases: the one for which the controllers compete is renewed all the time, and
/// nobody wants to hear of it.
pub(in super::super) const LABEL: &str = "maintenance.virtuozzo.io/update-lock";

fn slot_leases(client: &Client) -> Api<Lease> {
    Api::namespaced(client.clone(), names::NAMESPACE)
}

fn lease_name(number: u32) -> String {
    format!("{}{number}", names::LOCK_PREFIX)
}

/// All that are taken, by their numbers.
pub(super) async fn taken_slots(client: &Client) -> kube::Result<Vec<UpdateSlot>> {
    let all = slot_leases(client)
        .list(&ListParams::default().labels(LABEL))
        .await?;
    let mut slots: Vec<_> = all.items.iter().filter_map(UpdateSlot::of).collect();
    slots.sort();
    Ok(slots)
}

/// Names of the nodes that smart updates are updating, or are about to; none where there are no
/// smart updates.
///
/// # Errors
/// When the API does not answer or refuses.
pub async fn updating_nodes(client: &Client) -> kube::Result<Vec<String>> {
    let slots = taken_slots(client).await?;
    Ok(slots.into_iter().map(|slot| slot.node).collect())
}

/// Creates a slot's lease for a node, which owns it, so that the lease is deleted with the node.
///
/// # Errors
/// 409 when it is taken.
pub(super) async fn take_slot(
    client: &Client,
    slot: &UpdateSlot,
    now: Timestamp,
) -> kube::Result<()> {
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

/// Frees one, if `is_free` still holds for what is there now. One that changes meanwhile stays.
///
/// # Errors
/// When the API does not answer or refuses.
pub(super) async fn free_slot(
    client: &Client,
    number: u32,
    is_free: impl AsyncFn(&UpdateSlot) -> kube::Result<bool>,
) -> kube::Result<bool> {
    let (api, name) = (slot_leases(client), lease_name(number));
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
    use fake_api::FakeApi;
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
    async fn of_two_that_take_the_same_slot_one_gets_it() {
        let api = FakeApi::default();
        let client = api.client();
        take_slot(&client, &slot(0, "h1"), Timestamp::UNIX_EPOCH)
            .await
            .unwrap();
        let Err(kube::Error::Api(status)) =
            take_slot(&client, &slot(0, "h2"), Timestamp::UNIX_EPOCH).await
        else {
            panic!("taken twice")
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
    async fn only_what_is_still_free_is_freed() {
        let api = FakeApi::default();
        let client = api.client();
        take_slot(&client, &slot(0, "h1"), Timestamp::UNIX_EPOCH)
            .await
            .unwrap();
        assert!(!free_slot(&client, 0, async |_| Ok(false)).await.unwrap());
        // another one takes it over between the look and the deletion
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
