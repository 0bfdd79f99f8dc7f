//! Imitates the pod network of flannel: a bridge on each host and a VXLAN device between the hosts,
//! synchronized with the Node objects.

use crate::layout::{Layout, write};
use crate::options::settings::Node;
use crate::process::run;
use crate::security::kubeconfig;
use crate::{error, info};
use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher::{self, watcher};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

const PUBLIC_IP: &str = "flannel.alpha.coreos.com/public-ip";
const BACKEND_DATA: &str = "flannel.alpha.coreos.com/backend-data";
const DEVICE: &str = "flannel.1";

/// A flannel peer: another host with its pod subnet and VXLAN endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Peer {
    subnet: ipnet::Ipv4Net,
    /// The MAC address of the host's VXLAN device.
    mac: String,
    /// The IP address of the flannel peer, to which VXLAN packets are sent.
    address: String,
}

/// Maintains the pod network of this host until the process exits. Pods get only IPv4 addresses.
pub async fn run_flannel(node: Node, cluster_cidrs: Vec<ipnet::IpNet>, kubeconfig: PathBuf) {
    let Some(cluster_cidr) = cluster_cidrs
        .iter()
        .find(|cidr| cidr.addr().is_ipv4())
        .map(ToString::to_string)
    else {
        error!("flannel: the stand-in has no IPv6 pod network");
        return;
    };
    loop {
        if let Err(e) = sync_network(&node, &cluster_cidr, &kubeconfig).await {
            error!("flannel: {e:#}");
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

async fn sync_network(node: &Node, cluster_cidr: &str, kubeconfig: &Path) -> Result<()> {
    let api: kube::Api<NodeObject> = kube::Api::all(kubeconfig::client(kubeconfig).await?);
    let local_subnet = loop {
        let found = kubeconfig::with_timeout(api.get_opt(&node.name)).await?;
        if let Some(subnet) = found.as_ref().and_then(pod_subnet) {
            break subnet;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    let mac = device(node, local_subnet).await?;
    rules(cluster_cidr, local_subnet).await?;
    cni(&node.layout, cluster_cidr, local_subnet)?;
    let annotations = serde_json::json!({"metadata": {"annotations": {
        PUBLIC_IP: node.ip.to_string(),
        BACKEND_DATA: format!("{{\"VtepMAC\":\"{mac}\"}}"),
        "flannel.alpha.coreos.com/backend-type": "vxlan",
        "flannel.alpha.coreos.com/kube-subnet-manager": "true",
    }}});
    api.patch_status(
        &node.name,
        &PatchParams::default(),
        &Patch::Merge(annotations),
    )
    .await?;
    info!(
        "Running flannel backend: {local_subnet} on {DEVICE} over {}",
        node.iface
    );

    let mut peers = BTreeMap::new();
    let mut listed = BTreeMap::new();
    // A watch receives nothing if the server loses power. client-go detects that within 45 s, so
    // use a similar timeout.
    let mut events = std::pin::pin!(watcher(api, watcher::Config::default().timeout(30)));
    while let Some(event) = events.try_next().await? {
        match event {
            watcher::Event::Init => listed.clear(),
            watcher::Event::InitApply(n) => update_peer(&mut listed, &n, &node.name),
            watcher::Event::InitDone => {
                let removed: Vec<Peer> = peers
                    .iter()
                    .filter(|(k, _)| !listed.contains_key(*k))
                    .map(|(_, p): (&String, &Peer)| p.clone())
                    .collect();
                for peer in removed {
                    remove(&peer).await;
                }
                for peer in listed.values() {
                    add(peer).await?;
                }
                peers.clone_from(&listed);
            }
            watcher::Event::Apply(n) => {
                let before = peers
                    .get(n.metadata.name.as_deref().unwrap_or_default())
                    .cloned();
                update_peer(&mut peers, &n, &node.name);
                let after = peers.get(n.metadata.name.as_deref().unwrap_or_default());
                if before.as_ref() != after {
                    if let Some(old) = before {
                        remove(&old).await;
                    }
                    if let Some(new) = after {
                        add(new).await?;
                    }
                }
            }
            watcher::Event::Delete(n) => {
                if let Some(old) = peers.remove(n.metadata.name.as_deref().unwrap_or_default()) {
                    remove(&old).await;
                }
            }
        }
    }
    Ok(())
}

fn update_peer(peers: &mut BTreeMap<String, Peer>, object: &NodeObject, local_name: &str) {
    if let Some(name) = object.metadata.name.as_deref().filter(|n| *n != local_name) {
        match peer(object) {
            Some(peer) => peers.insert(name.to_owned(), peer),
            None => peers.remove(name),
        };
    }
}

/// Returns the IPv4 pod CIDR of a Node, or `None` if no such CIDR is assigned.
fn pod_subnet(object: &NodeObject) -> Option<ipnet::Ipv4Net> {
    let spec = object.spec.as_ref()?;
    spec.pod_cidr
        .iter()
        .chain(spec.pod_cidrs.iter().flatten())
        .find_map(|cidr| cidr.parse().ok())
}

fn peer(object: &NodeObject) -> Option<Peer> {
    let annotations = object.metadata.annotations.as_ref()?;
    let data: serde_json::Value = serde_json::from_str(annotations.get(BACKEND_DATA)?).ok()?;
    Some(Peer {
        subnet: pod_subnet(object)?,
        mac: data["VtepMAC"].as_str()?.to_owned(),
        address: annotations.get(PUBLIC_IP)?.clone(),
    })
}

/// Configures the VXLAN device and returns its MAC address. Recreates the device if the local
/// address or the interface differs.
async fn device(node: &Node, subnet: ipnet::Ipv4Net) -> Result<String> {
    let local = node.ip.to_string();
    let existing: serde_json::Value = run("ip", &["-j", "-d", "link", "show", DEVICE])
        .await
        .ok()
        .and_then(|t| serde_json::from_str(&t).ok())
        .unwrap_or_default();
    let data = &existing[0]["linkinfo"]["info_data"];
    let up_to_date = [&data["local"], &data["local6"]]
        .iter()
        .any(|l| *l == local.as_str())
        && data["link"] == node.iface.as_str();
    if !up_to_date {
        if existing[0].is_object() {
            run("ip", &["link", "del", DEVICE]).await?;
        }
        run(
            "ip",
            &[
                "link",
                "add",
                DEVICE,
                "type",
                "vxlan",
                "id",
                "1",
                "dev",
                &node.iface,
                "local",
                &local,
                "dstport",
                "8472",
                "nolearning",
            ],
        )
        .await?;
    }
    run(
        "ip",
        &[
            "addr",
            "replace",
            &format!("{}/32", subnet.network()),
            "dev",
            DEVICE,
        ],
    )
    .await?;
    run("ip", &["link", "set", DEVICE, "up"]).await?;
    enable_forwarding();
    let shown: serde_json::Value =
        serde_json::from_str(&run("ip", &["-j", "link", "show", DEVICE]).await?)?;
    Ok(shown[0]["address"]
        .as_str()
        .context("flannel.1 has no address")?
        .to_owned())
}

/// Enables IPv4 forwarding and iptables filtering of bridged traffic, which every pod network
/// needs.
pub fn enable_forwarding() {
    write_sysctl("net/ipv4/ip_forward");
    // Some kernels lack this parameter. Bridged traffic then bypasses iptables, which is acceptable
    // in the lab.
    write_sysctl("net/bridge/bridge-nf-call-iptables");
}

fn write_sysctl(name: &str) {
    let path = Path::new("/proc/sys").join(name);
    if path.exists()
        && let Err(e) = std::fs::write(&path, "1")
    {
        crate::warning!("cannot set {name}: {e}");
    }
}

async fn rule(table: &str, chain: &str, spec: &[&str]) -> Result<()> {
    let with = |verb: &'static str| -> Vec<&str> {
        let mut args = vec!["-w", "-t", table, verb, chain];
        args.extend(spec);
        args
    };
    if run("iptables", &with("-C")).await.is_err() {
        run("iptables", &with("-A")).await?;
    }
    Ok(())
}

/// Adds the iptables rules of flannel, which allow forwarding of pod traffic and masquerade
/// outgoing pod traffic.
async fn rules(cluster: &str, subnet: ipnet::Ipv4Net) -> Result<()> {
    let subnet = subnet.to_string();
    rule("filter", "FORWARD", &["-s", cluster, "-j", "ACCEPT"]).await?;
    rule("filter", "FORWARD", &["-d", cluster, "-j", "ACCEPT"]).await?;
    rule(
        "nat",
        "POSTROUTING",
        &["-s", cluster, "-d", cluster, "-j", "RETURN"],
    )
    .await?;
    rule(
        "nat",
        "POSTROUTING",
        &["-s", cluster, "!", "-d", "224.0.0.0/4", "-j", "MASQUERADE"],
    )
    .await?;
    rule(
        "nat",
        "POSTROUTING",
        &["!", "-s", cluster, "-d", &subnet, "-j", "RETURN"],
    )
    .await?;
    rule(
        "nat",
        "POSTROUTING",
        &["!", "-s", cluster, "-d", cluster, "-j", "MASQUERADE"],
    )
    .await
}

/// Writes the CNI configuration. The kubelet reports Ready as soon as the configuration exists.
fn cni(layout: &Layout, cluster: &str, local_subnet: ipnet::Ipv4Net) -> Result<()> {
    let subnet = format!(
        "FLANNEL_NETWORK={cluster}\nFLANNEL_SUBNET={}/{}\nFLANNEL_MTU=1450\nFLANNEL_IPMASQ=true\n",
        Ipv4Addr::from(u32::from(local_subnet.network()) + 1),
        local_subnet.prefix_len()
    );
    write(
        Path::new("/run/flannel/subnet.env"),
        subnet.as_bytes(),
        0o644,
    )?;
    let conflist = serde_json::json!({
        "name": "cbr0",
        "cniVersion": "0.3.1",
        "plugins": [
            {
                "type": "bridge", "bridge": "cni0", "mtu": 1450, "isDefaultGateway": true, "hairpinMode": true, "forceAddress": true,
                "ipam": {"type": "host-local", "ranges": [[{"subnet": local_subnet.to_string()}]], "routes": [{"dst": cluster}], "dataDir": "/var/lib/cni/networks"},
            },
            {"type": "portmap", "capabilities": {"portMappings": true}},
        ],
    });
    write(
        &layout.agent("etc/cni/net.d/10-flannel.conflist"),
        conflist.to_string().as_bytes(),
        0o644,
    )
}

async fn add(peer: &Peer) -> Result<()> {
    let (gateway, subnet) = (peer.subnet.network().to_string(), peer.subnet.to_string());
    run(
        "ip",
        &[
            "neigh",
            "replace",
            &gateway,
            "lladdr",
            &peer.mac,
            "dev",
            DEVICE,
            "nud",
            "permanent",
        ],
    )
    .await?;
    run(
        "bridge",
        &[
            "fdb",
            "replace",
            &peer.mac,
            "dev",
            DEVICE,
            "dst",
            &peer.address,
            "self",
            "permanent",
        ],
    )
    .await?;
    run(
        "ip",
        &[
            "route", "replace", &subnet, "via", &gateway, "dev", DEVICE, "onlink",
        ],
    )
    .await?;
    Ok(())
}

async fn remove(peer: &Peer) {
    let (gateway, subnet) = (peer.subnet.network().to_string(), peer.subnet.to_string());
    // Ignore errors, because the entries may already be deleted.
    let _ = run("ip", &["route", "del", &subnet, "dev", DEVICE]).await;
    let _ = run("bridge", &["fdb", "del", &peer.mac, "dev", DEVICE]).await;
    let _ = run("ip", &["neigh", "del", &gateway, "dev", DEVICE]).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(name: &str, mac: Option<&str>) -> NodeObject {
        let mut annotations = serde_json::json!({PUBLIC_IP: "10.0.0.2"});
        if let Some(mac) = mac {
            annotations[BACKEND_DATA] = format!("{{\"VtepMAC\":\"{mac}\"}}").into();
        }
        serde_json::from_value(serde_json::json!({
            "metadata": {"name": name, "annotations": annotations},
            "spec": {"podCIDR": "10.42.1.0/24"},
        }))
        .unwrap()
    }

    #[test]
    fn peers_from_nodes() {
        let mut peers = BTreeMap::new();
        update_peer(&mut peers, &object("me", Some("aa")), "me");
        assert!(peers.is_empty());
        update_peer(&mut peers, &object("b", Some("aa")), "me");
        assert_eq!(
            peers["b"],
            Peer {
                subnet: "10.42.1.0/24".parse().unwrap(),
                mac: "aa".into(),
                address: "10.0.0.2".into()
            }
        );
        update_peer(&mut peers, &object("b", None), "me");
        assert!(peers.is_empty());
    }
}
