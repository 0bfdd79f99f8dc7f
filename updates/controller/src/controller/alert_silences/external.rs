//! Tests with a real Alertmanager.

use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

/// An Alertmanager process for a single test, with the URL of the process.
struct Alertmanager {
    process: Child,
    url: String,
    _files: TempDir,
}

impl Drop for Alertmanager {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Alertmanager {
    async fn start() -> Self {
        kubernetes::install_tls_provider();
        let files = tempfile::tempdir().unwrap();
        let config = files.path().join("alertmanager.yml");
        let text = "route: {receiver: discard}\nreceivers: [{name: discard}]\n";
        std::fs::write(&config, text).unwrap();
        // Reserve the port until Alertmanager listens, so that no other test gets the same
        // port.
        let reserved = tokio::net::TcpSocket::new_v4().unwrap();
        reserved.set_reuseaddr(true).unwrap();
        reserved.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = reserved.local_addr().unwrap();
        let process = Command::new("prometheus-alertmanager")
            .arg(format!("--config.file={}", config.display()))
            .arg(format!("--storage.path={}", files.path().display()))
            .arg(format!("--web.listen-address={address}"))
            .arg("--cluster.listen-address=")
            .stderr(Stdio::null())
            .spawn()
            .expect("`make e2e` installs Alertmanager");
        let started = Self {
            process,
            url: format!("http://{address}"),
            _files: files,
        };
        while started.get("status").await.is_none() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        started
    }

    async fn get(&self, path: &str) -> Option<Value> {
        reqwest::get(format!("{}/api/v2/{path}", self.url))
            .await
            .ok()?
            .json()
            .await
            .ok()
    }

    /// Returns the sorted names of the alerts that are not silenced.
    async fn unsilenced(&self) -> Vec<String> {
        let alerts = self.get("alerts?silenced=false").await.unwrap();
        let name = |alert: &Value| alert["labels"]["alertname"].as_str().unwrap().to_owned();
        let mut names: Vec<_> = alerts.as_array().unwrap().iter().map(name).collect();
        names.sort();
        names
    }

    async fn active_silences(&self) -> Vec<Value> {
        let all = self.get("silences").await.unwrap();
        let is_active = |silence: &&Value| silence["status"]["state"] == "active";
        all.as_array()
            .unwrap()
            .iter()
            .filter(is_active)
            .cloned()
            .collect()
    }
}

#[tokio::test]
#[ignore = "requires Alertmanager; `make e2e` runs this test"]
async fn silences_only_the_alerts_of_a_node_during_its_update() {
    let manager = Alertmanager::start().await;
    let alert = |name: &str, label: &str, value: &str, cluster: &str| json!({ "labels": { "alertname": name, label: value, "cluster": cluster } });
    let alerts = json!([
        alert("a", "node", "h4", "berlin"),
        alert("b", "instance", "10.0.0.4:9100", "berlin"),
        alert("c", "node", "h40", "berlin"),
        alert("d", "instance", "10.0.0.41", "berlin"),
        alert("e", "node", "h4", "paris"),
    ]);
    let posted = reqwest::Client::new()
        .post(format!("{}/api/v2/alerts", manager.url))
        .json(&alerts)
        .send()
        .await
        .unwrap();
    assert!(posted.status().is_success());
    let desired = |nodes: &[&str]| {
        DesiredSilences {
        settings: serde_json::from_value(json!({
            "alertmanagerUrl": format!("{}/", manager.url), "clusterLabels": { "cluster": "berlin" },
        }))
        .unwrap(),
        ca_bundle: None,
        nodes: nodes
            .iter()
            .map(|node| ((*node).to_owned(), vec![(*node).to_owned(), "10.0.0.4".into()]))
            .collect(),
    }
    };
    let client = kubernetes_fake_api::FakeApi::default().client();
    let mut current = SilenceSet::default();
    current
        .reconcile(&client, Some(&desired(&["h4"])))
        .await
        .unwrap();
    assert_eq!(manager.unsilenced().await, ["c", "d", "e"]);
    let first = manager.active_silences().await;
    assert_eq!(first.len(), 2);

    // The silences are renewed instead of recreated.
    current
        .reconcile(&client, Some(&desired(&["h4"])))
        .await
        .unwrap();
    let second = manager.active_silences().await;
    let ids = |silences: &[Value]| -> BTreeSet<String> {
        silences.iter().map(|s| s["id"].to_string()).collect()
    };
    assert_eq!(ids(&first), ids(&second));
    assert_ne!(first[0]["endsAt"], second[0]["endsAt"]);

    // A silence that Alertmanager no longer has is recreated.
    for silence in current.silences.values_mut() {
        silence.id = "00000000-0000-0000-0000-000000000000".into();
    }
    current
        .reconcile(&client, Some(&desired(&["h4"])))
        .await
        .unwrap();
    assert_eq!(manager.active_silences().await.len(), 4);

    current
        .reconcile(&client, Some(&desired(&[])))
        .await
        .unwrap();
    assert_eq!(
        manager.active_silences().await.len(),
        2,
        "only the silences with lost IDs remain"
    );
    assert!(current.silences.is_empty());
}
