//! Runs the node components: fetches certificates from a server, and starts containerd, kubelet,
//! kube-proxy and the pod network.

use crate::client::Remote;
use crate::layout::{directory, write};
use crate::node::loadbalancer::LoadBalancer;
use crate::node::{containerd, network, network_policy, node_config};
use crate::options::cluster_config::{ClusterConfig, joined};
use crate::options::settings::Node;
use crate::process::kubernetes_component;
use crate::security::kubeconfig::{self, by_reference};
use crate::security::node_password;
use crate::{error, info, release};
use anyhow::{Context as _, Result, anyhow, bail};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Joins the node to the cluster at `url`, and runs the node components until the process ends.
/// `ready` is called once all components run. Without flannel, `ready` also waits until the node is
/// Ready, unless the network policy controller is disabled.
///
/// # Errors
/// Fails on the errors that are also fatal for a real k3s agent. Retries if the server is
/// unreachable or rejects a request.
pub async fn run(
    node: Node,
    url: &str,
    balancer: Option<(LoadBalancer, String)>,
    token: &str,
    args: &[String],
    ready: impl FnOnce(),
) -> Result<()> {
    // A node that has already joined also authenticates with its certificate, because the token may
    // have expired.
    let read_kubelet_file = |extension: &str| {
        std::fs::read(node.layout.agent(&format!("client-kubelet.{extension}"))).ok()
    };
    let certificate = read_kubelet_file("crt").zip(read_kubelet_file("key"));
    let remote = loop {
        match Remote::connect(
            url,
            token,
            "node",
            certificate.as_ref().map(|(crt, key)| (&crt[..], &key[..])),
        )
        .await
        {
            Ok(remote) => break remote,
            Err(e) => error!("Failed to validate connection to cluster at {url}: {e:#}"),
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    };
    let config = loop {
        match fetch(&node, &remote).await {
            Ok(config) => break config,
            Err(e) => info!("Waiting to retrieve agent configuration: {e:#}"),
        }
        // The local server starts quickly. A remote server is polled at the same interval as in
        // k3s.
        tokio::time::sleep(Duration::from_millis(if balancer.is_some() {
            5000
        } else {
            500
        }))
        .await;
    };
    let addresses = node.ips(&config);
    config.check_families(&addresses)?;
    let layout = &node.layout;
    let kubeconfig = |name: &str, client: &str| {
        let (path, client) = (
            layout.agent(&format!("{name}.kubeconfig")),
            format!("client-{client}"),
        );
        let (crt, key) = (
            layout.agent(&format!("{client}.crt")),
            layout.agent(&format!("{client}.key")),
        );
        by_reference(&path, url, &layout.agent("server-ca.crt"), &crt, &key).map(|()| path)
    };
    let kubelet = kubeconfig("kubelet", "kubelet")?;
    let proxy = kubeconfig("kubeproxy", "kube-proxy")?;
    // Of the three kubeconfigs, only this kubeconfig grants read access to all Nodes.
    let controller = kubeconfig("k3scontroller", "k3s-controller")?;
    containerd::start(&node, config.has_flannel()).await?;
    wait_for_api(&kubelet).await;
    start_kubelet(&node, &config, &kubelet).await?;
    start_kube_proxy(&node, &config, &proxy).await?;
    if config.has_flannel() {
        tokio::spawn(network::run_flannel(
            node.clone(),
            config.cluster_cidrs.clone(),
            controller.clone(),
        ));
    } else {
        network::enable_forwarding();
    }
    tokio::spawn(node_config::publish(
        node.clone(),
        addresses,
        kubelet.clone(),
        args.to_vec(),
    ));
    if let Some((balancer, original)) = balancer {
        tokio::spawn(balancer.follow(original, controller));
    }
    if !config.has_flannel() && !config.disable_network_policy {
        network_policy::wait_for_node(&node.name, &kubelet).await?;
    }
    ready();
    std::future::pending().await
}

/// Fetches the cluster configuration and the node's certificates from a server. Writes the
/// certificates to disk and returns the configuration.
async fn fetch(node: &Node, remote: &Remote) -> Result<ClusterConfig> {
    let config: ClusterConfig = serde_json::from_slice(&remote.get("/v1-k3s/config", &[]).await?)?;
    let password = node_password::load_or_generate().context("cannot read the node password")?;
    let ip = joined(&node.ips(&config), ",");
    let headers = [
        ("k3s-Node-Name", node.name.as_str()),
        ("k3s-Node-Password", &password),
        ("k3s-Node-IP", &ip),
    ];
    let agent = |f: &str| node.layout.agent(f);
    for name in ["client-kubelet", "serving-kubelet"] {
        let pem = remote.get(&format!("/v1-k3s/{name}.crt"), &headers).await.map_err(|e| {
            if e.to_string().contains(": 403 ") {
                anyhow!("Node password rejected, duplicate hostname or contents of '/etc/rancher/node/password' may not match server node-passwd entry, try enabling a unique node name with the --with-node-id flag")
            } else {
                e
            }
        })?;
        split(
            &pem,
            &agent(&format!("{name}.crt")),
            &agent(&format!("{name}.key")),
        )?;
    }
    let pem = remote.get("/v1-k3s/client-kube-proxy.crt", &[]).await?;
    split(
        &pem,
        &agent("client-kube-proxy.crt"),
        &agent("client-kube-proxy.key"),
    )?;
    let pem = remote.get("/v1-k3s/client-k3s-controller.crt", &[]).await?;
    split(
        &pem,
        &agent("client-k3s-controller.crt"),
        &agent("client-k3s-controller.key"),
    )?;
    for name in ["client-ca.crt", "server-ca.crt"] {
        write(
            &agent(name),
            &remote.get(&format!("/v1-k3s/{name}"), &[]).await?,
            0o644,
        )?;
    }
    Ok(config)
}

/// Splits a PEM bundle into a certificate file and a private key file.
fn split(pem: &[u8], crt: &Path, key: &Path) -> Result<()> {
    let text = std::str::from_utf8(pem)?;
    let at = text
        .rfind("-----BEGIN")
        .filter(|at| text[*at..].contains("PRIVATE KEY"));
    let Some(at) = at else {
        bail!("the server sent no key for {}", crt.display())
    };
    write(crt, &pem[..at], 0o644)?;
    write(key, &pem[at..], 0o600)
}

/// Polls until the API server responds. The kubelet would retry only every few seconds.
async fn wait_for_api(kubelet: &Path) {
    loop {
        if let Ok(client) = kubeconfig::client(kubelet).await
            && kubeconfig::with_timeout(client.apiserver_version())
                .await
                .is_ok()
        {
            return;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn start_kubelet(node: &Node, config: &ClusterConfig, kubeconfig: &Path) -> Result<()> {
    let agent = |f: &str| node.layout.agent(f);
    directory(&agent("pod-manifests"))?;
    let text = serde_json::json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {
            "anonymous": {"enabled": false},
            "webhook": {"enabled": true},
            "x509": {"clientCAFile": agent("client-ca.crt")},
        },
        "authorization": {"mode": "Webhook"},
        "cgroupDriver": "cgroupfs",
        "clusterDNS": config.dns,
        "clusterDomain": config.domain,
        "containerRuntimeEndpoint": format!("unix://{}", containerd::SOCKET),
        // The lab's hosts share the machine's disk, which may be nearly full.
        "evictionHard": {"imagefs.available": "1%", "nodefs.available": "1%"},
        "failCgroupV1": release::refuses_cgroup_v1(),
        "failSwapOn": false,
        "healthzBindAddress": "127.0.0.1",
        "imageGCHighThresholdPercent": 100,
        // Status changes are reported within 2 s. An unchanged status needs no frequent writes.
        "nodeStatusReportFrequency": "1m",
        "nodeStatusUpdateFrequency": "2s",
        "registerWithTaints": node.taints.iter().map(|taint| parse_taint(taint)).collect::<Result<Vec<_>>>()?,
        "resolvConf": resolv_conf(&agent("etc/resolv.conf"))?,
        "serializeImagePulls": false,
        "staticPodPath": agent("pod-manifests"),
        "tlsCertFile": agent("serving-kubelet.crt"),
        "tlsPrivateKeyFile": agent("serving-kubelet.key"),
        "volumePluginDir": agent("volume-plugins"),
    });
    // As in k3s, the defaults are a drop-in file that additional drop-ins can override.
    let directory = agent("etc/kubelet.conf.d");
    write(
        &directory.join("00-k3s-defaults.conf"),
        text.to_string().as_bytes(),
        0o600,
    )?;
    let mut labels = vec![
        "beta.kubernetes.io/instance-type=k3s".to_owned(),
        "node.kubernetes.io/instance-type=k3s".to_owned(),
    ];
    labels.extend(node.labels.iter().cloned());
    let flags = [
        ("config-dir", directory.display().to_string()),
        ("hostname-override", node.name.clone()),
        ("kubeconfig", kubeconfig.display().to_string()),
        ("node-ip", joined(&node.ips(config), ",")),
        ("node-labels", labels.join(",")),
        ("read-only-port", "0".to_owned()),
    ];
    kubernetes_component("kubelet", &flags, &node.kubelet_args).await
}

/// Converts a taint of the form `key=value:Effect` or `key:Effect` to the format of the kubelet
/// configuration.
fn parse_taint(text: &str) -> Result<serde_json::Value> {
    let (key, effect) = text
        .rsplit_once(':')
        .with_context(|| format!("invalid taint spec: {text}"))?;
    let (key, value) = key.split_once('=').unwrap_or((key, ""));
    Ok(serde_json::json!({"key": key, "value": value, "effect": effect}))
}

/// Returns the path of a `resolv.conf` for the kubelet, which requires an existing file. As in k3s,
/// generates the file `fallback` if the host has no name server.
fn resolv_conf(fallback: &Path) -> Result<PathBuf> {
    for file in ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"] {
        if std::fs::read_to_string(file)
            .is_ok_and(|t| t.lines().any(|l| l.trim_start().starts_with("nameserver")))
        {
            return Ok(file.into());
        }
    }

    write(fallback, b"nameserver 8.8.8.8\n", 0o644)?;
    Ok(fallback.to_owned())
}

async fn start_kube_proxy(node: &Node, config: &ClusterConfig, kubeconfig: &Path) -> Result<()> {
    if config.disable_kube_proxy {
        return Ok(());
    }
    let flags = [
        ("cluster-cidr", joined(&config.cluster_cidrs, ",")),
        // The lab hosts share a kernel, so a host must not change the conntrack limits.
        ("conntrack-max-per-core", "0".to_owned()),
        ("conntrack-tcp-timeout-close-wait", "0s".to_owned()),
        ("conntrack-tcp-timeout-established", "0s".to_owned()),
        ("healthz-bind-address", "127.0.0.1".to_owned()),
        ("hostname-override", node.name.clone()),
        ("kubeconfig", kubeconfig.display().to_string()),
        ("proxy-mode", "iptables".to_owned()),
    ];
    kubernetes_component("kube-proxy", &flags, &node.kube_proxy_args).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taints_are_parsed() {
        assert_eq!(
            parse_taint("a/b=c:NoSchedule").unwrap(),
            serde_json::json!({"key": "a/b", "value": "c", "effect": "NoSchedule"})
        );
        assert_eq!(
            parse_taint("a:NoExecute").unwrap(),
            serde_json::json!({"key": "a", "value": "", "effect": "NoExecute"})
        );
        assert!(parse_taint("a=b").is_err());
    }

    #[test]
    fn bundles_are_split() {
        let dir = tempfile::tempdir().unwrap();
        let (crt, key) = (dir.path().join("c"), dir.path().join("k"));
        let c = "-----BEGIN CERTIFICATE-----\nx\n-----END CERTIFICATE-----\n";
        let k = "-----BEGIN PRIVATE KEY-----\ny\n-----END PRIVATE KEY-----\n";
        split(format!("{c}{c}{k}").as_bytes(), &crt, &key).unwrap();
        assert_eq!(std::fs::read_to_string(&crt).unwrap(), format!("{c}{c}"));
        assert_eq!(std::fs::read_to_string(&key).unwrap(), k);
        assert!(split(c.as_bytes(), &crt, &key).is_err());
    }
}
