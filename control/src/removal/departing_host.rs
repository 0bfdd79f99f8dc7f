//! Finds the host that a user wants to remove, and checks whether the host is reachable.

use cluster::{HostSpec, Role};
use engine::{Error, Result};

use crate::hosts::remote::RemoteHosts;
use crate::hosts::rollout::SurveyedHost;
use crate::removal::host_removal::DepartingHost;

/// Checks the identity of all servers and of the host to remove, and returns the host to remove.
/// `name` is a node name, an IP address, or a host from the cluster config.
///
/// # Errors
/// Returns `Refused` if an involved host belongs to another cluster.
pub async fn find_departing_host(remote: &RemoteHosts, name: &str) -> Result<DepartingHost> {
    let mut identifiers = vec![name.to_owned()];
    let is_departing = |host: &HostSpec| host.host.as_str().eq_ignore_ascii_case(name);
    let involved = remote.cluster.hosts.iter();
    let involved = involved.filter(|host| host.role == Role::Server || is_departing(host));
    let mut hosts = remote.survey(involved).await?.into_iter();
    let reached = match hosts.find(|host| is_departing(host.spec)) {
        Some(SurveyedHost { spec, info }) => {
            identifiers.extend(spec.node_ip.map(|a| a.to_string()));
            match info {
                // A host that accepts logins must not be treated as dead.
                Err(e) if remote.check_reachable(spec).await.is_err() => Err(e),
                _ => Ok(spec.clone()),
            }
        }
        None => Err(Error::failed(
            "the host is not listed in the cluster config",
        )),
    };
    Ok(DepartingHost {
        name: name.to_owned(),
        identifiers,
        reached,
    })
}
