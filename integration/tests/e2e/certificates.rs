//! Lets the k3s certificates of a whole cluster expire, and renews the certificates with one
//! command.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, until};
use serde_json::Value;

use crate::common;
use crate::common::{
    CLUSTER, Control, FILE, cluster, create_secret, ensure_secret_readable, in_parallel, processes,
    smartup, wait_for_healthy_cluster,
};

/// The lifetime, in days, of the k3s certificates that the test lets expire. The value equals 95 s,
/// which is enough for the cluster to start once.
const SHORT_LIFETIME_DAYS: &str = "0.0011";

fn unit(host: &Host) -> &'static str {
    if host.name() == "h4" {
        "k3s-agent"
    } else {
        "k3s-server"
    }
}

/// Makes k3s issue short-lived certificates. Certificates that k3s issues at later starts are valid
/// for a year.
fn shorten_certificates(hosts: &[&Host]) -> Result<()> {
    let variable = "CATTLE_NEW_SIGNED_CERT_EXPIRATION_DAYS";
    let (servers, agents): (Vec<_>, Vec<_>) = hosts.iter().partition(|h| unit(h) == "k3s-server");
    for hosts in [servers, agents] {
        in_parallel(hosts.into_iter().map(|host: &Host| {
            move || {
                let unit = unit(host);
                host.sh(&format!("systemctl set-environment {variable}={SHORT_LIFETIME_DAYS}; systemctl stop {unit}; k3s certificate rotate; systemctl start {unit}; systemctl unset-environment {variable}"))
            }
        }))?;
    }
    Ok(())
}

/// Returns whether the kubelet client certificate of the host has expired. The other certificates
/// expire a few seconds earlier.
fn has_expired(host: &Host) -> Result<bool> {
    let checked: Value = serde_json::from_str(&host.sh("k3s certificate check -o json")?)?;
    let all = checked["Certificates"].as_array().into_iter().flatten();
    let mut kubelets = all.filter(|c| c["Filename"] == "client-kubelet.crt");
    Ok(kubelets.any(|c| c["Status"] == "EXPIRED"))
}

#[test]
fn recovers_from_expired_certificates() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, h3, h4, h5] = ["h1", "h2", "h3", "h4", "h5"].map(|name| lab.host(name));
    let hosts = [h1?, h2?, h3?, h4?];
    let [h1, h2, h3, h4] = hosts;
    let control = Control::on(&lab, h5?.name(), &common::yaml("", &CLUSTER))?;
    let renew = ["certificates", "renew", "-f", FILE, "--yes", "-o", "json"];
    create_secret(h1, "kept")?;

    let before = hosts
        .map(processes)
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    let report: Value = serde_json::from_str(&smartup(control.host, &renew)?.checked()?)?;
    ensure!(
        (0..hosts.len()).all(|index| report["hosts"][index]["renewed"] == false),
        "{report}"
    );
    let after = hosts
        .map(processes)
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    ensure!(before == after, "nothing was due, and k3s restarted");

    shorten_certificates(&hosts)?;
    until(
        "the certificates have expired",
        common::WAIT_TIMEOUT,
        || {
            let expired = hosts
                .map(has_expired)
                .into_iter()
                .collect::<Result<Vec<_>>>()?;
            Ok(expired.iter().all(|expired| *expired).then_some(()))
        },
    )?;
    let refused = h2.exec(["k3s", "kubectl", "get", "nodes"])?;
    ensure!(
        refused.code != 0,
        "the API accepted the request: {}",
        refused.stdout
    );

    let renewed = smartup(control.host, &renew)?;
    let renewal_report: Value = serde_json::from_str(&renewed.stdout)
        .with_context(|| format!("{}\n{}", renewed.stdout, renewed.stderr))?;
    ensure!(renewed.code == 0, "{renewal_report}\n{}", renewed.stderr);
    ensure!(
        renewed.stderr.contains("h4: certificates expired") && renewed.stderr.contains("same time"),
        "{}",
        renewed.stderr
    );
    for host in hosts {
        ensure!(!has_expired(host)?, "{}: {renewal_report}", host.name());
    }
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])?;
    for server in [h1, h2, h3] {
        ensure_secret_readable(server, "kept")?;
    }
    control.ensure_converged()
}
