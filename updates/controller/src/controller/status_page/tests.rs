//! Tests for the content and the access control of the status page.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, from_value, json};
use templates::status_page::Severity;
use updates_planner::EtcdVoter;

use super::super::executor::NodeDecisions;
use super::super::metrics::ControllerMetrics;
use super::super::observed::{ManagerView, NodeView};
use super::super::reconcile::plan_writes;
use super::*;

const NOW: &str = "2026-10-23T10:00:00Z";
const EARLIER: &str = "2026-10-23T09:55:00Z";

fn cluster_with(spec: &Value, status: &Value) -> ObservedCluster {
    let manager = json!({ "metadata": {}, "spec": spec, "status": status });
    ObservedCluster {
        manager: Some(Arc::new(ManagerView::of(&from_value(manager).unwrap()))),
        nodes: BTreeMap::new(),
        updates: BTreeMap::new(),
        plans: BTreeMap::new(),
        cluster_reports: Vec::new(),
        kured: Vec::new(),
    }
}

/// Adds a node to `cluster`. The node is a server if `name` contains `server`, and is not ready if
/// `name` contains `lost`.
fn add_node(cluster: &mut ObservedCluster, name: &str, mut spec: Value, mut status: Value) {
    let role = if name.contains("server") {
        "control-plane"
    } else {
        "other"
    };
    let ready = if name.contains("lost") {
        "Unknown"
    } else {
        "True"
    };
    let node = json!({
        "metadata": { "labels": { format!("node-role.kubernetes.io/{role}"): "true" } },
        "spec": {},
        "status": {
            "conditions": [{ "type": "Ready", "status": ready }],
            "nodeInfo": { "kubeletVersion": "v1.37.2+k3s1" },
        },
    });
    for (key, value) in [("stage", "slow"), ("requestedStage", "auto"), ("check", "")] {
        spec[key] = value.into();
    }
    for (key, value) in [
        ("agentVersion", "1"),
        ("reportedAt", NOW),
        ("kernel", "6.12"),
        ("check", ""),
    ] {
        status[key] = value.into();
    }
    let update = json!({ "metadata": {}, "spec": spec, "status": status });
    cluster.nodes.insert(
        name.into(),
        Arc::new(NodeView::of(&from_value(node).unwrap())),
    );
    cluster
        .updates
        .insert(name.into(), Arc::new(from_value(update).unwrap()));
}

fn page_of(cluster: &ObservedCluster) -> StatusPage {
    build_page(cluster, &EtcdState::Unknown, NOW.parse().unwrap())
}

fn report_with_missing_fix(package: &str) -> Value {
    let fix = json!({ "name": package, "since": EARLIER, "security": { "names": ["CVE-2026-1"] } });
    json!({ "packages": { "available": [fix, { "name": "harmless=2", "since": EARLIER }] } })
}

fn degraded_cluster() -> ObservedCluster {
    let waiting = json!({
        "id": "agent1",
        "rpmPackages": { "status": "Pending", "reason": "InstallFailed", "until": NOW }, "nextUpdate": NOW, "missingFixes": 1,
        "readyKernel": { "status": "UpToDate" },
    });
    let status = json!({ "nodes": [waiting], "summary": { "nodes": 4, "upToDate": 2, "withAllFixes": 3, "oldestMissingFix": EARLIER } });
    let mut cluster = cluster_with(&json!({}), &status);
    let failure = json!({ "reason": "InstallFailed", "message": "<b>no</b> room", "at": EARLIER });
    let broken = json!({ "transaction": {
        "id": "0123456789abcdef", "reboot": "never", "packages": ["aa=2", "bb=2"],
        "startedAt": EARLIER, "since": EARLIER, "phase": "Verifying",
        "periods": [
            { "node": "lost-server", "transaction": "0123456789abcdef", "since": EARLIER, "change": "Install", "booted": true },
            { "node": "lost-server", "transaction": "0123456789abcdef", "since": EARLIER, "change": "Repair" },
        ],
    }});
    add_node(
        &mut cluster,
        "lost-server",
        broken,
        json!({ "hasVip": true }),
    );
    let vip_server = json!({
        "hasVip": true, "certificatesExpireAt": "2026-11-03T00:00:00Z",
        "snapshots": { "intervalSeconds": 3600, "newest": "2026-10-23T07:00:00Z" },
    });
    add_node(&mut cluster, "server1", json!({}), vip_server);
    let retry = json!({ "retry": { "failure": failure, "notBefore": NOW, "failureCount": 1 } });
    let mut failed = report_with_missing_fix("ssl=2");
    failed["history"] = json!([{
        "transaction": "0123456789abcdef", "startedAt": EARLIER, "finishedAt": NOW,
        "packages": 1, "patches": 0, "rebooted": false, "failure": failure,
    }]);
    add_node(&mut cluster, "agent1", retry, failed);
    // An agent node's report of server-only fields must be ignored.
    let claims = json!({ "hasVip": true, "snapshots": { "intervalSeconds": 3600, "newest": NOW } });
    add_node(&mut cluster, "agent2", json!({}), claims);
    cluster
}

#[test]
fn a_degraded_cluster_is_shown_with_reasons() {
    let page = page_of(&degraded_cluster());
    let cards = page.cards.iter().map(|c| {
        format!(
            "{} ({:?}): {}. {}",
            c.title, c.severity, c.headline, c.detail
        )
    });
    let rows = page
        .activity
        .iter()
        .chain(&page.inventory)
        .flat_map(|t| t.rows.iter().map(|row| format!("{}: {row:?}", t.title)));
    insta::assert_snapshot!(cards.chain(rows).collect::<Vec<_>>().join("\n"));
}

#[test]
fn the_endpoint_of_a_server_replaces_the_vip() {
    let mut cluster = cluster_with(&json!({}), &json!({}));
    let forged = json!({ "apiEndpoint": "https://forged.example.org:6443" });
    add_node(&mut cluster, "agent1", json!({}), forged);
    let url = "https://lb.example.org:6443";
    let status = json!({ "apiEndpoint": url });
    add_node(&mut cluster, "server1", json!({}), status);
    let cards = page_of(&cluster).cards;
    assert!(cards.iter().any(|card| card.headline == url));
    assert!(cards.iter().all(|card| card.title != "Virtual IP"));
}

#[test]
fn another_distribution_shows_the_reported_members_and_nothing_of_k3s() {
    let mut cluster = cluster_with(&json!({}), &json!({}));
    let member = |id: &str, healthy: bool| json!({ "id": id, "name": id, "healthy": healthy });
    let members = [member("a", true), member("b", true), member("c", false)];
    let status = json!({ "etcd": { "members": members, "local": "a" } });
    add_node(&mut cluster, "server1", json!({}), status);
    add_node(&mut cluster, "lost-agent", json!({}), json!({}));
    for node in cluster.nodes.values_mut() {
        Arc::make_mut(node).version = "v1.34.3".into();
    }
    let now = NOW.parse().unwrap();
    let decided = NodeDecisions::for_test(&cluster, now);
    let write = plan_writes(&cluster, &decided, None, now).status_write;
    Arc::make_mut(cluster.manager.as_mut().unwrap()).status = write.unwrap().status;

    let page = page_of(&cluster);
    assert_eq!(page.cards[1].headline, "2 of 3 members healthy");
    assert!(
        page.cards[1]
            .detail
            .starts_with("Members: a, b, c. Unhealthy: c.")
    );
    let html = page.render().unwrap();
    assert!(html.contains("Start or repair lost-agent"), "{html}");
    for word in ["k3s", "VIP", "cluster.yaml", "smartup remove"] {
        assert!(!html.contains(word), "{word}");
    }
}

#[test]
fn text_from_a_node_is_html_escaped() {
    let html = page_of(&degraded_cluster()).render().unwrap();
    assert!(html.contains("&lt;b&gt;no"));
    assert!(!html.contains("<b>"));
}

#[test]
fn a_wrong_clock_is_not_ok() {
    let mut cluster = cluster_with(&json!({}), &json!({}));
    let report =
        json!({ "snapshots": { "intervalSeconds": 3600, "newest": "2030-01-01T00:00:00Z" } });
    add_node(&mut cluster, "server1", json!({}), report);
    assert_eq!(page_of(&cluster).cards[4].severity, Severity::Critical);
}

#[test]
fn the_verdict_and_the_metrics_are_green_only_after_a_clean_check() {
    let (now, old) = (NOW.parse().unwrap(), "2026-10-01T00:00:00Z");
    let fix =
        |since| json!({ "name": "ssl=2", "installed": "ssl=1", "since": since, "security": {} });
    for (field, value, severity) in [
        ("available", json!([]), Severity::Ok),
        ("available", json!([fix(EARLIER)]), Severity::Warning),
        (
            "blocked",
            json!([{ "update": fix(old), "cause": "Held", "message": "m" }]),
            Severity::Critical,
        ),
        ("error", json!("no lists"), Severity::Critical),
        ("unreachable", json!(["vendor"]), Severity::Critical),
        ("checkedAt", json!(old), Severity::Unknown),
    ] {
        let mut report = json!({ "packages": { "checkedAt": NOW, "available": [] } });
        report["packages"][field] = value;
        if matches!(field, "error" | "unreachable") {
            report["packages"]["failingSince"] = json!(old);
        }
        let mut cluster = cluster_with(&json!({}), &json!({}));
        add_node(&mut cluster, "agent1", json!({}), report);
        let decided = NodeDecisions::for_test(&cluster, now);
        let write = plan_writes(&cluster, &decided, None, now)
            .status_write
            .unwrap();
        Arc::make_mut(cluster.manager.as_mut().unwrap()).status = write.status;

        let (page, is_clean) = (page_of(&cluster), severity == Severity::Ok);
        assert_eq!(page.verdict.severity, severity, "{field}");
        assert_eq!(page.activity[1].rows.is_empty(), is_clean, "{field}");

        let (mut registry, mut text) = (
            updates_runtime::health_server::metrics_registry(),
            String::new(),
        );
        ControllerMetrics::new(&mut registry).record_patching(&decided);
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        assert_eq!(
            text.contains("smartup_nodes_missing_security_fixes 0\n"),
            is_clean,
            "{field}"
        );
    }
}

#[test]
fn unknown_is_not_ok() {
    let mut cluster = cluster_with(&json!({}), &json!({}));
    cluster.manager = None;
    let page = page_of(&cluster);
    assert_eq!(page.verdict.severity, Severity::Unknown);
    for card in &page.cards[1..] {
        assert_eq!(card.severity, Severity::Unknown, "{}", card.title);
    }
    assert!(page.render().unwrap().contains("no valid UpdateManager"));
}

#[test]
fn etcd_is_ok_only_if_healthy_and_fault_tolerant() {
    for (voters, healthy, severity) in [
        (3, 3, Severity::Ok),
        (1, 1, Severity::Warning),
        (3, 2, Severity::Warning),
        (5, 4, Severity::Warning),
        (4, 2, Severity::Critical),
    ] {
        let all = (0..voters).map(|n| EtcdVoter {
            node: format!("h{n}"),
            healthy: n < healthy,
        });
        let page = build_page(
            &degraded_cluster(),
            &EtcdState::Voters(all.collect()),
            Timestamp::UNIX_EPOCH,
        );
        assert_eq!(page.cards[1].severity, severity, "{healthy} of {voters}");
    }
}

#[test]
fn the_page_stays_small_with_thousands_of_nodes() {
    let mut cluster = cluster_with(&json!({}), &json!({}));
    for n in 0..5000 {
        add_node(
            &mut cluster,
            &format!("agent{n}"),
            json!({}),
            report_with_missing_fix(&format!("ssl{}=2", n % 80)),
        );
    }
    let html = page_of(&cluster).render().unwrap();
    assert!(html.contains("30 more"));
    assert!(html.len() < 50_000, "{} bytes", html.len());
}

#[test]
fn a_window_keeps_its_local_time_across_a_dst_change() {
    let noon =
        json!({ "schedule": "0 12 * * 1,5", "duration": "12h", "timeZone": "Europe/Berlin" });
    let spec = json!({ "groups": [{ "name": "dev", "maintenanceWindows": [noon] }] });
    let timeline = page_of(&cluster_with(&spec, &json!({}))).timeline;
    assert_eq!(timeline.days[0], "Fri 23");
    let [dev, others] = &timeline.lanes[..] else {
        panic!("{timeline:?}")
    };
    assert!(
        dev.summary
            .starts_with("Open until Sat 24 Oct 00:00. Next: Mon 26 Oct 12:00 to"),
        "{dev:?}"
    );
    let days: Vec<_> = dev
        .bars
        .iter()
        .map(|bar| format!("{:.2}+{:.2}", bar.start * 0.07, bar.width * 0.07))
        .collect();
    assert_eq!(days, ["0.50+0.50", "3.50+0.50"]);
    assert!(others.summary.contains("at any time"));
}

#[tokio::test]
async fn only_get_requests_for_localhost_are_served() {
    for (method, host, path, status) in [
        ("GET", "localhost:8081", "/", 200),
        ("GET", "[::1]:9000", "/page.css", 200),
        ("GET", "127.0.0.1", "/other", 404),
        ("POST", "localhost", "/", 405),
        ("GET", "example.com:8081", "/", 403),
    ] {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", host);
        let reply = handle_request(&request.body(()).unwrap(), async { Ok(String::new()) }).await;
        assert_eq!(reply.status(), status, "{method} {host}{path}");
    }
}

#[tokio::test]
async fn idle_connections_do_not_block_the_page() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let clients = ClusterClients::for_test(kubernetes_fake_api::FakeApi::default().client());
    let observe = || None::<ObservedCluster>;

    let browser = async {
        let mut idle = Vec::new();
        for _ in 0..100 {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = b"GET /page.css HTTP/1.1\r\nhost: localhost\r\n\r\n";
        stream.write_all(request).await.unwrap();
        let mut reply = String::new();
        stream.read_to_string(&mut reply).await.unwrap();
        drop(idle);
        reply
    };
    let reply = tokio::select! {
        never = serve_connections(listener, &clients, &observe) => match never {},
        reply = tokio::time::timeout(CONNECTION_TIMEOUT / 2, browser) => reply.unwrap(),
    };
    assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
}
