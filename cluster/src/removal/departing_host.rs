//! Finds the host that a user wants to remove, and checks whether the host is reachable.

use config::{HostSpec, Role};
use host::job::host::GetHostInfo;
use system::{Error, Result};

use crate::hosts::rollout::SurveyedHost;
use crate::hosts::set::HostSet;
use crate::removal::host_removal::DepartingHost;

/// Checks the identity of all servers and of the host to remove, and returns the host to remove.
/// `name` is a node name, an IP address, or a host from the cluster config. A local run reaches only
/// this host, and only by its node name.
///
/// # Errors
/// Returns `Refused` if an involved host belongs to another cluster.
pub async fn find_departing_host(hosts: &dyn HostSet, name: &str) -> Result<DepartingHost> {
    let mut identifiers = vec![name.to_owned()];
    let is_departing = |host: &HostSpec| host.host.as_str().eq_ignore_ascii_case(name);
    if let Some(local) = hosts.local()
        && is_departing(local)
    {
        return Ok(DepartingHost {
            name: local.host.as_str().to_owned(),
            identifiers,
            reached: Ok(local.clone()),
        });
    }

    let (involved, agents): (Vec<&HostSpec>, Vec<&HostSpec>) = hosts
        .config()
        .into_iter()
        .flat_map(|config| &config.cluster.hosts)
        .partition(|host| host.role == Role::Server || is_departing(host));
    let surveyed = hosts.survey(involved).await?.into_iter();

    // A running server that is removed without a reset would join etcd again.
    let has_node_name = |host: &SurveyedHost<'_>| {
        (host.info.iter())
            .filter_map(|info| info.member.as_ref()?.node.as_ref())
            .any(|node| node.as_str().eq_ignore_ascii_case(name))
    };
    let mut found = surveyed
        .filter(|host| is_departing(host.spec) || has_node_name(host))
        .max_by_key(|host| is_departing(host.spec));

    // Only the matching agent node is surveyed, so that the others cannot block the removal.
    if found.is_none() && !agents.is_empty() {
        let named = hosts
            .call_all(agents, &GetHostInfo)
            .await
            .into_iter()
            .map(|(spec, info)| SurveyedHost { spec, info })
            .find(has_node_name);
        if let Some(agent) = named {
            found = hosts.survey([agent.spec]).await?.pop();
        }
    }

    let reached = match found {
        Some(SurveyedHost { spec, info }) => {
            identifiers.extend(spec.node_ip.map(|a| a.to_string()));
            match info {
                // A host that accepts logins must not be treated as dead.
                Err(e) if hosts.check_reachable(spec).await.is_err() => Err(e),
                _ => Ok(spec.clone()),
            }
        }
        None => Err(Error::failed(
            "the host is not listed in the cluster config",
        )),
    };

    Ok(DepartingHost {
        name: reached
            .as_ref()
            .map_or(name, |spec| spec.host.as_str())
            .to_owned(),
        identifiers,
        reached,
    })
}
