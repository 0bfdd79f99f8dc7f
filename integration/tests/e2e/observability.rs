//! Tests the status page in a browser, the Prometheus metrics, and the Alertmanager alerts of a
//! cluster during a rollout.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use integration::page::steps;
use integration::{Host, Lab, Running, until};
use jiff::{Timestamp, ToSpan as _};
use serde_json::{Value, json};

use crate::common::reader::PageReader;
use crate::common::release::root;
use crate::common::snapshot_store::{RECIPIENT, create_backup_target, run_schedule};
use crate::common::updating::{Admin, KUBECONFIG, install_command, repository, text};
use crate::common::{
    CLUSTER, Control, FILE, WAIT_TIMEOUT, cluster, in_parallel, smartup, vip_holders, yaml,
};

const ALERTS: &str = include_str!("../../../deploy/monitoring/alerts.yaml");
const DASHBOARD: &str = include_str!("../../../deploy/monitoring/dashboard.json");

/// A shell script that labels the package repository of a host as a Debian security archive.
const MARK_AS_SECURITY: &str = r#"cd /srv/repo
printf 'Label: Debian-Security\nDate: %s\nSHA256:\n %.64s %s Packages\n' "$(date -Ru)" "$(sha256sum Packages)" $(stat -c %s Packages) > Release"#;

/// Returns a command that runs `line` in the network namespace of `host`, with the binaries of the
/// machine that runs the lab.
fn in_network_of(host: &Host, line: &str) -> Result<[String; 3]> {
    let process = host.leader().context("the host is down")?;
    Ok([
        "sh".into(),
        "-c".into(),
        format!("exec nsenter --net --target {process} {line}"),
    ])
}

/// The name and version of a dummy package that contains a security fix.
const FIX: [&str; 2] = ["postgresql-17", "17.6-0+deb13u1"];

/// Starts a rollout of a security fix, and leaves the rollout unfinished: h3 is updated, h4 waits
/// for its health check, and the other nodes wait for their stage.
fn start_rollout(admin: &Admin<'_>, nodes: [&Host; 4]) -> Result<()> {
    let [.., h3, h4] = nodes;
    let [package, version] = FIX;
    let hour = (Timestamp::now() + 3.hours()).strftime("%-H");
    admin.spec(&json!({
        "maintenanceWindows": [{ "schedule": format!("0 {hour} * * 1-5"), "duration": "4h" }],
        "host": { "healthCheckCommand": "database-ready" },
    }))?;
    in_parallel(nodes.map(|host| {
        move || {
            install_command(host, "database-ready", "! cat /run/unhealthy")?;
            let script = if host.name() == "h4" {
                "echo the database system is starting up > /run/unhealthy"
            } else {
                ""
            };
            repository(host)?;
            host.sh(&format!(
                "/root/release {package} 17.5-1 true && dpkg -i /srv/repo/*.deb && rm /srv/repo/*.deb"
            ))?;
            host.run(["/root/release", package, version, script])?;
            host.sh(MARK_AS_SECURITY)
        }
    }))?;
    admin.set_stage("h3 h4", "fast")?;
    admin.set_stage("h1 h2", "slow")?;
    admin.updates(&["check"])?;
    for host in nodes {
        admin.wait_for_available(host, &[&FIX.join("=")])?;
    }
    admin.updates(&["run", "--yes", "h3"])?;
    admin.wait_for_update(h3, &Value::Null)?;
    admin.updates(&["run", "--yes", "h4"])?;
    wait_for_phase(admin, h4, "Verifying")
}

fn wait_for_phase(admin: &Admin<'_>, node: &Host, phase: &str) -> Result<()> {
    until(&format!("{} is {phase}", node.name()), WAIT_TIMEOUT, || {
        Ok((admin.update_of(node)?["spec"]["transaction"]["phase"] == phase).then_some(()))
    })
}

/// A running `smartup ui` process and the URL of the status page that the process serves.
struct OpenPage<'a> {
    host: &'a Host,
    url: String,
    _process: Running,
}

impl<'a> OpenPage<'a> {
    fn open(host: &'a Host, command: &str) -> Result<Self> {
        let mut process = host.spawn(["sh", "-c", &format!("cd; exec {command} 2>&1")])?;
        let url = process.line()?.unwrap_or_default();
        ensure!(url.starts_with("http://127.0.0.1:"), "{url}");
        Ok(Self {
            host,
            url,
            _process: process,
        })
    }

    fn shows(&self, words: &[&str]) -> Result<()> {
        until(&format!("the page shows {words:?}"), WAIT_TIMEOUT, || {
            let html = self.host.run(["curl", "-sS", &self.url])?;
            ensure!(words.iter().all(|word| html.contains(word)), "{html}");
            Ok(Some(()))
        })
    }
}

/// Opens the page in a browser, saves screenshots in `screenshots`, and checks that a screen reader finds every text in `expected`.
fn browser_shows(
    lab: &Lab,
    page: &OpenPage<'_>,
    screenshots: &Path,
    expected: &[&str],
) -> Result<()> {
    let script = root().join("integration/browser/status-page.js");
    let line = format!(
        "node '{}' {} '{}'",
        script.display(),
        page.url,
        screenshots.display()
    );
    let announced = lab
        .probe()
        .exec(in_network_of(page.host, &line)?)?
        .checked()?;
    for text in expected {
        ensure!(announced.contains(text), "no {text} in\n{announced}");
    }
    Ok(())
}

fn pod_addresses(admin: &Admin<'_>) -> Result<Vec<String>> {
    let pods = admin.items("pods")?;
    let scraped = pods
        .iter()
        .filter(|pod| pod["metadata"]["annotations"]["prometheus.io/scrape"] == "true");
    Ok(scraped
        .map(|pod| text(&pod["status"]["podIP"]).to_owned())
        .collect())
}

/// Checks that only users whom RBAC authorizes can open the status page. `grant` contains the
/// commands from the documentation that authorize a user.
fn check_access_control(
    lab: &Lab,
    admin: &Admin<'_>,
    page: &OpenPage<'_>,
    grant: &str,
) -> Result<()> {
    let (laptop, node) = (page.host, lab.host("h1")?);
    for pod in pod_addresses(admin)? {
        node.sh(&format!(
            "curl -f http://{pod}:8080/healthz && ! nc -z {pod} 8081"
        ))?;
    }
    let response = laptop.run(["curl", "-si", &format!("{}../", page.url)])?;
    ensure!(
        response.starts_with("HTTP/1.1 404") && response.contains("smartup ui"),
        "{response}"
    );
    laptop.sh(&format!("kubectl --kubeconfig {KUBECONFIG} config view --raw -o json | jq '.users[0].user.as = \"alice\"' > /root/alice"))?;
    let refused = OpenPage::open(laptop, "smartup ui --kubeconfig alice")
        .err()
        .context("an unauthorized user could open the page")?;
    ensure!(refused.to_string().contains("forbidden"), "{refused}");
    PageReader::on(lab, laptop).run_page(grant)?;
    until("alice is authorized", WAIT_TIMEOUT, || {
        OpenPage::open(laptop, "smartup ui --kubeconfig alice").map(Some)
    })?
    .shows(&["4 of 4 ready"])
}

/// Starts Prometheus and Alertmanager in the network namespace of `node`. The alerts fire without
/// their usual delay, which `deploy/monitoring/alerts-test.yaml` tests.
fn start_monitoring(
    lab: &Lab,
    node: &Host,
    pods: &[String],
    directory: &Path,
) -> Result<[Running; 2]> {
    let rules = ALERTS
        .split_inclusive('\n')
        .filter(|line| !line.trim_start().starts_with("for:"));
    fs::write(directory.join("alerts.yaml"), rules.collect::<String>())?;
    let targets: Vec<_> = pods.iter().map(|pod| format!("{pod}:8080")).collect();
    let prometheus = json!({
        "global": { "scrape_interval": "3s", "evaluation_interval": "3s" },
        "rule_files": ["alerts.yaml"],
        "scrape_configs": [{ "job_name": "pods", "static_configs": [{ "targets": targets }] }],
        "alerting": { "alertmanagers": [{ "static_configs": [{ "targets": ["127.0.0.1:9093"] }] }] },
    });
    fs::write(directory.join("prometheus.yaml"), prometheus.to_string())?;
    fs::write(
        directory.join("alertmanager.yaml"),
        "route: {receiver: discard}\nreceivers: [{name: discard}]\n",
    )?;
    let [prometheus, alertmanager] = [
        "prometheus --config.file=prometheus.yaml --storage.tsdb.path=series",
        "prometheus-alertmanager --config.file=alertmanager.yaml --storage.path=alerts --cluster.listen-address=",
    ]
    .map(|line| lab.probe().spawn(in_network_of(node, &format!("--wd='{}' {line} --log.level=error", directory.display()))?));
    Ok([prometheus?, alertmanager?])
}

fn wait_for_data(node: &Host, query: &str) -> Result<()> {
    until(query, WAIT_TIMEOUT, || {
        let response = node.run([
            "curl",
            "-sS",
            "127.0.0.1:9090/api/v1/query",
            "--data-urlencode",
            &format!("query={query}"),
        ])?;
        ensure!(
            serde_json::from_str::<Value>(&response)?["data"]["result"][0].is_object(),
            "{response}"
        );
        Ok(Some(()))
    })
}

/// Waits until Prometheus returns data for every query of the dashboard and for every metric that
/// the alerting rules use.
fn check_queries(node: &Host) -> Result<()> {
    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    for panel in dashboard["panels"].as_array().context("no panels")? {
        for target in panel["targets"].as_array().context("no queries")? {
            wait_for_data(node, text(&target["expr"]))?;
        }
    }
    ALERTS
        .split(|c: char| !c.is_ascii_lowercase() && c != '_')
        .filter(|word| word.starts_with("smartup_"))
        .try_for_each(|metric| wait_for_data(node, metric))
}

/// Waits until Alertmanager lists exactly the `expected` alerts.
fn wait_for_alerts(node: &Host, expected: &[&str]) -> Result<()> {
    until(&format!("{expected:?} fire"), WAIT_TIMEOUT, || {
        let names =
            node.sh("curl -sS 127.0.0.1:9093/api/v2/alerts | jq -r '.[].labels.alertname'")?;
        ensure!(
            names.lines().collect::<BTreeSet<_>>() == expected.iter().copied().collect(),
            "{names}"
        );
        Ok(Some(()))
    })
}

#[test]
fn rollout_shows_in_status_page_and_alerts() -> Result<()> {
    let [open, grant] = steps(include_str!(
        "../../../docs/guides/operations/status-page.md"
    ))?;
    let scratch = tempfile::tempdir()?;
    let lab = cluster()?;
    let [h1, h2, h3, h4, laptop] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let schedule = format!(
        "snapshots: {{recipients: [{RECIPIENT}], targets: [{}]}}",
        create_backup_target(laptop)?
    );
    let control = Control::on(&lab, "h5", &yaml(&schedule, &CLUSTER))?;
    control.apply_ok(&[])?;
    control.install_kubectl()?;
    run_schedule(&[h1, h2, h3])?;
    let too_early = smartup(laptop, &["ui", "-f", FILE])?;
    ensure!(
        too_early.code == 1 && too_early.stderr.contains("smartup enable-updates"),
        "{too_early:?}"
    );
    let admin = Admin::enable(control)?;
    start_rollout(&admin, [h1, h2, h3, h4])?;
    let _monitoring = start_monitoring(&lab, h4, &pod_addresses(&admin)?, scratch.path())?;

    let page = OpenPage::open(laptop, open.trim_matches(['`', '$', '\n']))?;
    let holder = format!("Held by {}<", vip_holders(&[h1, h2, h3])?.concat());
    page.shows(&[&holder, "3 of 3 members healthy", "Last backup "])?;
    let screenshots = match std::env::var_os("SMARTUP_UPDATE_DOCS") {
        Some(_) => root().join("docs/images"),
        None => scratch.path().into(),
    };
    let healthy = [
        "heading \"Certificates ok\"",
        "row \"h4 Verifying",
        "row \"h1, h2 ",
        "Closed. Next:",
        &format!("row \"{} ", FIX[0]),
        "row \"fast v1.",
        "1 package Succeeded\"",
    ];
    browser_shows(&lab, &page, &screenshots, &healthy)?;

    // The health check on h4 never passes. The earlier deadline avoids the wait for the default timeout of 20 minutes.
    until("h4 is Broken", WAIT_TIMEOUT, || {
        let spec = &admin.update_of(h4)?["spec"];
        let (transaction, is_broken) = (&spec["transaction"], spec["brokenSince"].is_string());
        if transaction["phase"] == "Verifying" && !is_broken {
            let patch = json!({ "spec": { "transaction": { "deadline": transaction["since"] } } });
            admin.kubectl(&format!("patch nodeupdate h4 --type=merge -p '{patch}'"))?;
        }
        Ok(is_broken.then_some(()))
    })?;
    page.shows(&["Broken", "smartup updates unban"])?;
    let broken = ["Action is needed on h4", "row \"h4 Broken"];
    browser_shows(&lab, &page, scratch.path(), &broken)?;
    check_access_control(&lab, &admin, &page, &grant)?;
    wait_for_alerts(h4, &["SmartupNodeBroken", "SmartupSuspectVersions"])?;

    // Simulate a backup target that has been unreachable for a week, and a host that requires a
    // reboot.
    for server in [h1, h2, h3] {
        server.sh("systemctl stop smartup-snapshot.timer smartup-snapshot; printf $(date -u -d '-7 days' +%FT%TZ) > /run/smartup-snapshot.newest")?;
    }
    h1.sh("touch /run/reboot-required")?;
    admin.updates(&["check"])?;
    wait_for_alerts(
        h4,
        &[
            "SmartupNodeBroken",
            "SmartupRebootOverdue",
            "SmartupSnapshotsOverdue",
            "SmartupSuspectVersions",
        ],
    )?;
    page.shows(&["Last backup 7 d ago"])?;
    check_queries(h4)?;

    // The status page stays available if the server that runs the leading controller fails.
    let lease = admin.get("lease smartup-controller")?;
    let leader = admin.get(&format!("pod {}", text(&lease["spec"]["holderIdentity"])))?;
    lab.host(text(&leader["spec"]["nodeName"]))?.power_cut()?;
    page.shows(&["2 of 3 members healthy"])
}
