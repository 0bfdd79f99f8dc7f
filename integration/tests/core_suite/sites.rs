//! Creates the hosts of each [`Site`], and checks the behavior that is specific to a site.

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec, Variant};

use crate::common::{DNS_NAME, Site, VIP, enable_ufw, in_parallel, install, status};
use crate::{Nodes, load_balancer};

/// The port of a test service that is unrelated to the cluster and must stay reachable on hosts
/// without a firewall. The value is the port of NFS.
const OTHER_PORT: u16 = 2049;

/// Returns the `LabSpec` for the current [`Site`], with four nodes and the workstation h5.
pub fn lab_spec() -> LabSpec {
    let plain = LabSpec::hosts(0).and(5, Variant::Plain);
    let spec = match Site::current() {
        Site::Vip => LabSpec::hosts(5),
        Site::Endpoint => LabSpec::hosts(4).and(1, Variant::Plain).routed(&[2, 3]),
        Site::Ufw => plain,
        Site::NoFirewall => plain.routed(&[4]),
    };
    spec.with_fastest_kubernetes()
}

/// Installs the software that a node has before smartup runs. `reset` keeps packages, so keepalived
/// must already be installed for the final comparison.
pub fn prepare_node(host: &Host) -> Result<()> {
    match Site::current() {
        Site::Vip | Site::Endpoint => Ok(()),
        Site::Ufw => {
            install(host, &["keepalived"])?;
            enable_ufw(host)
        }
        Site::NoFirewall => {
            install(host, &["keepalived"])?;
            let unit = format!(
                "[Service]\nExecStart=/usr/bin/socat TCP-LISTEN:{OTHER_PORT},fork,reuseaddr PIPE\n\
                 [Install]\nWantedBy=multi-user.target\n"
            );
            host.write("/etc/systemd/system/listener.service", 0o644, unit)?;
            host.sh("systemctl -q enable listener").map(drop)
        }
    }
}

/// Starts the load balancer or registers the DNS name, if the site has one.
pub fn prepare_workstation(workstation: &Host, nodes: &Nodes<'_>) -> Result<()> {
    match Site::current() {
        Site::Vip | Site::Ufw => Ok(()),
        Site::Endpoint => load_balancer::start(workstation, nodes),
        Site::NoFirewall => workstation
            .sh(&format!("echo '{VIP} {DNS_NAME}' >> /etc/hosts"))
            .map(drop),
    }
}

/// Checks that smartup uses the site's own firewall and load balancer, and adds no others.
pub fn check_nodes(lab: &Lab, nodes: &Nodes<'_>) -> Result<()> {
    in_parallel(nodes.all().map(|host| move || check_node(lab, host))).map(drop)
}

fn check_node(lab: &Lab, host: &Host) -> Result<()> {
    let (site, name) = (Site::current(), host.name());
    let report = status(host)?;
    let rules_are_expected = report["host"]["firewall"].as_array().is_some_and(|rules| {
        rules.is_empty() == (site == Site::NoFirewall)
            && rules
                .iter()
                .all(|rule| rule["runtime"] == true && rule["permanent"] == true)
    });
    ensure!(rules_are_expected, "{name}: {report:#}");

    if matches!(site, Site::Ufw | Site::NoFirewall) {
        let installed = host.exec(["which", "firewalld"])?.ok();
        ensure!(!installed, "{name}: firewalld was installed");
    }
    match site {
        Site::Vip => {}
        Site::Endpoint => {
            let started = host.sh("systemctl show keepalived -P ActiveEnterTimestampMonotonic")?;
            ensure!(started.trim() == "0", "{name}: keepalived was started");
        }
        Site::Ufw => {
            let ufw = host.sh("ufw status")?;
            ensure!(ufw.starts_with("Status: active"), "{name}: {ufw}");
        }
        Site::NoFirewall => {
            let connect = format!("exec 3<>/dev/tcp/{}/{OTHER_PORT}", host.ipv4());
            let outcome = lab.probe().exec(["timeout", "5", "bash", "-c", &connect])?;
            ensure!(outcome.ok(), "{name}: port {OTHER_PORT}: {outcome:?}");
        }
    }
    Ok(())
}

/// Returns the URL that `smartup kubeconfig` must write.
pub fn kubeconfig_url() -> String {
    match Site::current() {
        Site::NoFirewall => format!("https://{DNS_NAME}:9443"),
        site => site.api_url(),
    }
}
