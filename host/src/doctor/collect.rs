//! Collects the data for the checks that need several queries, and passes the data to the checks.

use std::time::Duration;

use config::{NodeService, Role};
use firewall::NodeFilter;
use k3s::K3sHost;
use system::{Context as _, Error, Result, StepState};

use super::examined_host::ExaminedHost;
use super::finding::{DoctorFinding, DoctorVerdict};
use super::{
    api, certificates, live_state, local, notifications, redundancy, snapshots, system_pods,
    update_checks, vrrp,
};
use crate::setup::generate_token;
use crate::snapshot;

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

pub(super) fn to_findings(
    found: impl IntoIterator<Item = system::PreflightFinding>,
) -> Vec<DoctorFinding> {
    found.into_iter().map(DoctorFinding::from).collect()
}

pub(super) async fn k3s_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let token = generate_token()?;
    let Some(settings) = examined.k3s_settings(token) else {
        return Err(Error::failed("this host has no usable node IP address"));
    };
    let mut found = to_findings(k3s::preflight(&examined.k3s, &examined.host, &settings).await?);
    // A host without a role has no role to confirm. A separate probe runs the check `fsync`.
    let has_role = examined.role().is_some();
    found.retain(|f| {
        f.check != "fsync"
            && (has_role
                || f.verdict == DoctorVerdict::Fail
                || !["role", "vendor-unit"].contains(&f.check.as_str()))
    });
    Ok(found)
}

pub(super) async fn find_leftovers(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let mut units = Vec::new();
    for unit in k3s::paths::known_units(&examined.k3s) {
        let state = examined.host.systemd.unit_state(&unit).await?;
        // A unit from an OS package is not a leftover while the unit is stopped and disabled.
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
        directories: local::filled_directories(&examined.k3s)?,
        interfaces: local::pod_interfaces(
            examined.host.facts.links.iter().map(|l| l.name.as_str()),
        ),
        changes: examined.host.journal.entries().len(),
    })])
}

pub(super) async fn find_unit_states(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let member = examined.member()?;
    let mut states = Vec::new();
    for unit in [
        Some(k3s::paths::unit(&examined.k3s, member.role)),
        member.api_unit().map(str::to_owned),
    ]
    .into_iter()
    .flatten()
    {
        let state = examined.host.systemd.unit_state(&unit).await?;
        states.push((unit, state));
    }

    // `adopt` installs the node daemon only for a health endpoint. Only servers with scheduled
    // backups have the timer.
    for unit in [templates::daemon::UNIT, snapshot::schedule::TIMER] {
        let state = examined.host.systemd.unit_state(unit).await?;
        if state.exists() && member.api_unit() != Some(unit) {
            states.push((unit.to_owned(), state));
        }
    }

    let mut found = local::check_units(examined.host.syntax, &states);
    // A restore stops and disables k3s. A manual start would bring back the old etcd data.
    if examined
        .host
        .fs
        .exists(k3s::restore::RestoreMarker::path())?
    {
        for hint in found.iter_mut().filter_map(|finding| finding.hint.as_mut()) {
            *hint = "finish the snapshot restore first (see the check `restore`)".into();
        }
    }

    Ok(found)
}

pub(super) async fn firewall_rule_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let mut rules = examined.rules()?;
    if examined.k3s.is_adopted() {
        rules = rules.for_adopted_host(&examined.k3s)?;
    }
    let state = firewall::firewall_state(&examined.host, &rules).await?;
    Ok(local::check_rules(examined.host.syntax, &state))
}

/// Checks that the nftables table of the node filter is loaded.
pub(super) async fn node_filter_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let is_loaded = if NodeFilter::is_enabled(&examined.k3s)? {
        Some(NodeFilter::is_loaded(&examined.k3s).await?)
    } else {
        None
    };
    Ok(vec![live_state::check_node_filter(is_loaded)])
}

pub(super) fn certificate_findings(examined: &ExaminedHost) -> Vec<DoctorFinding> {
    let mut directories = vec![k3s::paths::node_certificates(&examined.k3s)];
    if examined.role() == Some(Role::Server) {
        directories.push(k3s::paths::server_certificates(&examined.k3s));
    }
    let (found, unread) = k3s::read_certificates(&examined.k3s, &directories);
    certificates::check_certificates(&found, &unread, examined.k3s.now().as_second())
}

/// Checks the age of the newest snapshot on each backup target.
pub(super) async fn backup_findings(k3s: &K3sHost) -> Result<Vec<DoctorFinding>> {
    let Some(schedule) = snapshot::load_schedule(k3s)? else {
        return Ok(Vec::new());
    };
    let newest = snapshot::newest_snapshots(k3s, &schedule).await?;
    let now = k3s.now();
    Ok(newest
        .into_iter()
        .map(|(url, newest)| {
            snapshots::check_backup_target(&url, newest, schedule.every.get(), now)
        })
        .collect())
}

pub(super) fn api_certificate_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let m = examined.member()?;
    let at = (m.node_ip, m.port.get()).into();
    let now = examined.k3s.now().as_second();
    let ca = examined
        .k3s
        .fs
        .path_for_read(k3s::paths::server_ca(&examined.k3s))
        .context("cannot read the cluster CA")?;

    Ok(vec![certificates::check_api_certificate(
        &ca,
        at,
        &m.api,
        now,
        Duration::from_secs(3),
    )])
}

/// Checks the readiness and the clock of the API server behind the API address.
pub(super) async fn api_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let url = examined.url()?;
    let client = k3s::api_client(&examined.k3s, &examined.kubeconfig()?, Some(&url)).await?;
    let response = api::request_readiness(&client, || examined.k3s.now().as_millisecond()).await;
    Ok(api::check_api(&response, &url))
}

/// Checks that the Nodes are Ready, and that no Node uses the VIP as its address.
pub(super) async fn node_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let client = k3s::api_client(&examined.k3s, &examined.kubeconfig()?, None).await?;
    let nodes = api::list_nodes(&client).await?;
    Ok(api::check_nodes(
        examined.host.syntax,
        &nodes,
        Some(examined.k3s.node_name()?.as_str()),
        examined.vip().map(|vip| vip.addr()),
        uses_external_cni(examined),
    ))
}

/// Checks that the pods in `kube-system` can start, that their addresses are in the networks of the
/// cluster, and that the essential pods are redundant.
pub(super) async fn system_pod_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let client = k3s::api_client(&examined.k3s, &examined.kubeconfig()?, None).await?;
    let pods = system_pods::list_pods(&client).await?;
    let nodes = if uses_external_cni(examined) {
        kubernetes::list_nodes(&client).await?
    } else {
        Vec::new()
    };
    let now = examined.k3s.now();
    let mut found = system_pods::check_pods(&pods, &nodes, now);
    let networks = examined.networks()?;
    found.extend(system_pods::check_pod_addresses(&pods, &networks));

    match redundancy::Components::read(&client).await {
        Ok(components) => found.extend(components.check(&pods)),
        Err(e) => found.push(DoctorFinding::unknown("redundancy", e.chain(), e.hint)),
    }
    Ok(found)
}

pub(super) async fn update_check_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let client = k3s::api_client(&examined.k3s, &examined.kubeconfig()?, None).await?;
    operator_findings(&client, examined.k3s.now(), false).await
}

pub(super) async fn operator_findings(
    client: &kube::Client,
    now: jiff::Timestamp,
    is_other_distribution: bool,
) -> Result<Vec<DoctorFinding>> {
    let mut found = vec![update_checks::check_patching(client, now).await?];
    found.extend(update_checks::check_skipped(client).await?);
    found.extend(update_checks::check_kured(client).await?);
    found.push(notifications::check_target(client, is_other_distribution).await?);
    Ok(found)
}

pub(super) async fn keepalived_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let Some(settings) = &examined.keepalived else {
        return Ok(Vec::new());
    };

    let host = &examined.host;
    let mut found = to_findings(keepalived::preflight(host, settings).await);
    if examined.membership.is_none() {
        return Ok(found);
    }

    let networkd = keepalived::networkd_plan(host, &settings.interface).await?;
    for step in &networkd.0 {
        if step.check(host).await? != StepState::InSync {
            let warning = live_state::networkd_warning(examined.host.syntax, &settings.interface);
            found.retain(|f| f.check != warning.check || f.verdict != DoctorVerdict::Ok);
            found.push(warning);
            break;
        }
    }

    Ok(found)
}

/// Runs the VIP and VRRP checks. Repeats the checks once if they find a problem, because the VIP
/// may have been moving between servers.
pub(super) async fn vrrp_findings(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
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
            let observed = vrrp::observe_network(
                &examined.k3s,
                &member.interface,
                vip,
                settings.as_ref().map(|s| s.vrrp.advert_interval),
            )
            .await?;

            // Read the addresses again, because the VIP can have moved in the meantime.
            let holds_vip = system::HostFacts::gather(&examined.k3s)
                .await?
                .has_address(vip);
            let mut found = observed.check_vip(vip, holds_vip).to_vec();
            found.extend(
                settings
                    .iter()
                    .flat_map(|s| observed.check_settings(s, holds_vip)),
            );
            Ok(found)
        }
        (None, Some(settings)) => {
            let observed = vrrp::observe_network(
                &examined.k3s,
                &settings.interface,
                settings.vip.addr(),
                Some(settings.vrrp.advert_interval),
            )
            .await?;
            Ok(observed.check_free(settings))
        }
        (None, None) => Ok(Vec::new()),
    }
}
