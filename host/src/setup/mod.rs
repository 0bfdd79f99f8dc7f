//! Sets up a host as a cluster member: resolves the settings, runs the preflight checks and plans
//! the steps. The local commands and `smartup node` share this code.

pub(crate) mod address_move;
pub(crate) mod boot_overrides;
mod default_address;
pub(crate) mod immutable;
pub(crate) mod kernel_settings;
pub(crate) mod planned_installation;
pub(crate) mod planned_membership;
mod resolve;
pub(crate) mod restarts;
pub(crate) mod rollback;
pub(crate) mod source_address;
mod writable;

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use config::{
    ApiAddress, AuthPass, Cni, EtcdTiming, HostOptions, HostPayload, JoinCredentials, JoinToken,
    K3sSource, K3sVersion, PreflightCheck, Role, SetupMode, Vip, VrrpSettings,
};
use firewall::{FirewallRules, NodeFilter};
use k3s::{ClusterNetwork, ClusterPreflight, ImageSources, K3sFlags, K3sHost};
use remote::snapshot::ScheduleWire;
use system::{
    Error, ErrorReason, Host, PackageStep, PreflightFinding, PreflightOutcome, PreflightReport,
    Result, Step, StepPlan, check_network_overlap, host_checks,
};
use updates_installer::image::ImageStep;

use crate::availability::handover;
use crate::availability::settings::{SettingsRequest, SettingsStep};
use crate::membership::Membership;
use crate::operator_image::operator_image_if_possible;
use crate::payload::payload_plan;
use crate::setup::address_move::{
    AddressMove, MoveStep, health_retirement_plan, keepalived_retirement_plan,
};
pub use crate::setup::default_address::default_api_address;
use crate::setup::immutable::{check_cluster_settings, refuse_encryption};
use crate::setup::kernel_settings::KernelSettings;
pub use crate::setup::planned_installation::plan_installation;
use crate::setup::source_address::check_source_address;
use crate::setup::writable::check_writable;
use crate::snapshot::{SnapshotTokensStep, schedule_plan};
use crate::version::VersionRecord;
use crate::{daemon, health};

/// The requested configuration of a host, before defaults and existing settings are merged in.
pub struct SetupRequest {
    /// The role, the API address and the other options of the host.
    pub options: HostOptions,
    /// True if this host is the first server, which creates the cluster.
    pub first: bool,
    /// The k3s token. `None` keeps the current token. Without a current token, the first server
    /// generates a token, and a joining node receives a join token later.
    pub token: Option<JoinToken>,
    /// The agent token for a joining server. If `None`, the agent token is requested from the
    /// cluster.
    pub agent_token: Option<JoinToken>,
    /// The source of the host's VRRP settings: the cluster or the host itself. Ignored on a host
    /// that does not run keepalived.
    pub vrrp: VrrpChoice,
    /// The etcd timing of the servers. `None` keeps the current timing. For a new cluster, the
    /// caller measures the timing.
    pub etcd: Option<EtcdTiming>,
    /// The schedule on which a server copies etcd snapshots to the backup targets.
    pub snapshot_schedule: Option<ScheduleWire>,
    /// The k3s version of the cluster that the host joins, or `None` if the version is unknown.
    pub cluster_k3s: Option<K3sVersion>,
    pub images: ImageSources,
    /// The variables and files from cluster.yaml. Only [`SetupMode::Apply`] writes them.
    pub payload: HostPayload,
    /// True if this adopted server restarts to add the API address to the certificate.
    pub adds_vip_san: bool,
}

#[derive(Clone)]
pub enum VrrpChoice {
    /// Uses exactly the given VRRP settings, which come from the cluster.
    Cluster(VrrpSettings),
    /// Uses the existing VRRP settings of this host, or the defaults for the VIP in a new cluster.
    /// The given password and peers override those settings.
    Own {
        /// The VRRP password. A password selects VRRPv2.
        auth: Option<AuthPass>,
        /// The unicast peers. An empty list keeps the existing peers, or selects multicast.
        unicast: Vec<IpAddr>,
    },
}

/// Returns the VRRP settings that smartup recorded for the VIP in `api`, or else those of a manual
/// keepalived setup. Returns `None` for an endpoint.
///
/// # Errors
/// Fails if the recorded settings are invalid, or if the keepalived config cannot be read.
pub fn existing_vrrp_settings(
    host: &Host,
    saved: Option<&Membership>,
    api: &ApiAddress,
) -> Result<Option<VrrpSettings>> {
    let Some(vip) = api.vip() else {
        return Ok(None);
    };
    let saved = saved.filter(|saved| saved.api.host() == api.host());
    match saved.and_then(|m| m.vrrp.as_ref()) {
        Some(saved) => Ok(Some(saved.to_settings()?)),
        None => keepalived::manual_vrrp_settings(host, vip.addr()),
    }
}

impl VrrpChoice {
    /// Returns the effective VRRP settings. If `keeps_peers` is true, an empty peer list keeps the
    /// peers in `existing`.
    fn resolve(
        self,
        existing: Option<VrrpSettings>,
        keeps_peers: bool,
        vip: Vip,
    ) -> Result<VrrpSettings> {
        match (self, existing) {
            (Self::Cluster(vrrp), _) => Ok(vrrp),
            (Self::Own { auth, unicast }, Some(existing)) => {
                let unicast = if unicast.is_empty() && keeps_peers {
                    existing.unicast
                } else {
                    unicast
                };
                Ok(VrrpSettings {
                    version: auth.map_or(existing.version, config::VrrpVersion::V2),
                    unicast,
                    ..existing
                })
            }
            (Self::Own { auth, unicast }, None) => {
                Ok(VrrpSettings::for_vip(vip.addr(), auth, unicast)?)
            }
        }
    }
}

/// The fully resolved settings for setting up a host, from which the preflight checks and the setup
/// steps are derived.
pub struct HostSetup {
    /// The host with the k3s installation that the setup produces.
    pub planned: K3sHost,
    pub membership: Membership,
    pub k3s: k3s::K3sSettings,
    /// True if the host has not received a join token yet. Until then, `k3s` holds a random
    /// placeholder token that no cluster accepts.
    pub awaits_join_token: bool,
    /// The move to another API address, if this member has another recorded address.
    pub(crate) address_move: Option<AddressMove>,
    /// The k3s version of the cluster that the host joins, according to the join token.
    cluster_k3s: Option<K3sVersion>,
    /// The settings that must match between servers, and that this setup would change.
    changed_settings: Vec<k3s::SettingDifference>,
    source: K3sSource,
    keepalived: Option<keepalived::KeepalivedSettings>,
    snapshot_schedule: Option<ScheduleWire>,
    payload: HostPayload,
    /// The change of the availability settings, or `None` if this setup leaves the settings alone.
    availability: Option<SettingsRequest>,
    /// The CNI plugin that the host, the options or the join token name. The membership records the
    /// plugin only if the cluster does not use flannel.
    cni: Option<Cni>,
    /// True if the cluster reported another network or CNI after the host was prepared.
    network_changed: bool,
    /// True if the options explicitly ask this server to encrypt Secrets.
    requests_encryption: bool,
}

/// The setup steps, divided into consecutive phases. A caller can do other work between two phases.
pub struct SetupParts {
    /// The setup steps that install the packages, kernel settings, files, firewall rules and
    /// images. No step in this phase needs the token or starts k3s.
    pub prepare: StepPlan,
    /// The setup steps that start k3s, and the node daemon for the health endpoint. The steps also
    /// start keepalived, unless this host creates the cluster.
    pub start: StepPlan,
    /// The setup steps that wait until a joining server is a voting member of etcd.
    pub vote: StepPlan,
    /// The setup steps that wait for the API on this server. On the first server, the steps then
    /// start keepalived.
    pub api: StepPlan,
    /// The setup steps that wait for the API through the VIP or the endpoint.
    pub cluster_api: StepPlan,
    /// The last setup steps, which wait until the node is Ready, and then set up items such as the
    /// snapshots and the node filter.
    pub node: StepPlan,
}

impl SetupParts {
    /// Returns all phases of the setup in the order of execution.
    pub fn all(&self) -> [&StepPlan; 6] {
        [
            &self.prepare,
            &self.start,
            &self.vote,
            &self.api,
            &self.cluster_api,
            &self.node,
        ]
    }

    /// Returns the total number of steps in all phases.
    pub fn total(&self) -> usize {
        self.all().iter().map(|p| p.0.len()).sum()
    }
}

impl HostSetup {
    /// Records the network of the cluster, and the CNI plugin if the network has no flannel.
    fn set_network(&mut self, network: ClusterNetwork) {
        self.membership.set_network(network);
        self.membership.cni = if self.membership.has_external_cni() {
            self.cni
        } else {
            None
        };
    }

    /// Validates the user's settings with the k3s that will run, and drops the settings of the
    /// other role. A new node downloads the release for that purpose. A `plan` downloads nothing,
    /// and skips the validation if the binary is not on the host.
    ///
    /// # Errors
    /// Returns `Invalid` if k3s knows a key in neither role. Returns `Refused` if a config file of
    /// an agent node has a key that the agent does not accept. Fails if the download fails.
    pub async fn download_and_validate(&mut self, host: &Host, plan: bool) -> Result<()> {
        let adopted = self.planned.is_adopted();
        let role = self.membership.role;
        let installation = self.planned.of_role(role);
        let own_name = installation.drop_in(k3s::DropIn::Name);
        let checks_files = role == Role::Agent
            && !adopted
            && !installation
                .sources(host)?
                .without(&own_name)
                .files
                .is_empty();

        if checks_files || !self.k3s.config.is_empty() {
            // A setup never changes the version of a member, so the installed binary can decide.
            let uses_installed = adopted
                || (self.k3s.registered
                    && k3s::source_version(&self.planned, &K3sSource::Host)
                        .await
                        .is_some());
            if !plan && !uses_installed {
                self.source = k3s::download_source(&self.planned, host, &self.source).await?;
            }

            let source = if uses_installed {
                &K3sSource::Host
            } else {
                &self.source
            };
            if let Some(binary) = k3s::source_binary(&self.planned, source).await? {
                let validated = self.validate_config(&binary, checks_files).await;
                if validated.is_err() {
                    k3s::remove_download(&self.planned)?;
                }
                validated?;
            }
        }

        self.k3s.report_warnings(&self.planned, host)
    }

    async fn validate_config(&mut self, binary: &Path, checks_files: bool) -> Result<()> {
        if checks_files {
            k3s::check_agent_files(&self.planned, binary).await?;
        }
        let flags = K3sFlags::from_iter(self.k3s.config.to_flags());
        let foreign =
            k3s::flags_of_the_other_role(&self.planned, binary, self.membership.role, &flags)
                .await?;
        for (name, _) in foreign.iter().filter_map(|flag| flag.split_once('=')) {
            self.k3s.config.remove(name.trim_start_matches('-'));
        }
        Ok(())
    }

    /// Runs the preflight checks of this host. Also checks the cluster and the layer 2 network,
    /// unless the host has not received a join token yet.
    ///
    /// # Errors
    /// Fails if systemd does not respond. A failed check is not an error, and appears as a finding
    /// in the report.
    pub async fn preflight(&mut self, host: &Host) -> Result<PreflightReport> {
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

        let rules = self.membership.firewall_rules(&self.planned);
        let unit = k3s::paths::unit(&self.planned, self.membership.role);
        let kubelet_runs = self.planned.is_adopted() && host.systemd.is_running(&unit).await?;

        // Run the checks concurrently, because one check waits for VRRP advertisements.
        let (
            k3s_findings,
            version_findings,
            cgroup_finding,
            firewall_findings,
            keepalived_findings,
            cluster_findings,
        ) = tokio::join!(
            k3s::preflight(&self.planned, host, &self.k3s),
            async {
                match k3s::check_version_supported(&self.planned, &self.source).await {
                    None => {
                        k3s::check_version_unchanged(
                            &self.planned,
                            self.membership.role,
                            &self.source,
                        )
                        .await
                    }
                    unsupported => unsupported,
                }
            },
            k3s::check_cgroups(&self.planned, &self.k3s, &self.source),
            firewall::preflight(host, &rules),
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

        // An agent node has only now learned the network of the cluster.
        checks.0.push(self.check_overlap(host));
        let source = check_source_address(&self.planned, &host.facts, &self.membership, &self.k3s);
        checks.0.push(Box::pin(source).await?);

        if !self.planned.is_adopted() {
            let kernel = KernelSettings::of(host, &self.membership)?;
            checks.0.extend(kernel.boot_findings(&self.planned).await);
        }

        checks.0.extend(
            k3s_findings?
                .into_iter()
                .chain(version_findings)
                .chain((!kubelet_runs).then_some(cgroup_finding))
                .chain(firewall_findings)
                .chain(keepalived_findings)
                .chain(cluster_findings),
        );
        Ok(checks)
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
        let mut findings = self.apply_cluster_settings(found);
        let has_new_network = self.membership.network() != network;
        if has_new_network {
            findings.push(self.check_overlap(host));
        }
        self.network_changed |= has_new_network || self.membership.cni != cni;
        Ok(PreflightReport(findings))
    }

    fn apply_cluster_settings(&mut self, found: ClusterPreflight) -> Vec<PreflightFinding> {
        self.k3s.agent_token = self.k3s.agent_token.take().or(found.agent_token);
        self.k3s.secrets_encryption = self.k3s.secrets_encryption.or(found.secrets_encryption);
        if let Some(network) = found.network {
            self.k3s.network = Some(network.clone());
            self.set_network(network);
        }

        let mut findings = found.findings;
        if self.requests_encryption
            && !self.k3s.registered
            && found.secrets_encryption == Some(false)
        {
            findings.push(refuse_encryption());
        }
        findings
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

    /// Completes the settings with a join token that arrived after the host was prepared.
    ///
    /// # Errors
    /// Refuses if the role, the API address, the port or the VRRP settings in the join token differ
    /// from the settings of this host.
    pub fn accept_join_token(&mut self, join_token: JoinCredentials) -> Result<()> {
        let membership = &self.membership;
        let is_same_cluster = join_token.role == membership.role
            && join_token.port == membership.port
            && join_token.api.is_same(&membership.api, membership.port);

        let vrrp_matches = self.keepalived.as_ref().is_none_or(|keepalived| {
            join_token
                .vrrp
                .as_ref()
                .is_some_and(|cluster| keepalived.vrrp.agrees_with(cluster))
        });

        if !is_same_cluster || !vrrp_matches {
            return Err(Error::refused(
                "the role, API address, port or VRRP settings in the join token do not match the \
                 settings of this host",
            )
            .hint(
                "use a join token from the cluster that this host belongs to. If the cluster's \
                 settings changed during this run, run the same command again",
            ));
        }

        self.k3s.token = join_token.token;
        self.k3s.agent_token = join_token.agent_token;
        self.k3s.etcd = self.k3s.etcd.or(join_token.etcd);
        self.cluster_k3s = join_token.k3s;
        self.awaits_join_token = false;

        let previous_cni = self.membership.cni;
        self.cni = self.cni.or(join_token.cni);
        self.set_network(self.membership.network());
        self.network_changed |= self.membership.cni != previous_cni;

        Ok(())
    }

    /// Returns the setup steps for this host, divided into phases.
    ///
    /// # Errors
    /// Fails if k3s is not installed and no source for k3s was specified, or if systemd does not
    /// respond.
    pub async fn plan_parts(&self, host: &Host) -> Result<SetupParts> {
        let k3s = k3s::plan(&self.planned, host, &self.k3s, &self.source).await?;

        let mut prepare = self.vip_packages_plan();
        if self.k3s.mode != SetupMode::Adopt {
            prepare.push(NodeFilter::package_step());
        }

        let installation = self.planned.of_role(self.membership.role);
        let adopted = self.planned.is_adopted();
        let kernel = KernelSettings::of(host, &self.membership)?;
        let rules = self.firewall_rules()?;

        if !adopted {
            prepare.append(kernel.plan()?);
        }
        prepare.push(VersionRecord::write_step()?);
        prepare.append(self.membership_plan()?);

        prepare.append(k3s.files);
        prepare.append(firewall::plan(host, &rules).await?);
        let (vip_files, vip_start) = self.vip_plans(host).await?;
        prepare.append(vip_files);

        if self.membership.serves_health() {
            prepare.append(daemon::files_plan(&self.planned, &installation.unit)?);
            prepare.append(health::drop_in_plan(&installation.unit)?);
        }

        let mut image = self.image_plan(adopted)?;
        prepare.append(k3s.data);
        prepare.append(self.payload_plan(host).await?);

        // On a joining node, k3s imports the image while the node waits to join. The first server
        // imports the image later, while the other nodes join.
        if !self.membership.first && !self.k3s.registered {
            prepare.append(std::mem::take(&mut image));
        }

        let mut start = StepPlan::default();
        let mut api = k3s.own_api;

        if self.network_changed {
            // The preparation has already run, so repeat the steps that depend on the network.
            if !adopted {
                start.append(kernel.plan()?);
            }
            start.push(self.membership.write_step()?);
            start.append(firewall::plan(host, &rules).await?);
            start.append(self.payload_plan(host).await?);
        }

        // The load balancer can use this server as soon as its API is ready.
        if self.membership.serves_health() {
            start.push(daemon::unit_step());
        }
        if self.keepalived.is_some() && host.systemd.is_running(keepalived::paths::UNIT).await? {
            // keepalived must load its new checks before k3s restarts. Otherwise, this server keeps
            // the VIP while its API is unavailable.
            start.append(vip_start);
            start.append(k3s.start);
        } else if self.membership.first && !self.k3s.registered {
            // The other hosts wait for the VIP. After a failed first check, keepalived waits 5 s.
            start.append(k3s.start);
            api.append(vip_start);
        } else {
            start.append(k3s.start);
            start.append(vip_start);
        }

        // The data guard marks the creation of the cluster as complete, so this step must be earlier.
        if let Some(request) = self.availability {
            api.push(SettingsStep {
                k3s: self.planned.clone(),
                request,
            });
        }
        api.append(k3s.data_guard);
        api.append(health::verification_plan(&self.planned, &self.membership));

        let mut node = k3s.node;
        node.append(self.snapshot_tokens_plan()?);
        // These steps run last, so that they do not delay the setup of the next host.
        node.append(self.daemon_plan(host, &installation.unit)?);
        node.append(self.backup_schedule_plan()?);
        node.append(image);
        node.append(keepalived_retirement_plan(
            &self.planned,
            host,
            &self.membership,
        ));
        node.append(firewall::vrrp_cleanup_plan(&rules));

        Ok(SetupParts {
            prepare,
            start,
            vote: k3s.vote,
            api,
            cluster_api: k3s.cluster_api,
            node,
        })
    }

    /// Returns the steps that enable the node filter, start the node daemon, and install the
    /// handover. The steps require a running API. For a health endpoint, the daemon already runs.
    fn daemon_plan(&self, host: &Host, k3s_unit: &str) -> Result<StepPlan> {
        // `adopt` leaves the packet filtering of a running cluster to the next `apply`.
        if self.k3s.mode == SetupMode::Adopt {
            return Ok(StepPlan::default());
        }

        let mut plan = NodeFilter::enable_plan();
        if !self.membership.serves_health() {
            plan.append(daemon::files_plan(&self.planned, k3s_unit)?);
            plan.append(health_retirement_plan(host, k3s_unit));
            plan.push(daemon::unit_step());
        }
        plan.push(NodeFilter::rules_step());

        if self.membership.runs_api() {
            plan.append(handover::plan(daemon::BINARY_PATH, k3s_unit)?);
        }
        plan.push(k3s::HostPortsStep {
            k3s: self.planned.clone(),
        });
        Ok(plan)
    }

    fn membership_plan(&self) -> Result<StepPlan> {
        let mut plan = StepPlan::default();
        if self.address_move.is_some() {
            plan.push(MoveStep {
                k3s: self.planned.clone(),
                planned: self.membership.clone(),
            });
        } else {
            plan.push(self.membership.write_step()?);
        }
        Ok(plan)
    }

    fn vip_packages_plan(&self) -> StepPlan {
        let mut plan = StepPlan::default();
        if self.keepalived.is_some() {
            plan.push(PackageStep {
                package: "keepalived",
                binary: "keepalived",
                unit: Some(keepalived::paths::UNIT),
            });
            plan.push(PackageStep {
                package: "curl",
                binary: "curl",
                unit: None,
            });
        }

        plan
    }

    /// Returns the steps that write the files for the VIP, and the steps that start keepalived.
    /// Both plans are empty if this host does not run keepalived.
    async fn vip_plans(&self, host: &Host) -> Result<(StepPlan, StepPlan)> {
        let Some(settings) = &self.keepalived else {
            return Ok((StepPlan::default(), StepPlan::default()));
        };
        let (keepalived_files, start) = keepalived::plan(settings)?;
        let mut files = keepalived::networkd_plan(host, &settings.interface).await?;
        files.append(keepalived_files);
        Ok((files, start))
    }

    fn firewall_rules(&self) -> Result<FirewallRules> {
        let rules = self.membership.firewall_rules(&self.planned);
        if self.k3s.mode == SetupMode::Adopt {
            rules.for_adopted_host(&self.planned)
        } else if self.planned.is_adopted() {
            Ok(rules.keeping_api_access())
        } else {
            Ok(rules)
        }
    }

    /// Returns the step that imports the operator's image. The plan is empty on an adopted host, or
    /// if the image cannot be built from the running binary.
    fn image_plan(&self, adopted: bool) -> Result<StepPlan> {
        let mut plan = StepPlan::default();
        if !adopted && let Some(image) = operator_image_if_possible(&self.planned)? {
            plan.push(ImageStep {
                k3s: self.planned.clone(),
                image,
                runtime: self.membership.settings.runtime.unwrap_or_default(),
            });
        }
        Ok(plan)
    }

    /// Returns the step that stores the server token for etcd snapshots. The plan is empty if this
    /// host does not run etcd.
    fn snapshot_tokens_plan(&self) -> Result<StepPlan> {
        let mut plan = StepPlan::default();
        // Every setup except `adopt` migrates SQLite to etcd, which the snapshots require.
        let stays_on_sqlite = self.k3s.mode == SetupMode::Adopt && self.planned.uses_sqlite()?;
        if self.membership.role == Role::Server && !stays_on_sqlite {
            plan.push(SnapshotTokensStep {
                k3s: self.planned.clone(),
                recipients: self.membership.snapshot_recipients.clone(),
            });
        }

        Ok(plan)
    }

    /// Returns the steps that schedule the uploads of the snapshots. The plan is empty if this host
    /// does not run the API, or if the setup does not apply cluster.yaml.
    fn backup_schedule_plan(&self) -> Result<StepPlan> {
        if self.k3s.mode == SetupMode::Apply && self.membership.runs_api() {
            schedule_plan(&self.planned, self.snapshot_schedule.as_ref())
        } else {
            Ok(StepPlan::default())
        }
    }

    async fn payload_plan(&self, host: &Host) -> Result<StepPlan> {
        if self.k3s.mode == SetupMode::Apply {
            payload_plan(&self.planned, host, &self.membership, &self.payload).await
        } else {
            Ok(StepPlan::default())
        }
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

/// Returns true if k3s on this host has joined a cluster in the given role.
///
/// # Errors
/// Fails if the data directory is unreadable.
pub fn has_joined(k3s: &K3sHost, role: Role) -> Result<bool> {
    let ca = k3s.fs.read_optional(k3s::paths::ca(k3s, role))?;
    Ok(ca.is_some_and(|file| !file.content.is_empty()))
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

pub(crate) fn generate_token() -> Result<JoinToken> {
    JoinToken::generate().map_err(|e| Error::failed("cannot generate a random token").because(e))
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
