//! Checks that find what is wrong, on one host or between several.
//!
//! [`examine_host`] makes the checks of this host, each look with a time-out of its own; what is
//! made of what was seen is pure, and beside it. [`port_probe`] opens and tries the ports between
//! hosts.

mod api;
mod certificates;
mod etcd;
mod examined_host;
mod finding;
mod identity;
mod live_state;
mod local;
pub mod port_probe;
mod snapshots;
mod system_pods;
mod vrrp;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster::{ContainerRuntime, NodeService, Role};
use engine::{Error, Result, StepState, written_files};
use firewall::NodeFilter;
use keepalived::{KeepalivedSettings, preflight as keepalived_preflight};

use crate::kernel_settings::KernelSettings;
use crate::membership::Membership;
use crate::setup::{generate_token, has_joined};
use crate::{health, snapshot};
pub use examined_host::ExaminedHost;
pub use finding::{CHECKS, CheckScope, DoctorCheck, DoctorFinding, DoctorVerdict};
pub(crate) use vrrp::on_link_vip;

/// A question to this host that several checks are answered by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DoctorProbe {
    Host,
    NetworkOverlap,
    Fsync,
    K3s,
    Leftovers,
    Units,
    Files,
    Kernel,
    BootSettings,
    Firewall,
    Rules,
    NodeFilter,
    HostPorts,
    HealthEndpoint,
    Keepalived,
    Wire,
    Certificates,
    AgentSecret,
    Secrets,
    Snapshots,
    Restore,
    Identity,
    ApiCertificate,
    Api,
    Nodes,
    SystemPods,
    Etcd,
}

impl DoctorProbe {
    const ALL: [Self; 27] = [
        Self::Host,
        Self::NetworkOverlap,
        Self::Fsync,
        Self::K3s,
        Self::Leftovers,
        Self::Units,
        Self::Files,
        Self::Kernel,
        Self::BootSettings,
        Self::Firewall,
        Self::Rules,
        Self::NodeFilter,
        Self::HostPorts,
        Self::HealthEndpoint,
        Self::Keepalived,
        Self::Wire,
        Self::Certificates,
        Self::AgentSecret,
        Self::Secrets,
        Self::Snapshots,
        Self::Restore,
        Self::Identity,
        Self::ApiCertificate,
        Self::Api,
        Self::Nodes,
        Self::SystemPods,
        Self::Etcd,
    ];

    /// The checks that it answers.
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
            ],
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
            Self::Firewall => &["firewall"],
            Self::Rules => &["firewall-rules"],
            Self::NodeFilter => &["node-filter"],
            Self::HostPorts => &["host-ports"],
            Self::HealthEndpoint => &["health-endpoint"],
            Self::Keepalived => &["keepalived", "keepalived-config"],
            Self::Wire => &["vip", "vip-duplicate", "router-id", "vrrp-match"],
            Self::Certificates => &["certificates"],
            Self::AgentSecret => &["agent-token"],
            Self::Secrets => &["secrets-encryption"],
            Self::Snapshots => &["snapshots"],
            Self::Restore => &["restore"],
            Self::Identity => &["identity", "cluster-settings"],
            Self::ApiCertificate => &["api-certificate"],
            Self::Api => &["api", "clock-offset"],
            Self::Nodes => &["nodes", "node-ip"],
            Self::SystemPods => &["system-pods"],
            Self::Etcd => &["etcd-members", "etcd-space", "etcd-defrag"],
        }
    }

    /// Returns a finding for each check of a probe that failed or timed out. The verdict is a
    /// failure if the probe queries etcd, the API of the cluster, or the API of this host.
    fn error_findings(self, error: &Error, runs_api: bool) -> Vec<DoctorFinding> {
        let is_failure = match self {
            Self::Api | Self::Etcd => true,
            Self::Nodes | Self::SystemPods => runs_api,
            _ => false,
        };
        let finding = |check: &str| {
            if is_failure {
                let hint = error.hint.as_deref();
                let hint = hint
                    .unwrap_or("run `smartup status --local`, and check the k3s log on this host");
                DoctorFinding::fail(check, error.chain(), hint)
            } else {
                DoctorFinding::unknown(check, error.chain(), error.hint.clone())
            }
        };
        self.check_names().iter().copied().map(finding).collect()
    }

    /// Time limit of the probe. Most take milliseconds; the wire is listened to for more than a
    /// second, and twice when something seems wrong; a slow disk is written to for a second; a file
    /// of a hundred megabytes is read.
    fn time_limit(self) -> Duration {
        Duration::from_secs(match self {
            Self::Wire | Self::Files | Self::Snapshots => 20,
            Self::Firewall | Self::Rules | Self::HostPorts | Self::K3s => 15,
            _ => 10,
        })
    }

    /// Checks that the probe makes sense on such a host.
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
            // whoever knows no role yet may become a server
            Self::Fsync if role != Some(Role::Agent) => Ok(()),
            Self::Keepalived | Self::Wire if examined.keepalived.is_some() => Ok(()),
            Self::Keepalived | Self::Wire if !has_vip && examined.api().is_some() => {
                Err("the cluster uses an endpoint instead of a VIP")
            }
            Self::Wire if member.is_some_and(|m| on_link_vip(m, facts).is_none()) => {
                Err("this host is not in the subnet of the VIP")
            }
            Self::Kernel | Self::BootSettings if k3s::Installation::is_adopted() => {
                Err("smartup does not manage the kernel settings of an adopted host")
            }
            Self::HostPorts if member.is_some_and(|m| m.runtime == ContainerRuntime::Docker) => {
                Err("this check requires the container runtime containerd")
            }
            Self::Units
            | Self::Files
            | Self::Kernel
            | Self::BootSettings
            | Self::Rules
            | Self::NodeFilter
            | Self::HostPorts
            | Self::Wire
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
            Self::Secrets if server && uses_sqlite() => {
                Err("this check requires etcd, but the server uses SQLite")
            }
            Self::AgentSecret | Self::Secrets | Self::ApiCertificate | Self::Etcd if server => {
                Ok(())
            }
            Self::Snapshots | Self::SystemPods if examined.runs_api() => Ok(()),
            Self::Snapshots | Self::SystemPods | Self::HealthEndpoint if server => {
                Err("this check does not apply to a witness (etcd-only server)")
            }
            _ if examined.membership.is_some() => Err("this check runs only on servers"),
            _ => Err("smartup has not set up this host"),
        }
    }

    async fn run_probe(self, examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
        match self {
            Self::Host => Ok(from(engine::host_checks(
                &examined.host,
                examined.own_address(),
                k3s::node_name(&examined.host.facts),
            ))),
            Self::NetworkOverlap => Ok(from([engine::check_network_overlap(
                &examined.host.facts,
                &examined.networks()?,
                has_joined(Role::Server) || has_joined(Role::Agent),
            )])),
            Self::Fsync => Ok(from([k3s::check_fsync(Path::new("/var/lib"))])),
            Self::K3s => k3s_findings(examined).await,
            Self::Leftovers => find_leftovers(examined).await,
            Self::Units => find_unit_states(examined).await,
            Self::Files => Ok(local::check_files(&written_files(&examined.host.journal)?)),
            Self::Kernel => {
                let settings = KernelSettings::of(&examined.host.facts, examined.member()?);
                let drift = settings.drift(&examined.host).await?;
                Ok(live_state::check_kernel(&drift))
            }
            Self::BootSettings => {
                let settings = KernelSettings::of(&examined.host.facts, examined.member()?);
                Ok(from(settings.boot_findings().await))
            }
            Self::Firewall => Ok(from(
                firewall::preflight(&examined.host, &examined.rules()?).await,
            )),
            Self::Rules => {
                let mut rules = examined.rules()?;
                if k3s::Installation::is_adopted() {
                    rules = rules.for_adopted_host();
                }
                let state = firewall::firewall_state(&examined.host, &rules).await?;
                Ok(local::check_rules(&state))
            }
            Self::NodeFilter => {
                let unit = examined.host.systemd.unit_state(NodeFilter::UNIT).await?;
                let is_loaded = if unit.exists() {
                    Some(NodeFilter::is_loaded().await?)
                } else {
                    None
                };
                Ok(vec![live_state::check_node_filter(is_loaded)])
            }
            Self::HostPorts => {
                let lost = k3s::lost_host_ports().await?;
                Ok(vec![live_state::check_host_ports(&lost)])
            }
            Self::HealthEndpoint => {
                let is_ready = health::probe(examined.member()?.node_ip).await;
                Ok(vec![live_state::check_health_endpoint(is_ready)])
            }
            Self::Keepalived => keepalived_findings(examined).await,
            Self::Wire => vrrp_findings(examined).await,
            Self::Certificates => {
                let mut folders = vec![k3s::paths::node_certificates()];
                if examined.role() == Some(Role::Server) {
                    folders.push(k3s::paths::server_certificates());
                }
                let (found, unread) = k3s::read_certificates(&folders);
                Ok(certificates::check_certificates(
                    &found,
                    &unread,
                    jiff::Timestamp::now().as_second(),
                ))
            }
            Self::AgentSecret => {
                let token = k3s::effective_settings(Role::Server)?.agent_token()?;
                Ok(vec![local::check_agent_secret(token.as_deref())])
            }
            Self::Secrets => {
                let found = k3s::StoredSecrets::read().await?;
                Ok(vec![etcd::check_secrets_encryption(
                    found.plain.len(),
                    found.count,
                )])
            }
            Self::Snapshots => {
                let Some(schedule) = snapshot::load_schedule()? else {
                    return Ok(Vec::new());
                };
                let newest = snapshot::newest_snapshots(&schedule).await?;
                let now = jiff::Timestamp::now();
                let findings = newest.into_iter().map(|(url, newest)| {
                    snapshots::check_store(&url, newest, schedule.every.get(), now)
                });
                Ok(findings.collect())
            }
            Self::Identity => identity::check_identity(examined),
            Self::Restore => {
                let marker = k3s::restore::RestoreMarker::load()?;
                Ok(vec![snapshots::check_restore(marker.as_ref())])
            }
            Self::ApiCertificate => {
                let m = examined.member()?;
                let (at, now) = (
                    (m.node_ip, m.port.get()).into(),
                    jiff::Timestamp::now().as_second(),
                );
                Ok(vec![certificates::check_api_certificate(
                    &k3s::paths::server_ca(),
                    at,
                    &m.api,
                    now,
                    Duration::from_secs(3),
                )])
            }
            Self::Api => {
                let url = examined.url()?;
                let client = k3s::api_client(&examined.kubeconfig()?, Some(&url)).await?;
                let answer =
                    api::ask_api(&client, || jiff::Timestamp::now().as_millisecond()).await;
                Ok(api::check_api(&answer, &url))
            }
            Self::Nodes => {
                let client = k3s::api_client(&examined.kubeconfig()?, None).await?;
                let nodes = api::list_nodes(&client).await?;
                Ok(api::check_nodes(
                    &nodes,
                    k3s::node_name(&examined.host.facts)?.as_str(),
                    examined.vip().map(|vip| vip.addr()),
                    uses_external_cni(examined),
                ))
            }
            Self::SystemPods => {
                let client = k3s::api_client(&examined.kubeconfig()?, None).await?;
                let pods = system_pods::list_pods(&client).await?;
                let nodes = if uses_external_cni(examined) {
                    k3s::list_nodes(&client).await?
                } else {
                    Vec::new()
                };
                let now = jiff::Timestamp::now();
                let mut found = system_pods::check_pods(&pods, &nodes, now);
                let networks = examined.networks()?;
                found.extend(system_pods::check_pod_addresses(&pods, &networks));
                Ok(found)
            }
            Self::Etcd if uses_sqlite() => Ok(vec![etcd::sqlite_warning()]),
            Self::Etcd => Ok(etcd::check_etcd(
                &k3s::etcd_members_patiently().await?,
                etcd::etcd_quota(&k3s::effective_settings(Role::Server)?.flags()),
            )),
        }
    }
}

/// True if the cluster uses a CNI plugin other than flannel. For a host that has not joined yet,
/// cluster.yaml decides.
pub(crate) fn uses_external_cni(examined: &ExaminedHost) -> bool {
    match &examined.membership {
        Some(member) => member.services.contains(&NodeService::ExternalCni),
        None => examined
            .job
            .as_ref()
            .is_some_and(|job| job.options.k3s_config.value("flannel-backend") == Some("none")),
    }
}

fn uses_sqlite() -> bool {
    k3s::Installation::of_role(Role::Server).uses_sqlite()
}

fn from(found: impl IntoIterator<Item = engine::PreflightFinding>) -> Vec<DoctorFinding> {
    found.into_iter().map(DoctorFinding::from).collect()
}

/// The checks of this host, those named in `only` or all that make sense here, in their order.
pub async fn examine_host(examined: &Arc<ExaminedHost>, only: &[String]) -> Vec<DoctorFinding> {
    let named = |check: &str| only.iter().any(|o| o == check);
    let mut found = Vec::new();
    let mut looks = Vec::new();
    for look in DoctorProbe::ALL
        .into_iter()
        .filter(|l| only.is_empty() || l.check_names().iter().any(|c| named(c)))
    {
        match look.check_applies(examined) {
            Ok(()) => looks.push(run_with_limit(look, examined.clone())),
            Err(why) => found.extend(
                look.check_names()
                    .iter()
                    .filter(|c| named(c))
                    .map(|c| DoctorFinding::unknown(c, why, None)),
            ),
        }
    }
    found.extend(futures::future::join_all(looks).await.into_iter().flatten());
    found.retain(|f| only.is_empty() || named(&f.check));
    // who asks by name gets an answer
    for check in DoctorProbe::ALL
        .iter()
        .flat_map(|l| l.check_names())
        .filter(|c| named(c))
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

/// Looks, on a thread of its own: a disk that hangs must not hold up the others, nor the end.
async fn run_with_limit(look: DoctorProbe, examined: Arc<ExaminedHost>) -> Vec<DoctorFinding> {
    let (answer, answered) = tokio::sync::oneshot::channel();
    let runtime = tokio::runtime::Handle::current();
    let runs_api = examined.runs_api();
    // nobody waits for it when it is too late
    std::thread::spawn(move || answer.send(runtime.block_on(look.run_probe(&examined))));
    let error = match tokio::time::timeout(look.time_limit(), answered).await {
        Ok(Ok(Ok(found))) => return found,
        Ok(Ok(Err(e))) => e,
        Ok(Err(_)) => Error::failed("the check crashed").hint("report this as a bug in smartup"),
        Err(_) => Error::failed(format!(
            "the check timed out after {}s",
            look.time_limit().as_secs()
        )),
    };
    look.error_findings(&error, runs_api)
}

async fn k3s_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let token = generate_token()?;
    let Some(settings) = examined.k3s(token) else {
        return Err(Error::failed("this host has no usable node IP address"));
    };
    let mut found = from(k3s::preflight(&examined.host, &settings).await?);
    // of a host that is nothing yet there is no part to be confirmed; the disk is looked at
    // elsewhere
    let known = examined.role().is_some();
    found.retain(|f| {
        f.check != "fsync"
            && (known
                || f.verdict == DoctorVerdict::Fail
                || !["role", "vendor-unit"].contains(&f.check.as_str()))
    });
    Ok(found)
}

async fn find_leftovers(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let mut units = Vec::new();
    for unit in k3s::paths::known_units() {
        let state = examined.host.systemd.unit_state(&unit).await?;
        // one that a package ships is nobody's leftover while it rests
        if state.exists()
            && (state.is_running()
                || state.is_enabled()
                || state.fragment.is_some_and(|f| f.starts_with("/etc")))
        {
            units.push(unit);
        }
    }
    Ok(vec![local::check_leftovers(&local::Leftovers {
        units,
        folders: local::filled_folders(Path::new("/")),
        interfaces: local::pod_interfaces(
            examined.host.facts.links.iter().map(|l| l.name.as_str()),
        ),
        changes: examined.host.journal.entries().len(),
    })])
}

async fn find_unit_states(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let member = examined.member()?;
    let mut states = Vec::new();
    for unit in [
        Some(k3s::paths::unit(member.role)),
        member.api_unit().map(str::to_owned),
    ]
    .into_iter()
    .flatten()
    {
        let state = examined.host.systemd.unit_state(&unit).await?;
        states.push((unit, state));
    }
    // `adopt` installs no node filter, and only servers with scheduled backups have the timer.
    for unit in [NodeFilter::UNIT, snapshot::schedule::TIMER] {
        let state = examined.host.systemd.unit_state(unit).await?;
        if state.exists() {
            states.push((unit.to_owned(), state));
        }
    }
    Ok(local::check_units(&states))
}

async fn keepalived_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let Some(settings) = &examined.keepalived else {
        return Ok(Vec::new());
    };
    let host = &examined.host;
    let mut found = from(keepalived_preflight(host, settings).await);
    if examined.membership.is_none() {
        return Ok(found);
    }
    let networkd = keepalived::networkd_plan(host, &settings.interface).await?;
    for step in &networkd.0 {
        if step.check(host).await? != StepState::InSync {
            let warning = live_state::networkd_warning(&settings.interface);
            found.retain(|f| f.check != warning.check || f.verdict != DoctorVerdict::Ok);
            found.push(warning);
            break;
        }
    }
    Ok(found)
}

/// Findings on the wire; what seems wrong is looked at again: the VIP may have been on its way from
/// one server to another.
async fn vrrp_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let found = vrrp_findings_once(examined).await?;
    if found.iter().all(|f| f.verdict == DoctorVerdict::Ok) {
        Ok(found)
    } else {
        vrrp_findings_once(examined).await
    }
}

async fn vrrp_findings_once(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    match (&examined.membership, &examined.keepalived) {
        (Some(member), settings) => {
            let Some(vip) = member.vip().map(|vip| vip.addr()) else {
                return Ok(Vec::new());
            };
            let seen = vrrp::observe_wire(
                &member.interface,
                vip,
                settings.as_ref().map(advert_interval),
            )
            .await?;
            // asked anew: it may have moved since
            let here = engine::HostFacts::gather().await?.has_address(vip);
            let mut found = seen.check_vip(vip, here).to_vec();
            found.extend(settings.iter().flat_map(|s| seen.check_settings(s, here)));
            Ok(found)
        }
        (None, Some(settings)) => {
            let seen = vrrp::observe_wire(
                &settings.interface,
                settings.vip.addr(),
                Some(advert_interval(settings)),
            )
            .await?;
            Ok(seen.check_free(settings))
        }
        (None, None) => Ok(Vec::new()),
    }
}

/// Interval between the VRRP advertisements of a server.
fn advert_interval(settings: &KeepalivedSettings) -> Duration {
    settings.vrrp.advert.as_duration()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_check_has_one_place() {
        let mut all: Vec<&str> = DoctorProbe::ALL
            .iter()
            .flat_map(|l| l.check_names())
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
