//! The k3s settings that must be the same on all servers of a cluster.
//!
//! k3s compares these settings only when a server joins (`CriticalControlArgs` in
//! `pkg/daemons/config/types.go`). An existing member restarts with any value.

use std::collections::BTreeMap;
use std::net::IpAddr;

use derive_more::Display;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use system::{Context as _, Error, Result};

use crate::K3sFlags;
use crate::config::cluster_network::GoNetwork;
use crate::config::parse_bool;

const CLUSTER_DNS: &str = "--cluster-dns";
const SERVICE_CIDR: &str = "--service-cidr";
const ENCRYPTION: &str = "--secrets-encryption";

/// The k3s flags that must be the same on all servers, each with its field in the response of
/// `/v1-k3s/config` and its default value. A default depends only on earlier entries.
const SETTINGS: [(&str, &str, &str); 15] = [
    ("--cluster-cidr", "ClusterIPRanges", "10.42.0.0/16"),
    (SERVICE_CIDR, "ServiceIPRanges", "10.43.0.0/16"),
    // The default depends on the service CIDR.
    (CLUSTER_DNS, "ClusterDNSs", ""),
    ("--cluster-domain", "ClusterDomain", "cluster.local"),
    ("--flannel-backend", "FlannelBackend", "vxlan"),
    ("--flannel-ipv6-masq", "FlannelIPv6Masq", "false"),
    ("--flannel-external-ip", "FlannelExternalIP", "false"),
    ("--disable-network-policy", "DisableNPC", "false"),
    ("--disable-cloud-controller", "DisableCCM", "false"),
    (
        "--disable-helm-controller",
        "DisableHelmController",
        "false",
    ),
    ("--embedded-registry", "EmbeddedRegistry", "false"),
    ("--egress-selector-mode", "EgressSelectorMode", "agent"),
    ("--supervisor-metrics", "SupervisorMetrics", "false"),
    (ENCRYPTION, "EncryptSecrets", "false"),
    ("--secrets-encryption-provider", "EncryptProvider", "aescbc"),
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
        for (name, _, default) in SETTINGS {
            let values: Vec<String> = flags
                .iter()
                .filter_map(|flag| value_of(flag, name))
                .flat_map(|value| value.split(','))
                .map(canonical)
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

    /// Parses the configuration that a server publishes at `/v1-k3s/config`. Omits the settings that
    /// an older k3s does not report, because k3s does not compare them either.
    ///
    /// # Errors
    /// Fails if a value has an unknown format, or if the response has none of the settings.
    pub(crate) fn from_config(response: &[u8]) -> Result<Self> {
        let context = "cannot parse the settings of the cluster";
        let config: Value = serde_json::from_slice(response).context(context)?;

        let mut settings = BTreeMap::new();
        for (name, field, _) in SETTINGS {
            let value = &config[field];
            let text = flag_value(value)
                .ok_or_else(|| Error::failed(format!("{context}: {field} is {value}")))?;
            if !text.is_empty() {
                settings.insert(name.to_owned(), text);
            }
        }

        if settings.is_empty() {
            return Err(Error::failed(format!("{context}: no setting is known")));
        }
        Ok(Self(settings))
    }

    /// Returns true if the servers encrypt Secrets in etcd, or `None` if that is unknown.
    pub fn encrypts_secrets(&self) -> Option<bool> {
        parse_bool(self.0.get(ENCRYPTION)?)
    }

    /// Splits the settings into those that are fixed for the life of a cluster, and those that an
    /// administrator can change with the `k3s secrets-encrypt` procedure.
    pub fn split_fixed(self) -> (Self, Self) {
        let (fixed, changeable) = self.0.into_iter().partition(|(name, _)| name != ENCRYPTION);
        (Self(fixed), Self(changeable))
    }

    /// Returns the settings that `requested` would change. A setting comes before the settings whose
    /// default depends on it.
    pub fn differences(&self, requested: &Self) -> Vec<SettingDifference> {
        let difference = |(flag, ..): (&str, &str, &str)| {
            let recorded = self.0.get(flag)?;
            let requested = requested.0.get(flag).filter(|value| *value != recorded)?;
            Some(SettingDifference {
                flag: flag.to_owned(),
                recorded: recorded.clone(),
                requested: requested.clone(),
            })
        };
        SETTINGS.into_iter().filter_map(difference).collect()
    }
}

impl SettingDifference {
    /// Returns the key of the setting in a k3s config file.
    pub fn key(&self) -> &str {
        self.flag.trim_start_matches('-')
    }

    /// Returns the k3s flag that sets this setting to the cluster's recorded value, in the form
    /// `--name=value`.
    pub fn recorded_flag(&self) -> String {
        format!("{}={}", self.flag, self.recorded)
    }
}

/// Returns the spelling in which k3s reports a network, an address or a boolean.
fn canonical(item: &str) -> String {
    if let Ok(network) = item.parse::<IpNet>() {
        network.trunc().to_string()
    } else if let Ok(address) = item.parse::<IpAddr>() {
        address.to_string()
    } else {
        parse_bool(item).map_or_else(|| item.to_owned(), |on| on.to_string())
    }
}

/// Converts a field of the server's configuration to the value of its flag. The value of a missing
/// field is empty. Returns `None` for an unknown format.
fn flag_value(field: &Value) -> Option<String> {
    Some(match field {
        Value::Null => String::new(),
        Value::Bool(on) => on.to_string(),
        Value::String(text) => canonical(text),
        Value::Object(_) => GoNetwork::deserialize(field).ok()?.parse()?.to_string(),
        Value::Array(items) => {
            let items: Option<Vec<String>> = items.iter().map(flag_value).collect();
            items?.join(",")
        }
        Value::Number(_) => return None,
    })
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
            ("--embedded-registry=1", "--embedded-registry=true"),
            ("", "--cluster-cidr=10.42.0.1/16"),
            ("--disable=traefik", "--kubelet-arg=max-pods=90"),
            (
                "--service-cidr=fd00:43::/112",
                "--service-cidr=fd00:43::/112 --cluster-dns=fd00:43::a",
            ),
        ] {
            assert_eq!(differences(recorded, requested), [""; 0], "{requested}");
        }
    }

    /// The fields are those of k3s 1.36.3 (`CriticalControlArgs` in `pkg/daemons/config/types.go`).
    #[test]
    fn the_config_of_a_server_equals_its_flags() {
        let response = br#"{
            "ClusterDNSs": ["10.98.0.10", "fd00:98::a"], "ClusterDomain": "k8s.example",
            "ClusterIPRanges": [{"IP": "10.99.0.0", "Mask": "//8AAA=="}, {"IP": "fd00:99::", "Mask": "/////////wAAAAAAAAAAAA=="}],
            "ServiceIPRanges": [{"IP": "10.98.0.0", "Mask": "//8AAA=="}, {"IP": "fd00:98::", "Mask": "//////////////////8AAA=="}],
            "DisableCCM": false, "DisableHelmController": false, "DisableNPC": true,
            "EncryptSecrets": true, "EncryptProvider": "aescbc", "EmbeddedRegistry": true,
            "FlannelBackend": "host-gw", "FlannelIPv6Masq": false, "FlannelExternalIP": false,
            "EgressSelectorMode": "agent", "SupervisorMetrics": false
        }"#;
        let flags = K3sFlags::parse(
            "--cluster-cidr=10.99.0.0/16,fd00:99::/56 --service-cidr=10.98.0.0/16,fd00:98::/112 \
             --cluster-domain=k8s.example --disable-network-policy --secrets-encryption \
             --embedded-registry --flannel-backend=host-gw",
        );
        assert_eq!(
            ClusterSettings::from_config(response).unwrap(),
            ClusterSettings::from_flags(&flags)
        );
    }

    #[test]
    fn an_unrecognized_config_is_an_error() {
        for response in [
            "<html>",
            "{}",
            r#"{"ClusterIPRanges": [{"CIDR": "10.99.0.0/16"}]}"#,
        ] {
            assert!(ClusterSettings::from_config(response.as_bytes()).is_err());
        }
    }
}
