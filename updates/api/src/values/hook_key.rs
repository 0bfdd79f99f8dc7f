//! The keys of the labels and annotations that `hooks.nodeMetadata` may set on a node.

use config::InvalidInput;
use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::MetadataKey;
use crate::names::GROUP;

/// The prefixes, including their subdomains, of the keys that request updates, assign roles, remove etcd
/// members, or route the pod network.
const RESERVED_PREFIXES: [&str; 8] = [
    "smartup",
    GROUP,
    "node-role.kubernetes.io",
    "node-restriction.kubernetes.io",
    "k3s.io",
    "k3s.cattle.io",
    "upgrade.cattle.io",
    "flannel.alpha.coreos.com",
];
/// The older form of a role label, which `kubectl get nodes` still shows.
const ROLE_LABEL: &str = "kubernetes.io/role";

/// Key of a label or an annotation that belongs neither to smartup, nor to a node role, nor to k3s.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Display, Serialize, Deserialize)]
#[serde(try_from = "MetadataKey")]
pub struct HookKey(MetadataKey);

impl HookKey {
    pub fn key(&self) -> &MetadataKey {
        &self.0
    }
}

impl TryFrom<MetadataKey> for HookKey {
    type Error = InvalidInput;

    fn try_from(key: MetadataKey) -> Result<Self, InvalidInput> {
        let prefix = key
            .as_str()
            .split_once('/')
            .map_or("", |(prefix, _)| prefix);
        let is_reserved = RESERVED_PREFIXES.iter().any(|reserved| {
            prefix
                .strip_suffix(reserved)
                .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        });

        if is_reserved || key.as_str() == ROLE_LABEL {
            let reason =
                "hooks.nodeMetadata must not set the keys of smartup, of node roles or of k3s";
            return Err(InvalidInput::new("key", key.as_str(), reason));
        }
        Ok(Self(key))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::StoredSpec;

    #[test]
    fn a_reserved_key_makes_the_spec_invalid() {
        for (key, is_reserved) in [
            ("smartup/cordoned", true),
            ("maintenance.virtuozzo.io/request", true),
            ("node-role.kubernetes.io/etcd", true),
            ("kubernetes.io/role", true),
            ("etcd.k3s.cattle.io/remove", true),
            ("k3s.io/node-args", true),
            ("plan.upgrade.cattle.io/server", true),
            ("flannel.alpha.coreos.com/public-ip", true),
            ("smartup", false),
            ("not-k3s.io/patched", false),
            (
                "node.kubernetes.io/exclude-from-external-load-balancers",
                false,
            ),
            (
                "cluster-autoscaler.kubernetes.io/scale-down-disabled",
                false,
            ),
        ] {
            for kind in ["labels", "annotations"] {
                let spec =
                    json!({ "hooks": { "nodeMetadata": { "after": { kind: { key: "true" } } } } });
                let error = StoredSpec::parse(&spec).error;
                assert_eq!(
                    error.map(|e| e.contains(key)),
                    is_reserved.then_some(true),
                    "{key}"
                );
            }
        }
    }
}
