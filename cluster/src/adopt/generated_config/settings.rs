//! Splits the k3s settings of the nodes into the settings of a role and the settings of each host.

use std::collections::BTreeSet;

use config::k3s_keys::{is_address_list, is_list, is_per_host};
use config::{K3sConfig, K3sValue, check_setting};
use remote::protocol::DescribedNode;

/// An entry of `k3s.config` in the cluster.yaml that `smartup adopt` generates.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub key: String,
    /// True if the entry appends to the inherited list (`key+`).
    pub appends: bool,
    /// The values of the `k3s.config` entry. An empty list removes the inherited value.
    pub items: Vec<String>,
}

/// Returns those of the k3s settings that a node reported that belong in the generated
/// cluster.yaml.
///
/// The result omits the keys that smartup manages, and URLs with credentials. Unsupported settings
/// are omitted too, because the preflight check of the host refuses them and names their source.
pub(super) fn listed_settings(reported: &K3sConfig) -> K3sConfig {
    let mut config = K3sConfig::default();
    for (key, value) in reported.iter() {
        let mut items = value.items().to_vec();
        items.retain(|item| check_setting(key, item).is_ok() && !has_credentials(item));
        if !items.is_empty() {
            config.set(key, K3sValue::List(items));
        }
    }

    // cluster.yaml has the key `runtime` instead.
    config.remove("docker");
    if config.value("data-dir") == Some(k3s::paths::DEFAULT_DATA) {
        config.remove("data-dir");
    }

    // Without flannel, smartup disables the network policy controller of a new server by default.
    // k3s rejects a joining server whose setting differs from the setting of the cluster.
    let policy = "disable-network-policy";
    if config.value("flannel-backend") == Some("none") && config.get(policy).is_none() {
        config.set(policy, K3sValue::One("false".to_owned()));
    }

    config
}

/// Returns the settings that all `nodes` have in common, and that therefore suit a new node.
pub(super) fn shared_settings(nodes: &[&DescribedNode]) -> K3sConfig {
    let mut shared = K3sConfig::default();
    let Some(first) = nodes.first() else {
        return shared;
    };

    for (key, value) in first.config.iter().filter(|(key, _)| !is_per_host(key)) {
        let mut items = value.items().to_vec();
        if is_appended(key) {
            items.retain(|item| {
                nodes.iter().all(|node| {
                    items_of(&node.config, key).contains(item) && !describes_node(key, item, node)
                })
            });
        } else if nodes.iter().any(|node| node.config.get(key) != Some(value)) {
            continue;
        }
        if !items.is_empty() {
            shared.set(key, K3sValue::List(items));
        }
    }

    shared
}

/// Returns the `k3s.config` entries that turn the `inherited` k3s settings into the `desired`
/// settings.
pub(super) fn entries(desired: &K3sConfig, inherited: &K3sConfig) -> Vec<Entry> {
    let keys: BTreeSet<&str> = desired
        .iter()
        .chain(inherited.iter())
        .map(|(key, _)| key)
        .collect();

    let entry = |key: &str| {
        let own = items_of(desired, key);
        let base = items_of(inherited, key);
        let appends =
            is_appended(key) && base.iter().all(|item| own.contains(item)) && !order_matters(own);
        let mut items = own.to_vec();
        items.retain(|item| !appends || !base.contains(item));
        let is_inherited = own == base || (appends && items.is_empty());
        (!is_inherited).then(|| Entry {
            key: key.to_owned(),
            appends,
            items,
        })
    };

    keys.into_iter().filter_map(entry).collect()
}

/// Returns true if the k3s setting `key` is a list to which a later level of cluster.yaml can add
/// items.
pub(super) fn is_appended(key: &str) -> bool {
    is_list(key) && !is_address_list(key)
}

/// Returns true if the text contains a URL with a user name or a password.
pub(super) fn has_credentials(text: &str) -> bool {
    text.split("://")
        .skip(1)
        .any(|url| url.split('/').next().is_some_and(|host| host.contains('@')))
}

/// Returns the absolute path in an item of the k3s setting `key`. Returns `None` if the item is not
/// an absolute path, or if its name suggests something other than an input file, such as a
/// directory or a log.
pub(super) fn input_file<'a>(key: &'a str, item: &'a str) -> Option<&'a str> {
    const OTHER_PATHS: [&str; 9] = [
        "-cgroup",
        "-cgroups",
        "-dir",
        "-endpoint",
        "-path",
        "-root",
        "log",
        "log-file",
        "write-kubeconfig",
    ];

    let (name, path) = item.split_once('=').unwrap_or((key, item));
    let is_input = path.starts_with('/') && !OTHER_PATHS.iter().any(|end| name.ends_with(end));
    is_input.then_some(path)
}

fn items_of<'a>(config: &'a K3sConfig, key: &str) -> &'a [String] {
    config.get(key).map_or_default(K3sValue::items)
}

/// Returns true if two `NAME=VALUE` items of a k3s setting have the same name, so that the later
/// item overrides the earlier item.
fn order_matters(items: &[String]) -> bool {
    let mut names = BTreeSet::new();
    !items
        .iter()
        .all(|item| names.insert(item.split('=').next()))
}

/// Returns true if `item` is an argument of a Kubernetes component that contains the name, the
/// address or the provider ID of the node. In a role with a single node, such an argument would
/// otherwise count as shared.
fn describes_node(key: &str, item: &str, node: &DescribedNode) -> bool {
    let is_identity = |word: &str| {
        let without_port = word.rsplit_once(':').map_or(word, |(host, _)| host);
        [word, without_port]
            .into_iter()
            .any(|text| !text.is_empty() && (text == node.address || text == node.name))
    };
    key.ends_with("-arg")
        && (item.starts_with("provider-id=")
            || item.split(['=', ',', '/', '[', ']']).any(is_identity))
}
