//! Sets up a host as a cluster member: resolves the settings, runs the preflight checks and plans
//! the steps. The local commands and `smartup node` share this code.

pub(crate) mod address_move;
pub(crate) mod boot_overrides;
mod default_address;
pub(crate) mod immutable;
pub(crate) mod kernel_settings;
pub(crate) mod planned_installation;
pub(crate) mod planned_membership;
mod preflight;
mod resolve;
pub(crate) mod restarts;
pub(crate) mod rollback;
pub(crate) mod source_address;
mod steps;
mod writable;

use std::net::IpAddr;
use std::path::Path;

use config::{
    ApiAddress, AuthPass, Cni, EtcdTiming, HostOptions, HostPayload, JoinCredentials, JoinToken,
    K3sSource, K3sVersion, Role, Vip, VrrpSettings,
};
use k3s::{ClusterNetwork, ImageSources, K3sFlags, K3sHost};
use remote::snapshot::ScheduleWire;
use system::{Error, Host, Result};

use crate::availability::settings::SettingsRequest;
use crate::membership::Membership;
use crate::setup::address_move::AddressMove;
pub use crate::setup::default_address::default_api_address;
pub use crate::setup::planned_installation::plan_installation;
pub(crate) use preflight::check_datastore;
pub use preflight::enforce_preflight;
pub use steps::SetupParts;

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
    /// True if the cluster reported another network, CNI or setting after the host was prepared.
    network_changed: bool,
    /// True if the options explicitly ask this server to encrypt Secrets.
    requests_encryption: bool,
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
}

/// Returns true if k3s on this host has joined a cluster in the given role.
///
/// # Errors
/// Fails if the data directory is unreadable.
pub fn has_joined(k3s: &K3sHost, role: Role) -> Result<bool> {
    let ca = k3s.fs.read_optional(k3s::paths::ca(k3s, role))?;
    Ok(ca.is_some_and(|file| !file.content.is_empty()))
}

pub(crate) fn generate_token() -> Result<JoinToken> {
    JoinToken::generate().map_err(|e| Error::failed("cannot generate a random token").because(e))
}
