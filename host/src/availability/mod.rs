//! Keeps applications available when a node stops. The code runs on the servers, and does not
//! depend on the operator.

mod api_endpoints;
mod controllers;
mod dead_nodes;
pub(crate) mod dns;
mod endpoint_slice;
pub mod handover;
pub(crate) mod settings;

use std::path::Path;
use std::time::Duration;

use config::Role;
use k3s::K3sHost;
use kube::{Client, ResourceExt as _};
use system::Result;
use tokio::sync::watch;

use self::settings::AvailabilitySettings;
use crate::Nodes;
use crate::error_log::ErrorLog;
use crate::membership::Membership;

/// The interval at which a server reads the settings and checks the cluster DNS.
const RESYNC_INTERVAL: Duration = Duration::from_secs(15);
/// The shortest time between two checks of the cluster DNS, and the delay after a failed check.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Scales the cluster DNS and withdraws dead nodes, as far as the settings of the cluster allow.
/// `nodes` is `None` until the API has responded. Returns immediately on an agent node. On a
/// server, logs errors and never returns.
pub(crate) async fn run(
    k3s: &K3sHost,
    membership: &Membership,
    nodes: watch::Receiver<Option<Nodes>>,
) {
    if membership.role == Role::Agent {
        return;
    }

    // A witness has no API server of its own.
    let api_url = (!membership.runs_api()).then(|| membership.api_url());
    let (monitored, receiver) = watch::channel(Nodes::new());
    tokio::join!(
        dead_nodes::run(k3s, api_url.as_deref(), membership.node_ip, receiver),
        follow_settings(k3s, api_url.as_deref(), nodes, monitored),
        restore_abandoned_pods(k3s, api_url.as_deref()),
    );
}

/// Removes the extra pods that a killed drain has left. Never returns.
async fn restore_abandoned_pods(k3s: &K3sHost, api_url: Option<&str>) {
    let mut errors = ErrorLog::default();
    loop {
        tokio::time::sleep(kubernetes::ABANDONED_POD_INTERVAL).await;

        let restore = async {
            let client = admin_client(k3s, api_url).await?;
            kubernetes::restore_abandoned_pods(&client, k3s.now()).await
        };
        errors.record(restore.await.err());
    }
}

/// Reconciles whenever the nodes change, and at least every [`RESYNC_INTERVAL`]. Never returns.
async fn follow_settings(
    k3s: &K3sHost,
    api_url: Option<&str>,
    mut nodes: watch::Receiver<Option<Nodes>>,
    monitored: watch::Sender<Nodes>,
) {
    let mut errors = ErrorLog::default();
    loop {
        let current = nodes.borrow_and_update().clone();
        let outcome = match current {
            Some(current) => reconcile(k3s, api_url, current, &monitored).await,
            None => Ok(true),
        };
        let is_settled = matches!(outcome, Ok(true));
        errors.record(outcome.err());

        tokio::time::sleep(RETRY_DELAY).await;
        if is_settled {
            _ = tokio::time::timeout(RESYNC_INTERVAL, nodes.changed()).await;
        }
    }
}

/// Applies the current settings. Returns true if the cluster DNS needs no further change.
async fn reconcile(
    k3s: &K3sHost,
    api_url: Option<&str>,
    nodes: Nodes,
    monitored: &watch::Sender<Nodes>,
) -> Result<bool> {
    let client = admin_client(k3s, api_url).await?;
    let settings = AvailabilitySettings::read(&client).await?;

    monitored.send_replace(if settings.withdraw_dead_nodes {
        nodes.clone()
    } else {
        Nodes::new()
    });
    let is_settled = dns::reconcile(&client, &nodes, settings.scale_dns).await?;
    controllers::spread(&client, &nodes).await?;

    for node in nodes.iter().filter(|n| kubernetes::has_stale_cordon(n)) {
        kubernetes::clear_stale_cordon(&client, &node.name_any()).await?;
    }
    Ok(is_settled)
}

/// Returns a client with the administrator's credentials. `url` replaces the local API server.
async fn admin_client(k3s: &K3sHost, url: Option<&str>) -> Result<Client> {
    k3s::api_client(k3s, Path::new(k3s::paths::KUBECONFIG), url).await
}
