//! Decides which k3s installation a setup works with, and reads the values that the installation
//! already fixes.

use std::net::IpAddr;

use config::{HostOptions, HostPayload, JoinToken, NodeName, Role, SetupMode, TcpPort};
use k3s::{EnvFile, Installation, K3sHost, Origin, paths};
use system::{Error, ErrorReason, HostFacts, HostOption, OptionSyntax, Result};

use crate::membership::Membership;
use crate::setup::has_joined;

/// The default of the k3s setting `https-listen-port`.
const K3S_PORT: &str = "6443";

/// Returns the host with the installation that `options` describe, which follows `data-dir` and
/// `node-name`. The function is idempotent and writes nothing.
///
/// # Errors
/// Returns `Refused` if k3s runs in another role, if the host must be adopted first, or if the
/// data directory or the node name of a member would change. Fails if the configuration of k3s is
/// unreadable or invalid.
pub fn plan_installation(
    k3s: &K3sHost,
    options: &HostOptions,
    payload: &HostPayload,
) -> Result<K3sHost> {
    let role = options.role;
    let saved = Membership::load(k3s)?;

    if let Some(current) = k3s.installation() {
        if current.origin == Origin::Adopted && saved.is_none() && options.mode != SetupMode::Adopt
        {
            return Err(k3s::adoption_required(&current));
        }
        if current.role != role {
            return Err(k3s::other_role_error(current.role, &current.unit));
        }
    }

    let present = k3s.of_role(role);
    let mode = effective_mode(k3s, options)?;
    let mut planned = if mode == SetupMode::Adopt {
        Installation::clone(&present)
    } else {
        let env = payload.env_values();
        k3s::planned_installation(k3s, role, &options.k3s_config, &env, mode)?
    };

    // The record also reveals a `data-dir` that was changed in the administrator's files.
    let recorded = Installation::recorded(k3s)?.filter(|recorded| recorded.role == role);
    for earlier in recorded.iter().chain([&*present]) {
        if earlier.data_dir != planned.data_dir
            && has_joined(&k3s.with_installation(earlier.clone()), role)?
        {
            let [old, new] = [earlier, &planned].map(|k3s| k3s.data_dir.display());
            return Err(immutable("data-dir", &old.to_string(), &new.to_string()));
        }
    }

    let hostname = || k3s.hostname().parse::<NodeName>().ok();
    if has_joined(k3s, role)? && planned.node_name != present.node_name {
        let joined_as = saved.and_then(|saved| saved.node_name);
        let old = joined_as.or(present.node_name.clone()).or_else(hostname);
        if let (Some(old), Some(new)) = (old, planned.node_name.clone().or_else(hostname))
            && old != new
        {
            return Err(immutable("node-name", old.as_str(), new.as_str()));
        }
    }

    // The setup pins the name. The check `hostname` reports an invalid hostname.
    planned.node_name = planned.node_name.or_else(hostname);

    Ok(k3s.with_installation(planned))
}

/// Returns the mode of the setup on this host. `smartup adopt` installs k3s on a new host as
/// `smartup apply` does, so only an existing node has the mode [`SetupMode::Adopt`].
pub(crate) fn effective_mode(k3s: &K3sHost, options: &HostOptions) -> Result<SetupMode> {
    if options.mode == SetupMode::Adopt && !k3s.is_adopted() && !has_joined(k3s, options.role)? {
        return Ok(SetupMode::Apply);
    }
    Ok(options.mode)
}

fn immutable(key: &str, old: &str, new: &str) -> Error {
    Error::refused(format!(
        "cannot change the k3s setting `{key}` from {old} to {new}: this host has already joined \
         the cluster"
    ))
    .with_reason(ErrorReason::ImmutableSetting)
    .hint(format!(
        "set `{key}` to {old}. To use the new value, remove the node from the cluster and join \
         the host again"
    ))
}

/// Returns the Kubernetes API port for this host: the requested port, the recorded port or the
/// default. An adopted server keeps the port on which k3s listens, and a request for another port
/// is refused. In a declarative mode, an omitted port is a request for the default.
pub(crate) fn api_port(
    k3s: &K3sHost,
    options: &HostOptions,
    saved: Option<&Membership>,
) -> Result<TcpPort> {
    let requested = options
        .port
        .or(options.mode.is_declarative().then_some(TcpPort::API));
    if options.role == Role::Agent || !k3s.is_adopted() {
        let saved = saved.map(|saved| saved.port);
        return Ok(requested.or(saved).unwrap_or(TcpPort::API));
    }

    let settings = k3s::effective_settings(k3s, Role::Server)?;
    let port: TcpPort = settings
        .value("https-listen-port")
        .unwrap_or(K3S_PORT)
        .parse()?;

    match requested.filter(|desired| *desired != port) {
        None => Ok(port),
        Some(desired) => Err(Error::refused(format!(
            "cannot change the API port from {port} to {desired}"
        ))
        .with_reason(ErrorReason::ImmutableSetting)
        .hint(format!(
            "use {}",
            HostOption::Port.with_value(k3s.syntax, &port.to_string())
        ))),
    }
}

/// Returns the IP address of this node from the k3s setting `node-ip`, the host options or the
/// previous run, in that order. Returns `None` if the caller must choose the address.
pub(crate) fn node_address(
    k3s: &K3sHost,
    facts: &HostFacts,
    options: &HostOptions,
    saved: Option<&Membership>,
    mode: SetupMode,
) -> Result<Option<IpAddr>> {
    let vip = options.api.vip().map(|vip| vip.addr());

    let configured = k3s::configured_node_ips(k3s, options.role, &options.k3s_config, mode)?;
    if !configured.is_empty() {
        return choose_address(k3s.syntax, &configured, vip, options.node_ip).map(Some);
    }

    if let Some(vip) = vip.filter(IpAddr::is_ipv6)
        && k3s.is_adopted()
    {
        return Err(Error::refused(format!(
            "cannot use the IPv6 VIP {vip}: the k3s setting `node-ip` is not set on this host"
        ))
        .hint(
            "use an IPv4 VIP. If `cluster-cidr` starts with an IPv6 range, you can instead set \
             `node-ip` in the k3s config to the current addresses of the node, and restart k3s",
        ));
    }

    let earlier = saved.map(|saved| saved.node_ip);
    Ok(options
        .node_ip
        .or(earlier.filter(|address| facts.has_address(*address))))
}

/// Returns the address of the VIP's family from the k3s setting `node-ip`. Without a VIP, returns
/// the first address. `configured` must not be empty.
fn choose_address(
    syntax: OptionSyntax,
    configured: &[IpAddr],
    vip: Option<IpAddr>,
    desired: Option<IpAddr>,
) -> Result<IpAddr> {
    let mut addresses = configured.iter().copied();
    let fits = |address: &IpAddr| vip.is_none_or(|vip| address.is_ipv6() == vip.is_ipv6());

    let Some(address) = addresses.find(fits) else {
        let vip = vip.map_or_default(|vip| vip.to_string());
        return Err(Error::invalid(format!(
            "the k3s setting `node-ip` has no address in the IP family of the VIP {vip}"
        ))
        .hint("add an address of that family to `node-ip`, or use a VIP of the other family"));
    };

    match desired.filter(|desired| *desired != address) {
        None => Ok(address),
        Some(desired) => Err(Error::invalid(format!(
            "{} conflicts with the address {address} in the k3s setting `node-ip`",
            HostOption::NodeIp.with_value(syntax, &desired.to_string())
        ))
        .hint("use the same address in both places, or remove one of the settings")),
    }
}

/// Returns the token with which k3s is already configured on this host, or `None` if k3s has no
/// token.
pub(crate) fn present_token(k3s: &K3sHost, role: Role) -> Result<Option<JoinToken>> {
    let text = if k3s.is_adopted() {
        // A server without a configured token generates one.
        match k3s::effective_settings(k3s, role)?.token(k3s)? {
            None => k3s.fs.read_text(paths::node_token(k3s))?,
            configured => configured,
        }
    } else {
        EnvFile::of_unit(k3s, role)?.get("K3S_TOKEN")
    };
    let token = text.filter(|text| !text.is_empty());
    Ok(token.map(|text| JoinToken::parse(&text)).transpose()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_address_has_the_family_of_the_vip() {
        let [v4, v6, vip, other] = ["10.0.0.11", "fd00::11", "10.0.0.10", "10.0.0.12"]
            .map(|text| text.parse::<IpAddr>().unwrap());
        assert_eq!(
            choose_address(OptionSyntax::Flag, &[v6, v4], None, None).unwrap(),
            v6
        );
        let vip = Some(vip);
        assert_eq!(
            choose_address(OptionSyntax::Flag, &[v6, v4], vip, None).unwrap(),
            v4
        );
        assert_eq!(
            choose_address(OptionSyntax::Flag, &[v6, v4], vip, Some(v4)).unwrap(),
            v4
        );
        assert!(choose_address(OptionSyntax::Flag, &[v6, v4], vip, Some(other)).is_err());
        assert!(choose_address(OptionSyntax::Flag, &[v6], vip, None).is_err());
    }
}
