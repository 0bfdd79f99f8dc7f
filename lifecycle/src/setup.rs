//! Setup of a host as a part of a cluster: its settings, the checks, and the steps in their order.
//! The same for the commands on a host and for `smartup node`.

use std::net::IpAddr;
use std::path::Path;

use cluster::{
    ApiAddress, AuthPass, Cni, ContainerRuntime, EtcdTiming, HostOptions, HostPayload, JoinTicket,
    JoinToken, K3sConfig, K3sSource, K3sVersion, PreflightCheck, Role, TcpPort, Vip, VrrpSettings,
};
use engine::{
    CheckVerdict, Error, ErrorReason, Host, PackageStep, PreflightFinding, PreflightReport, Result,
    StepPlan, check_network_overlap, host_checks,
};
use fleet::snapshot::ScheduleWire;
use k3s::{
    AGENT_TOKEN, ClusterNetwork, ClusterPreflight, EnvFile, ImageSources, Installation, K3sFlags,
};
use operator::image::ImageStep;

use crate::health;
use crate::immutable::{check_cluster_settings, settings_differences};
use crate::kernel_settings::KernelSettings;
use crate::membership::{Membership, node_addresses};
use crate::node_filter::node_filter_plan;
use crate::operator_image::operator_image_if_possible;
use crate::payload::payload_plan;
pub use crate::planned_installation::plan_installation;
use crate::planned_installation::{
    api_port, is_adopting, make_planned_current, node_address, present_token,
};
use crate::planned_membership::PlannedMembership;
use crate::snapshot::{SnapshotTokensStep, schedule_plan};
use crate::source_address::check_source_address;

/// Request for what a host shall become.
pub struct SetupRequest {
    /// Options of the host.
    pub options: HostOptions,
    /// True if it starts the cluster.
    pub first: bool,
    /// The token; None = as before; on a first server otherwise a new one, on a joiner one that
    /// comes later.
    pub token: Option<JoinToken>,
    /// The agents' secret, for a server that joins; None = as the cluster says it.
    pub agent_token: Option<JoinToken>,
    /// The VRRP settings. Ignored on a host that does not run keepalived.
    pub vrrp: VrrpChoice,
    /// The timing of the servers' etcd; None = as it is, or, on the server that starts a cluster,
    /// what that host bears.
    pub etcd: Option<EtcdTiming>,
    /// Snapshots that a server keeps elsewhere.
    pub snapshot_schedule: Option<ScheduleWire>,
    /// The k3s of the servers that it joins; None where that is not known.
    pub cluster_k3s: Option<K3sVersion>,
    /// Sources of k3s's images.
    pub images: ImageSources,
    /// The variables, files and manifests from cluster.yaml. Ignored unless `declarative`.
    pub payload: HostPayload,
    /// True if this adopted server restarts to add the API address to the certificate.
    pub adds_vip_san: bool,
    /// True if the request is complete, as in cluster.yaml. Otherwise, the k3s settings, the
    /// recipients, the firewall settings and the DNS name of earlier runs persist.
    pub declarative: bool,
}

/// Choice of a server's VRRP settings.
pub enum VrrpChoice {
    /// Just this: the cluster says so.
    Cluster(VrrpSettings),
    /// The settings that this host had before; for a new cluster with this password and these
    /// peers.
    Own {
        /// Means version 2.
        auth: Option<AuthPass>,
        /// Empty = as before, or multicast.
        unicast: Vec<IpAddr>,
    },
}

/// Returns the VRRP settings that smartup recorded, or else those of a manual keepalived setup.
/// Returns `None` for an endpoint.
///
/// # Errors
/// When that cannot be read.
pub fn existing_vrrp_settings(
    host: &Host,
    saved: Option<&Membership>,
    api: &ApiAddress,
) -> Result<Option<VrrpSettings>> {
    let Some(vip) = api.vip() else {
        return Ok(None);
    };
    match saved.and_then(|m| m.vrrp.as_ref()) {
        Some(saved) => Ok(Some(saved.to_settings()?)),
        None => keepalived::by_hand(host, vip.addr()),
    }
}

impl VrrpChoice {
    /// `keeps_peers`: whether no peers means those that are there.
    fn settle(
        self,
        here: Option<VrrpSettings>,
        keeps_peers: bool,
        vip: Vip,
    ) -> Result<VrrpSettings> {
        match (self, here) {
            (Self::Cluster(vrrp), _) => Ok(vrrp),
            (Self::Own { auth, unicast }, Some(here)) => {
                let unicast = if unicast.is_empty() && keeps_peers {
                    here.unicast
                } else {
                    unicast
                };
                Ok(VrrpSettings {
                    version: auth.map_or(here.version, cluster::VrrpVersion::V2),
                    unicast,
                    ..here
                })
            }
            (Self::Own { auth, unicast }, None) => {
                Ok(VrrpSettings::for_vip(vip.addr(), auth, unicast)?)
            }
        }
    }
}

/// A host's settings, all of them decided.
pub struct HostSetup {
    /// Membership that is written down.
    pub membership: Membership,
    /// The settings of k3s.
    pub k3s: k3s::K3sSettings,
    /// True if the token is still to come; until then `k3s` holds a random one that is nowhere
    /// valid.
    pub awaits_ticket: bool,
    /// The k3s of the servers that it joins, as its ticket has it.
    cluster_k3s: Option<K3sVersion>,
    /// The settings that must match between servers, and that this setup would change.
    changed_settings: Vec<k3s::SettingDifference>,
    source: K3sSource,
    keepalived: Option<keepalived::KeepalivedSettings>,
    snapshot_schedule: Option<ScheduleWire>,
    payload: HostPayload,
    /// The CNI plugin that the host, the options or the join token name. The membership records the
    /// plugin only if the cluster does not use flannel.
    cni: Option<Cni>,
    /// True if the cluster reported another network or CNI after the host was prepared.
    network_changed: bool,
}

/// The steps in their order. Between two parts a caller may do something else.
pub struct SetupParts {
    /// Packages, kernel, files, firewall, images: nothing of it needs the token, and nothing starts
    /// k3s.
    pub prepare: StepPlan,
    /// Starts k3s and the health endpoint. Also starts keepalived, unless this host creates the
    /// cluster.
    pub start: StepPlan,
    /// A joining server gets its vote in etcd.
    pub vote: StepPlan,
    /// Waits for the API on this server. The first server then starts keepalived.
    pub api: StepPlan,
    /// Waits for the API through the VIP or the endpoint.
    pub cluster_api: StepPlan,
    /// The node is Ready.
    pub node: StepPlan,
}

impl SetupParts {
    /// All of them.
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

    /// Number of steps.
    pub fn total(&self) -> usize {
        self.all().iter().map(|p| p.0.len()).sum()
    }
}

impl HostSetup {
    /// Decides the settings from what is wanted, what was there before, and what the host is like.
    ///
    /// # Errors
    /// When what is wanted cannot be, or contradicts what the host's cluster has.
    pub async fn resolve(host: &Host, wanted: SetupRequest) -> Result<Self> {
        let mut options = wanted.options;
        Installation::load_unused_unit(&host.systemd, options.role).await?;
        make_planned_current(&options, &wanted.payload, wanted.declarative)?;
        let (adopted, adopting) = (Installation::is_adopted(), is_adopting(&options));
        let declarative = wanted.declarative && !adopting;
        // `adopt` changes no k3s setting, but an agent node needs the network of the servers.
        let config = options.k3s_config.clone();
        if adopting {
            options.k3s_config = K3sConfig::default();
        }
        let saved = Membership::load()?;
        let port = api_port(&options, saved.as_ref())?;
        let here = existing_vrrp_settings(host, saved.as_ref(), &options.api)?;
        let learns_vrrp = matches!(wanted.vrrp, VrrpChoice::Own { .. })
            && here.is_none()
            && !wanted.first
            && !wanted.declarative;
        let vip = options.api.vip().filter(|_| options.runs_keepalived());
        let keeps_peers = saved.is_none() || !wanted.declarative;
        let mut vrrp = match vip {
            Some(vip) => Some(wanted.vrrp.settle(here.clone(), keeps_peers, vip)?),
            None => None,
        };
        if let Some(saved) = &saved {
            check_unchanged(saved, &options.api, port)?;
            check_witness_unchanged(saved, options.role, options.witness)?;
        }
        if let (Some(old), Some(new)) = (&here, &vrrp) {
            check_vrrp_agrees(old, new)?;
        }
        let node_ip = node_address(&host.facts, &options, saved.as_ref(), declarative)?;
        let (interface, own) = host.facts.place_node(&options, node_ip)?;
        if let Some(saved) = saved.as_ref().filter(|saved| has_joined(saved.role)) {
            saved.node_name(&host.facts)?;
            saved.check_address(Some(own.addr()))?;
        }
        let placed = vip.map(|vip| vip.place_in_subnet(&own)).transpose()?;
        if let Some((vrrp, vip)) = vrrp.as_mut().zip(vip)
            && learns_vrrp
            && let Some(heard) = keepalived::learn_vrrp(&interface, vip.addr()).await
        {
            (vrrp.router_id, vrrp.advert) = heard;
        }
        // the token of a joiner that k3s never took may be another cluster's
        let keeps = wanted.first || has_joined(options.role);
        let present = if keeps {
            present_token(options.role)?
        } else {
            None
        };
        // every ticket of an agent has another token, and one that runs does not need it
        let known = if options.role == Role::Agent && has_joined(options.role) && runs(host).await?
        {
            present.or(wanted.token)
        } else {
            wanted.token.or(present)
        };
        let awaits_ticket = known.is_none() && !wanted.first && !adopted;
        if options.role == Role::Server
            && known.as_ref().is_some_and(|t| t.bootstrap_id().is_some())
        {
            return Err(Error::invalid(
                "cannot join a server with a token that is valid only for agent nodes",
            )
            .hint(
                "run `smartup token create --role server` on a server to create a join token \
                     for servers",
            ));
        }
        let token = known.map_or_else(generate_token, Ok)?;
        let uses_docker = adopted && k3s::effective_settings(options.role)?.is_true("docker");
        let mut membership = PlannedMembership {
            options: &options,
            saved: saved.as_ref(),
            declarative: wanted.declarative,
            adopting,
            first: wanted.first,
            port,
            interface: interface.clone(),
            address: own,
            node_name: k3s::node_name(&host.facts).ok(),
            default_runtime: if uses_docker {
                ContainerRuntime::Docker
            } else {
                ContainerRuntime::default()
            },
            vrrp: vrrp.as_ref(),
        }
        .decide()?;
        let mut k3s = membership.k3s_settings(token, config, declarative);
        k3s.take_network_keys();
        if adopting {
            k3s.config = K3sConfig::default();
        } else {
            k3s.env = wanted.payload.env_values();
            k3s.images = wanted.images;
        }
        k3s.addresses = node_addresses(&host.facts, &k3s);
        k3s.adopts = adopting;
        k3s.adds_vip_san = wanted.adds_vip_san;
        k3s.etcd = wanted.etcd;
        k3s.registered = has_joined(options.role);
        k3s.agent_token = wanted.agent_token.filter(|_| !k3s.registered);
        if wanted.first
            && !k3s.registered
            && EnvFile::of_unit(options.role).get(AGENT_TOKEN).is_none()
        {
            k3s.agent_token = Some(generate_token()?);
        }
        if wanted.first && !k3s.registered {
            let (own, key) = (k3s::effective_settings(options.role)?, "secrets-encryption");
            k3s.secrets_encryption = options
                .secrets_encryption
                .or(k3s.requested_encryption())
                .or(own.value(key).map(|_| own.is_true(key)))
                .or(Some(true));
        }
        let (cluster_settings, changed_settings) = settings_differences(saved.as_ref(), &k3s)?;
        membership.cluster_settings = cluster_settings;
        let network = k3s.cluster_network(&k3s.predict()?);
        let keepalived = vrrp
            .zip(placed)
            .map(|(vrrp, vip)| keepalived::KeepalivedSettings {
                vip,
                interface,
                node: own.addr(),
                port,
                vrrp,
                k3s_unit: k3s::paths::unit(Role::Server),
                k3s_tls_dir: k3s::paths::server_certificates(),
            });
        let mut setup = Self {
            membership,
            k3s,
            awaits_ticket,
            cluster_k3s: wanted.cluster_k3s,
            changed_settings,
            source: options.k3s,
            keepalived,
            snapshot_schedule: wanted.snapshot_schedule,
            payload: wanted.payload,
            cni: k3s::installed_cni()
                .or(options.cni)
                .or(saved.and_then(|saved| saved.cni)),
            network_changed: false,
        };
        setup.set_network(network);
        Ok(setup)
    }

    /// Records the network of the cluster, and the CNI plugin if the network has no flannel.
    fn set_network(&mut self, network: ClusterNetwork) {
        self.membership.set_network(network);
        self.membership.cni = self.cni.filter(|_| self.membership.has_external_cni());
    }

    /// Validates the user's settings with the k3s that will run, and drops the settings of the
    /// other role. A new node downloads the release for that purpose. A `plan` downloads nothing,
    /// and skips the validation if the binary is not on the host.
    ///
    /// # Errors
    /// Returns `Invalid` if k3s knows a key in neither role. Returns `Refused` if a config file of
    /// an agent node has a key that the agent does not accept. Fails if the download fails.
    pub async fn leave_out_flags(&mut self, host: &Host, plan: bool) -> Result<()> {
        let adopted = Installation::is_adopted();
        let role = self.membership.role;
        let checks_files = role == Role::Agent
            && !adopted
            && !Installation::of_role(role).sources()?.files.is_empty();
        if checks_files || !self.k3s.config.is_empty() {
            // A setup never changes the version of a member, so the installed binary can decide.
            let uses_installed = adopted
                || (self.k3s.registered && k3s::source_version(&K3sSource::Host).await.is_some());
            if !plan && !uses_installed {
                self.source = k3s::download_source(host, &self.source).await?;
            }
            let source = if uses_installed {
                &K3sSource::Host
            } else {
                &self.source
            };
            if let Some(program) = k3s::source_program(source).await {
                let validated = self.validate_config(&program, checks_files).await;
                if validated.is_err() {
                    k3s::forget_download()?;
                }
                validated?;
            }
        }
        self.k3s.report_warnings(host)
    }

    async fn validate_config(&mut self, program: &Path, checks_files: bool) -> Result<()> {
        if checks_files {
            k3s::check_agent_files(program).await?;
        }
        let flags = K3sFlags::from_iter(self.k3s.config.to_flags());
        let foreign = k3s::flags_of_the_other_role(program, self.membership.role, &flags).await?;
        for (name, _) in foreign.iter().filter_map(|flag| flag.split_once('=')) {
            self.k3s.config.remove(name.trim_start_matches('-'));
        }
        Ok(())
    }

    /// The checks of this host; and, unless the ticket is still to come, of the cluster and the
    /// wire.
    ///
    /// # Errors
    /// When systemd does not answer; what a check finds is in its finding.
    pub async fn preflight(&mut self, host: &Host) -> Result<PreflightReport> {
        let node_name = k3s::node_name(&host.facts);
        let mut checks = PreflightReport(host_checks(host, self.membership.node_ip, node_name));
        checks.0.push(check_token_unchanged(&self.k3s));
        checks.0.push(check_no_pending_restore()?);
        checks
            .0
            .extend(check_cluster_settings(&self.changed_settings));
        checks.0.extend(self.check_vrrp_mode(host).await?);
        let rules = self.membership.firewall_rules();
        let unit = k3s::paths::unit(self.membership.role);
        let kubelet_runs = Installation::is_adopted() && host.systemd.is_running(&unit).await?;
        // side by side: one of them listens to the wire
        let (of_k3s, of_version, of_groups, of_firewall, of_keepalived, of_cluster) = tokio::join!(
            k3s::preflight(host, &self.k3s),
            k3s::another_version(self.membership.role, &self.source),
            k3s::control_groups(&self.k3s, &self.source),
            firewall::preflight(host, &rules),
            async {
                match &self.keepalived {
                    Some(settings) => keepalived::preflight(host, settings).await,
                    None => Vec::new(),
                }
            },
            async {
                if self.awaits_ticket {
                    Ok(ClusterPreflight::default())
                } else {
                    self.examine_cluster(host).await
                }
            }
        );
        let of_cluster = self.take_over(of_cluster?);
        // An agent node has only now learned the network of the cluster.
        checks.0.push(self.check_overlap(host));
        let source = Box::pin(check_source_address(&self.membership, &self.k3s)).await;
        checks.0.push(source);
        if !Installation::is_adopted() {
            let kernel = KernelSettings::of(&host.facts, &self.membership);
            checks.0.extend(kernel.boot_findings().await);
        }
        checks.0.extend(
            of_k3s?
                .into_iter()
                .chain(of_version)
                .chain(of_groups.filter(|_| !kubelet_runs))
                .chain(of_firewall)
                .chain(of_keepalived)
                .chain(of_cluster),
        );
        Ok(checks)
    }

    fn check_overlap(&self, host: &Host) -> PreflightFinding {
        check_network_overlap(&host.facts, &self.membership.networks, self.k3s.registered)
    }

    /// A server that speaks to its peers alone does not hear one that speaks to all, nor is it
    /// heard: both would have the VIP.
    async fn check_vrrp_mode(&self, host: &Host) -> Result<Option<PreflightFinding>> {
        let (Some(old), Some(new)) = (
            existing_vrrp_settings(host, Membership::load()?.as_ref(), &self.membership.api)?,
            &self.keepalived,
        ) else {
            return Ok(None);
        };
        if old.unicast.is_empty() == new.vrrp.unicast.is_empty()
            || !host.systemd.is_running(keepalived::paths::UNIT).await?
        {
            return Ok(None);
        }
        let what = format!(
            "cannot switch VRRP from {} to {} while keepalived is running: two servers would hold \
             the VIP",
            describe_vrrp_mode(&old.unicast),
            describe_vrrp_mode(&new.vrrp.unicast)
        );
        let hint = "run `systemctl stop keepalived` on all servers, and run the same command \
            again. The VIP is unavailable until smartup has reconfigured one of the servers";
        Ok(Some(PreflightFinding::fail(
            PreflightCheck::VrrpMatch,
            &Error::refused(what).hint(hint),
        )))
    }

    /// The checks of the wire, and of the cluster that this host joins. A new cluster's hosts must
    /// not make them all at once: each would hear the others ask for the VIP.
    ///
    /// # Errors
    /// As [`HostSetup::preflight`].
    pub async fn cluster_preflight(&mut self, host: &Host) -> Result<PreflightReport> {
        let found = self.examine_cluster(host).await?;
        let (network, cni) = (self.membership.network(), self.membership.cni);
        let mut findings = self.take_over(found);
        let has_new_network = self.membership.network() != network;
        if has_new_network {
            findings.push(self.check_overlap(host));
        }
        self.network_changed |= has_new_network || self.membership.cni != cni;
        Ok(PreflightReport(findings))
    }

    /// Takes over what the cluster said of itself; the findings are left.
    fn take_over(&mut self, found: ClusterPreflight) -> Vec<PreflightFinding> {
        self.k3s.agent_token = self.k3s.agent_token.take().or(found.agent_token);
        self.k3s.secrets_encryption = self.k3s.secrets_encryption.or(found.secrets_encryption);
        if let Some(network) = found.network {
            self.k3s.network = Some(network.clone());
            self.set_network(network);
        }
        found.findings
    }

    async fn examine_cluster(&self, host: &Host) -> Result<ClusterPreflight> {
        let (of_wire, of_k3s, of_version) = tokio::join!(
            async {
                match &self.keepalived {
                    Some(settings) => {
                        // where a cluster is taken over, the first server may come last
                        let joins = !self.membership.first || self.k3s.adopts;
                        keepalived::wire_preflight(host, settings, joins).await
                    }
                    None => Vec::new(),
                }
            },
            k3s::cluster_preflight(host, &self.k3s),
            async {
                let cluster = self.cluster_k3s.as_ref().filter(|_| !self.k3s.registered)?;
                k3s::check_joiner_version(self.membership.role, &self.source, cluster).await
            }
        );
        let mut found = of_k3s?;
        found.findings.extend(of_wire);
        found.findings.extend(of_version);
        Ok(found)
    }

    /// Takes what was still to come.
    ///
    /// # Errors
    /// When the ticket is another cluster's than the one that this host was prepared for.
    pub fn accept_ticket(&mut self, ticket: JoinTicket) -> Result<()> {
        let own = &self.membership;
        let ours = ticket.role == own.role
            && ticket.port == own.port
            && ticket.api.is_same(&own.api, own.port);
        let speaks_alike = self.keepalived.as_ref().is_none_or(|keepalived| {
            let cluster = ticket.vrrp.as_ref();
            cluster.is_some_and(|cluster| keepalived.vrrp.agrees_with(cluster))
        });
        if !ours || !speaks_alike {
            return Err(Error::refused(
                "the role, API address, port or VRRP settings in the join token do not match the \
                 settings of this host",
            )
            .hint(
                "use a join token from the cluster that this host belongs to. If the cluster's \
                 settings changed during this run, run the same command again",
            ));
        }
        self.k3s.token = ticket.token;
        self.k3s.agent_token = ticket.agent_token;
        self.k3s.etcd = self.k3s.etcd.or(ticket.etcd);
        self.cluster_k3s = ticket.k3s;
        self.awaits_ticket = false;
        let prepared = self.membership.cni;
        self.cni = self.cni.or(ticket.cni);
        self.set_network(self.membership.network());
        self.network_changed |= self.membership.cni != prepared;
        Ok(())
    }

    /// The steps.
    ///
    /// # Errors
    /// When k3s is not on the host and was not given, or systemd does not answer.
    pub async fn plan_parts(&self, host: &Host) -> Result<SetupParts> {
        let k3s = k3s::plan(host, &self.k3s, &self.source).await?;
        let mut prepare = StepPlan::default();
        if self.keepalived.is_some() {
            prepare.push(PackageStep {
                package: "keepalived",
                program: "keepalived",
                unit: Some(keepalived::paths::UNIT),
            });
            prepare.push(PackageStep {
                package: "curl",
                program: "curl",
                unit: None,
            });
        }
        // `adopt` leaves the packet filtering of a running cluster to the next `apply`.
        let mut node_filter = StepPlan::default();
        if !self.k3s.adopts {
            let (package, unit) = node_filter_plan(&self.membership)?;
            prepare.append(package);
            node_filter.append(unit);
            node_filter.push(k3s::HostPortsStep);
        }
        let installation = Installation::of_role(self.membership.role);
        let adopted = Installation::is_adopted();
        let kernel = KernelSettings::of(&host.facts, &self.membership);
        let mut rules = self.membership.firewall_rules();
        if self.k3s.adopts {
            rules = rules.for_adopted_host();
        }
        if !adopted {
            prepare.append(kernel.plan()?);
        }
        prepare.push(self.membership.write_step()?);
        prepare.append(k3s.files);
        prepare.append(firewall::plan(host, &rules).await?);
        let (vip_files, vip_start) = self
            .keepalived
            .as_ref()
            .map(keepalived::plan)
            .transpose()?
            .unwrap_or_default();
        if let Some(settings) = &self.keepalived {
            prepare.append(keepalived::networkd_plan(host, &settings.interface).await?);
        }
        prepare.append(vip_files);
        let (health_files, health_start) = if self.membership.serves_health() {
            health::plan(&installation.unit)?
        } else {
            (StepPlan::default(), StepPlan::default())
        };
        prepare.append(health_files);
        let mut image = StepPlan::default();
        if !adopted && let Some(operator) = operator_image_if_possible()? {
            image.push(ImageStep {
                image: operator,
                runtime: self.membership.runtime,
            });
        }
        prepare.append(k3s.data);
        prepare.append(self.payload_plan(host).await?);
        // k3s imports it while it waits to be let in; the first server has time later, while the
        // others join
        if !self.membership.first && !self.k3s.registered {
            prepare.append(std::mem::take(&mut image));
        }
        let (mut start, mut api) = (StepPlan::default(), k3s.own_api);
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
        start.append(health_start);
        if self.keepalived.is_some() && host.systemd.is_running(keepalived::paths::UNIT).await? {
            // it has to know its new checks before k3s restarts, or it keeps the VIP of an API that
            // is away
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
        let mut node = k3s.node;
        // Every setup except `adopt` migrates SQLite to etcd, which the snapshots require.
        let stays_on_sqlite = self.k3s.adopts && installation.uses_sqlite();
        if self.membership.role == Role::Server && !stays_on_sqlite {
            node.push(SnapshotTokensStep {
                recipients: self.membership.snapshot_recipients.clone(),
            });
            if self.k3s.declarative && !self.membership.witness {
                node.append(schedule_plan(self.snapshot_schedule.as_ref())?);
            }
        }
        // last: the next host's turn does not wait for these
        node.append(node_filter);
        node.append(image);
        Ok(SetupParts {
            prepare,
            start,
            vote: k3s.vote,
            api,
            cluster_api: k3s.cluster_api,
            node,
        })
    }

    async fn payload_plan(&self, host: &Host) -> Result<StepPlan> {
        if self.k3s.declarative {
            payload_plan(host, &self.membership, &self.payload).await
        } else {
            Ok(StepPlan::default())
        }
    }
}

/// Mode of VRRP with these peers, in words.
fn describe_vrrp_mode(unicast: &[IpAddr]) -> &'static str {
    if unicast.is_empty() {
        "multicast"
    } else {
        "unicast"
    }
}

/// Refuses what cannot be changed by running again with other options.
fn check_unchanged(saved: &Membership, api: &ApiAddress, port: TcpPort) -> Result<()> {
    if !saved.api.is_same(api, saved.port) {
        let describe = |api: &ApiAddress| match api.vip() {
            Some(vip) => vip.addr().to_string(),
            None => api.to_string(),
        };
        let (kind, old, new) = (saved.api.kind(), describe(&saved.api), describe(api));
        return difference_error(if kind == api.kind() {
            format!("cannot change the {kind} from {old} to {new}")
        } else {
            format!(
                "cannot replace the {kind} {old} with the {} {new}",
                api.kind()
            )
        });
    }
    if saved.port != port {
        return difference_error(format!(
            "cannot change the API port from {} to {port}",
            saved.port
        ));
    }
    Ok(())
}

/// Refuses to make a witness of a server that runs the API, or the other way round: what the one
/// has and the other has not would have to go, or come, under a running etcd.
fn check_witness_unchanged(saved: &Membership, role: Role, witness: bool) -> Result<()> {
    if saved.role != role || saved.witness == witness {
        return Ok(());
    }
    let (current, wanted) = if saved.witness {
        ("a witness", "a server")
    } else {
        ("a server", "a witness")
    };
    Err(Error::refused(format!(
        "cannot change this host from {current} to {wanted}"
    ))
    .hint(format!(
        "run `smartup leave` on the host, and then join the host again as {wanted}"
    )))
}

/// Refuses VRRP settings that differ from the present ones: two kinds at once are a split brain.
fn check_vrrp_agrees(old: &VrrpSettings, new: &VrrpSettings) -> Result<()> {
    if old.agrees_with(new) {
        return Ok(());
    }
    let (o, n) = (old.version.number(), new.version.number());
    if (o, old.router_id, old.advert) == (n, new.router_id, new.advert) {
        return difference_error(
            "cannot change the VRRP password: servers with different passwords would cause a \
             split brain"
                .into(),
        );
    }
    difference_error(format!(
        "cannot change VRRP from version {o} (router ID {}, interval {}s) to version {n} (router \
         ID {}, interval {}s): servers with different settings would cause a split brain",
        old.router_id, old.advert, new.router_id, new.advert
    ))
}

fn difference_error(what: String) -> Result<()> {
    Err(Error::refused(what)
        .with_reason(ErrorReason::ImmutableSetting)
        .hint(
            "keep the current value, because this setting cannot be changed in an existing \
             cluster",
        ))
}

/// True if k3s has become part of a cluster here.
pub fn has_joined(role: Role) -> bool {
    k3s::paths::ca(role).exists()
}

/// True if k3s runs here as an agent.
async fn runs(host: &Host) -> Result<bool> {
    let unit = k3s::paths::unit(Role::Agent);
    host.systemd.is_running(&unit).await
}

/// A new random token.
pub(crate) fn generate_token() -> Result<JoinToken> {
    JoinToken::generate().map_err(|e| Error::failed("cannot generate a random token").because(e))
}

/// k3s takes another token on an initialised server without a word, and then the servers disagree.
fn check_token_unchanged(settings: &k3s::K3sSettings) -> PreflightFinding {
    let present = std::fs::read_to_string(k3s::paths::node_token())
        .ok()
        .and_then(|t| JoinToken::parse(&t).ok());
    match present {
        Some(present)
            if settings.role == Role::Server && present.password() != settings.token.password() =>
        {
            PreflightFinding::fail(
                PreflightCheck::Token,
                &Error::refused(
                    "the specified token differs from the server token of the existing cluster",
                )
                .hint(format!(
                    "omit {} to keep the current token",
                    engine::HostOption::TokenFile
                )),
            )
        }
        _ => PreflightFinding::ok(
            PreflightCheck::Token,
            "the token does not conflict with an existing server token",
        ),
    }
}

/// A server that is stopped for a restore has the old cluster's data, and would bring that back.
fn check_no_pending_restore() -> Result<PreflightFinding> {
    use k3s::restore::{RestoreMarker, RestoreStage};
    Ok(match RestoreMarker::load()?.map(|mark| mark.stage) {
        Some(RestoreStage::Stopped | RestoreStage::Restoring { .. }) => PreflightFinding::fail(
            PreflightCheck::Restore,
            &Error::refused("a snapshot restore is in progress on this host").hint(
                "run the same `smartup snapshot restore` command again to finish the restore",
            ),
        ),
        _ => PreflightFinding::ok(PreflightCheck::Restore, "no restore is in progress"),
    })
}

/// Takes the checks' verdict. Warnings are said; what is ignored is said too.
///
/// # Errors
/// When a check failed that is not ignored.
pub fn enforce_preflight(
    host: &Host,
    checks: &PreflightReport,
    ignore: &[PreflightCheck],
) -> Result<()> {
    for finding in &checks.0 {
        tracing::info!(check = %finding.check, verdict = ?finding.verdict, "{}", finding.what);
        let ignored = ignore.contains(&finding.check);
        match (finding.verdict, ignored) {
            (CheckVerdict::Ok, _) | (CheckVerdict::Warn, true) | (CheckVerdict::Fail, false) => {}
            (CheckVerdict::Warn, false) => host.reporter.warn(
                format!("{}: {}", finding.check, finding.what),
                finding.hint.clone(),
            ),
            (CheckVerdict::Fail, true) => host.reporter.warn(
                format!("{} (ignored): {}", finding.check, finding.what),
                None,
            ),
        }
    }
    let changes_settings = checks.0.iter().any(|finding| {
        finding.check == PreflightCheck::ClusterSettings && !ignore.contains(&finding.check)
    });
    checks.into_failures(ignore).map_err(|mut error| {
        error.reason = changes_settings.then_some(ErrorReason::ImmutableSetting);
        error
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planned_membership::tests::{endpoint, planned, vip};

    #[test]
    fn the_api_address_of_a_member_cannot_change() {
        let check = |saved: ApiAddress, wanted: ApiAddress| {
            let saved = planned(&HostOptions::new(Role::Server, saved)).decide();
            check_unchanged(&saved.unwrap(), &wanted, TcpPort::API)
        };
        check(vip("10.0.1.10/24"), vip("10.0.1.10")).unwrap();
        check(endpoint("lb:9443"), endpoint("lb")).unwrap();
        for (saved, wanted) in [
            (vip("10.0.1.10"), vip("10.0.1.9")),
            (vip("10.0.1.10"), endpoint("10.0.1.10")),
            (endpoint("lb:6443"), endpoint("lb")),
        ] {
            let error = check(saved, wanted).unwrap_err();
            assert!(error.is(ErrorReason::ImmutableSetting));
        }
    }
}
