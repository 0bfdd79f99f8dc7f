//! Checks that no k3s setting gives the VIP to a node as its own address.

use std::net::IpAddr;

use system::{Error, Result};

use crate::EffectiveSettings;

/// The settings with addresses of a node: a k3s key, and the prefix of the relevant items.
const SETTINGS: [(&str, &str); 8] = [
    ("node-ip", ""),
    ("node-external-ip", ""),
    ("advertise-address", ""),
    ("bind-address", ""),
    ("kubelet-arg", "node-ip="),
    ("kubelet-arg", "address="),
    ("kube-apiserver-arg", "bind-address="),
    ("kube-apiserver-arg", "advertise-address="),
];

/// Checks the settings of a node against the `vip`. k3s would advertise the VIP for each server, so
/// that the other nodes would keep a tunnel only to the server that holds the VIP.
///
/// # Errors
/// Returns `Refused` if a setting has the VIP.
pub fn check_own_addresses(effective: &EffectiveSettings, vip: IpAddr) -> Result<()> {
    for (key, prefix) in SETTINGS {
        let has_vip = effective
            .values(key)
            .iter()
            .filter_map(|item| item.trim_start_matches('-').strip_prefix(prefix))
            .flat_map(|addresses| addresses.split(','))
            .any(|address| address.trim().parse() == Ok(vip));

        if has_vip {
            return Err(Error::refused(format!(
                "the k3s setting `{key}` has the VIP {vip}, but a node needs its own IP address"
            ))
            .hint(format!(
                "remove the VIP from `{key}`. An ingress needs no such setting, because ServiceLB \
                 also serves each LoadBalancer Service at the VIP (see \
                 docs/guides/setup/recipes.md)"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(flag: &str) -> Result<()> {
        let args = format!(r#"["server", "{flag}"]"#);
        let effective = EffectiveSettings::from_annotations(&args, "{}").unwrap();
        check_own_addresses(&effective, "10.0.0.10".parse().unwrap())
    }

    /// With `node-external-ip` on two servers of k3s 1.36.3, `kubectl logs` fails through the server
    /// without the VIP. The setting is advised in <https://github.com/k3s-io/k3s/issues/4644>.
    #[test]
    fn the_vip_is_refused_as_any_address_of_a_node() {
        for flag in [
            "--node-ip=fd00::11,10.0.0.10",
            "--node-external-ip=10.0.0.10",
            "--advertise-address=10.0.0.10",
            "--bind-address=10.0.0.10",
            "--kubelet-arg=node-ip=10.0.0.10,fd00::11",
            "--kube-apiserver-arg=--advertise-address=10.0.0.10",
        ] {
            assert!(check(flag).is_err(), "{flag}");
        }
        for flag in ["--node-external-ip=10.0.0.100", "--tls-san=10.0.0.10"] {
            assert!(check(flag).is_ok(), "{flag}");
        }
    }
}
