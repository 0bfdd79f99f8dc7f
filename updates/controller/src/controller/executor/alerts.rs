//! Queries Prometheus for firing alerts.

use std::collections::BTreeSet;

use kube::Client;
use serde::Deserialize;
use serde::de::IgnoredAny;
use updates_api::CaBundle;
use updates_api::api::BlockingAlerts;
use updates_planner::AlertState;

use crate::controller::http_client::{
    describe_monitoring_status, error_causes, http_client, monitoring_headers, read_response,
};

/// The key of the Secret `smartup-monitoring` that has the headers for Prometheus.
const SECRET_KEY: &str = "prometheus";

/// The response to an instant query from Prometheus or a compatible server (Prometheus
/// documentation, "HTTP API", instant queries).
#[derive(Deserialize)]
struct QueryResponse {
    data: QueryData,
    /// Thanos reports an unreachable data source only here.
    warnings: Option<Vec<IgnoredAny>>,
    /// The equivalent of `warnings` in `VictoriaMetrics`.
    #[serde(default, rename = "isPartial")]
    is_partial: bool,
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
/// fails or its result is partial. The CAs in `ca_bundle` are trusted in addition to Mozilla's root CAs.
pub(super) async fn firing_alerts(
    client: &Client,
    ca_bundle: Option<&CaBundle>,
    rules: &BlockingAlerts,
) -> AlertState {
    match query_alerts(client, ca_bundle, rules).await {
        Ok(names) if names.is_empty() => AlertState::Quiet,
        Ok(names) => AlertState::Firing(names.into_iter().collect()),
        Err(reason) => AlertState::Unknown(reason),
    }
}

/// Returns the names of the firing alerts that block updates. Errors never include the response
/// body, because every user who can read the status sees the errors.
async fn query_alerts(
    client: &Client,
    ca_bundle: Option<&CaBundle>,
    rules: &BlockingAlerts,
) -> Result<BTreeSet<String>, String> {
    let http = http_client(ca_bundle).map_err(|e| e.chain())?;
    let url = format!(
        "{}{FIRING_ALERTS_PATH}",
        rules.prometheus_url.as_str().trim_end_matches('/')
    );

    let headers = monitoring_headers(client, SECRET_KEY).await?;
    let response = http.get(url).headers(headers).send().await;
    let response = response.map_err(error_causes)?;
    if !response.status().is_success() {
        let status = describe_monitoring_status(response.status(), SECRET_KEY);
        return Err(format!("Prometheus returned {status}"));
    }

    let body = read_response("Prometheus", response).await?;
    let query: QueryResponse = serde_json::from_slice(&body)
        .map_err(|_| "the response is not a valid Prometheus query result".to_owned())?;
    let is_partial = query.is_partial || query.warnings.is_some_and(|all| !all.is_empty());
    let names: BTreeSet<_> = query
        .data
        .result
        .into_iter()
        .map(|series| series.metric.alertname)
        .filter(|name| rules.blocks(name))
        .collect();

    if is_partial && names.is_empty() {
        return Err(
            "Prometheus returned warnings or a partial result, so alerts may be missing \
                    (check its data sources)"
                .to_owned(),
        );
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;
    use crate::controller::http_client::tests::{put_secret, serve_responses};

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
    async fn a_partial_result_is_never_quiet() {
        kubernetes::install_tls_provider();
        let client = FakeApi::default().client();
        let down = json!({ "result": [{ "metric": { "alertname": "KubeDown" } }] });
        let none = json!({ "result": [] });

        for (response, expected) in [
            (json!({ "data": none, "warnings": ["s3cret"] }), "Unknown"),
            (json!({ "data": none, "isPartial": true }), "Unknown"),
            (json!({ "data": down, "warnings": ["s3cret"] }), "Firing"),
            (
                json!({ "data": none, "warnings": [], "infos": ["a"] }),
                "Quiet",
            ),
        ] {
            let (url, _) = serve_responses(vec![(200, response.to_string())]).await;
            let state = format!("{:?}", firing_alerts(&client, None, &rules(&url)).await);
            assert!(state.starts_with(expected), "{response}: {state}");
            assert!(!state.contains("s3cret"), "{state}");
        }
    }

    #[tokio::test]
    async fn the_headers_come_from_the_secret_and_never_appear_in_errors() {
        kubernetes::install_tls_provider();
        let quiet = json!({ "data": { "result": [] } }).to_string();
        let (url, requests) = serve_responses(vec![(401, String::new()), (200, quiet)]).await;
        let api = FakeApi::default();
        let (client, rules) = (api.client(), rules(&url));
        let query = async || format!("{:?}", firing_alerts(&client, None, &rules).await);

        put_secret(&api, "smartup-monitoring", "alertmanager", "X-Other: other");
        let state = query().await;
        assert!(
            state.contains("401") && state.contains("smartup-monitoring"),
            "{state}"
        );

        put_secret(&api, "smartup-monitoring", "prometheus", "Bearer s3cret");
        let state = query().await;
        assert!(
            state.contains("HTTP header") && !state.contains("s3cret"),
            "{state}"
        );

        let headers = "\u{feff}Authorization: Bearer s3cret\r\n\nX-Scope-OrgID:a\n";
        put_secret(&api, "smartup-monitoring", "prometheus", headers);
        assert_eq!(query().await, "Quiet");

        let requests = requests.lock().unwrap();
        assert!(!requests[0].contains("x-other"), "{requests:?}");
        for header in ["authorization: Bearer s3cret\r\n", "x-scope-orgid: a\r\n"] {
            assert!(requests[1].contains(header), "{requests:?}");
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
        let client = FakeApi::default().client();
        let query = async || firing_alerts(&client, None, &rules).await;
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
