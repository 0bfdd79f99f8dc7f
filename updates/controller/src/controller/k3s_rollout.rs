//! Plans the rollout of a k3s version to all nodes, without any I/O. Servers are upgraded first.
//! Each intermediate release is installed on all servers before the next release.
//!
//! This is the only module of the controller that names the crate `k3s`.

use std::collections::BTreeMap;

use config::{K3sVersion, ReleaseReference, Role};
use jiff::Timestamp;
use k3s::{RunningNode, plan_upgrade_path};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use system::{Error, Result};
use updates_api::api::{K3sRequest, K3sRollout};
use updates_api::{K3S_VERSION_WITHOUT_K3S, K3sTarget, check_k3s_release};

use super::observed::{NodeView, ObservedCluster};

pub(super) use k3s::ReleaseChannels;

/// The plan for upgrading the nodes to the target k3s version.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct RolloutPlan {
    /// The status of the k3s rollout to report in the `UpdateManager`. `None` if no target k3s
    /// version is set.
    pub(super) status: Option<K3sRollout>,
    /// The k3s release to install next, by node name. Contains only the nodes that can upgrade now.
    pub(super) next: BTreeMap<String, K3sRequest>,
}

/// The cached state of the k3s release channels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum KnownChannels {
    /// The first query of the release channels has not finished yet.
    Pending,
    /// No recent query of the k3s release channels has succeeded. The value is the error message of
    /// the last query.
    Unknown(String),
    Known(ReleaseChannels),
}

impl KnownChannels {
    /// Returns the latest release of each minor version, or nothing if the channels are unknown.
    pub(super) fn latest_patches(&self) -> Vec<K3sVersion> {
        match self {
            Self::Known(channels) => channels.latest_patches(),
            Self::Pending | Self::Unknown(_) => Vec::new(),
        }
    }

    /// Returns the newest release of a k3s release channel.
    ///
    /// # Errors
    /// Fails if the channels have not been fetched, or if the channel does not exist or has no
    /// release.
    fn newest(&self, channel: &str) -> Result<ReleaseReference> {
        match self {
            Self::Pending => Err(Error::failed(
                "the k3s release channels have not been fetched yet",
            )),
            Self::Unknown(reason) => Err(Error::failed(reason)),
            Self::Known(channels) => channels.newest(channel).ok_or_else(|| {
                Error::failed(format!(
                    "k3s release channel {channel} does not exist or has no release"
                ))
            }),
        }
    }
}

/// Plans the upgrade of all nodes to `target`. `before` is the current rollout status. Returns
/// `None` until the first query of the release channels has finished, in which case the rollout
/// stays unchanged.
pub(super) fn plan_rollout(
    target: &K3sTarget,
    channels: &KnownChannels,
    cluster: &ObservedCluster,
    before: Option<&K3sRollout>,
    now: Timestamp,
) -> Option<RolloutPlan> {
    if *channels == KnownChannels::Pending {
        return None;
    }

    let nodes = running_nodes(cluster);
    let found = nodes.and_then(|nodes| {
        let release = release_of(target, channels, &nodes)?;
        let next = next_releases(&nodes, &release, channels)?;
        Ok((release, next))
    });

    Some(match found {
        Ok((release, next)) => {
            let release = Some(release);
            let since = target_since(before, release.as_ref(), now);
            let request = |(node, release)| {
                let since = since.clone();
                (node, K3sRequest { release, since })
            };
            RolloutPlan {
                next: next.into_iter().map(request).collect(),
                status: Some(K3sRollout {
                    release,
                    since,
                    error: None,
                }),
            }
        }
        Err(e) => {
            // Keep the previous release, so that a temporary error does not reset the age of the
            // release.
            let release = before.and_then(|b| b.release.clone());
            let since = target_since(before, release.as_ref(), now);
            RolloutPlan {
                next: BTreeMap::new(),
                status: Some(K3sRollout {
                    release,
                    since,
                    error: Some(e.chain().chars().take(1024).collect()),
                }),
            }
        }
    })
}

/// Returns the time since which `release` has been the target of the k3s rollout, or `now` if the
/// target has changed.
fn target_since(before: Option<&K3sRollout>, release: Option<&K3sVersion>, now: Timestamp) -> Time {
    before
        .filter(|before| before.release.as_ref() == release)
        .map_or(Time(now), |before| before.since.clone())
}

fn running_nodes(cluster: &ObservedCluster) -> Result<Vec<RunningNode>> {
    if cluster.is_other_distribution() {
        return Err(Error::failed(K3S_VERSION_WITHOUT_K3S));
    }
    cluster
        .nodes
        .iter()
        .map(|(name, node)| running_node(name, node))
        .collect()
}

fn running_node(name: &str, node: &NodeView) -> Result<RunningNode> {
    let version = node.version.parse().map_err(|_| {
        Error::failed(format!(
            "cannot parse the k3s version of node {name}: '{}'",
            node.version
        ))
    })?;
    Ok(RunningNode {
        name: name.to_owned(),
        role: if node.server {
            Role::Server
        } else {
            Role::Agent
        },
        version,
    })
}

fn oldest_server(nodes: &[RunningNode]) -> Result<&K3sVersion> {
    let servers = nodes.iter().filter(|n| n.role == Role::Server);
    let oldest = servers.map(|n| &n.version).min();
    oldest.ok_or_else(|| Error::failed("the cluster has no server nodes"))
}

/// Resolves the target to the final k3s release of the rollout. The target is a release, a channel
/// name, or `patch` for the newest release of the oldest server's minor version.
fn release_of(
    target: &K3sTarget,
    channels: &KnownChannels,
    nodes: &[RunningNode],
) -> Result<K3sVersion> {
    if let Ok(release) = target.as_str().parse() {
        return Ok(release);
    }
    let newest = if target.as_str() == "patch" {
        let (major, minor) = oldest_server(nodes)?.minor();
        channels.newest(&format!("v{major}.{minor}"))?
    } else {
        channels.newest(target.as_str())?
    };
    as_release(newest.version())
}

/// Returns `version` if the version is a valid k3s release for the operator's API, and an error
/// otherwise.
fn as_release(version: &K3sVersion) -> Result<K3sVersion> {
    check_k3s_release(version).map_err(|e| Error::failed(e.to_string()))?;
    Ok(version.clone())
}

/// Returns the next k3s release for each node that can upgrade now.
fn next_releases(
    nodes: &[RunningNode],
    target: &K3sVersion,
    channels: &KnownChannels,
) -> Result<BTreeMap<String, K3sVersion>> {
    // Never downgrade k3s. A channel can lag behind a manually installed version.
    if nodes.iter().any(|node| node.version > *target) {
        return Ok(BTreeMap::new());
    }

    let mut offered = vec![target.clone()];
    if let KnownChannels::Known(channels) = channels {
        let steps = channels.upgrade_steps();
        offered.extend(steps.iter().map(|step| step.version().clone()));
    }
    let path = plan_upgrade_path(nodes, target, &offered).map_err(|e| match channels {
        KnownChannels::Unknown(reason) => e.because(reason.clone()),
        KnownChannels::Pending | KnownChannels::Known(_) => e,
    })?;

    let Some(hop) = path.first() else {
        return Ok(BTreeMap::new());
    };

    let servers_first = *oldest_server(nodes)? < hop.version;
    let upgrades_now = |node: &&RunningNode| {
        let is_eligible = match node.role {
            Role::Server => true,
            Role::Agent => hop.agents && !servers_first,
        };
        is_eligible && node.version < hop.version
    };

    let release = as_release(&hop.version)?;
    Ok(nodes
        .iter()
        .filter(upgrades_now)
        .map(|node| node.name.clone())
        .map(|name| (name, release.clone()))
        .collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::super::observed::PartialNode;
    use super::*;

    fn cluster(nodes: &[(&str, &str)]) -> ObservedCluster {
        let node = |(name, version): &(&str, &str)| {
            let labels = if name.starts_with('s') {
                json!({ "node-role.kubernetes.io/control-plane": "true" })
            } else {
                json!({})
            };
            let sent: PartialNode = serde_json::from_value(json!({
                "metadata": { "name": name, "labels": labels }, "spec": {},
                "status": { "nodeInfo": { "kubeletVersion": version } },
            }))
            .unwrap();
            ((*name).to_owned(), Arc::new(NodeView::of(&sent)))
        };
        ObservedCluster {
            plans: BTreeMap::new(),
            cluster_reports: Vec::new(),
            kured: Vec::new(),
            manager: None,
            nodes: nodes.iter().map(node).collect(),
            updates: BTreeMap::new(),
        }
    }

    fn channels() -> KnownChannels {
        let channel = |id: &str, latest: &str| json!({ "id": id, "latest": latest });
        let data = json!({ "data": [
            channel("stable", "v1.36.3+k3s1"), channel("latest", "v1.37.1+k3s1"),
            channel("v1.33", "v1.33.13+k3s2"),
            channel("v1.35", "v1.35.6+k3s1"), channel("v1.36", "v1.36.5+k3s1"), channel("v1.37", "v1.37.1+k3s1"),
        ] });
        KnownChannels::Known(serde_json::from_value(data).unwrap())
    }

    /// Returns the target release and each node's next release as text, or the error from the
    /// status.
    fn next(target: &str, nodes: &[(&str, &str)]) -> String {
        let target = target.parse().unwrap();
        let now = Timestamp::UNIX_EPOCH;
        let plan = plan_rollout(&target, &channels(), &cluster(nodes), None, now).unwrap();
        let status = plan.status.unwrap();
        if let Some(error) = status.error {
            return error;
        }
        let all: Vec<_> = plan
            .next
            .iter()
            .map(|(n, r)| format!("{n}={}", r.release))
            .collect();
        format!("{}: {}", status.release.unwrap(), all.join(" "))
    }

    #[test]
    fn servers_go_first_and_agents_follow() {
        let old = "v1.36.1+k3s1";
        let new = "v1.36.5+k3s1";
        insta::assert_snapshot!(next("patch", &[("s1", old), ("s2", old), ("a1", old)]), @"v1.36.5+k3s1: s1=v1.36.5+k3s1 s2=v1.36.5+k3s1");
        insta::assert_snapshot!(next("patch", &[("s1", new), ("s2", old), ("a1", old)]), @"v1.36.5+k3s1: s2=v1.36.5+k3s1");
        insta::assert_snapshot!(next("patch", &[("s1", new), ("s2", new), ("a1", old)]), @"v1.36.5+k3s1: a1=v1.36.5+k3s1");
        insta::assert_snapshot!(next("patch", &[("s1", new), ("s2", new), ("a1", new)]), @"v1.36.5+k3s1: ");
        // A channel that lags behind does not downgrade any node.
        insta::assert_snapshot!(next("stable", &[("s1", new), ("a1", old)]), @"v1.36.3+k3s1: ");
        insta::assert_snapshot!(next("v1.36.2+k3s1", &[("s1", old), ("a1", old)]), @"v1.36.2+k3s1: s1=v1.36.2+k3s1");
    }

    #[test]
    fn a_patch_upgrade_prepares_etcd_for_its_next_minor_version() {
        insta::assert_snapshot!(next("patch", &[("s1", "v1.33.5+k3s1")]), @"v1.33.13+k3s2: s1=v1.33.10+k3s1");
        insta::assert_snapshot!(next("patch", &[("s1", "v1.33.10+k3s1")]), @"v1.33.13+k3s2: s1=v1.33.13+k3s2");
    }

    #[test]
    fn upgrades_one_minor_version_at_a_time_and_only_on_request() {
        let (old, between) = ("v1.35.6+k3s1", "v1.36.5+k3s1");
        insta::assert_snapshot!(next("patch", &[("s1", old), ("a1", old)]), @"v1.35.6+k3s1: ");
        insta::assert_snapshot!(next("v1.37", &[("s1", old), ("a1", old)]), @"v1.37.1+k3s1: s1=v1.36.5+k3s1");
        insta::assert_snapshot!(next("latest", &[("s1", between), ("s2", old), ("a1", old)]), @"v1.37.1+k3s1: s2=v1.36.5+k3s1");
        insta::assert_snapshot!(next("latest", &[("s1", between), ("s2", between), ("a1", old)]), @"v1.37.1+k3s1: s1=v1.37.1+k3s1 s2=v1.37.1+k3s1");
        insta::assert_snapshot!(next("v1.40", &[("s1", old)]), @"k3s release channel v1.40 does not exist or has no release");
        insta::assert_snapshot!(next("patch", &[("s1", old), ("a1", "unknown")]), @"cannot parse the k3s version of node a1: 'unknown'");
        insta::assert_snapshot!(next("patch", &[("s1", "v1.36.1+rke2r1")]), @"`k3sVersion` has no effect, because the cluster does not run k3s");
    }

    #[test]
    fn waits_for_the_channels_and_keeps_the_release_age_during_errors() {
        let all = cluster(&[("s1", "v1.36.1+k3s1")]);
        let target: K3sTarget = "patch".parse().unwrap();
        let (first, later) = (
            Timestamp::UNIX_EPOCH,
            Timestamp::UNIX_EPOCH + jiff::SignedDuration::from_hours(9),
        );
        let plan = |channels: &KnownChannels, before: Option<&K3sRollout>, now| {
            plan_rollout(&target, channels, &all, before, now)
        };
        assert_eq!(plan(&KnownChannels::Pending, None, first), None);
        let initial = plan(&channels(), None, first).unwrap().status;
        let unavailable = KnownChannels::Unknown("no route".into());
        let unknown = plan(&unavailable, initial.as_ref(), later).unwrap();
        let status = unknown.status.unwrap();
        assert_eq!(
            (unknown.next.len(), status.error.as_deref(), &status.since),
            (0, Some("no route"), &Time(first))
        );
        let again = plan(&channels(), Some(&status), later).unwrap();
        assert_eq!(again.status, initial);
        assert_eq!(again.next["s1"].since, Time(first));
    }
}
