//! Tests that a real API server accepts the CRDs of smart updates, and rejects objects that violate
//! the schemas.

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec, k3s_flags, wait_for_readyz};
use serde_json::{Value, json};

fn start_server(lab: &Lab) -> Result<&Host> {
    let host = lab.host("h1")?;
    let flags = "server --cluster-init --https-listen-port 9443 --node-ip 10.79.0.11 --flannel-iface eth0 --token a-lab-secret";
    let flags = format!("{flags} {}", k3s_flags().join(" "));
    let unit = format!(
        "[Service]\nType=notify\nKillMode=process\nDelegate=yes\nTimeoutStartSec=0\nExecStart=/usr/local/bin/k3s {flags}\n"
    );
    host.write("/etc/systemd/system/k3s-server.service", 0o644, unit)?;
    host.sh("systemctl daemon-reload; timeout 120 systemctl start k3s-server")?;
    wait_for_readyz(host)?;
    Ok(host)
}

/// Runs kubectl with `input` on stdin. The inner result contains stdout if kubectl succeeds, and
/// stderr if kubectl fails.
fn kubectl(
    host: &Host,
    args: &[&str],
    input: &Value,
) -> Result<std::result::Result<String, String>> {
    let outcome = host.exec_with(
        [&["k3s", "kubectl"], args].concat(),
        input.to_string().as_bytes(),
    )?;
    Ok(if outcome.ok() {
        Ok(outcome.stdout)
    } else {
        Err(outcome.stderr)
    })
}

fn manager(spec: &Value) -> Value {
    json!({
        "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "UpdateManager", "spec": spec,
        "metadata": { "name": "default", "namespace": "vz-maintenance-operator" },
    })
}

fn window(schedule: &str, duration: &str) -> Value {
    json!({ "maintenanceWindows": [{ "schedule": schedule, "duration": duration }] })
}

#[test]
fn api_server_accepts_crds_and_rejects_invalid_specs() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1).without_smartup())?;
    let host = start_server(&lab)?;
    for crd in updates_api::api::crds() {
        let crd = serde_json::to_value(crd)?;
        kubectl(host, &["apply", "-f", "-"], &crd)?.map_err(anyhow::Error::msg)?;
        kubectl(
            host,
            &["apply", "--server-side", "--force-conflicts", "-f", "-"],
            &crd,
        )?
        .map_err(anyhow::Error::msg)?;
    }
    host.sh("k3s kubectl wait --for=condition=Established --timeout=60s crd/updatemanagers.maintenance.virtuozzo.io crd/nodeupdates.maintenance.virtuozzo.io")?;
    let conditions =
        host.sh("k3s kubectl get crd -o jsonpath='{.items[?(@.spec.group==\"maintenance.virtuozzo.io\")].status.conditions[*].type}'")?;
    ensure!(!conditions.contains("NonStructuralSchema"), "{conditions}");
    host.sh("k3s kubectl create namespace vz-maintenance-operator")?;

    // The spec combines the example from Virtuozzo's manual with smartup's extensions.
    let full = json!({
        "maintenanceWindows": [
            { "duration": "1h30m", "schedule": "0 1 * * 1-5" },
            { "duration": "8h", "schedule": "*/30 22-23 1,15 jan-Mar sun", "timeZone": "America/Argentina/Buenos_Aires" },
        ],
        "bannedPackages": ["bash-4.2.46-34.vl7.x86_64", "vim-minimal-2:8.0.1763-19.el8_6.4.x86_64", "libc6:amd64=2.36-9+deb12u10"],
        "bannedPatches": ["123-4-r5"],
        "suspend": true,
        "suspension": { "storageNodes": false, "storageNodeSelector": { "storage": "yes" } },
    });
    for spec in [&json!({}), &full] {
        kubectl(host, &["apply", "-f", "-"], &manager(spec))?.map_err(anyhow::Error::msg)?;
    }
    let stored =
        host.sh("k3s kubectl -n vz-maintenance-operator get updatemanager default -o json")?;
    let stored: updates_api::api::UpdateManager = serde_json::from_str(&stored)?;
    assert_eq!(
        serde_json::to_value(&stored.spec)?["bannedPackages"],
        full["bannedPackages"]
    );
    assert!(stored.spec.suspend && !stored.spec.suspension.storage_nodes);
    let columns =
        host.sh("k3s kubectl -n vz-maintenance-operator get updatemanagers -o wide | head -n 1")?;
    assert_eq!(
        columns.split_whitespace().collect::<Vec<_>>().join(" "),
        "NAME SUSPEND NODES UP-TO-DATE PENDING BLOCKED SUSPENDED UNKNOWN AGE VERDICT"
    );

    check_invalid_specs(host)?;
    lab.down()
}

fn check_invalid_specs(host: &Host) -> Result<()> {
    for (field, spec) in [
        ("schedule", window("0 24 * * *", "1h")),
        ("schedule", window("61 1 * * *", "1h")),
        ("schedule", window("0 1 32 * *", "1h")),
        ("schedule", window("0 1 * foo *", "1h")),
        ("schedule", window("0 1 * *", "1h")),
        ("schedule", window("0 1 * * 1-5 2027", "1h")),
        ("schedule", window("@daily", "1h")),
        ("duration", window("0 1 * * *", "0h00m")),
        ("duration", window("0 1 * * *", "-1h")),
        ("duration", window("0 1 * * *", "90")),
        ("duration", window("0 1 * * *", "169h")),
        (
            "duration",
            json!({ "maintenanceWindows": [{ "schedule": "0 1 * * *" }] }),
        ),
        (
            "timeZone",
            json!({ "maintenanceWindows": [{ "schedule": "0 1 * * *", "duration": "1h", "timeZone": "CET/" }] }),
        ),
        // Permission to edit the UpdateManager must not grant root access to the nodes.
        (
            "rebootCommand",
            json!({ "host": { "rebootCommand": ["/bin/sh", "-c", "id"] } }),
        ),
        (
            "healthCheckCommand",
            json!({ "host": { "healthCheckCommand": "../../../bin/sh" } }),
        ),
        ("bannedPackages", json!({ "bannedPackages": ["bash"] })),
        (
            "bannedPackages",
            json!({ "bannedPackages": ["bash-4.2.46-34.vl7"] }),
        ),
        (
            "bannedPackages",
            json!({ "bannedPackages": ["bash=5.2.15-2+b8", "bash=5.2.15-2+b8"] }),
        ),
        ("bannedPatches", json!({ "bannedPatches": ["123-4-5"] })),
        ("suspend", json!({ "suspend": "yes" })),
        (
            "hooks.nodeMetadata.before",
            json!({ "hooks": { "nodeMetadata": { "before": { "labels": { "state": "not this!" } } } } }),
        ),
    ] {
        let result = kubectl(
            host,
            &["apply", "--dry-run=server", "-f", "-"],
            &manager(&spec),
        )?;
        let Err(stderr) = result else {
            anyhow::bail!("{spec} was accepted")
        };
        ensure!(stderr.contains(field), "{spec}: {stderr}");
    }
    Ok(())
}
