//! Queries Prometheus for firing alerts.

use std::collections::BTreeSet;

use serde::Deserialize;
use updates_api::CaBundle;
use updates_api::api::BlockingAlerts;
use updates_planner::AlertState;

use crate::controller::http_client::{error_causes, http_client, read_response};

/// The response to an instant query from Prometheus or a compatible server (Prometheus
/// documentation, "HTTP API", instant queries).
#[derive(Deserialize)]
struct QueryResponse {
    data: QueryData,
}

#[derive(Deserialize)]
struct QueryData {
    result: Vec<AlertSeries>,
}

#[derive(Deserialize)]
struct AlertSeries {
    metric: AlertLabels,
}

#[derive(Deserialize)]
struct AlertLabels {
    alertname: String,
}

/// The URL path for the query `count by (alertname) (ALERTS{alertstate="firing"})`. The query
/// excludes pending alerts and returns one series per alert name.
const FIRING_ALERTS_PATH: &str =
    "/api/v1/query?query=count%20by%20(alertname)%20(ALERTS%7Balertstate%3D%22firing%22%7D)";

/// Checks whether any blocking alerts are firing. Returns `Unknown` instead of `Quiet` if the query
/// fails. The CAs in `ca_bundle` are trusted in addition to Mozilla's root CAs.
pub(super) async fn firing_alerts(
    ca_bundle: Option<&CaBundle>,
    rules: &BlockingAlerts,
) -> AlertState {
    match query_alerts(ca_bundle, rules).await {
        Ok(names) if names.is_empty() => AlertState::Quiet,
        Ok(names) => AlertState::Firing(names.into_iter().collect()),
        Err(reason) => AlertState::Unknown(reason),
    }
}

/// Returns the names of the firing alerts that block updates. Errors never include the response
/// body, because every user who can read the status sees the errors.
async fn query_alerts(
    ca_bundle: Option<&CaBundle>,
    rules: &BlockingAlerts,
) -> Result<BTreeSet<String>, String> {
    let http = http_client(ca_bundle).map_err(|e| e.chain())?;
    let url = format!(
        "{}{FIRING_ALERTS_PATH}",
        rules.prometheus_url.as_str().trim_end_matches('/')
    );

    let response = http.get(url).send().await.map_err(error_causes)?;
    let status = response.status();
    if status.is_redirection() {
        return Err(format!(
            "Prometheus returned HTTP {status} (redirects are not followed)"
        ));
    }
    if !status.is_success() {
        return Err(format!("Prometheus returned HTTP {status}"));
    }

    let body = read_response("Prometheus", response).await?;
    let QueryResponse { data } = serde_json::from_slice(&body)
        .map_err(|_| "the response is not a valid Prometheus query result".to_owned())?;
    Ok(data
        .result
        .into_iter()
        .map(|series| series.metric.alertname)
        .filter(|name| rules.blocks(name))
        .collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::controller::http_client::tests::serve_responses;

    fn rules(url: &str) -> BlockingAlerts {
        serde_json::from_value(
            json!({ "prometheusUrl": url, "include": "^Kube", "exclude": "Quiet$" }),
        )
        .unwrap()
    }

    #[test]
    fn the_bundled_alerts_do_not_block_updates() {
        let all: BlockingAlerts =
            serde_json::from_value(json!({ "prometheusUrl": "http://prometheus" })).unwrap();
        assert!(all.blocks("KubeDown"));
        let ours = include_str!("../../../../../deploy/monitoring/alerts.yaml");
        let names: Vec<_> = ours
            .lines()
            .filter_map(|line| line.split_once("- alert: "))
            .collect();
        assert!(!names.is_empty());
        for (_, name) in names {
            assert!(!all.blocks(name), "{name}");
        }
    }

    #[tokio::test]
    async fn only_firing_alerts_that_match_block() {
        let series = |names: &[&str]| {
            let all: Vec<_> =
                names.iter().map(|n| json!({ "metric": { "alertname": n, "alertstate": "firing" }, "value": [0, "1"] })).collect();
            json!({ "status": "success", "data": { "resultType": "vector", "result": all } })
                .to_string()
        };
        let (url, requests) = serve_responses(vec![
            (
                200,
                series(&["KubeDown", "Watchdog", "KubeDown", "KubeQuiet", "KubeApi"]),
            ),
            (200, series(&["Watchdog"])),
            (503, String::new()),
            (302, series(&[])),
            (200, r#"{"data": "s3cret"}"#.into()),
            (200, " ".repeat((4 << 20) + 1)),
        ])
        .await;
        kubernetes::install_tls_provider();
        let rules = rules(&format!("{url}/prom/t0ken/"));
        let query = async || firing_alerts(None, &rules).await;
        assert_eq!(
            query().await,
            AlertState::Firing(vec!["KubeApi".into(), "KubeDown".into()])
        );
        assert_eq!(query().await, AlertState::Quiet);
        let AlertState::Unknown(reason) = query().await else {
            panic!("expected an unknown alert state")
        };
        assert!(
            reason.contains("503") && !reason.contains("t0ken"),
            "{reason}"
        );
        let reason =
            [query().await, query().await, query().await, query().await].map(|a| format!("{a:?}"));
        assert!(
            reason[0].contains("302") && reason[0].contains("not followed"),
            "{reason:?}"
        );
        assert!(
            reason[1].contains("Prometheus") && !reason[1].contains("s3cret"),
            "{reason:?}"
        );
        assert!(reason[2].contains("limit of 4 MiB"), "{reason:?}");
        assert!(
            reason[3].contains("onnect") && !reason[3].contains("t0ken"),
            "expected a connection error without the token: {reason:?}"
        );
        let first = requests.lock().unwrap().first().cloned().unwrap();
        assert!(
            first.starts_with("GET /prom/t0ken/api/v1/query?query=count%20by%20(alertname)%20(ALERTS%7Balertstate%3D%22firing%22%7D) "),
            "{first}"
        );
    }
}
