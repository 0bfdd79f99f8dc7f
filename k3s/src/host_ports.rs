//! Detects and restores the iptables rules of hostPorts.
//!
//! The CNI plugin `portmap` creates the rules of a pod once, when the pod starts. No component
//! creates the rules again after a firewall reload has flushed them. The container runtime caches
//! the input and the result of each CNI call, which is enough to repeat the call.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use config::json::{lenient, lenient_list, read_or_default};
use derive_more::Display;
use serde::Deserialize;
use serde_json::{Value, json};
use system::{Context as _, Error, Host, Result, StateChange, Step, StepState};

use crate::{K3sHost, paths};

/// The directory in which libcni caches one file for each network interface of a pod.
const CACHE: &str = "/var/lib/cni/results";
const DEFAULT_PLUGINS: &str = "/opt/cni/bin";
const PLUGIN: &str = "portmap";
/// The iptables chain in the table `nat` that contains the hostPort rules. Each rule has the ID of
/// a pod sandbox in its comment.
const CHAIN: &str = "CNI-HOSTPORT-DNAT";
/// The delay before missing hostPort rules are checked a second time. A terminating pod loses its
/// rules before its CNI cache entry, and a restored rule of such a pod would shadow the hostPort of
/// the next pod.
const RECHECK_DELAY: Duration = Duration::from_secs(2);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// A running pod whose hostPorts have no iptables rules.
#[derive(Debug, Clone, Display)]
#[display("{pod} ({})", ports.join(", "))]
pub struct LostHostPorts {
    /// The pod whose hostPort rules are missing, as `NAMESPACE/NAME`.
    pub pod: String,
    ports: Vec<String>,
    call: PortmapCall,
}

/// The parameters with which the container runtime called the CNI plugin `portmap` to create the
/// hostPort rules of a pod.
#[derive(Debug, Clone)]
struct PortmapCall {
    cache_file: PathBuf,
    container_id: String,
    netns: PathBuf,
    interface: String,
    /// The binary that lists the hostPort rules of the pod: `iptables`, or `ip6tables` for a pod
    /// that has only IPv6 addresses.
    iptables: &'static str,
    /// The JSON request that the CNI plugin `portmap` reads from standard input, as in section 3 of
    /// the CNI specification.
    request: Value,
}

/// The relevant fields of a libcni cache file in [`CACHE`], which records the CNI call for one
/// network interface of a pod.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CacheEntry {
    container_id: String,
    if_name: String,
    network_name: String,
    /// The CNI network configuration list of the cached call, as base64-encoded JSON.
    config: String,
    /// The path of the network namespace of the pod. `None` with older versions of libcni, which
    /// omit this field.
    netns: Option<PathBuf>,
    #[serde(default)]
    cni_args: Vec<(String, String)>,
    #[serde(default)]
    capability_args: CapabilityArgs,
    result: Value,
}

/// The runtime arguments of a cached CNI call. The port mappings remain JSON, because a repeated
/// call needs all fields.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CapabilityArgs {
    port_mappings: Value,
}

/// Returns the running pods on this host whose hostPort rules are missing.
///
/// Runs no binary if no pod has a hostPort. Takes at least 2 seconds if a rule is missing. Covers
/// only pods for which containerd called `portmap` with the iptables backend.
///
/// # Errors
/// Fails if iptables cannot list the rules.
pub async fn lost_host_ports(k3s: &K3sHost) -> Result<Vec<LostHostPorts>> {
    let suspects = without_rules(k3s, read_cache(k3s, Path::new(CACHE))?).await?;
    if suspects.is_empty() {
        return Ok(suspects);
    }
    tokio::time::sleep(RECHECK_DELAY).await;
    let mut lost = without_rules(k3s, suspects).await?;
    lost.retain(|pod| pod.call.is_current(k3s));
    Ok(lost)
}

/// Returns every running pod that has hostPorts, sorted by name.
fn read_cache(k3s: &K3sHost, directory: &Path) -> Result<Vec<LostHostPorts>> {
    let mut pods: Vec<LostHostPorts> = k3s
        .fs
        .entries(directory)?
        .into_iter()
        .filter_map(|entry| {
            // The container runtime can write or delete an entry at any time.
            let content = k3s.fs.read(&entry).ok()?;
            if has_unrecognized_host_ports(&content) {
                tracing::warn!(
                    "cannot check the hostPorts in {}: unknown format",
                    entry.display()
                );
            }
            LostHostPorts::parse(entry, &content)
        })
        .filter(|pod| pod.call.is_current(k3s))
        .collect();
    pods.sort_by(|a, b| a.pod.cmp(&b.pod));
    Ok(pods)
}

/// Returns true if a complete cache entry has hostPorts in an unknown format. Such an entry is no
/// error, because other container runtimes share the cache.
fn has_unrecognized_host_ports(content: &[u8]) -> bool {
    let Ok(json) = serde_json::from_slice::<Value>(content) else {
        return false;
    };
    if !json.to_string().to_lowercase().contains("\"hostport\":") {
        return false;
    }
    let Ok(entry) = CacheEntry::deserialize(&json) else {
        return true;
    };

    let mappings = entry.capability_args.port_mappings;
    !mappings.is_array() || items(&mappings).any(|mapping| describe_mapping(mapping).is_none())
}

async fn without_rules(k3s: &K3sHost, mut pods: Vec<LostHostPorts>) -> Result<Vec<LostHostPorts>> {
    let mut listings = BTreeMap::new();
    for binary in ["iptables", "ip6tables"] {
        if pods.iter().any(|pod| pod.call.iptables == binary) {
            // Without iptables, portmap uses nftables directly.
            if let Some(path) = search_path(k3s)
                .iter()
                .find_map(|directory| k3s.which(directory.join(binary)))
            {
                listings.insert(binary, list_rules(k3s, &path.to_string_lossy()).await?);
            }
        }
    }
    pods.retain(|pod| {
        let rules = listings.get(pod.call.iptables);
        rules.is_some_and(|rules| !has_rule(rules, &pod.call.container_id))
    });
    Ok(pods)
}

/// Returns the output of `iptables -S` for the hostPort chain [`CHAIN`], or for the whole table
/// `nat` if the chain cannot be listed.
async fn list_rules(k3s: &K3sHost, iptables: &str) -> Result<String> {
    let chain = k3s
        .run(iptables, &["-w", "-t", "nat", "-S", CHAIN], COMMAND_TIMEOUT)
        .await?;
    if chain.success() {
        return Ok(chain.stdout);
    }

    // The error for a missing chain differs between versions of iptables. The whole table can be
    // large, but its listing succeeds without the chain.
    let table = k3s
        .run(iptables, &["-w", "-t", "nat", "-S"], COMMAND_TIMEOUT)
        .await?;
    if table.success() {
        return Ok(table.stdout);
    }
    Err(Error::failed(format!(
        "cannot list the hostPort rules with {iptables}: {}",
        table.last_lines(2)
    )))
}

fn has_rule(listing: &str, container_id: &str) -> bool {
    let prefix = format!("-A {CHAIN} ");
    listing
        .lines()
        .any(|rule| rule.starts_with(&prefix) && rule.contains(container_id))
}

/// Returns a PATH that selects the same iptables as k3s does: the binary of the host, unless the
/// host has none or the k3s setting `prefer-bundled-bin` is true.
fn search_path(k3s: &K3sHost) -> Vec<PathBuf> {
    let own = k3s.env_var("PATH").unwrap_or_default();
    let of_host: Vec<PathBuf> = std::env::split_paths(&own).collect();
    let bundled = paths::bundled_tools(k3s);
    let settings = k3s.installation().and_then(|own| own.settings(k3s).ok());
    if settings.is_some_and(|settings| settings.is_true("prefer-bundled-bin")) {
        [bundled, of_host].concat()
    } else {
        [of_host, bundled].concat()
    }
}

/// Returns the directories of `bin_dir` and `bin_dirs` in a containerd config, followed by
/// [`DEFAULT_PLUGINS`].
fn plugin_directories(containerd_config: &str) -> Vec<PathBuf> {
    containerd_config
        .lines()
        .filter_map(|line| line.split_once('='))
        .filter(|(key, _)| matches!(key.trim(), "bin_dir" | "bin_dirs"))
        .flat_map(|(_, value)| value.split(['"', '\'']).skip(1).step_by(2))
        .chain([DEFAULT_PLUGINS])
        .map(PathBuf::from)
        .collect()
}

/// A CNI network configuration. The plugins remain JSON, because a repeated call needs all fields.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NetworkConfigList {
    cni_version: Value,
    #[serde(deserialize_with = "lenient_list")]
    plugins: Vec<Value>,
}

/// The settings of a plugin in a CNI network configuration.
#[derive(Default, Deserialize)]
#[serde(default)]
struct PluginConfig {
    #[serde(rename = "type", deserialize_with = "lenient")]
    kind: String,
    #[serde(deserialize_with = "lenient")]
    capabilities: PluginCapabilities,
    #[serde(deserialize_with = "lenient")]
    backend: String,
}

/// The runtime arguments that a CNI plugin accepts.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PluginCapabilities {
    #[serde(deserialize_with = "lenient")]
    port_mappings: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CniResult {
    #[serde(deserialize_with = "lenient")]
    cni_version: Option<Value>,
    #[serde(deserialize_with = "lenient_list")]
    interfaces: Vec<CniInterface>,
    #[serde(deserialize_with = "lenient_list")]
    ips: Vec<CniAddress>,
}

/// A network interface in a CNI result. `sandbox` is the path of the network namespace of the pod.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CniInterface {
    #[serde(deserialize_with = "lenient")]
    sandbox: Option<String>,
}

/// An IP address in a CNI result, in CIDR notation.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CniAddress {
    #[serde(deserialize_with = "lenient")]
    address: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CniError {
    #[serde(deserialize_with = "lenient")]
    msg: Option<String>,
}

impl LostHostPorts {
    /// Parses a cache entry. Returns `None` unless `portmap` has created iptables rules for the pod.
    fn parse(cache_file: PathBuf, content: &[u8]) -> Option<Self> {
        let entry: CacheEntry = serde_json::from_slice(content).ok()?;
        let mappings = &entry.capability_args.port_mappings;
        let ports: Vec<String> = items(mappings).filter_map(describe_mapping).collect();
        if ports.is_empty() {
            return None;
        }

        let config = STANDARD.decode(&entry.config).ok()?;
        let list: NetworkConfigList = serde_json::from_slice(&config).ok()?;
        let plugin = list.plugins.iter().find(|plugin| {
            let plugin: PluginConfig = read_or_default(plugin);
            plugin.kind == PLUGIN
                && plugin.capabilities.port_mappings
                && plugin.backend != "nftables"
        })?;

        let result: CniResult = read_or_default(&entry.result);
        let version = result.cni_version.unwrap_or(list.cni_version);
        let mut request = plugin.as_object()?.clone();
        for (key, value) in [
            ("name", json!(entry.network_name)),
            ("cniVersion", version),
            ("prevResult", entry.result.clone()),
            ("runtimeConfig", json!({ "portMappings": mappings })),
        ] {
            request.insert(key.to_owned(), value);
        }

        let sandbox = result.interfaces.into_iter().find_map(|link| link.sandbox);
        let addresses: Vec<String> = result.ips.into_iter().filter_map(|ip| ip.address).collect();
        let ipv6_only = !addresses.is_empty() && addresses.iter().all(|ip| ip.contains(':'));

        let args: BTreeMap<String, String> = entry.cni_args.into_iter().collect();
        let namespace = args.get("K8S_POD_NAMESPACE")?;
        let name = args.get("K8S_POD_NAME")?;

        Some(Self {
            pod: format!("{namespace}/{name}"),
            ports,
            call: PortmapCall {
                cache_file,
                container_id: entry.container_id,
                netns: sandbox.map(PathBuf::from).or(entry.netns)?,
                interface: entry.if_name,
                iptables: if ipv6_only { "ip6tables" } else { "iptables" },
                request: Value::Object(request),
            },
        })
    }

    /// Recreates the missing hostPort rules of the pod by calling the CNI plugin `portmap` again.
    /// The pod keeps running.
    ///
    /// # Errors
    /// Fails if the plugin is missing, fails, or takes longer than 30 seconds.
    pub async fn restore(&self, k3s: &K3sHost) -> Result<()> {
        self.call.repeat(k3s).await.map_err(|error| {
            let (namespace, name) = self.pod.split_once('/').unwrap_or_default();
            Error::failed(format!("cannot restore the hostPort rules of pod {self}"))
                .because(error)
                .hint(format!(
                    "run `kubectl -n {namespace} delete pod {name}`. A recreated pod gets new rules"
                ))
        })
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The host port and the protocol of a port mapping. containerd capitalizes the keys, unlike the
/// CNI conventions.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PortMapping {
    #[serde(rename = "HostPort", deserialize_with = "lenient")]
    containerd_port: Option<u64>,
    #[serde(rename = "Protocol", deserialize_with = "lenient")]
    containerd_protocol: Option<String>,
    #[serde(deserialize_with = "lenient")]
    host_port: Option<u64>,
    #[serde(deserialize_with = "lenient")]
    protocol: Option<String>,
}

/// Formats a port mapping, for example as `8080/tcp`.
fn describe_mapping(mapping: &Value) -> Option<String> {
    let mapping: PortMapping = read_or_default(mapping);
    let port = mapping.containerd_port.or(mapping.host_port)?;
    let protocol = mapping.containerd_protocol.or(mapping.protocol)?;
    Some(format!("{port}/{protocol}"))
}

impl PortmapCall {
    /// Returns true if the CNI cache file and the network namespace of the pod still exist. A cache
    /// file alone can outlive its pod after a reboot.
    fn is_current(&self, k3s: &K3sHost) -> bool {
        // An unreadable path must not delete the rules of a running pod.
        [&self.cache_file, &self.netns]
            .iter()
            .all(|path| k3s.fs.exists(path).unwrap_or(true))
    }

    async fn repeat(&self, k3s: &K3sHost) -> Result<()> {
        self.run(k3s, "ADD").await?;
        if !self.is_current(k3s) {
            // The pod was deleted in the meantime, so nothing else would remove the new rules.
            self.run(k3s, "DEL").await?;
        }
        Ok(())
    }

    async fn run(&self, k3s: &K3sHost, operation: &str) -> Result<()> {
        let config = paths::data(k3s).join("agent/etc/containerd/config.toml");
        let directories = plugin_directories(&k3s.fs.read_text(config)?.unwrap_or_default());
        let directory = directories
            .iter()
            .find(|directory| k3s.which(directory.join(PLUGIN)).is_some())
            .ok_or_else(|| Error::failed("the CNI plugin portmap is not installed"))?;
        let path = std::env::join_paths(search_path(k3s))
            .context("cannot add the binaries of k3s to PATH")?;

        // A CNI plugin reads its request from standard input, and its parameters from variables.
        let args = [
            "-c".to_owned(),
            r#"printf %s "$0" | env "$@""#.to_owned(),
            self.request.to_string(),
            format!("PATH={}", path.display()),
            format!("CNI_COMMAND={operation}"),
            format!("CNI_CONTAINERID={}", self.container_id),
            format!("CNI_NETNS={}", self.netns.display()),
            format!("CNI_IFNAME={}", self.interface),
            format!("CNI_PATH={}", directory.display()),
            directory.join(PLUGIN).display().to_string(),
        ];
        let output = k3s
            .run("sh", &args, COMMAND_TIMEOUT)
            .await
            .context("cannot run portmap")?;

        if output.success() {
            return Ok(());
        }
        // A CNI plugin reports an error as JSON on its standard output.
        let reported: CniError = serde_json::from_str(&output.stdout).unwrap_or_default();

        let cause = reported.msg.as_deref().unwrap_or(&output.stderr).trim();
        Err(Error::failed(format!("portmap failed: {cause}")))
    }
}

/// The step that restores the missing hostPort rules of running pods. The rules belong to the
/// container runtime, so the step writes nothing to the journal.
#[derive(Debug, Clone)]
pub struct HostPortsStep {
    pub k3s: K3sHost,
}

#[async_trait(?Send)]
impl Step for HostPortsStep {
    fn name(&self) -> String {
        "hostPort rules".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let lost = lost_host_ports(&self.k3s).await?;
        let changes = lost
            .iter()
            .map(|pod| StateChange::new(format!("restore the hostPort rules of pod {pod}")));
        Ok(StepState::from_changes(changes.collect()))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        // One failure must not leave the other pods unreachable.
        let mut failures = Vec::new();
        for pod in lost_host_ports(&self.k3s).await? {
            failures.extend(pod.restore(&self.k3s).await.err());
        }
        let last = failures.pop();
        for error in failures {
            host.reporter.warn(error.chain(), error.hint);
        }
        last.map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn portmap() -> Value {
        json!({ "type": "portmap", "snat": true, "capabilities": { "portMappings": true } })
    }

    fn entry(plugin: &Value, netns: &Path) -> Value {
        let list = json!({
            "name": "cbr0", "cniVersion": "1.0.0", "plugins": [{ "type": "flannel" }, plugin],
        });
        json!({
            "containerId": "abc123", "ifName": "eth0", "networkName": "cbr0",
            "config": STANDARD.encode(list.to_string()),
            "cniArgs": [["K8S_POD_NAME", "web"], ["K8S_POD_NAMESPACE", "default"]],
            "capabilityArgs": { "portMappings": [
                { "HostPort": 8080, "ContainerPort": 80, "Protocol": "tcp", "HostIP": "" },
                { "hostPort": 53, "containerPort": 5353, "protocol": "udp" },
            ] },
            "result": {
                "cniVersion": "1.0.0",
                "interfaces": [{ "name": "cni0" }, { "name": "eth0", "sandbox": netns }],
                "ips": [{ "address": "10.42.0.5/24", "interface": 1 }],
            },
        })
    }

    fn parse(entry: &Value) -> Option<LostHostPorts> {
        LostHostPorts::parse("entry".into(), entry.to_string().as_bytes())
    }

    #[test]
    fn the_request_repeats_the_call_of_the_runtime() {
        let entry = entry(&portmap(), Path::new("/run/netns/cni-1"));
        let pod = parse(&entry).unwrap();
        assert_eq!(pod.to_string(), "default/web (8080/tcp, 53/udp)");
        assert_eq!(pod.call.netns, Path::new("/run/netns/cni-1"));
        assert_eq!(pod.call.iptables, "iptables");
        let expected = json!({
            "type": "portmap", "snat": true, "capabilities": { "portMappings": true },
            "name": "cbr0", "cniVersion": "1.0.0", "prevResult": entry["result"],
            "runtimeConfig": entry["capabilityArgs"],
        });
        assert_eq!(pod.call.request, expected);
    }

    #[test]
    fn a_pod_can_have_only_ipv6_and_no_sandbox_in_its_result() {
        let mut entry = entry(&portmap(), Path::new("/unused"));
        entry["result"] = json!({ "ips": [{ "address": "fd00:42::5/64" }] });
        entry["netns"] = json!("/run/netns/cni-2");
        let call = parse(&entry).unwrap().call;
        assert_eq!(call.iptables, "ip6tables");
        assert_eq!(call.netns, Path::new("/run/netns/cni-2"));
        assert_eq!(call.request["cniVersion"], "1.0.0");
    }

    #[test]
    fn pods_without_iptables_rules_are_ignored() {
        let netns = Path::new("/run/netns/cni-1");
        let mut nftables = portmap();
        nftables["backend"] = json!("nftables");
        for plugin in [
            nftables,
            json!({ "type": "portmap" }),
            json!({ "type": "cilium-cni" }),
        ] {
            assert!(parse(&entry(&plugin, netns)).is_none(), "{plugin}");
        }
        for mappings in [json!([]), Value::Null] {
            let mut entry = entry(&portmap(), netns);
            entry["capabilityArgs"]["portMappings"] = mappings;
            assert!(parse(&entry).is_none());
        }
    }

    #[test]
    fn stale_and_incomplete_entries_are_ignored() {
        let cache = tempfile::tempdir().unwrap();
        let deleted = cache.path().join("deleted");
        for (name, content) in [
            ("running", entry(&portmap(), cache.path()).to_string()),
            ("stale", entry(&portmap(), &deleted).to_string()),
            ("incomplete", "{".to_owned()),
        ] {
            std::fs::write(cache.path().join(name), content).unwrap();
        }
        let pods = read_cache(&K3sHost::at("/"), cache.path()).unwrap();
        assert_eq!(pods.len(), 1);
        assert!(pods[0].call.cache_file.ends_with("running"));
        assert!(read_cache(&K3sHost::at("/"), &deleted).unwrap().is_empty());
    }

    #[test]
    fn only_a_rule_in_the_hostport_chain_counts() {
        let listing = "-N CNI-HOSTPORT-DNAT\n\
            -A POSTROUTING -m comment --comment \"id: def456\" -j CNI-1\n\
            -A CNI-HOSTPORT-DNAT -p tcp -m comment --comment \"id: abc123\" -j CNI-DN-1\n";
        assert!(has_rule(listing, "abc123"));
        assert!(!has_rule(listing, "def456"));
    }

    #[test]
    fn the_containerd_config_selects_the_plugin_directories() {
        let config = "bin_dir = \"/a\"\n  bin_dirs = [\"/b\", '/c']\nconf_dir = \"/d\"\n";
        let expected = ["/a", "/b", "/c", DEFAULT_PLUGINS].map(PathBuf::from);
        assert_eq!(plugin_directories(config), expected);
    }

    #[test]
    fn an_unrecognized_entry_is_reported_and_creates_no_rules() {
        let known = entry(&portmap(), Path::new("/run/netns/cni-1")).to_string();
        for text in [known.as_str(), "{", r#"{"ips":[]}"#] {
            assert!(!has_unrecognized_host_ports(text.as_bytes()), "{text}");
        }

        for key in ["containerId", "portMappings", "rotocol"] {
            let changed = known.replace(key, "renamed");
            assert!(has_unrecognized_host_ports(changed.as_bytes()), "{key}");
            assert!(LostHostPorts::parse("entry".into(), changed.as_bytes()).is_none());
        }
    }
}
