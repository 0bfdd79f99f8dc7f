//! The job that describes a cluster that smartup has not set up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use config::{ApiAddress, EnvVariable, K3sConfig, Role, SecretText, TcpPort, k3s_keys};
use k3s::{EffectiveSettings, Installation, K3sFlags, K3sHost, Origin};
use remote::protocol::{ClusterDescription, DescribedNode};
use serde::{Deserialize, Serialize};
use system::{Error, Result};
use updates_installer::require_controller_node;

use super::{DEFAULT_TIMEOUT, Job, JobContext};
use crate::disruption::admin_client;
use crate::distribution::{control_plane_client, is_other_distribution, require_k3s};
use crate::membership::Membership;
use crate::setup::existing_vrrp_settings;

/// The secret settings that a new server needs and that k3s also reads from a variable.
const SECRET_KEYS: [&str; 4] = [
    "etcd-s3-access-key",
    "etcd-s3-secret-key",
    "etcd-s3-session-token",
    "vpn-auth",
];

const PROXY_VARIABLES: [&str; 9] = [
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "CONTAINERD_HTTP_PROXY",
    "CONTAINERD_HTTPS_PROXY",
    "CONTAINERD_NO_PROXY",
];

/// A job that describes the cluster of a server that another tool installed. The job changes
/// nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DescribeCluster {
    /// The VIP or the endpoint of the planned adoption. If `None`, the description contains the
    /// port and the nodes, but no k3s settings and no secrets. An adoption requires k3s.
    pub api: Option<ApiAddress>,
}

impl Job for DescribeCluster {
    type Output = ClusterDescription;
    const RUNS_IN_ANY_CLUSTER: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        // `execute` ignores a failed discovery for this job, but the user needs the cause.
        let k3s = &context.k3s.rediscover().await?;
        if self.api.is_none() && is_other_distribution(k3s) {
            return describe_other_distribution(k3s).await;
        }
        require_k3s(k3s)?;
        let server = unmanaged_server(k3s)?;
        let settings = server.settings(k3s)?;

        let port = api_port(&settings)?;
        let nodes = describe_nodes(k3s, &server.unit, self.api.is_some()).await?;
        let mut description = without_settings(port, nodes);
        let Some(api) = self.api else {
            return Ok(description);
        };

        for role in [Role::Server, Role::Agent] {
            let keys = key_flags(&description.nodes, role);
            let unknown = k3s::unknown_flags(k3s, &server.binary, role, &keys).await?;
            remove_unknown_keys(&mut description.nodes, role, &unknown);
        }

        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        let vrrp = existing_vrrp_settings(&host, None, &api)?;
        description.unicast = vrrp.is_some_and(|vrrp| !vrrp.unicast.is_empty());
        description.env = shared_variables(&settings);
        description.has_registries = k3s.fs.exists(k3s::paths::REGISTRIES)?;

        let kured = kubernetes::find_kured(&admin_client(k3s, None).await?).await?;
        description.other_tools = kured.iter().map(kubernetes::Kured::warning).collect();

        Ok(description)
    }
}

fn without_settings(port: TcpPort, nodes: Vec<DescribedNode>) -> ClusterDescription {
    ClusterDescription {
        port,
        nodes,
        env: BTreeMap::new(),
        unicast: false,
        has_registries: false,
        other_tools: Vec::new(),
    }
}

/// Lists only the nodes. The jobs on such a cluster take the API's port from the admin kubeconfig.
async fn describe_other_distribution(host: &K3sHost) -> Result<ClusterDescription> {
    let nodes = kubernetes::list_nodes(&control_plane_client(host).await?).await?;
    require_controller_node(&nodes)?;

    let nodes = nodes.into_iter().map(|node| DescribedNode {
        name: node.name,
        role: node.role,
        witness: node.witness,
        address: node.address,
        docker: false,
        config: K3sConfig::default(),
        ignored: Vec::new(),
    });
    Ok(without_settings(TcpPort::API, nodes.collect()))
}

/// Returns the port on which a server with these settings serves the API. k3s's default is 6443.
pub(super) fn api_port(settings: &EffectiveSettings) -> Result<TcpPort> {
    let port = settings.value("https-listen-port").unwrap_or("6443");
    Ok(port.parse()?)
}

fn unmanaged_server(k3s: &K3sHost) -> Result<Arc<Installation>> {
    let server = k3s
        .installation()
        .filter(|k3s| k3s.role == Role::Server)
        .ok_or_else(|| {
            Error::refused("no k3s server found on this host")
                .hint("specify a host on which a systemd unit runs `k3s server`")
        })?;

    if Membership::load(k3s)?.is_some() {
        return Err(Error::refused("smartup already manages this server")
            .hint("pass the config of the cluster with `-f FILE` instead of naming a server"));
    }
    if server.origin == Origin::Managed {
        return Err(Error::refused(format!(
            "this server does not need to be adopted, because smartup can manage {} directly",
            server.unit
        ))
        .hint("list the hosts in cluster.yaml, and run `smartup apply`"));
    }

    Ok(server)
}

/// Lists the nodes. With `with_settings`, each node has the settings with which its k3s started.
async fn describe_nodes(
    k3s: &K3sHost,
    unit: &str,
    with_settings: bool,
) -> Result<Vec<DescribedNode>> {
    let with_hint = |e: Error| e.hint(format!("check the log with `journalctl -u {unit}`"));
    let client = admin_client(k3s, None).await.map_err(with_hint)?;

    let mut nodes = Vec::new();
    for node in kubernetes::list_nodes(&client).await.map_err(with_hint)? {
        let reported = k3s::reported_settings(&client, &node.name).await?;
        let docker = reported.as_ref().is_some_and(|own| own.is_true("docker"));
        let config = match reported {
            _ if !with_settings => K3sConfig::default(),
            Some(settings) => settings.to_config(),
            None => return Err(no_settings_error(&node.name)),
        };

        nodes.push(DescribedNode {
            name: node.name,
            role: node.role,
            witness: node.witness,
            address: node.address,
            docker,
            config,
            ignored: Vec::new(),
        });
    }

    if nodes.is_empty() {
        return Err(with_hint(Error::failed("the cluster has no nodes")));
    }
    Ok(nodes)
}

/// Returns the error for a Node whose k3s settings are unknown. Using an empty config instead would
/// remove all shared settings from cluster.yaml.
fn no_settings_error(node: &str) -> Error {
    Error::failed(format!(
        "cannot read the k3s settings of the Node {node}: the annotation k3s.io/node-args is \
         missing"
    ))
    .hint(
        "wait until k3s has started on the node, and try again. If the node does not run k3s, \
         write cluster.yaml manually, and run `smartup adopt` without SERVER",
    )
}

/// Returns the flag with which k3s is queried for a key. Every type of flag accepts the value 0, and
/// the real value of a misspelled key could be a secret.
fn key_flag(key: &str) -> String {
    format!("--{key}=0")
}

/// Returns one flag for each key of the nodes with this role. `data-dir` is omitted, because k3s
/// could unpack itself into that directory.
fn key_flags(nodes: &[DescribedNode], role: Role) -> K3sFlags {
    let keys: BTreeSet<&str> = nodes
        .iter()
        .filter(|node| node.role == role)
        .flat_map(|node| node.config.iter().map(|(key, _)| key))
        .filter(|key| *key != "data-dir" && k3s_keys::owned(key).is_none())
        .collect();
    keys.into_iter().map(key_flag).collect()
}

/// Moves the keys of the `unknown` flags from `config` to `ignored`. The annotation of a server also
/// contains the keys that k3s skipped.
fn remove_unknown_keys(nodes: &mut [DescribedNode], role: Role, unknown: &K3sFlags) {
    for node in nodes.iter_mut().filter(|node| node.role == role) {
        node.ignored = node
            .config
            .iter()
            .filter(|(key, _)| unknown.iter().any(|flag| flag == key_flag(key)))
            .map(|(key, _)| key.to_owned())
            .collect();
        for key in &node.ignored {
            node.config.remove(key);
        }
    }
}

/// Returns the variables that a new server needs: the secret settings and the proxy variables.
fn shared_variables(settings: &EffectiveSettings) -> BTreeMap<String, EnvVariable> {
    let secrets = SECRET_KEYS
        .into_iter()
        .filter_map(|key| Some((k3s_keys::secret_variable(key)?, settings.value(key)?, true)));
    let proxies = PROXY_VARIABLES.into_iter().filter_map(|name| {
        let value = settings.variable(name).filter(|value| !value.is_empty())?;
        Some((name, value, value.contains('@')))
    });

    secrets
        .chain(proxies)
        .map(|(name, value, secret)| {
            let value = SecretText(value.to_owned());
            (name.to_owned(), EnvVariable { value, secret })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use k3s::SettingSources;

    use super::*;

    fn settings(config: &str, env: &[(&str, &str)]) -> EffectiveSettings {
        let env = env
            .iter()
            .map(|&(name, value)| (name.to_owned(), value.to_owned()));
        let sources = SettingSources {
            argv: vec!["server".to_owned()],
            env: vec![(None, env.collect())],
            files: vec![("/etc/rancher/k3s/config.yaml".into(), config.to_owned())],
        };
        sources.evaluate().unwrap()
    }

    fn node(role: Role, config: &str) -> DescribedNode {
        DescribedNode {
            name: role.to_string(),
            role,
            witness: false,
            address: "10.0.0.1".to_owned(),
            docker: false,
            config: settings(config, &[]).to_config(),
            ignored: Vec::new(),
        }
    }

    #[test]
    fn unknown_keys_are_removed_per_role() {
        let config = "no-deploy: traefik\ndebug: true\ndata-dir: /srv/k3s\ncluster-init: true\n";
        let mut nodes = [node(Role::Server, config), node(Role::Agent, "v: 2\n")];
        let flags = key_flags(&nodes, Role::Server);
        assert_eq!(
            flags.iter().collect::<Vec<_>>(),
            ["--debug=0", "--no-deploy=0"]
        );
        let unknown = K3sFlags::parse("--no-deploy=0 --v=0");
        remove_unknown_keys(&mut nodes, Role::Server, &unknown);
        assert_eq!(nodes[0].ignored, ["no-deploy"]);
        assert_eq!(nodes[0].config.value("no-deploy"), None);
        assert_eq!(nodes[0].config.value("debug"), Some("true"));
        assert_eq!(nodes[1].config.value("v"), Some("2"));
    }

    #[test]
    fn credentials_are_marked_as_secret_and_tokens_are_omitted() {
        let env = [
            ("AWS_ACCESS_KEY_ID", "overridden"),
            ("AWS_SECRET_ACCESS_KEY", "key"),
            ("HTTPS_PROXY", "http://user:password@proxy"),
            ("HTTP_PROXY", ""),
            ("K3S_TOKEN", "token"),
            ("no_proxy", "example.org"),
        ];
        let variables = shared_variables(&settings("etcd-s3-access-key: id\n", &env));
        let variables: Vec<_> = variables
            .iter()
            .map(|(name, variable)| (name.as_str(), variable.value.0.as_str(), variable.secret))
            .collect();
        assert_eq!(
            variables,
            [
                ("AWS_ACCESS_KEY_ID", "id", true),
                ("AWS_SECRET_ACCESS_KEY", "key", true),
                ("HTTPS_PROXY", "http://user:password@proxy", true),
                ("no_proxy", "example.org", false),
            ]
        );
    }

    #[test]
    fn the_port_defaults_to_the_port_of_k3s() {
        let port = |config| api_port(&settings(config, &[])).unwrap().get();
        assert_eq!(port("debug: true\n"), 6443);
        assert_eq!(port("https-listen-port: 7443\n"), 7443);
    }
}
