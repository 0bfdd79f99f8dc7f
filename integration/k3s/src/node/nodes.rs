//! The Node controllers of a server. Each server sets the role labels and annotations of its own
//! Node. The leader removes the etcd members of deleted Nodes, and a finalizer keeps each Node
//! until then.

use crate::datastore::etcd::Etcd;
use crate::lease::Election;
use crate::security::node_password;
use crate::{error, info, log};
use anyhow::Result;
use futures::TryStreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher::{self, watcher};
use kube::{Api, Client};
use std::collections::BTreeMap;
use std::time::Duration;

const MEMBER_NAME: &str = "etcd.k3s.cattle.io/node-name";
const MEMBER_ADDRESS: &str = "etcd.k3s.cattle.io/node-address";
const REMOVE: &str = "etcd.k3s.cattle.io/remove";
const REMOVED: &str = "etcd.k3s.cattle.io/removed-node-name";
/// The finalizer that keeps a deleted Node until its etcd member is removed.
const FINALIZER: &str = "wrangler.cattle.io/managed-etcd-controller";
/// The name of the Lease that elects the server that removes etcd members.
const LEASE: &str = "k3s-etcd";

/// Maintains the labels and annotations of the local Node, and deletes the passwords of deleted
/// Nodes. Unless this server is a witness, also runs for election to remove etcd members. Never
/// returns.
pub async fn run_controller(client: Client, local_name: String, etcd: Option<Etcd>, witness: bool) {
    if !witness && let Some(etcd) = etcd.as_ref() {
        tokio::spawn(run_as_leader(client.clone(), etcd.clone()));
    }
    loop {
        if let Err(e) = watch_nodes(&client, &local_name, etcd.as_ref(), witness).await {
            error!("node controller: {e:#}");
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

async fn watch_nodes(
    client: &Client,
    local_name: &str,
    etcd: Option<&Etcd>,
    witness: bool,
) -> Result<()> {
    let api: Api<Node> = Api::all(client.clone());
    let mut events = std::pin::pin!(watcher(api.clone(), watcher::Config::default()));
    while let Some(event) = events.try_next().await? {
        match event {
            watcher::Event::InitApply(node) | watcher::Event::Apply(node) => {
                if node.metadata.name.as_deref() == Some(local_name) {
                    set_node_metadata(&api, &node, etcd, witness).await?;
                }
            }
            watcher::Event::Delete(node) => {
                // Ignore errors, because every server tries to delete the Secret and only the first
                // succeeds.
                let _ =
                    node_password::delete(client, &node.metadata.name.unwrap_or_default()).await;
            }
            watcher::Event::Init | watcher::Event::InitDone => {}
        }
    }
    Ok(())
}

/// Waits to become the leader, and then removes the etcd members of deleted Nodes. Exits the
/// process if the lease is lost.
async fn run_as_leader(client: Client, etcd: Etcd) {
    let election = Election::new(&client, LEASE, &etcd.node);
    election.acquire().await;
    let controller = async {
        loop {
            if let Err(e) = remove_members(&client, &etcd).await {
                error!("managed-etcd-controller: {e:#}");
            }
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
    };
    tokio::select! {
        () = controller => {}
        () = election.renew_until_lost() => log::fatal(&format!("leaderelection lost for {LEASE}")),
    }
}

/// Watches all Nodes, maintains their finalizers, and removes the etcd members of deleted Nodes.
/// After an error, the caller restarts the watch, which lists all Nodes again.
async fn remove_members(client: &Client, etcd: &Etcd) -> Result<()> {
    let api: Api<Node> = Api::all(client.clone());
    let mut events = std::pin::pin!(watcher(api.clone(), watcher::Config::default()));
    while let Some(event) = events.try_next().await? {
        let (watcher::Event::InitApply(node) | watcher::Event::Apply(node)) = event else {
            continue;
        };
        let mut finalizers = node.metadata.finalizers.clone().unwrap_or_default();
        let has_finalizer = finalizers.iter().any(|finalizer| finalizer == FINALIZER);
        match (node.metadata.deletion_timestamp.is_some(), has_finalizer) {
            (true, true) => {
                if let (Some(member), Some(address)) = (
                    annotation(&node, MEMBER_NAME),
                    annotation(&node, MEMBER_ADDRESS),
                ) {
                    etcd.remove_peer(member, address).await?;
                }
                finalizers.retain(|finalizer| finalizer != FINALIZER);
            }
            (false, false) => finalizers.push(FINALIZER.to_owned()),
            (false, true) => {
                handle_removal_request(&api, &node, etcd).await?;
                continue;
            }
            (true, false) => continue,
        }
        let version = &node.metadata.resource_version;
        let patch =
            serde_json::json!({"metadata": {"finalizers": finalizers, "resourceVersion": version}});
        match api
            .patch_metadata(
                node.metadata.name.as_deref().unwrap_or_default(),
                &PatchParams::default(),
                &Patch::Merge(patch),
            )
            .await
        {
            // The Node was deleted, or was modified and will appear in another watch event.
            Ok(_) | Err(kube::Error::Api(_)) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}

async fn set_node_metadata(
    api: &Api<Node>,
    node: &Node,
    etcd: Option<&Etcd>,
    witness: bool,
) -> Result<()> {
    let mut labels = if witness {
        vec![]
    } else {
        vec!["control-plane"]
    };
    let mut annotations = serde_json::Map::new();
    if let Some(etcd) = etcd {
        labels.push("etcd");
        annotations.insert(MEMBER_NAME.to_owned(), etcd.name.clone().into());
        annotations.insert(MEMBER_ADDRESS.to_owned(), etcd.address().to_string().into());
    }
    let labels: serde_json::Map<_, _> = labels
        .into_iter()
        .map(|l| (format!("node-role.kubernetes.io/{l}"), "true".into()))
        .collect();
    let has = |actual: Option<&BTreeMap<String, String>>,
               desired: &serde_json::Map<String, serde_json::Value>| {
        desired
            .iter()
            .all(|(k, v)| actual.and_then(|h| h.get(k)).is_some_and(|h| v == h))
    };
    if has(node.metadata.labels.as_ref(), &labels)
        && has(node.metadata.annotations.as_ref(), &annotations)
    {
        return Ok(());
    }
    let patch = serde_json::json!({"metadata": {"labels": labels, "annotations": annotations}});
    let name = node.metadata.name.as_deref().unwrap_or_default();
    api.patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await?;
    info!("Labels and annotations have been set successfully on node: {name}");
    Ok(())
}

fn annotation<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    node.metadata
        .annotations
        .as_ref()?
        .get(key)
        .map(String::as_str)
}

/// Removes the etcd member of a Node with the annotation `remove=true`, and records the member name
/// in another annotation.
async fn handle_removal_request(api: &Api<Node>, node: &Node, etcd: &Etcd) -> Result<()> {
    let (Some("true"), Some(member), Some(address)) = (
        annotation(node, REMOVE),
        annotation(node, MEMBER_NAME),
        annotation(node, MEMBER_ADDRESS),
    ) else {
        return Ok(());
    };
    if annotation(node, REMOVED) == Some(member) {
        return Ok(());
    }
    etcd.remove_peer(member, address).await?;
    let patch = serde_json::json!({"metadata": {"annotations": {REMOVED: member}}});
    let name = node.metadata.name.as_deref().unwrap_or_default();
    api.patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await?;
    Ok(())
}
