//! Resolves the settings of a host from a setup request and the current state of the host.

use config::{
    ApiAddress, ContainerRuntime, HostOptions, InterfaceName, JoinToken, K3sConfig, Role,
    SetupMode, Subnet, TcpPort, VrrpSettings,
};
use ipnet::IpNet;
use k3s::restore::RestoreMarker;
use k3s::{AGENT_TOKEN, EnvFile, Installation, K3sHost, K3sSettings, Origin};
use keepalived::KeepalivedSettings;
use system::{Error, ErrorReason, Host, Result};

use super::address_move::AddressMove;
use super::immutable::{requests_encryption, settings_differences};
use super::planned_installation::{
    api_port, effective_mode, node_address, plan_installation, present_token,
};
use super::planned_membership::PlannedMembership;
use super::{
    HostSetup, SetupRequest, VrrpChoice, existing_vrrp_settings, generate_token, has_joined,
};
use crate::availability::settings::SettingsRequest;
use crate::membership::{Membership, add_interface_facts};
use crate::payload::planned_proxy;

impl HostSetup {
    /// Resolves the settings for the setup of this host from the request, the existing
    /// configuration and the host facts.
    ///
    /// # Errors
    /// Fails if the request is invalid, or if the request conflicts with the settings of the host's
    /// cluster.
    pub async fn resolve(
        current: &K3sHost,
        host: &Host,
        mut request: SetupRequest,
    ) -> Result<Self> {
        let present = with_unused_unit(current, request.options.role).await?;
        let planned = plan_installation(&present, &request.options, &request.payload)?;
        let adopted = planned.is_adopted();
        let mode = effective_mode(&planned, &request.options)?;

        // `adopt` changes no k3s setting, but an agent node needs the network of the servers.
        let config = request.options.k3s_config.clone();
        if mode == SetupMode::Adopt {
            request.options.k3s_config = K3sConfig::default();
        }

        let saved = Membership::load(host)?;
        let inputs = SetupInputs {
            planned: &planned,
            host,
            request: &request,
            saved: saved.as_ref(),
            adopted,
            mode,
        };
        let host_network = inputs.host_network().await?;
        let known_token = inputs.known_token().await?;
        let awaits_join_token = known_token.is_none() && !request.first && !adopted;
        let token = known_token.map_or_else(generate_token, Ok)?;

        let mut membership = inputs.membership(&host_network)?;
        let k3s = inputs.k3s_settings(&membership, token, config)?;

        let (cluster_settings, mut changed_settings) =
            settings_differences(&planned, saved.as_ref(), &k3s)?;
        // One of these settings can be the reason why the first start failed.
        if k3s.first && !changed_settings.is_empty() && k3s::starts_empty(&planned, host).await? {
            changed_settings.clear();
        }
        membership.cluster_settings = cluster_settings;

        let cluster_network = k3s.cluster_network(&k3s.predict(&planned)?);
        let availability = inputs.availability(&membership)?;
        let address_move = inputs.address_move(k3s.registered);

        let requests_encryption = requests_encryption(&request.options);
        let mut setup = Self {
            address_move,
            membership,
            k3s,
            awaits_join_token,
            cluster_k3s: request.cluster_k3s,
            changed_settings,
            source: request.options.k3s,
            keepalived: host_network.into_keepalived_settings(&planned),
            snapshot_schedule: request.snapshot_schedule,
            payload: request.payload,
            availability,
            cni: k3s::installed_cni(&planned)
                .or(request.options.cni)
                .or(saved.and_then(|saved| saved.cni)),
            network_changed: false,
            requests_encryption,
            planned,
        };
        setup.set_network(cluster_network);

        if mode == SetupMode::Apply {
            let proxy = planned_proxy(&setup.planned, host, &setup.membership, &setup.payload)?;
            setup.planned = setup.planned.with_planned_proxy(proxy);
        }

        Ok(setup)
    }
}

/// Returns the host with the unit that a package ships for `role`, unless k3s has joined a cluster
/// or runs in another way.
async fn with_unused_unit(k3s: &K3sHost, role: Role) -> Result<K3sHost> {
    if let Some(own) = k3s.installation()
        && (own.origin != Origin::Managed || own.role != role || has_joined(k3s, role)?)
    {
        return Ok(k3s.clone());
    }

    let unused = Installation::of_unused_unit(k3s, role).await?;
    Ok(unused.map_or_else(|| k3s.clone(), |unused| k3s.with_installation(unused)))
}

struct HostNetwork {
    port: TcpPort,
    interface: InterfaceName,
    /// The IP address of the node, with the prefix length of its subnet.
    address: Subnet,
    /// The VIP with its prefix length, if the host runs keepalived.
    vip: Option<IpNet>,
    /// The VRRP settings, if the host runs keepalived.
    vrrp: Option<VrrpSettings>,
}

impl HostNetwork {
    /// Returns the settings of keepalived, or `None` if the host does not run keepalived.
    fn into_keepalived_settings(self, planned: &K3sHost) -> Option<KeepalivedSettings> {
        Some(KeepalivedSettings {
            vip: self.vip?,
            interface: self.interface,
            node: self.address.addr(),
            port: self.port,
            vrrp: self.vrrp?,
            k3s_unit: k3s::paths::unit(planned, Role::Server),
            k3s_tls_dir: k3s::paths::server_certificates(planned),
        })
    }
}

/// The request and the host state from which the settings of a host are resolved.
struct SetupInputs<'a> {
    planned: &'a K3sHost,
    host: &'a Host,
    request: &'a SetupRequest,
    /// The membership record that the previous setup saved on this host, or `None` if there is no
    /// record.
    saved: Option<&'a Membership>,
    /// True if another tool installed k3s on this host.
    adopted: bool,
    /// The result of [`effective_mode`].
    mode: SetupMode,
}

impl SetupInputs<'_> {
    /// Returns the move to the requested API address, if the host `is_member` at another address.
    fn address_move(&self, is_member: bool) -> Option<AddressMove> {
        let previous = self.saved?;
        if !is_member || !previous.moves_to(&self.request.options.api) {
            return None;
        }

        Some(AddressMove {
            previous: previous.clone(),
            joins_vip: matches!(self.request.vrrp, VrrpChoice::Cluster(_)),
        })
    }

    /// Resolves the API port, the node address, the VIP and the VRRP settings. Refuses to change
    /// the immutable settings of an existing member.
    async fn host_network(&self) -> Result<HostNetwork> {
        let request = self.request;
        let options = &self.request.options;
        let facts = &self.host.facts;

        let port = api_port(self.planned, options, self.saved)?;

        let existing_vrrp = existing_vrrp_settings(self.host, self.saved, &options.api)?;
        let learns_vrrp = matches!(request.vrrp, VrrpChoice::Own { .. })
            && existing_vrrp.is_none()
            && !request.first
            && self.mode == SetupMode::Merge;

        let vip = if options.runs_keepalived() {
            options.api.vip()
        } else {
            None
        };
        let keeps_peers = self.saved.is_none() || self.mode == SetupMode::Merge;
        let choice = request.vrrp.clone();
        let mut vrrp = vip
            .map(|vip| choice.resolve(existing_vrrp.clone(), keeps_peers, vip))
            .transpose()?;
        if let Some((vrrp, router_id)) = vrrp.as_mut().zip(options.router_id) {
            vrrp.router_id = router_id;
        }

        if let Some(saved) = self.saved {
            // A failed `init` can record an address without creating a cluster.
            let may_move = options.mode == SetupMode::Apply
                || (saved.first && !has_joined(self.planned, saved.role)?);
            check_api_change(saved, &options.api, port, may_move)?;
            check_witness_unchanged(saved, options.role, options.witness)?;
        }
        if let (Some(old), Some(new)) = (&existing_vrrp, &vrrp) {
            check_vrrp_agrees(old, new)?;
        }

        let node_ip = node_address(self.planned, facts, options, self.saved, self.mode)?;
        let (interface, address) = facts.place_node(self.host.syntax, options, node_ip)?;
        if let Some(saved) = self.saved
            && has_joined(self.planned, saved.role)?
        {
            saved.node_name(self.planned)?;
            saved.check_address(Some(address.addr()))?;
        }

        let placed = vip.map(|vip| vip.place_in_subnet(&address)).transpose()?;
        if let Some((vrrp, vip)) = vrrp.as_mut().zip(vip)
            && learns_vrrp
            && let Some(learned) =
                keepalived::learn_vrrp(self.planned, &interface, vip.addr()).await
        {
            (vrrp.router_id, vrrp.advert_interval) = learned;
        }

        Ok(HostNetwork {
            port,
            interface,
            address,
            vip: placed,
            vrrp,
        })
    }

    /// Selects the requested k3s token or the current token of the host. Returns `None` if neither
    /// token exists. Fails if a server would use a token that is valid only for agent nodes.
    async fn known_token(&self) -> Result<Option<JoinToken>> {
        let role = self.request.options.role;
        // If k3s never joined, the stored token can belong to another cluster.
        let current = if self.request.first || has_joined(self.planned, role)? {
            present_token(self.planned, role)?
        } else {
            None
        };

        let requested = self.request.token.clone();
        // Each join token for an agent node has a different bootstrap token. A running agent node
        // does not need the new token.
        let token = if role == Role::Agent
            && has_joined(self.planned, role)?
            && is_agent_running(self.planned).await?
        {
            current.or(requested)
        } else {
            requested.or(current)
        };

        if role == Role::Server && token.as_ref().is_some_and(|t| t.bootstrap_id().is_some()) {
            return Err(Error::invalid(
                "cannot join a server with a token that is valid only for agent nodes",
            )
            .hint(
                "run `smartup token create --role server` on a server to create a join token \
                 for servers",
            ));
        }
        Ok(token)
    }

    /// Returns the membership record, without the fields that depend on the k3s settings.
    fn membership(&self, network: &HostNetwork) -> Result<Membership> {
        let options = &self.request.options;
        let configured = k3s::effective_settings(self.planned, options.role)?;
        let configured_runtime = if configured.is_true("docker") {
            ContainerRuntime::Docker
        } else {
            ContainerRuntime::Containerd
        };

        PlannedMembership {
            options,
            saved: self.saved,
            mode: self.mode,
            first: self.request.first,
            port: network.port,
            interface: network.interface.clone(),
            address: network.address,
            node_name: self.planned.node_name().ok(),
            adopted_runtime: self.adopted.then_some(configured_runtime),
            configured_runtime,
            vrrp: network.vrrp.as_ref(),
        }
        .decide()
    }

    /// Returns the change of the availability settings. Returns `None` during an adoption, on a host
    /// without an API server, and if the request leaves the settings alone.
    fn availability(&self, membership: &Membership) -> Result<Option<SettingsRequest>> {
        if self.request.options.mode == SetupMode::Adopt || !membership.runs_api() {
            return Ok(None);
        }

        let request = SettingsRequest {
            options: self.request.options.availability,
            mode: self.mode,
            creates_cluster: self.creates_cluster()?,
        };
        Ok((request != SettingsRequest::default()).then_some(request))
    }

    /// Returns true if this setup creates a cluster, or resumes an interrupted creation. The first
    /// server of an adopted or restored cluster has not created that cluster.
    fn creates_cluster(&self) -> Result<bool> {
        if !self.request.first || self.adopted || RestoreMarker::load(self.planned)?.is_some() {
            return Ok(false);
        }

        let datastore = k3s::examine_datastore(self.planned, self.host)?;
        Ok(!has_joined(self.planned, Role::Server)? || (datastore.is_own && !datastore.was_ready))
    }

    /// Returns the k3s settings for this host. `config` contains the user's k3s settings. An
    /// adoption uses only the network settings from `config`.
    fn k3s_settings(
        &self,
        membership: &Membership,
        token: JoinToken,
        config: K3sConfig,
    ) -> Result<K3sSettings> {
        let request = self.request;
        let mut k3s = membership.k3s_settings(token, config, self.mode);
        k3s.take_network_keys();

        if self.mode == SetupMode::Adopt {
            k3s.config = K3sConfig::default();
        } else {
            k3s.env = request.payload.env_values();
            k3s.images = request.images.clone();
        }

        add_interface_facts(&self.host.facts, &mut k3s);
        k3s.adds_vip_san = request.adds_vip_san;
        k3s.etcd = request.etcd;
        k3s.registered = has_joined(self.planned, request.options.role)?;
        if !k3s.registered {
            k3s.agent_token.clone_from(&request.agent_token);
        }

        if request.first && !k3s.registered {
            set_new_cluster_defaults(self.planned, &mut k3s, &request.options)?;
        } else if !k3s.registered && requests_encryption(&request.options) {
            k3s.cluster_flags.add("--secrets-encryption");
        }
        Ok(k3s)
    }
}

/// Completes the settings of the server that creates a cluster. Generates an agent token unless the
/// host has an agent token, and enables Secrets encryption unless the user disabled the encryption.
fn set_new_cluster_defaults(
    planned: &K3sHost,
    k3s: &mut K3sSettings,
    options: &HostOptions,
) -> Result<()> {
    if EnvFile::of_unit(planned, options.role)?
        .get(AGENT_TOKEN)
        .is_none()
    {
        k3s.agent_token = Some(generate_token()?);
    }

    let own = k3s::effective_settings(planned, options.role)?;
    let key = "secrets-encryption";
    let encrypts = options
        .secrets_encryption
        .or(k3s.requested_encryption())
        .unwrap_or(own.value(key).is_none() || own.is_true(key));
    if encrypts {
        k3s.cluster_flags.add("--secrets-encryption");
    } else if own.is_true(key) {
        k3s.cluster_flags.add("--secrets-encryption=false");
    }
    Ok(())
}

async fn is_agent_running(planned: &K3sHost) -> Result<bool> {
    let unit = k3s::paths::unit(planned, Role::Agent);
    planned.systemd.is_running(&unit).await
}

/// Refuses to change the API port of an existing member. Refuses another API address unless the
/// setup `may_move`, because a move must include all nodes.
fn check_api_change(
    saved: &Membership,
    api: &ApiAddress,
    port: TcpPort,
    may_move: bool,
) -> Result<()> {
    if saved.port != port {
        return difference_error(format!(
            "cannot change the API port from {} to {port}",
            saved.port
        ));
    }
    if !saved.moves_to(api) {
        return Ok(());
    }

    let old_kind = saved.api.kind();
    let kind = api.kind();
    let hint = if old_kind != kind && saved.api.host() == api.host() {
        "move the cluster to another address first, because the old and the new address are both \
         in use during a move"
    } else if may_move {
        return Ok(());
    } else {
        "to move the cluster to the new address, list all nodes in cluster.yaml, and run `smartup \
         apply` (see docs/guides/setup/api-address.md)"
    };

    let message = format!(
        "cannot replace the {old_kind} {} with the {kind} {api}",
        saved.api
    );
    Err(Error::refused(message)
        .with_reason(ErrorReason::ImmutableSetting)
        .hint(hint))
}

/// Refuses to convert a server into a witness, or a witness into a server. The conversion would
/// have to add or remove components while etcd is running.
fn check_witness_unchanged(saved: &Membership, role: Role, witness: bool) -> Result<()> {
    if saved.role != role || saved.witness == witness {
        return Ok(());
    }
    let (current, requested) = if saved.witness {
        ("a witness", "a server")
    } else {
        ("a server", "a witness")
    };
    Err(Error::refused(format!(
        "cannot change this host from {current} to {requested}"
    ))
    .hint(format!(
        "run `smartup remove --local NODE` on the host, and then join the host again as \
         {requested}"
    )))
}

/// Refuses VRRP settings that differ from the current settings. Servers with different settings
/// would cause a split brain.
fn check_vrrp_agrees(old: &VrrpSettings, new: &VrrpSettings) -> Result<()> {
    if old.agrees_with(new) {
        return Ok(());
    }

    let old_version = old.version.number();
    let new_version = new.version.number();
    if (old_version, old.router_id, old.advert_interval)
        == (new_version, new.router_id, new.advert_interval)
    {
        return difference_error(
            "cannot change the VRRP password: servers with different passwords would cause a \
             split brain"
                .into(),
        );
    }
    difference_error(format!(
        "cannot change VRRP from version {old_version} (router ID {}, interval {}s) to version {new_version} (router \
         ID {}, interval {}s): servers with different settings would cause a split brain",
        old.router_id, old.advert_interval, new.router_id, new.advert_interval
    ))
}

fn difference_error(message: String) -> Result<()> {
    Err(Error::refused(message)
        .with_reason(ErrorReason::ImmutableSetting)
        .hint(
            "keep the current value, because this setting cannot be changed in an existing \
             cluster",
        ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::planned_membership::tests::{endpoint, planned, vip};

    #[test]
    fn only_apply_changes_the_api_address_of_a_member() {
        for (old, new, with_init, with_apply) in [
            (vip("10.0.1.10/24"), vip("10.0.1.10"), true, true),
            (endpoint("lb:9443"), endpoint("lb"), true, true),
            (vip("10.0.1.10"), vip("10.0.1.9"), false, true),
            (endpoint("lb:6443"), endpoint("lb"), false, true),
            (endpoint("10.0.1.11"), vip("10.0.1.10"), false, true),
            (vip("10.0.1.10"), endpoint("10.0.1.10"), false, false),
        ] {
            let saved = planned(&HostOptions::new(Role::Server, old))
                .decide()
                .unwrap();
            for (may_move, is_allowed) in [(false, with_init), (true, with_apply)] {
                let error = check_api_change(&saved, &new, TcpPort::API, may_move).err();
                let expected = (!is_allowed).then_some(ErrorReason::ImmutableSetting);
                assert_eq!(error.and_then(|error| error.reason), expected, "{new}");
            }
        }
    }
}
