//! The checks of `smartup doctor`, which find problems on a host or between hosts.
//!
//! [`examine_host`] runs the probes of this host, each with its own timeout. Pure functions in the
//! submodules evaluate the collected data. [`port_probe`] tests the connectivity between hosts.

mod api;
mod boot_fallback;
mod certificates;
mod collect;
mod etcd;
mod examined_host;
mod finding;
mod identity;
mod live_state;
mod local;
mod notifications;
mod other_distribution;
pub mod port_probe;
mod redundancy;
mod snapshots;
mod system_pods;
mod update_checks;
mod update_notes;
mod vrrp;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use config::Role;
use strum::VariantArray;
use system::{Error, Result, written_files};

use crate::health;
use crate::membership::Membership;
use crate::setup::has_joined;
use crate::setup::kernel_settings::KernelSettings;
pub(crate) use collect::uses_external_cni;
use collect::{
    api_certificate_findings, api_findings, backup_findings, certificate_findings, find_leftovers,
    find_unit_states, firewall_rule_findings, k3s_findings, keepalived_findings,
    node_filter_findings, node_findings, operator_findings, system_pod_findings, to_findings,
    update_check_findings, vrrp_findings,
};
pub use examined_host::ExaminedHost;
pub use finding::{CHECKS, CheckScope, DoctorCheck, DoctorFinding, DoctorVerdict};
pub(crate) use vrrp::on_link_vip;

/// A query of this host that provides the data for one or more checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
enum DoctorProbe {
    Host,
    Interface,
    NetworkOverlap,
    Fsync,
    K3s,
    Leftovers,
    Units,
    Files,
    Kernel,
    BootSettings,
    BootFallback,
    Firewall,
    Rules,
    NodeFilter,
    HostPorts,
    HealthEndpoint,
    Keepalived,
    Vrrp,
    Certificates,
    AgentToken,
    Secrets,
    Snapshots,
    Restore,
    Identity,
    ApiCertificate,
    Api,
    Nodes,
    SystemPods,
    UpdateChecks,
    Etcd,
}

impl DoctorProbe {
    fn check_names(self) -> &'static [&'static str] {
        match self {
            Self::Host => &[
                "root",
                "systemd",
                "hostname",
                "default-route",
                "memory",
                "memory-cgroup",
                "disk",
                "clock",
                "selinux",
                "fapolicyd",
            ],
            Self::Interface => &["interface"],
            Self::NetworkOverlap => &["network-overlap"],
            Self::Fsync => &["fsync"],
            Self::K3s => &[
                "existing-k3s",
                "role",
                "vendor-unit",
                "docker",
                "ports",
                "data-dir",
            ],
            Self::Leftovers => &["leftovers"],
            Self::Units => &["units"],
            Self::Files => &["files"],
            Self::Kernel => &["kernel"],
            Self::BootSettings => &["boot-settings"],
            Self::BootFallback => &["boot-fallback"],
            Self::Firewall => &["firewall"],
            Self::Rules => &["firewall-rules"],
            Self::NodeFilter => &["node-filter"],
            Self::HostPorts => &["host-ports"],
            Self::HealthEndpoint => &["health-endpoint"],
            Self::Keepalived => &["keepalived", "keepalived-config"],
            Self::Vrrp => &["vip", "vip-duplicate", "router-id", "vrrp-match"],
            Self::Certificates => &["certificates"],
            Self::AgentToken => &["agent-token"],
            Self::Secrets => &["secrets-encryption"],
            Self::Snapshots => &["snapshots"],
            Self::Restore => &["restore"],
            Self::Identity => &["identity", "cluster-settings"],
            Self::ApiCertificate => &["api-certificate"],
            Self::Api => &["api", "clock-offset"],
            Self::Nodes => &["nodes", "node-ip"],
            Self::SystemPods => &["system-pods", "redundancy"],
            Self::UpdateChecks => &["patching", "update-checks", "notifications"],
            Self::Etcd => &["etcd-members", "etcd-space", "etcd-defrag"],
        }
    }

    /// Returns a finding for each check of a probe that failed or timed out. The verdict is a
    /// failure if the probe queries etcd, the API of the cluster, or the API server of this host.
    /// Otherwise, the verdict is unknown.
    fn error_findings(self, error: &Error, runs_api: bool) -> Vec<DoctorFinding> {
        let is_failure = match self {
            Self::Api | Self::Etcd => true,
            Self::Nodes | Self::SystemPods => runs_api,
            _ => false,
        };
        let finding = |check: &str| {
            if is_failure {
                let hint = error
                    .hint
                    .as_deref()
                    .unwrap_or("run `smartup status --local`, and check the k3s log on this host");
                DoctorFinding::fail(check, error.chain(), hint)
            } else {
                DoctorFinding::unknown(check, error.chain(), error.hint.clone())
            }
        };
        self.check_names().iter().copied().map(finding).collect()
    }

    /// Returns the timeout of the probe. Most probes take milliseconds. The VRRP probe listens for
    /// more than a second, and repeats if a problem is found. The fsync probe writes to a slow disk
    /// for a second. The file probe reads a file of about 100 MB.
    fn timeout(self) -> Duration {
        Duration::from_secs(match self {
            Self::Vrrp | Self::Files | Self::Snapshots => 20,
            Self::Firewall | Self::Rules | Self::HostPorts | Self::K3s => 15,
            _ => 10,
        })
    }

    /// Checks that the probe applies to the host. The error is the reason why the probe is skipped.
    fn check_applies(self, examined: &ExaminedHost) -> Result<(), &'static str> {
        let role = examined.role();
        let server = examined.membership.is_some() && role == Some(Role::Server);
        let facts = &examined.host.facts;
        let member = examined.membership.as_ref();
        let has_vip = examined.vip().is_some();

        match self {
            Self::Host | Self::NetworkOverlap | Self::K3s | Self::Firewall => Ok(()),
            Self::Leftovers if examined.membership.is_none() => Ok(()),
            Self::Leftovers => {
                Err("this check applies only to hosts that have not joined a cluster")
            }
            // A host without a known role can become a server.
            Self::Fsync if role != Some(Role::Agent) => Ok(()),
            Self::Keepalived | Self::Vrrp if examined.keepalived.is_some() => Ok(()),
            Self::Keepalived | Self::Vrrp if !has_vip && examined.api().is_some() => {
                Err("the cluster uses an endpoint instead of a VIP")
            }
            Self::Vrrp if member.is_some_and(|m| on_link_vip(m, facts).is_none()) => {
                Err("this host is not in the subnet of the VIP")
            }
            Self::Kernel | Self::BootSettings if examined.k3s.is_adopted() => {
                Err("smartup does not manage the kernel settings of an adopted host")
            }
            Self::HostPorts if member.is_some_and(|m| m.settings.uses_docker()) => {
                Err("this check requires the container runtime containerd")
            }
            Self::Interface
            | Self::Units
            | Self::Files
            | Self::Kernel
            | Self::BootSettings
            | Self::BootFallback
            | Self::Rules
            | Self::NodeFilter
            | Self::HostPorts
            | Self::Vrrp
            | Self::Certificates
            | Self::Restore
            | Self::Identity
            | Self::Api
            | Self::Nodes
                if member.is_some() =>
            {
                Ok(())
            }
            Self::HealthEndpoint if member.is_some_and(Membership::serves_health) => Ok(()),
            Self::HealthEndpoint if has_vip => {
                Err("this check applies only to a cluster with an endpoint")
            }
            Self::Snapshots if server && has_vip && !member.is_some_and(|m| m.holds_vip(facts)) => {
                Err("this check runs only on the server that holds the VIP")
            }
            Self::Secrets if server && matches!(examined.k3s.uses_sqlite(), Ok(true)) => {
                Err("this check requires etcd, but the server uses SQLite")
            }
            Self::AgentToken | Self::Secrets | Self::ApiCertificate | Self::Etcd if server => {
                Ok(())
            }
            Self::Snapshots | Self::SystemPods | Self::UpdateChecks if examined.runs_api() => {
                Ok(())
            }
            Self::Snapshots | Self::SystemPods | Self::UpdateChecks | Self::HealthEndpoint
                if server =>
            {
                Err("this check does not apply to a witness (etcd-only server)")
            }
            _ if examined.membership.is_some() => Err("this check runs only on servers"),
            _ => Err("smartup has not set up this host"),
        }
    }

    async fn run_probe(self, examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
        let k3s = &examined.k3s;
        match self {
            Self::Host => Ok(to_findings(system::host_checks(
                &examined.host,
                examined.own_address(),
                examined.k3s.node_name(),
            ))),
            Self::NetworkOverlap => Ok(to_findings([system::check_network_overlap(
                examined.host.syntax,
                &examined.host.facts,
                &examined.networks()?,
                has_joined(k3s, Role::Server)? || has_joined(k3s, Role::Agent)?,
            )])),
            Self::Fsync => Ok(to_findings([k3s::check_fsync(k3s, Path::new("/var/lib"))])),
            Self::K3s => k3s_findings(examined).await,
            Self::Leftovers => find_leftovers(examined).await,
            Self::Units => find_unit_states(examined).await,
            Self::Files => Ok(local::check_files(
                examined.host.syntax,
                &written_files(k3s, &examined.host.journal)?,
            )),
            Self::Kernel => {
                let settings = KernelSettings::of(&examined.host, examined.member()?)?;
                let drift = settings.drift(&examined.host).await?;
                Ok(live_state::check_kernel(examined.host.syntax, &drift))
            }
            Self::BootSettings => {
                let settings = KernelSettings::of(&examined.host, examined.member()?)?;
                Ok(to_findings(settings.boot_findings(k3s).await))
            }
            Self::BootFallback => Ok(vec![boot_fallback::check_boot_fallback(k3s).await?]),
            Self::Firewall => Ok(to_findings(
                firewall::preflight(&examined.host, &examined.rules()?).await,
            )),
            Self::Rules => firewall_rule_findings(examined).await,
            Self::NodeFilter => node_filter_findings(examined).await,
            Self::HostPorts => {
                let lost = k3s::lost_host_ports(k3s).await?;
                Ok(vec![live_state::check_host_ports(
                    examined.host.syntax,
                    &lost,
                )])
            }
            Self::HealthEndpoint => {
                let is_ready = health::probe(k3s, examined.member()?.node_ip).await;
                Ok(vec![live_state::check_health_endpoint(is_ready)])
            }
            Self::Keepalived => keepalived_findings(examined).await,
            Self::Vrrp => vrrp_findings(examined).await,
            Self::Certificates => Ok(certificate_findings(examined)),
            Self::AgentToken => {
                let token = k3s::effective_settings(k3s, Role::Server)?.agent_token(k3s)?;
                Ok(vec![local::check_separate_agent_token(token.as_deref())])
            }
            Self::Secrets => {
                let found = k3s::StoredSecrets::read(k3s).await?;
                Ok(vec![etcd::check_secrets_encryption(
                    found.plain,
                    found.count,
                )])
            }
            Self::Snapshots => backup_findings(k3s).await,
            Self::Identity => identity::check_identity(examined),
            Self::Interface => Ok(vec![identity::check_interface(examined)?]),
            Self::Restore => {
                let marker = k3s::restore::RestoreMarker::load(k3s)?;
                Ok(vec![snapshots::check_restore(marker.as_ref())])
            }
            Self::ApiCertificate => api_certificate_findings(examined),
            Self::Api => api_findings(examined).await,
            Self::Nodes => node_findings(examined).await,
            Self::SystemPods => system_pod_findings(examined).await,
            Self::UpdateChecks => update_check_findings(examined).await,
            Self::Etcd if k3s.uses_sqlite()? => Ok(vec![etcd::sqlite_warning()]),
            Self::Etcd => Ok(etcd::check_etcd(
                k3s,
                &k3s::etcd_members(k3s).await?,
                etcd::etcd_quota(&k3s::effective_settings(k3s, Role::Server)?.flags()),
            )),
        }
    }
}

/// Runs the checks that need only the Kubernetes API. If `only` is not empty, returns a finding for
/// each check in `only`, and for no other check.
///
/// # Errors
/// Fails if the Nodes cannot be listed.
pub async fn examine_api(
    client: &kube::Client,
    only: &[String],
    now: jiff::Timestamp,
) -> Result<Vec<DoctorFinding>> {
    let nodes = api::list_nodes(client).await?;
    let mut found = api::check_nodes(system::OptionSyntax::Flag, &nodes, None, None, false);
    let is_other = kubernetes::is_other_distribution(nodes.iter().map(|n| n.info.version.as_str()));
    let updates = if is_other {
        Box::pin(other_distribution::examine(client, &nodes, now)).await
    } else {
        operator_findings(client, now, false).await
    };
    match updates {
        Ok(findings) => found.extend(findings),
        Err(error) => found.extend(DoctorProbe::UpdateChecks.error_findings(&error, true)),
    }

    found.retain(|f| only.is_empty() || only.contains(&f.check));
    for check in only {
        if !found.iter().any(|f| f.check == *check) {
            found.push(if is_other {
                DoctorFinding::unknown(check, "this check requires k3s", None)
            } else {
                let hint = Some("pass `-f FILE` or `--local`".to_owned());
                DoctorFinding::unknown(check, "this check requires access to the hosts", hint)
            });
        }
    }

    found.sort_by_key(DoctorFinding::rank);
    Ok(found)
}

/// Runs the checks that `only` lists, or all applicable checks if `only` is empty. Returns the
/// findings in the order of [`CHECKS`].
pub async fn examine_host(examined: &Arc<ExaminedHost>, only: &[String]) -> Vec<DoctorFinding> {
    let is_selected = |check: &str| only.iter().any(|o| o == check);

    let mut found = Vec::new();
    let mut running = Vec::new();
    for probe in DoctorProbe::VARIANTS.iter().copied().filter(|candidate| {
        only.is_empty() || candidate.check_names().iter().any(|c| is_selected(c))
    }) {
        match probe.check_applies(examined) {
            Ok(()) => running.push(run_with_timeout(probe, examined.clone())),
            Err(reason) => found.extend(
                probe
                    .check_names()
                    .iter()
                    .filter(|c| is_selected(c))
                    .map(|c| DoctorFinding::unknown(c, reason, None)),
            ),
        }
    }

    found.extend(
        futures::future::join_all(running)
            .await
            .into_iter()
            .flatten(),
    );
    found.retain(|f| only.is_empty() || is_selected(&f.check));

    // An explicitly requested check always produces a finding.
    for check in DoctorProbe::VARIANTS
        .iter()
        .flat_map(|candidate| candidate.check_names())
        .filter(|c| is_selected(c))
    {
        if !found.iter().any(|f| f.check == *check) {
            found.push(DoctorFinding::unknown(
                check,
                "this check does not apply to this host",
                None,
            ));
        }
    }

    found.sort_by_key(DoctorFinding::rank);
    found
}

/// Runs a probe on its own thread, so that a hung disk blocks neither the other probes nor the exit
/// of the process.
async fn run_with_timeout(probe: DoctorProbe, examined: Arc<ExaminedHost>) -> Vec<DoctorFinding> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let runtime = tokio::runtime::Handle::current();
    let runs_api = examined.runs_api();
    // The thread is detached, so nothing waits for the thread after a timeout.
    std::thread::spawn(move || sender.send(runtime.block_on(probe.run_probe(&examined))));
    let error = match tokio::time::timeout(probe.timeout(), receiver).await {
        Ok(Ok(Ok(found))) => return found,
        Ok(Ok(Err(e))) => e,
        Ok(Err(_)) => Error::failed("the check crashed").hint("report this as a bug in smartup"),
        Err(_) => Error::failed(format!(
            "the check timed out after {}s",
            probe.timeout().as_secs()
        )),
    };
    probe.error_findings(&error, runs_api)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_check_is_listed_exactly_once() {
        let mut all: Vec<&str> = DoctorProbe::VARIANTS
            .iter()
            .flat_map(|probe| probe.check_names())
            .copied()
            .chain(["ssh", "same-cluster", "clock-skew", "connectivity"])
            .collect();
        let mut listed: Vec<&str> = CHECKS.iter().map(|check| check.name).collect();
        all.sort_unstable();
        listed.sort_unstable();
        assert_eq!(all, listed);
    }

    #[test]
    fn an_unreachable_api_or_etcd_is_a_failure() {
        use DoctorVerdict::{Fail, Unknown};
        for (probe, runs_api, verdict) in [
            (DoctorProbe::Etcd, false, Fail),
            (DoctorProbe::Api, false, Fail),
            (DoctorProbe::Nodes, true, Fail),
            (DoctorProbe::SystemPods, true, Fail),
            (DoctorProbe::Nodes, false, Unknown),
            (DoctorProbe::Fsync, true, Unknown),
        ] {
            let found = probe.error_findings(&Error::failed("connection refused"), runs_api);
            assert!(found.iter().all(|f| f.verdict == verdict), "{found:?}");
        }
    }

    #[test]
    fn every_check_is_documented() {
        for check in CHECKS {
            assert!(!check.description.is_empty(), "{}", check.name);
        }
    }
}
