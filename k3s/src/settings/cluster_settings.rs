//! The k3s settings that must be the same on all servers of a cluster.
//!
//! k3s compares these settings only when a server joins (`CriticalControlArgs` in
//! `pkg/daemons/config/types.go`). An existing member restarts with any value.

use std::collections::BTreeMap;

use derive_more::Display;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::K3sFlags;

const CLUSTER_DNS: &str = "--cluster-dns";
const SERVICE_CIDR: &str = "--service-cidr";

/// The k3s flags that must be the same on all servers, each with its default value.
/// `--secrets-encryption` is not listed, because an administrator can add that flag with the
/// `k3s secrets-encrypt` procedure.
const SETTINGS: [(&str, &str); 14] = [
    ("--cluster-cidr", "10.42.0.0/16"),
    (SERVICE_CIDR, "10.43.0.0/16"),
    // The default depends on the service CIDR.
    (CLUSTER_DNS, ""),
    ("--cluster-domain", "cluster.local"),
    ("--flannel-backend", "vxlan"),
    ("--flannel-ipv6-masq", "false"),
    ("--flannel-external-ip", "false"),
    ("--disable-network-policy", "false"),
    ("--disable-cloud-controller", "false"),
    ("--disable-helm-controller", "false"),
    ("--embedded-registry", "false"),
    ("--egress-selector-mode", "agent"),
    ("--supervisor-metrics", "false"),
    ("--secrets-encryption-provider", "aescbc"),
];

/// The effective values of the k3s settings that must be the same on all servers, by flag name.
/// Defaults are included.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterSettings(BTreeMap<String, String>);

/// A cluster-wide k3s setting whose requested value differs from the value that is recorded for the
/// cluster.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display("{flag} would change from {recorded} to {requested}")]
pub struct SettingDifference {
    flag: String,
    recorded: String,
    requested: String,
}

impl ClusterSettings {
    /// Returns the cluster-wide settings of a server that runs with `flags`, including the
    /// defaults.
    pub fn from_flags(flags: &K3sFlags) -> Self {
        let mut settings = BTreeMap::<String, String>::new();
        for (name, default) in SETTINGS {
            let values: Vec<&str> = flags
                .iter()
                .filter_map(|flag| value_of(flag, name))
                .collect();
            let value = match (values.as_slice(), settings.get(SERVICE_CIDR)) {
                ([], Some(service_cidrs)) if name == CLUSTER_DNS => default_dns(service_cidrs),
                ([], _) => default.to_owned(),
                (values, _) => values.join(","),
            };
            settings.insert(name.to_owned(), value);
        }
        Self(settings)
    }

    /// Returns the settings that `requested` would change, sorted by flag name.
    pub fn differences(&self, requested: &Self) -> Vec<SettingDifference> {
        let difference = |(flag, recorded): (&String, &String)| {
            let requested = requested.0.get(flag).filter(|value| *value != recorded)?;
            Some(SettingDifference {
                flag: flag.clone(),
                recorded: recorded.clone(),
                requested: requested.clone(),
            })
        };
        self.0.iter().filter_map(difference).collect()
    }
}

impl SettingDifference {
    /// Returns the k3s flag that sets this setting to the cluster's recorded value, in the form
    /// `--name=value`.
    pub fn recorded_flag(&self) -> String {
        format!("{}={}", self.flag, self.recorded)
    }
}

/// Returns the value that `flag` gives to the setting `name`. A flag without a value means `true`.
fn value_of<'a>(flag: &'a str, name: &str) -> Option<&'a str> {
    let (flag_name, value) = flag.split_once('=').unwrap_or((flag, "true"));
    (flag_name == name).then_some(value)
}

/// Returns the default value of `--cluster-dns`, as k3s chooses it: the address with the index 10
/// in each service CIDR, separated by commas.
fn default_dns(service_cidrs: &str) -> String {
    let address = |cidr: &str| {
        let network = cidr.parse::<IpNet>().ok()?;
        // `hosts` skips the network address for IPv4 only.
        let index = if network.addr().is_ipv4() { 9 } else { 10 };
        Some(network.hosts().nth(index)?.to_string())
    };
    let addresses: Vec<String> = service_cidrs.split(',').filter_map(address).collect();
    addresses.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn differences(recorded: &str, requested: &str) -> Vec<String> {
        let [recorded, requested] =
            [recorded, requested].map(|flags| ClusterSettings::from_flags(&K3sFlags::parse(flags)));
        recorded
            .differences(&requested)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn changed_added_and_removed_flags_are_differences() {
        let cidr = "--cluster-cidr=10.52.0.0/16";
        assert_eq!(
            differences("", cidr),
            ["--cluster-cidr would change from 10.42.0.0/16 to 10.52.0.0/16"]
        );
        assert_eq!(
            differences(cidr, ""),
            ["--cluster-cidr would change from 10.52.0.0/16 to 10.42.0.0/16"]
        );
        assert_eq!(
            differences("--disable-network-policy", "--disable-network-policy=false"),
            ["--disable-network-policy would change from true to false"]
        );
    }

    #[test]
    fn explicit_defaults_and_other_flags_are_not_differences() {
        for (recorded, requested) in [
            ("", "--cluster-cidr=10.42.0.0/16 --cluster-dns=10.43.0.10"),
            ("--embedded-registry", "--embedded-registry=true"),
            ("--disable=traefik", "--kubelet-arg=max-pods=90"),
            (
                "--service-cidr=fd00:43::/112",
                "--service-cidr=fd00:43::/112 --cluster-dns=fd00:43::a",
            ),
        ] {
            assert_eq!(differences(recorded, requested), [""; 0], "{requested}");
        }
    }
}
