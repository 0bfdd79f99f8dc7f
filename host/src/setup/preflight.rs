//! Runs the preflight checks of a setup, and enforces their results.

use std::net::IpAddr;
use std::path::PathBuf;

use config::{JoinToken, K3sSource, PreflightCheck, Role, SetupMode};
use k3s::{ClusterPreflight, ClusterSettings, K3sHost};
use system::{
    Error, ErrorReason, Host, PreflightFinding, PreflightOutcome, PreflightReport, Result, Step,
    check_network_overlap, host_checks,
};

use super::{HostSetup, existing_vrrp_settings};
use crate::daemon;
use crate::membership::Membership;
use crate::setup::immutable::{
    check_cluster_settings, check_joining_settings, fixed_settings, refuse_encryption,
};
use crate::setup::kernel_settings::KernelSettings;
use crate::setup::source_address::check_source_address;
use crate::setup::writable::check_writable;

impl HostSetup {
    /// Runs the preflight checks of this host. Also checks the cluster and the layer 2 network,
    /// unless the host has not received a join token yet.
    ///
    /// # Errors
    /// Refuses the VIP as an address of the node, and fails if systemd does not respond. A failed
    /// check is not an error, and appears as a finding in the report.
    pub async fn preflight(&mut self, host: &Host) -> Result<PreflightReport> {
        if let Some(vip) = self.membership.vip() {
            k3s::check_own_addresses(&self.k3s.predict(&self.planned)?, vip.addr())?;
        }

        let node_name = self.planned.node_name();
        let mut checks = PreflightReport(host_checks(host, self.membership.node_ip, node_name));
        for (file, step) in self.executables()? {
            checks.0.extend(check_writable(host, &file, &*step).await?);
        }

        checks
            .0
            .push(check_token_unchanged(&self.planned, &self.k3s)?);
        checks.0.push(check_no_pending_restore(&self.planned)?);
        checks
            .0
            .extend(check_cluster_settings(host.syntax, &self.changed_settings));
        checks.0.extend(self.check_vrrp_mode(host).await?);
        if self.requests_encryption && self.k3s.registered && !k3s::encrypts_secrets(&self.planned)?
        {
            checks.0.push(refuse_encryption());
        }

        let mount_points = updates_boot::check::boot_mount_points(host)?;
        checks
            .0
            .extend(k3s::check_data_mounts(&self.planned, host, &mount_points)?);

        let unit = k3s::paths::unit(&self.planned, self.membership.role);
        let kubelet_runs = self.planned.is_adopted() && host.systemd.is_running(&unit).await?;

        // Run the checks concurrently, because one check waits for VRRP advertisements.
        let (k3s_findings, version_findings, cgroup_finding, keepalived_findings, cluster_findings) = tokio::join!(
            k3s::preflight(&self.planned, host, &self.k3s),
            self.check_version(),
            k3s::check_cgroups(&self.planned, &self.k3s, &self.source),
            async {
                match &self.keepalived {
                    Some(settings) => keepalived::preflight(host, settings).await,
                    None => Vec::new(),
                }
            },
            async {
                if self.awaits_join_token {
                    Ok(ClusterPreflight::default())
                } else {
                    self.examine_cluster(host).await
                }
            }
        );
        let cluster_findings = self.apply_cluster_settings(cluster_findings?);

        // A joining node has only now learned the network of the cluster.
        checks.0.push(self.check_overlap(host));
        let firewall_findings = self.check_firewall(host).await;
        let source = check_source_address(&self.planned, &host.facts, &self.membership, &self.k3s);
        checks.0.push(Box::pin(source).await?);

        if !self.planned.is_adopted() {
            let kernel = KernelSettings::of(host, &self.membership)?;
            checks.0.extend(kernel.boot_findings(&self.planned).await);
        }

        checks.0.extend(
            k3s_findings?
                .into_iter()
                .chain(version_findings?)
                .chain((!kubelet_runs).then_some(cgroup_finding))
                .chain(firewall_findings)
                .chain(keepalived_findings)
                .chain(cluster_findings),
        );
        Ok(checks)
    }

    /// Returns a failed check of the k3s version. A member can keep an unsupported version, because
    /// `apply` runs these checks before it upgrades k3s.
    async fn check_version(&self) -> Result<Option<PreflightFinding>> {
        if Membership::load(&self.planned)?.is_none()
            && let Some(finding) = k3s::check_version_supported(&self.planned, &self.source).await
        {
            return Ok(Some(finding));
        }

        Ok(k3s::check_version_unchanged(&self.planned, self.membership.role, &self.source).await)
    }

    /// Returns the binaries and scripts that this setup installs, each with its step.
    fn executables(&self) -> Result<Vec<(PathBuf, Box<dyn Step>)>> {
        let k3s = &self.planned;
        let membership = &self.membership;
        let mut files: Vec<(PathBuf, Box<dyn Step>)> = Vec::new();

        if !k3s.is_adopted() && self.source != K3sSource::Host {
            let step = k3s::BinaryStep {
                k3s: k3s.clone(),
                source: self.source.clone(),
                unit: k3s::paths::unit(k3s, membership.role),
            };
            files.push((k3s::paths::binary(k3s), Box::new(step)));
        }
        if let Some(settings) = &self.keepalived {
            let step = settings.check_script_step()?;
            files.push((step.path.clone(), Box::new(step)));
        }
        if self.k3s.mode != SetupMode::Adopt || membership.serves_health() {
            let step = daemon::BinaryStep::new(k3s)?;
            files.push((daemon::BINARY_PATH.into(), Box::new(step)));
        }
        Ok(files)
    }

    async fn check_firewall(&self, host: &Host) -> Vec<PreflightFinding> {
        firewall::preflight(host, &self.membership.firewall_rules(&self.planned)).await
    }

    fn check_overlap(&self, host: &Host) -> PreflightFinding {
        check_network_overlap(
            host.syntax,
            &host.facts,
            &self.membership.networks,
            self.k3s.registered,
        )
    }

    /// Returns a failure if the setup would switch a running keepalived between unicast and
    /// multicast. Servers in different modes do not receive each other's advertisements, so two
    /// servers would hold the VIP.
    async fn check_vrrp_mode(&self, host: &Host) -> Result<Option<PreflightFinding>> {
        let (Some(old), Some(new)) = (
            existing_vrrp_settings(
                host,
                Membership::load(&self.planned)?.as_ref(),
                &self.membership.api,
            )?,
            &self.keepalived,
        ) else {
            return Ok(None);
        };
        if old.unicast.is_empty() == new.vrrp.unicast.is_empty()
            || !host.systemd.is_running(keepalived::paths::UNIT).await?
        {
            return Ok(None);
        }

        let message = format!(
            "cannot switch VRRP from {} to {} while keepalived is running: two servers would hold \
             the VIP",
            describe_vrrp_mode(&old.unicast),
            describe_vrrp_mode(&new.vrrp.unicast)
        );
        let hint = "run `systemctl stop keepalived` on all servers, and run the same command \
            again. The VIP is unavailable until smartup has reconfigured one of the servers";
        Ok(Some(PreflightFinding::fail(
            PreflightCheck::VrrpMatch,
            &Error::refused(message).hint(hint),
        )))
    }

    /// Runs the preflight checks of the layer 2 network and of the cluster that this host joins.
    /// The hosts of a new cluster must not run these checks concurrently, because each host would
    /// detect the other hosts' probes for the VIP.
    ///
    /// # Errors
    /// Returns the same errors as [`HostSetup::preflight`].
    pub async fn cluster_preflight(&mut self, host: &Host) -> Result<PreflightReport> {
        let found = self.examine_cluster(host).await?;
        let network = self.membership.network();
        let cni = self.membership.cni;
        let settings = self.membership.cluster_settings.clone();
        let mut findings = self.apply_cluster_settings(found);
        let has_new_network = self.membership.network() != network;
        if has_new_network {
            findings.push(self.check_overlap(host));
            findings.extend(self.check_firewall(host).await);
        }
        self.network_changed |= has_new_network
            || self.membership.cni != cni
            || self.membership.cluster_settings != settings;
        Ok(PreflightReport(findings))
    }

    fn apply_cluster_settings(&mut self, found: ClusterPreflight) -> Vec<PreflightFinding> {
        self.k3s.agent_token = self.k3s.agent_token.take().or(found.agent_token);
        if let Some(network) = found.network {
            self.k3s.network = Some(network.clone());
            self.set_network(network);
        }

        let mut findings = found.findings;
        if let Some(cluster) = found.settings {
            let failure = self.inherit(cluster).unwrap_or_else(|error| {
                Some(PreflightFinding::fail(PreflightCheck::Cluster, &error))
            });
            findings.extend(failure);
        }
        findings
    }

    /// Gives this server the settings of the `cluster`. Returns a failed check if k3s would reject
    /// the server.
    fn inherit(&mut self, cluster: ClusterSettings) -> Result<Option<PreflightFinding>> {
        if self.k3s.registered {
            // A stopped member keeps its recorded settings, and k3s does not compare them again.
            let (_, changeable) = cluster.split_fixed();
            self.k3s.inherit(&self.planned, &changeable)?;
            return Ok(None);
        }

        let differences = self.k3s.inherit(&self.planned, &cluster)?;
        let predicted = self.k3s.predict(&self.planned)?;
        self.membership.cluster_settings = Some(fixed_settings(&predicted));
        self.set_network(self.k3s.cluster_network(&predicted));
        Ok(check_joining_settings(&differences))
    }

    async fn examine_cluster(&self, host: &Host) -> Result<ClusterPreflight> {
        // Other servers can hold the VIP before the first server does: during an adoption, and after
        // an interrupted move to that VIP.
        let joins = !self.membership.first
            || self.k3s.mode == SetupMode::Adopt
            || host.checkpoint.exists()?;
        let (network_findings, k3s_result, version_findings) = tokio::join!(
            async {
                match (&self.keepalived, &self.address_move) {
                    (Some(settings), Some(moving)) => {
                        keepalived::move_preflight(host, settings, moving.joins_vip).await
                    }
                    (Some(settings), None) => {
                        keepalived::wire_preflight(host, settings, joins).await
                    }
                    (None, _) => Vec::new(),
                }
            },
            k3s::cluster_preflight(&self.planned, host, &self.k3s),
            async {
                if self.k3s.registered {
                    return None;
                }
                let cluster = self.cluster_k3s.as_ref()?;
                k3s::check_join_version(&self.planned, self.membership.role, &self.source, cluster)
                    .await
            }
        );

        let mut found = k3s_result?;
        found.findings.extend(network_findings);
        found.findings.extend(version_findings);

        if let Some(moving) = &self.address_move {
            let findings = Box::pin(moving.preflight(&self.planned, &self.membership)).await?;
            found.findings.extend(findings);
        }
        Ok(found)
    }
}

/// Returns the VRRP mode for a peer list: `multicast` if the list is empty, and otherwise
/// `unicast`.
fn describe_vrrp_mode(unicast: &[IpAddr]) -> &'static str {
    if unicast.is_empty() {
        "multicast"
    } else {
        "unicast"
    }
}

/// Checks that a server that has been ready still has its datastore. The check cannot be ignored.
pub(crate) fn check_datastore(k3s: &K3sHost, host: &Host) -> Result<()> {
    let datastore = k3s::examine_datastore(k3s, host)?;
    if datastore.is_lost() && k3s::restore::RestoreMarker::load(k3s)?.is_some() {
        return Err(pending_restore_error());
    }
    datastore.check_present(&k3s::paths::data(k3s))
}

fn pending_restore_error() -> Error {
    Error::refused("a snapshot restore is in progress on this host")
        .hint("run the same `smartup snapshot restore` command again to finish the restore")
}

/// Checks that the token of an initialized server does not change. k3s silently accepts a different
/// token, which leaves the servers with inconsistent tokens.
fn check_token_unchanged(k3s: &K3sHost, settings: &k3s::K3sSettings) -> Result<PreflightFinding> {
    let text = k3s.fs.read_text(k3s::paths::node_token(k3s))?;
    // k3s rewrites the file at each start, so an incomplete file must not prevent a repair.
    Ok(match text.and_then(|text| JoinToken::parse(&text).ok()) {
        Some(current)
            if settings.role == Role::Server && current.password() != settings.token.password() =>
        {
            PreflightFinding::fail(
                PreflightCheck::Token,
                &Error::refused(
                    "the specified token differs from the server token of the existing cluster",
                )
                .hint(format!(
                    "omit {} to keep the current token",
                    system::HostOption::TokenFile.name(k3s.syntax)
                )),
            )
        }
        _ => PreflightFinding::ok(
            PreflightCheck::Token,
            "the token does not conflict with an existing server token",
        ),
    })
}

/// Checks that no snapshot restore is in progress. A server that is stopped for a restore still has
/// the data of the old cluster, and a setup would restart that cluster.
fn check_no_pending_restore(k3s: &K3sHost) -> Result<PreflightFinding> {
    use k3s::restore::{RestoreMarker, RestoreStage};
    Ok(match RestoreMarker::load(k3s)?.map(|mark| mark.stage) {
        Some(RestoreStage::Stopped | RestoreStage::Restoring { .. }) => {
            PreflightFinding::fail(PreflightCheck::Restore, &pending_restore_error())
        }
        _ => PreflightFinding::ok(PreflightCheck::Restore, "no restore is in progress"),
    })
}

/// Enforces the results of the preflight checks. Reports warnings and ignored failures through the
/// reporter of `host`.
///
/// # Errors
/// Fails if a check has failed and is not listed in `ignore`.
pub fn enforce_preflight(
    host: &Host,
    checks: &PreflightReport,
    ignore: &[PreflightCheck],
) -> Result<()> {
    for finding in &checks.0 {
        tracing::info!(check = %finding.check, outcome = ?finding.outcome, "{}", finding.message);
        let ignored = ignore.contains(&finding.check);
        match (finding.outcome, ignored) {
            (PreflightOutcome::Ok, _)
            | (PreflightOutcome::Warn, true)
            | (PreflightOutcome::Fail, false) => {}
            (PreflightOutcome::Warn, false) => host.reporter.warn(
                format!("{}: {}", finding.check, finding.message),
                finding.hint.clone(),
            ),
            (PreflightOutcome::Fail, true) => host.reporter.warn(
                format!("{} (ignored): {}", finding.check, finding.message),
                None,
            ),
        }
    }

    let changes_settings = checks.0.iter().any(|finding| {
        finding.check == PreflightCheck::ClusterSettings && !ignore.contains(&finding.check)
    });
    checks
        .ensure_passed(host.syntax, ignore)
        .map_err(|mut error| {
            error.reason = changes_settings.then_some(ErrorReason::ImmutableSetting);
            error
        })
}
