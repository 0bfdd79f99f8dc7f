//! Computes the notices about newer k3s releases and the end of support, without any I/O.

use config::K3sVersion;
use jiff::Timestamp;
use updates_api::{NodeReleases, Notice, NoticeKind, check_k3s_release};

use super::k3s_rollout::KnownChannels;
use super::observed::ObservedCluster;

/// Returns the value of `status.notices`, starting with the most urgent notice.
pub(super) fn cluster_notices(
    cluster: &ObservedCluster,
    channels: &KnownChannels,
    now: Timestamp,
) -> Vec<Notice> {
    let Some(manager) = &cluster.manager else {
        return Vec::new();
    };

    let mut nodes = Vec::new();
    for (name, node) in &cluster.nodes {
        let update = cluster.node_update_of(name, &node.uid);
        let version = node.version.parse::<K3sVersion>().ok();
        nodes.push(NodeReleases {
            node: name,
            k3s: version.filter(|version| check_k3s_release(version).is_ok()),
            distribution: update.and_then(|update| update.status.as_ref()?.distribution.as_ref()),
        });
    }

    let mut notices = Notice::of_support(&nodes, now);
    if *channels == KnownChannels::Pending {
        // A new leader keeps the notice of its predecessor until its own query has finished.
        let kinds = [NoticeKind::K3sPatchAvailable, NoticeKind::K3sPatchUnknown];
        notices.extend(
            manager
                .status
                .notices
                .iter()
                .filter(|old| kinds.contains(&old.kind))
                .cloned(),
        );
    } else {
        // The operator installs the target of `spec.k3sVersion` like any other update.
        let target = manager.status.k3s.as_ref().and_then(|k| k.release.as_ref());
        let latest = channels.latest_patches();
        let is_handled = |notice: &Notice| {
            let patch = notice.subject.parse::<K3sVersion>();
            patch.is_ok_and(|patch| target.is_some_and(|target| *target >= patch))
        };
        notices.extend(Notice::of_k3s_patch(&nodes, &latest).filter(|new| !is_handled(new)));
    }

    notices.sort_by_key(|notice| notice.kind);
    notices
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::super::observed::{ManagerView, NodeView, PartialNode};
    use super::*;

    /// Returns the kinds of the notices for one node with k3s 1.36.3, given the stored `status`.
    fn kinds(channels: &KnownChannels, status: &Value, now: &str) -> Vec<NoticeKind> {
        let node: PartialNode = serde_json::from_value(json!({
            "metadata": { "name": "h1" }, "spec": {},
            "status": { "nodeInfo": { "kubeletVersion": "v1.36.3+k3s1" } },
        }))
        .unwrap();
        let manager = json!({ "metadata": { "name": "default" }, "spec": {}, "status": status });
        let manager = ManagerView::of(&serde_json::from_value(manager).unwrap());
        let cluster = ObservedCluster {
            plans: BTreeMap::new(),
            cluster_reports: Vec::new(),
            kured: Vec::new(),
            manager: Some(Arc::new(manager)),
            nodes: [("h1".to_owned(), Arc::new(NodeView::of(&node)))].into(),
            updates: BTreeMap::new(),
        };

        let notices = cluster_notices(&cluster, channels, now.parse().unwrap());
        notices.iter().map(|notice| notice.kind).collect()
    }

    #[test]
    fn a_newer_patch_is_a_notice_unless_the_operator_installs_it() {
        use NoticeKind::{K3sPatchAvailable, K3sPatchUnknown, KubernetesSupportEnded};
        const NOW: &str = "2026-12-01T00:00:00Z";

        let data = json!({ "data": [{ "id": "v1.36", "latest": "v1.36.5+k3s1" }] });
        let known = KnownChannels::Known(serde_json::from_value(data).unwrap());
        let target = |release| json!({ "k3s": { "release": release, "since": NOW } });
        assert_eq!(kinds(&known, &json!({}), NOW), [K3sPatchAvailable]);
        assert_eq!(
            kinds(&known, &target("v1.36.3+k3s1"), NOW),
            [K3sPatchAvailable]
        );
        assert!(kinds(&known, &target("v1.36.5+k3s1"), NOW).is_empty());

        let unreachable = KnownChannels::Unknown("no route".into());
        let later = kinds(&unreachable, &json!({}), "2027-07-01T00:00:00Z");
        assert_eq!(later, [KubernetesSupportEnded, K3sPatchUnknown]);

        let stored = json!({ "notices": [
            { "kind": "K3sPatchAvailable", "subject": "v1.36.5+k3s1", "nodes": ["h1"], "nodeCount": 1 },
        ] });
        assert_eq!(
            kinds(&KnownChannels::Pending, &stored, NOW),
            [K3sPatchAvailable]
        );
    }
}
