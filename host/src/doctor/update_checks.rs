//! The check `patching`: no update needs an administrator. The check `update-checks`: no health check
//! was skipped for the latest update of a node, and no kured ignores the operator.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::DaemonSet;
use kube::api::{Api, ApiResource, DynamicObject, ListParams};
use kube::{Client, ResourceExt as _};
use system::Result;
use updates_api::api::NodeUpdate;
use updates_api::names;
use updates_installer::life_cycle::overview::{read_manager, read_overview};

use super::finding::DoctorFinding;
use super::update_notes::{CHECK, cluster_notes, host_notes};

const PATCHING: &str = "patching";
/// The number of `NodeUpdates` per response. Each object lists all available packages.
const PAGE_SIZE: u32 = 50;
/// The maximum number of nodes that a finding names.
const MAX_LISTED_NODES: usize = 5;

/// Returns the operator's verdict, which fails while patching needs an administrator.
///
/// # Errors
/// Fails if the API is unreachable or rejects a request.
pub(super) async fn check_patching(client: &Client, now: jiff::Timestamp) -> Result<DoctorFinding> {
    let Some(overview) = read_overview(client, now).await? else {
        return check_without_overview(client).await;
    };

    Ok(match overview.next_action() {
        Some(action) => {
            let message = format!("{} {}", overview.verdict, action.describe_cause());
            DoctorFinding::fail(PATCHING, message, &action.remedy)
        }
        None => DoctorFinding::ok(PATCHING, &overview.verdict),
    })
}

/// Distinguishes a cluster without the operator from an operator that patches nothing.
async fn check_without_overview(client: &Client) -> Result<DoctorFinding> {
    let agents = Api::<DaemonSet>::namespaced(client.clone(), names::NAMESPACE)
        .get_opt(names::AGENT_DAEMON_SET)
        .await
        .map_err(|e| {
            kubernetes::api_failure("cannot read the DaemonSet of the update agents", &e)
        })?;
    if agents.is_none() {
        return Ok(DoctorFinding::ok(
            PATCHING,
            "smartup's operator is not installed",
        ));
    }

    Ok(DoctorFinding::warn(
        PATCHING,
        "the operator patches no node, because the UpdateManager is missing or has no status",
        "create the UpdateManager with the tool that installed the operator: run \
         `smartup enable-updates`, or set the Helm value `updateManager.create`. If the \
         UpdateManager exists, check the controller's pods",
    ))
}

/// Calls `visit` for each valid `NodeUpdate`, with printable text. Finds none if the operator is not
/// installed.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub(super) async fn visit_node_updates(
    client: &Client,
    mut visit: impl FnMut(NodeUpdate),
) -> Result<()> {
    let resource = ApiResource::erase::<NodeUpdate>(&());
    let api = Api::<DynamicObject>::namespaced_with(client.clone(), names::NAMESPACE, &resource);
    let mut params = ListParams::default().limit(PAGE_SIZE);

    loop {
        let page = match api.list(&params).await {
            Ok(page) => page,
            Err(kube::Error::Api(status)) if status.code == 404 => return Ok(()),
            Err(error) => {
                return Err(kubernetes::api_failure(
                    "cannot list the NodeUpdates",
                    &error,
                ));
            }
        };

        // `smartup updates status` reports an invalid object.
        for mut object in page.items {
            config::json::make_printable(&mut object.data);
            if let Ok(update) = object.try_parse::<NodeUpdate>() {
                visit(update);
            }
        }

        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(());
        }
    }
}

/// Returns a warning for each distinct set of skipped checks and for each fact that an update agent
/// lacks, followed by the notes on the updates.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub(super) async fn check_skipped(client: &Client) -> Result<Vec<DoctorFinding>> {
    let mut skipped = BTreeMap::<String, Vec<String>>::new();
    let mut hosts_by_fact = BTreeMap::<String, Vec<String>>::new();
    let mut hosts_by_note = BTreeMap::<String, Vec<String>>::new();
    visit_node_updates(client, |update| {
        let add = |nodes_by_text: &mut BTreeMap<String, Vec<String>>, text: &str| {
            nodes_by_text
                .entry(text.to_owned())
                .or_default()
                .push(update.name_any());
        };
        if let Some(status) = &update.status {
            if let Some(checks) = update.spec.skipped_checks(status) {
                add(&mut skipped, checks);
            }
            if let Some(fact) = &status.missing_fact {
                add(&mut hosts_by_fact, fact);
            }
        }
        for note in host_notes(&update) {
            add(&mut hosts_by_note, &note);
        }
    })
    .await?;

    let warnings = skipped.into_iter().map(|(checks, nodes)| {
        let nodes = config::shorten_list(&nodes, MAX_LISTED_NODES, ", ");
        DoctorFinding::warn(
            CHECK,
            format!("these checks did not verify the latest update of {nodes}: {checks}"),
            "fix the cause before the next update, or add the checks to `healthChecks.excluded` \
             in the UpdateManager",
        )
    });
    let mut found: Vec<_> = warnings.collect();
    if found.is_empty() {
        found.push(DoctorFinding::ok(
            CHECK,
            "no update has skipped a health check",
        ));
    }

    for (fact, nodes) in hosts_by_fact {
        let nodes = config::shorten_list(&nodes, MAX_LISTED_NODES, ", ");
        let message = format!("smartup neither updates nor reboots {nodes}");
        found.push(DoctorFinding::warn(CHECK, message, fact));
    }
    for (note, nodes) in hosts_by_note {
        let nodes = config::shorten_list(&nodes, MAX_LISTED_NODES, ", ");
        found.push(DoctorFinding::note(
            CHECK,
            format!("on {nodes}: {note}"),
            None,
        ));
    }
    if let Some(manager) = read_manager(client).await? {
        found.extend(cluster_notes(&manager.data)?);
    }
    Ok(found)
}

/// Returns a warning for each installation of kured that can interfere with the operator.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub(super) async fn check_kured(client: &Client) -> Result<Vec<DoctorFinding>> {
    if read_manager(client).await?.is_none() {
        return Ok(Vec::new());
    }

    Ok(kubernetes::find_kured(client)
        .await?
        .into_iter()
        .filter(kubernetes::Kured::conflicts)
        .map(|kured| DoctorFinding::warn(CHECK, kured.describe(), kured.hint()))
        .collect())
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::super::finding::DoctorVerdict;
    use super::*;

    #[tokio::test]
    async fn warns_about_the_checks_that_the_latest_update_has_skipped() {
        let api = FakeApi::default();
        let found = check_skipped(&api.client()).await.unwrap();
        assert_eq!(found[0].verdict, DoctorVerdict::Ok);

        let at = "2026-11-21T12:00:00Z";
        let run = json!({
            "transaction": "0123456789abcdef", "startedAt": at, "finishedAt": at, "packages": 1, "patches": 0,
            "rebooted": false, "skippedChecks": "network/pods: refused",
        });
        let update = json!({
            "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate",
            "spec": { "stage": "fast", "requestedStage": "fast", "check": "a" },
            "status": { "agentVersion": "1", "reportedAt": at, "kernel": "6", "check": "a", "history": [run] },
        });
        api.put(
            "/apis/maintenance.virtuozzo.io/v1/namespaces/vz-maintenance-operator/nodeupdates/h1",
            update,
        );

        let found = check_skipped(&api.client()).await.unwrap();
        assert_eq!(found[0].verdict, DoctorVerdict::Warn);
        assert!(found[0].message.ends_with("h1: network/pods: refused"));
    }

    #[tokio::test]
    async fn groups_hosts_with_the_same_note() {
        let api = FakeApi::default();
        let outdated = json!({ "needed": "no", "outdatedServices": ["cron.service"] });
        let unknown = json!({ "needed": "unknown", "message": "no kernel" });
        for (node, reboot) in [("a", &outdated), ("b", &unknown), ("c", &outdated)] {
            let update = json!({
                "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate",
                "spec": { "stage": "fast", "requestedStage": "fast", "check": "a" },
                "status": {
                    "agentVersion": "1", "reportedAt": "2026-11-21T12:00:00Z", "kernel": "6", "check": "a",
                    "reboot": reboot, "rebootOnly": node == "b",
                },
            });
            api.put(
                &format!("/apis/maintenance.virtuozzo.io/v1/namespaces/vz-maintenance-operator/nodeupdates/{node}"),
                update,
            );
        }

        let mut found = check_skipped(&api.client()).await.unwrap();
        found.retain(|finding| finding.verdict == DoctorVerdict::Note);
        let notes: Vec<_> = found.into_iter().map(|finding| finding.message).collect();
        assert_eq!(
            notes,
            [
                "on b: cannot determine whether a reboot is required: no kernel",
                "on b: reboot only: an image-based host installs updates with its own tool",
                "on a, c: restart the services that still use outdated files, or reboot: cron.service",
            ]
        );
    }

    #[tokio::test]
    async fn patching_warns_about_an_operator_without_an_update_manager() {
        let api = FakeApi::default();
        api.put(
            "/apis/apps/v1/namespaces/vz-maintenance-operator/daemonsets/smartup-agent",
            json!({ "apiVersion": "apps/v1", "kind": "DaemonSet" }),
        );

        let found = check_patching(&api.client(), jiff::Timestamp::UNIX_EPOCH).await;
        assert_eq!(found.unwrap().verdict, DoctorVerdict::Warn);
    }

    #[tokio::test]
    async fn patching_fails_while_an_administrator_must_act_or_no_controller_runs() {
        use super::super::finding::DoctorVerdict::{Fail, Ok};

        let now: jiff::Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();
        let api = kubernetes_fake_api::FakeApi::default();
        let verdict = async || check_patching(&api.client(), now).await.unwrap().verdict;
        assert_eq!(verdict().await, Ok);

        let deployment =
            "/apis/apps/v1/namespaces/vz-maintenance-operator/deployments/smartup-controller";
        api.put(deployment, serde_json::json!({}));
        for (needs_action, renewed, expected) in [
            (false, "2026-11-21T11:59:50.000000Z", Ok),
            (true, "2026-11-21T11:59:50.000000Z", Fail),
            (false, "2026-11-21T11:50:00.000000Z", Fail),
        ] {
            let finding = serde_json::json!({ "message": "m", "remedy": "r", "since": now, "needsAction": needs_action });
            let overview =
                serde_json::json!({ "cluster": "demo", "verdict": "v", "findings": [finding] });
            api.put(
                "/apis/maintenance.virtuozzo.io/v1/namespaces/vz-maintenance-operator/updatemanagers/default",
                serde_json::json!({ "status": { "overview": overview } }),
            );
            api.put(
                "/apis/coordination.k8s.io/v1/namespaces/vz-maintenance-operator/leases/smartup-controller",
                serde_json::json!({ "spec": { "renewTime": renewed } }),
            );
            assert_eq!(verdict().await, expected, "{needs_action} {renewed}");

            api.remove(deployment);
            assert_eq!(verdict().await, Fail, "the operator is uninstalled");
            api.put(deployment, serde_json::json!({}));
        }
    }
}
