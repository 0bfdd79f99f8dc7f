//! The checks of a cluster that does not run k3s. Only the update agents can inspect its hosts.

use std::collections::BTreeMap;

use config::Role;
use kube::{Client, ResourceExt as _};
use system::Result;
use updates_api::api::EtcdReport;
use updates_installer::api_installer::read_operator;

use super::api::NodeAddresses;
use super::collect::operator_findings;
use super::finding::{DoctorFinding, DoctorVerdict};
use super::update_checks::visit_node_updates;

const ETCD: &str = "etcd-members";

/// Checks the patching and etcd.
///
/// # Errors
/// Fails if the API is unreachable or rejects a request.
pub(super) async fn examine(
    client: &Client,
    nodes: &[NodeAddresses],
    now: jiff::Timestamp,
) -> Result<Vec<DoctorFinding>> {
    Box::pin(collect(client, nodes, now))
        .await
        .map_err(|e| e.hint("check that the API is available, and that the kubeconfig may read the operator's resources"))
}

async fn collect(
    client: &Client,
    nodes: &[NodeAddresses],
    now: jiff::Timestamp,
) -> Result<Vec<DoctorFinding>> {
    let mut found = operator_findings(client, now, true).await?;
    if read_operator(client).await?.image.is_none() {
        for finding in &mut found {
            if finding.verdict == DoctorVerdict::Ok {
                *finding = without_operator(&finding.check);
            }
        }
        found.push(without_operator(ETCD));
        return Ok(found);
    }

    // The report of a node that is not Ready may be outdated.
    let is_current_server = |name: &str| {
        let node = nodes.iter().find(|node| node.info.name == name);
        node.is_some_and(|node| node.info.role == Role::Server && node.info.is_ready())
    };
    let mut reports = BTreeMap::new();
    visit_node_updates(client, |update| {
        let name = update.name_any();
        if is_current_server(&name)
            && let Some(report) = update.status.and_then(|status| status.etcd)
        {
            reports.insert(name, report);
        }
    })
    .await?;

    found.extend(check_etcd(&reports));
    Ok(found)
}

fn without_operator(check: &str) -> DoctorFinding {
    let hint = "run `smartup enable-updates`".to_owned();
    DoctorFinding::unknown(check, "this check requires smartup's operator", Some(hint))
}

/// Judges the reports of the control plane, by node name.
fn check_etcd(reports: &BTreeMap<String, EtcdReport>) -> Vec<DoctorFinding> {
    let members = EtcdReport::combine(reports.values());

    let mut found = Vec::new();
    for member in members.iter().filter(|member| !member.healthy) {
        found.push(DoctorFinding::fail(
            ETCD,
            format!("etcd member {} is unhealthy", member.name),
            "check the log of etcd on the host of that member",
        ));
    }
    for (node, report) in reports {
        if let Some(error) = &report.error {
            let message = format!("{node} cannot list the members of etcd: {error}");
            found.push(DoctorFinding::unknown(ETCD, message, None));
        }
    }
    if !found.is_empty() {
        return found;
    }

    vec![match members.len() {
        0 => DoctorFinding::unknown(ETCD, "no node has reported the members of etcd", None),
        count => DoctorFinding::ok(ETCD, format!("{count} of {count} etcd members are healthy")),
    }]
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::{Value, json};

    use super::super::api::list_nodes;
    use super::*;

    const OPERATOR: &str = "namespaces/vz-maintenance-operator";

    fn kubeadm_cluster() -> FakeApi {
        let api = FakeApi::default();
        let node = json!({
            "metadata": { "labels": { "node-role.kubernetes.io/control-plane": "" } },
            "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
        });
        api.put("/api/v1/nodes/h1", node);
        api
    }

    fn install_operator(api: &FakeApi, key: &str, value: Value) {
        let pod = json!({ "containers": [{ "name": "agent", "image": "example.com/operator:1" }] });
        api.put(
            &format!("/apis/apps/v1/{OPERATOR}/daemonsets/smartup-agent"),
            json!({
                "metadata": { "labels": { "app.kubernetes.io/version": "0.1.0" } },
                "spec": { "selector": {}, "template": { "spec": pod } },
            }),
        );

        let mut update = json!({
            "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate",
            "spec": { "stage": "fast", "requestedStage": "fast", "check": "a" },
            "status": { "agentVersion": "1", "reportedAt": "2026-11-21T12:00:00Z", "kernel": "6", "check": "a" },
        });
        update["status"][key] = value;
        let path = format!("/apis/maintenance.virtuozzo.io/v1/{OPERATOR}/nodeupdates/h1");
        api.put(&path, update);
    }

    async fn findings(api: &FakeApi) -> Vec<DoctorFinding> {
        let client = api.client();
        let nodes = list_nodes(&client).await.unwrap();
        let found = examine(&client, &nodes, jiff::Timestamp::UNIX_EPOCH).await;
        found.unwrap()
    }

    #[tokio::test]
    async fn nothing_is_ok_without_the_operator() {
        let found = findings(&kubeadm_cluster()).await;
        assert!(found.iter().any(|f| f.check == ETCD));
        assert!(
            found.iter().all(|f| f.verdict == DoctorVerdict::Unknown),
            "{found:?}"
        );
    }

    #[tokio::test]
    async fn etcd_is_ok_only_with_a_report_of_healthy_members() {
        let with_member =
            |healthy: bool| json!({ "members": [{ "id": "a", "name": "e1", "healthy": healthy }] });
        for (report, expected) in [
            (with_member(true), DoctorVerdict::Ok),
            (with_member(false), DoctorVerdict::Fail),
            (json!({ "error": "refused" }), DoctorVerdict::Unknown),
            (Value::Null, DoctorVerdict::Unknown),
        ] {
            let api = kubeadm_cluster();
            install_operator(&api, "etcd", report);

            let mut found = findings(&api).await;
            found.retain(|f| f.check == ETCD);
            assert_eq!(found.len(), 1, "{found:?}");
            assert_eq!(found[0].verdict, expected, "{found:?}");
        }
    }

    #[tokio::test]
    async fn a_missing_fact_is_a_warning_and_no_finding_names_a_cluster_config() {
        let api = kubeadm_cluster();
        install_operator(&api, "missingFact", json!("set kubeletUnit"));

        let found = findings(&api).await;

        let warning = found
            .iter()
            .find(|f| f.message.ends_with("reboots h1"))
            .unwrap();
        assert_eq!(warning.verdict, DoctorVerdict::Warn);
        assert_eq!(warning.hint.as_deref(), Some("set kubeletUnit"));
        assert!(!format!("{found:?}").contains("cluster.yaml"), "{found:?}");
    }
}
