//! The annotations and labels that k3s sets on its Node at every start (`pkg/nodeconfig`).

use crate::options::cluster_config::joined;
use crate::options::settings::Node;
use crate::security::kubeconfig;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The placeholder that replaces a secret value in the Node annotations `k3s.io/node-args` and
/// `k3s.io/node-env`.
const REDACTED: &str = "********";
const SECRET_FLAGS: [&str; 7] = [
    "--agent-token",
    "--datastore-endpoint",
    "--etcd-s3-access-key",
    "--etcd-s3-secret-key",
    "--token",
    "--vpn-auth",
    "-t",
];
const SECRET_VARIABLES: [&str; 5] = [
    "K3S_AGENT_TOKEN",
    "K3S_CLUSTER_SECRET",
    "K3S_DATASTORE_ENDPOINT",
    "K3S_TOKEN",
    "K3S_VPN_AUTH",
];
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Sets the k3s annotations and the configured labels on the local Node as soon as the Node exists.
/// `args` is the k3s subcommand, followed by the flags from the config files and the command line.
pub async fn publish(node: Node, addresses: Vec<IpAddr>, kubelet: PathBuf, args: Vec<String>) {
    let patch = node_patch(&node, &addresses, &args);
    loop {
        if let Ok(client) = kubeconfig::client(&kubelet).await {
            let api: kube::Api<k8s_openapi::api::core::v1::Node> = kube::Api::all(client);
            let (params, patch) = (PatchParams::default(), Patch::Merge(&patch));
            let request = api.patch(&node.name, &params, &patch);
            if kubeconfig::with_timeout(request).await.is_ok() {
                return;
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn node_patch(node: &Node, addresses: &[IpAddr], args: &[String]) -> serde_json::Value {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let labels: BTreeMap<&str, &str> = node
        .labels
        .iter()
        .map(|label| label.split_once('=').unwrap_or((label.as_str(), "")))
        .collect();
    json!({"metadata": {
        "labels": labels,
        "annotations": {
            "k3s.io/hostname": node.name,
            "k3s.io/internal-ip": joined(addresses, ","),
            "k3s.io/node-args": json!(node_args(args)).to_string(),
            "k3s.io/node-env": json!(node_env(variables)).to_string(),
        },
    }})
}

/// Returns the content of `k3s.io/node-args`: `--key=value` becomes two words, and the word after
/// a secret flag is redacted.
pub fn node_args(args: &[String]) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    for arg in args {
        let limit = if arg.starts_with('-') { 2 } else { 1 };
        for word in arg.splitn(limit, '=') {
            let secret = words
                .last()
                .is_some_and(|previous| SECRET_FLAGS.contains(&previous.as_str()));
            words.push(if secret { REDACTED } else { word }.to_owned());
        }
    }
    words
}

/// Returns the content of `k3s.io/node-env`: the `K3S_*` variables, with secrets redacted.
fn node_env(variables: impl Iterator<Item = (String, String)>) -> BTreeMap<String, String> {
    variables
        .filter(|(name, _)| name.starts_with("K3S_"))
        .map(|(name, value)| {
            if SECRET_VARIABLES.contains(&name.as_str()) {
                (name, REDACTED.to_owned())
            } else {
                (name, value)
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_split_and_redacted() {
        let args = "server --token s --agent-token=s -t s --kubelet-arg=v=2 --node-label a=b";
        let args: Vec<String> = args.split(' ').map(String::from).collect();
        assert_eq!(
            node_args(&args).join(" "),
            "server --token ******** --agent-token ******** -t ******** --kubelet-arg v=2 \
             --node-label a=b"
        );
    }

    #[test]
    fn only_k3s_variables_are_reported() {
        let variables = [("K3S_TOKEN", "s"), ("K3S_URL", "u"), ("PATH", "/bin")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(
            json!(node_env(variables.into_iter())),
            json!({"K3S_TOKEN": "********", "K3S_URL": "u"})
        );
    }
}
