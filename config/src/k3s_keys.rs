//! Classifies k3s settings, whether they are flags, config keys or environment variables.
//!
//! Keys have no leading dashes. Every function also accepts the short spelling of a key. The names
//! and types of the settings are those of k3s 1.36 (`pkg/cli/cmds`).

use std::net::IpAddr;

/// The keys of the cluster-wide k3s settings from which the firewall rules of every node are
/// derived.
pub const NETWORK: [&str; 4] = [
    "cluster-cidr",
    "service-cidr",
    "flannel-backend",
    "embedded-registry",
];

/// Returns the long spelling of a k3s setting's key, for example `token` for `t`. Returns any other
/// key unchanged.
pub fn canonical(key: &str) -> &str {
    match key {
        "c" => "config",
        "d" => "data-dir",
        "i" => "node-ip",
        "l" => "log",
        "o" => "write-kubeconfig",
        "s" => "server",
        "t" => "token",
        long => long,
    }
}

/// Returns true if the k3s setting `key` is a list: k3s collects all values of the key instead of
/// using only the last value.
pub fn is_list(key: &str) -> bool {
    splits_at_commas(key)
        || key.ends_with("-arg")
        || matches!(
            key,
            "airgap-extra-registry"
                | "node-external-dns"
                | "node-internal-dns"
                | "node-label"
                | "node-taint"
        )
}

/// Returns true if the k3s setting `key` is a list with one entry per IP family, such as
/// `cluster-cidr`. smartup replaces such a list as a whole, because an additional entry of the same
/// family can stop k3s.
pub fn is_address_list(key: &str) -> bool {
    matches!(
        canonical(key),
        "cluster-cidr" | "cluster-dns" | "node-external-ip" | "node-ip" | "service-cidr"
    )
}

/// Returns true if k3s splits the values of the list setting `key` at commas, so that `a,b` is two
/// items.
pub fn splits_at_commas(key: &str) -> bool {
    is_address_list(key) || matches!(key, "disable" | "tls-san")
}

/// Each environment variable that k3s reads as a setting, with the key of the setting.
const VARIABLES: [(&str, &str); 31] = [
    ("AWS_ACCESS_KEY_ID", "etcd-s3-access-key"),
    ("AWS_SECRET_ACCESS_KEY", "etcd-s3-secret-key"),
    ("AWS_SESSION_TOKEN", "etcd-s3-session-token"),
    ("K3S_AGENT_TOKEN", "agent-token"),
    ("K3S_AGENT_TOKEN_FILE", "agent-token-file"),
    ("K3S_APISERVER_BIND_ADDRESS", "apiserver-bind-address"),
    ("K3S_APISERVER_PORT", "apiserver-port"),
    ("K3S_CLUSTER_INIT", "cluster-init"),
    ("K3S_CLUSTER_RESET", "cluster-reset"),
    ("K3S_CONFIG_FILE", "config"),
    ("K3S_DATASTORE_CAFILE", "datastore-cafile"),
    ("K3S_DATASTORE_CERTFILE", "datastore-certfile"),
    ("K3S_DATASTORE_ENDPOINT", "datastore-endpoint"),
    ("K3S_DATASTORE_KEYFILE", "datastore-keyfile"),
    ("K3S_DATA_DIR", "data-dir"),
    ("K3S_DEBUG", "debug"),
    ("K3S_KUBECONFIG_GROUP", "write-kubeconfig-group"),
    ("K3S_KUBECONFIG_MODE", "write-kubeconfig-mode"),
    ("K3S_KUBECONFIG_NAME", "write-kubeconfig-name"),
    ("K3S_KUBECONFIG_OUTPUT", "write-kubeconfig"),
    ("K3S_LB_SERVER_PORT", "lb-server-port"),
    ("K3S_NODE_NAME", "node-name"),
    ("K3S_RESOLV_CONF", "resolv-conf"),
    ("K3S_SELINUX", "selinux"),
    ("K3S_SUPERVISOR_PORT", "supervisor-port"),
    ("K3S_SYSTEM_DEFAULT_REGISTRY", "system-default-registry"),
    ("K3S_TOKEN", "token"),
    ("K3S_TOKEN_FILE", "token-file"),
    ("K3S_URL", "server"),
    ("K3S_VPN_AUTH", "vpn-auth"),
    ("K3S_VPN_AUTH_FILE", "vpn-auth-file"),
];

/// Returns the key of the k3s setting that the environment variable `name` sets, or `None` if the
/// variable is not a k3s setting.
pub fn key_of_variable(name: &str) -> Option<&'static str> {
    let (_, key) = VARIABLES.iter().find(|(variable, _)| *variable == name)?;
    Some(key)
}

/// Returns the environment variable through which a user passes the secret setting `key` to k3s.
/// Returns `None` unless `key` is an etcd S3 credential or `vpn-auth`.
pub fn secret_variable(key: &str) -> Option<&'static str> {
    if !matches!(
        key,
        "etcd-s3-access-key" | "etcd-s3-secret-key" | "etcd-s3-session-token" | "vpn-auth"
    ) {
        return None;
    }
    let (variable, _) = VARIABLES.iter().find(|(_, setting)| *setting == key)?;
    Some(variable)
}

/// Returns true if the value of the k3s setting `key` is a secret, which must not appear in output
/// or in cluster.yaml.
pub fn is_secret(key: &str) -> bool {
    secret_variable(key).is_some()
        || matches!(
            canonical(key),
            "token" | "agent-token" | "datastore-endpoint"
        )
}

/// Returns advice for the user if smartup manages the k3s setting `key`, which cluster.yaml
/// therefore must not set. Returns `None` for all other settings.
pub fn owned(key: &str) -> Option<&'static str> {
    Some(match canonical(key) {
        "server" | "cluster-init" => {
            "smartup manages this setting, because smartup chooses the server that initializes \
             the cluster"
        }
        "https-listen-port" => {
            "smartup manages the API port; set `port` in cluster.yaml, or use --port with \
             `smartup init`"
        }
        "config" => {
            "smartup does not change the path of the k3s config file; put the settings in \
             `k3s.config` in cluster.yaml, or in /etc/rancher/k3s/config.yaml"
        }
        "token" | "token-file" | "agent-token" | "agent-token-file" => {
            "smartup manages the tokens; to choose the server token, use a token file \
             (`tokenFile` in cluster.yaml, or --token-file with `smartup init`)"
        }
        "disable-apiserver" | "disable-controller-manager" | "disable-scheduler" => {
            "smartup manages the control plane components; for a server that runs only etcd, set \
             `role: witness` in cluster.yaml"
        }
        _ => return None,
    })
}

/// Returns the reason why smartup cannot work with the k3s setting `key` set to `value`, or `None`
/// if the setting is supported. An empty value and `false` are always supported. The reason never
/// contains the value.
pub fn unsupported(key: &str, value: &str) -> Option<&'static str> {
    if matches!(value, "" | "false") {
        return None;
    }

    // k3s accepts these spellings of false, and reads port 0 as unset.
    let is_on = !matches!(value, "0" | "f" | "F" | "False" | "FALSE");
    Some(match canonical(key) {
        "cluster-reset" | "cluster-reset-restore-path" if is_on => {
            "this setting would reset the cluster every time k3s starts; use `smartup snapshot \
             restore SNAPSHOT` instead"
        }
        "datastore-endpoint" => "smartup does not support an external datastore",
        "disable-etcd" if is_on => "smartup requires every server to be an etcd member",
        "disable-agent" if is_on => "smartup requires every server to register a Node",
        "rootless" if is_on => "smartup does not support rootless k3s",
        "with-node-id" if is_on => {
            "smartup requires a predictable node name; set `node-name` instead"
        }
        "supervisor-port" | "apiserver-port" if is_on => {
            "smartup requires the supervisor and the Kubernetes API to share one port"
        }
        "bind-address" if !value.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) => {
            "k3s must listen on all addresses (0.0.0.0 or ::) to serve the VIP or the endpoint"
        }
        "config" if value.starts_with("http://") || value.starts_with("https://") => {
            "smartup requires the k3s config to be a local file"
        }
        "data-dir" if !value.starts_with('/') => "the data directory must be an absolute path",
        _ => return None,
    })
}

/// Returns true if the k3s setting `key` is specific to one host, such as `node-ip`, so that other
/// hosts must not inherit its value.
pub fn is_per_host(key: &str) -> bool {
    matches!(
        canonical(key),
        "advertise-address"
            | "flannel-iface"
            | "node-external-dns"
            | "node-external-ip"
            | "node-internal-dns"
            | "node-ip"
            | "node-name"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_spellings_are_classified_like_long_spellings() {
        assert!(is_list("i") && is_address_list("i") && is_per_host("i"));
        assert!(is_secret("t") && owned("s").is_some());
        assert!(unsupported("d", "data").is_some());
    }

    #[test]
    fn only_some_lists_are_split_at_commas() {
        assert!(is_list("disable") && splits_at_commas("disable"));
        assert!(is_list("kubelet-arg") && !splits_at_commas("kubelet-arg"));
        assert!(is_list("node-label") && !splits_at_commas("node-label"));
        assert!(!is_list("flannel-backend"));
    }

    #[test]
    fn a_secret_variable_sets_its_key() {
        for key in ["etcd-s3-access-key", "etcd-s3-session-token", "vpn-auth"] {
            assert_eq!(secret_variable(key).and_then(key_of_variable), Some(key));
        }
        assert_eq!(secret_variable("token"), None);
        assert_eq!(key_of_variable("HTTPS_PROXY"), None);
    }

    #[test]
    fn support_depends_on_the_value() {
        for (key, accepted, refused) in [
            ("rootless", "false", "true"),
            ("disable-etcd", "0", "1"),
            ("datastore-endpoint", "", "postgres://db"),
            ("supervisor-port", "0", "9345"),
            ("bind-address", "::", "10.0.0.11"),
            ("bind-address", "0.0.0.0", "localhost"),
            ("config", "/etc/k3s.yaml", "https://example.org/k3s.yaml"),
            ("data-dir", "/srv/k3s", "k3s"),
        ] {
            assert_eq!(unsupported(key, accepted), None, "{key}");
            assert!(unsupported(key, refused).is_some(), "{key}");
        }
    }
}
