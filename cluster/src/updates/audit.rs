//! Queries the hosts for their installed and missing updates. In the queries of a single host,
//! `None` selects this host.

use std::sync::Arc;

use config::HostSpec;
use host::job::audit::{CheckPackages, GetReleases, GetUpdateHistory};
use kubernetes::route::ApiRoute;
use system::{Error, EventReporter, Result, RunEvent};
use updates_agent::{HostReleases, PackageCheck, StoredHistory};
use updates_api::CveId;

use crate::api_route::{self, local_kubeconfig};
use crate::hosts::set::HostSet;

/// Returns the route to the Kubernetes API. Returns `None` unless the target is a cluster config or
/// this server.
pub async fn find_route(hosts: &dyn HostSet) -> Result<Option<ApiRoute>> {
    match (hosts.config(), local_kubeconfig()) {
        (Some(remote), _) => api_route::from_hosts(remote).await.map(Some),
        (None, Ok(path)) if hosts.is_local() => {
            ApiRoute::from_kubeconfigs(&[path], None).await.map(Some)
        }
        (None, _) => Ok(None),
    }
}

/// Returns the node name and the update history of this host.
pub async fn read_local_history(hosts: &dyn HostSet) -> Result<(String, StoredHistory)> {
    Box::pin(hosts.call(find_host(hosts, None)?, &GetUpdateHistory)).await
}

/// Returns the node name and the update history of each host.
pub async fn read_histories(
    hosts: &dyn HostSet,
) -> Vec<(&HostSpec, Result<(String, StoredHistory)>)> {
    hosts.call_all(hosts.all(), &GetUpdateHistory).await
}

/// Checks the packages of the host of `node`, and shows the progress as notices.
pub async fn check_packages(
    hosts: &dyn HostSet,
    node: &str,
    host: Option<&HostSpec>,
    cves: &[CveId],
) -> Result<PackageCheck> {
    let host = find_host(hosts, host)?;
    let (console, name) = (Arc::clone(&hosts.console), node.to_owned());
    let reporter = EventReporter::new(move |event| {
        if let RunEvent::Waiting { message, .. } = event {
            console.notice(&format!("{name}: {message}"));
        }
    });

    let job = CheckPackages {
        cves: cves.to_vec(),
    };
    Box::pin(hosts.run(host, &job, &reporter)).await
}

/// Returns the releases that a host runs.
pub async fn read_releases(hosts: &dyn HostSet, host: Option<&HostSpec>) -> Result<HostReleases> {
    Box::pin(hosts.call(find_host(hosts, host)?, &GetReleases)).await
}

/// Returns a host of the cluster config, or this host if there is no cluster config.
fn find_host<'a>(hosts: &'a dyn HostSet, host: Option<&'a HostSpec>) -> Result<&'a HostSpec> {
    host.or_else(|| hosts.local())
        .ok_or_else(|| Error::failed("the node is not a host of the cluster config"))
}
