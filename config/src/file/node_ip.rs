//! Reconciles the key `nodeIp` of a host with the k3s setting `node-ip`.

use std::net::IpAddr;

use crate::{ApiAddress, InvalidInput, K3sConfig, K3sValue};

const KEY: &str = "node-ip";

/// Parses one IP address, or a comma-separated pair of an IPv4 and an IPv6 address. `key_name`
/// names the config key in an error.
pub(super) fn parse_addresses(
    key_name: &'static str,
    text: &str,
) -> Result<Vec<IpAddr>, InvalidInput> {
    let invalid = |reason: &str| InvalidInput::new(key_name, text, reason);
    let mut addresses: Vec<IpAddr> = Vec::new();

    for item in text.split(',') {
        let address: IpAddr = item
            .trim()
            .parse()
            .map_err(|_| invalid("must be an IPv4 or IPv6 address"))?;
        if address.is_unspecified() || address.is_loopback() || address.is_multicast() {
            return Err(invalid(
                "must not be a loopback, multicast or unspecified address",
            ));
        }
        if addresses.iter().any(|a| a.is_ipv4() == address.is_ipv4()) {
            return Err(invalid("must contain at most one address per IP family"));
        }

        addresses.push(address);
    }
    Ok(addresses)
}

/// Returns the address of the node in the IP family of the VIP, or the first address if `api` is an
/// endpoint. `listed` is the value of `nodeIp`. Two listed addresses become the setting `node-ip`
/// in `config`.
///
/// # Errors
/// Fails if `node-ip` is invalid or contradicts `nodeIp`.
pub(super) fn resolve(
    listed: &[IpAddr],
    config: &mut K3sConfig,
    api: Option<&ApiAddress>,
) -> Result<Option<IpAddr>, InvalidInput> {
    let setting = config.values(KEY).join(",");
    let addresses = if setting.is_empty() {
        listed.to_vec()
    } else {
        parse_addresses(KEY, &setting)?
    };

    let text: Vec<String> = listed.iter().map(ToString::to_string).collect();
    let agrees = match listed {
        [] => true,
        [only] => addresses.contains(only),
        both => both == addresses.as_slice(),
    };
    if !agrees {
        let reason = format!("differs from the k3s setting node-ip ({setting}); set only one");
        return Err(InvalidInput::new("nodeIp", text.join(","), reason));
    }

    if setting.is_empty() && listed.len() > 1 {
        config.set(KEY, K3sValue::One(text.join(",")));
    }

    let selected = addresses.into_iter().find(|address| match api {
        Some(ApiAddress::Vip(vip)) => vip.addr().is_ipv4() == address.is_ipv4(),
        Some(ApiAddress::Endpoint(_)) => true,
        None => false,
    });
    Ok(selected.or(listed.first().copied()))
}

#[cfg(test)]
mod tests {
    use crate::ClusterSpec;

    /// Returns the node address and the setting `node-ip`, or `None` for an invalid config.
    fn resolved(vip: &str, keys: &str) -> Option<String> {
        let text = format!("vip: {vip}\nhosts: [{{host: a, role: server, {keys}}}]");
        let host = ClusterSpec::parse(&text, |_| None).ok()?.hosts.remove(0);
        let setting = host.k3s_config.values("node-ip").join(",");
        Some(format!("{} [{setting}]", host.node_ip.unwrap()))
    }

    #[test]
    fn the_node_address_has_the_family_of_the_vip() {
        for keys in [
            "nodeIp: '10.0.0.11, fd00::11'",
            "k3s: {config: {node-ip: [10.0.0.11, 'fd00::11']}}",
            "nodeIp: 10.0.0.11, k3sArgs: ['--node-ip=10.0.0.11,fd00::11']",
        ] {
            for (vip, address) in [("10.0.0.10", "10.0.0.11"), ("fd00::10", "fd00::11")] {
                let expected = format!("{address} [10.0.0.11,fd00::11]");
                assert_eq!(resolved(vip, keys), Some(expected), "{keys}");
            }
        }
        let single = resolved("10.0.0.10", "nodeIp: 10.0.0.11");
        assert_eq!(single.as_deref(), Some("10.0.0.11 []"));
    }

    #[test]
    fn with_an_endpoint_the_node_address_is_the_first_address() {
        for keys in [
            "nodeIp: 'fd00::11,10.0.0.11'",
            "k3s: {config: {node-ip: ['fd00::11', 10.0.0.11]}}",
        ] {
            let text = format!("endpoint: 10.0.0.5\nhosts: [{{host: a, role: server, {keys}}}]");
            let cluster = ClusterSpec::parse(&text, |_| None).unwrap();
            assert_eq!(cluster.hosts[0].node_ip.unwrap().to_string(), "fd00::11");
        }
    }

    #[test]
    fn contradictory_addresses_are_refused() {
        for keys in [
            "nodeIp: '10.0.0.11,10.0.0.12'",
            "k3s: {config: {node-ip: eth0}}",
            "nodeIp: 10.0.0.11, k3s: {config: {node-ip: 10.0.0.12}}",
            "nodeIp: '10.0.0.11,fd00::11', k3s: {config: {node-ip: 10.0.0.11}}",
        ] {
            assert_eq!(resolved("10.0.0.10", keys), None, "{keys}");
        }
    }
}
