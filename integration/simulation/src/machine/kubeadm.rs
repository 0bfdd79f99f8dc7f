//! Makes a cluster look like one of kubeadm. The model of k3s still provides etcd, the API and the Nodes.

use std::net::SocketAddr;
use std::os::unix::fs::symlink;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use kubernetes_fake_api::apply_merge_patch;
use serde_json::{Value, json};

use crate::k3s_model::{AGENT_PROXY_PORT, DATA};
use crate::{API_PORT, Disk, HostId, K3S_VERSION, NAMES, SERVERS, State};

const KUBELET_UNIT: &str = "kubelet.service";
const KUBELET: [&str; 2] = [
    "/usr/bin/kubelet",
    "--kubeconfig=/etc/kubernetes/kubelet.conf",
];
/// The process IDs of the static pods, which are below those of all units.
const API_SERVER_PID: u32 = 901;
const ETCD_PID: u32 = 902;

impl State {
    /// Gives each of the running `hosts` a kubelet, and each server a stacked member of etcd.
    pub(crate) fn imitate_kubeadm(&mut self, hosts: &[HostId]) {
        self.is_kubeadm = true;
        for member in &mut self.cluster_mut().members {
            member.name = NAMES[member.host].into();
        }

        // The local proxy stands for a load balancer, so a kubelet does not need its own API server.
        let kubeconfig = self.cluster().kubeconfig(AGENT_PROXY_PORT);
        // The check before a reboot reads the date of the certificate.
        let certificate = BASE64_STANDARD.encode(&self.cluster().ca);
        let kubeconfig = kubeconfig.replacen("YQ==", &certificate, 1);
        let unit = format!(
            "[Service]\nExecStart={}\n[Install]\nWantedBy=multi-user.target\n",
            KUBELET.join(" ")
        );
        for &host in hosts {
            let disk = &self.hosts[host].disk;
            disk.remove("/var/lib/smartup/membership.json");
            disk.write("/etc/kubernetes/kubelet.conf", &kubeconfig);
            disk.write(format!("/usr/lib/systemd/system/{KUBELET_UNIT}"), &unit);
            std::fs::create_dir_all(disk.path("/var/lib/kubelet")).unwrap();

            self.unit(host, KUBELET_UNIT).is_enabled = true;
            self.start_unit(host, KUBELET_UNIT);

            let mut node = self.node(NAMES[host]).unwrap().clone();
            self.adapt_node(&mut node);
            let path = format!("/api/v1/nodes/{}", NAMES[host]);
            self.cluster_mut().objects.store(&path, node);
        }
    }

    /// Removes the signs of k3s from a Node of kubeadm.
    pub(crate) fn adapt_node(&self, node: &mut Value) {
        if !self.is_kubeadm {
            return;
        }

        let patch = json!({
            "metadata": { "labels": { "node-role.kubernetes.io/etcd": null } },
            "status": { "nodeInfo": { "kubeletVersion": kubernetes_version() } },
        });
        apply_merge_patch(node, &patch);
        if let Some(annotations) = node["metadata"]["annotations"].as_object_mut() {
            annotations.retain(|key, _| !key.contains("k3s."));
        }
    }

    /// Returns the response to `/version`, or the Endpoints `kubernetes` with the ready API servers.
    /// Returns `None` for any other path, and for k3s.
    pub(crate) fn kubeadm_response(&self, path: &str) -> Option<Value> {
        if !self.is_kubeadm {
            return None;
        }

        match path {
            "/version" => Some(json!({ "gitVersion": kubernetes_version() })),
            "/api/v1/namespaces/default/endpoints/kubernetes" => {
                let ready = SERVERS.into_iter().filter(|host| self.serves_api(*host));
                let addresses: Vec<_> = ready
                    .map(|host| json!({ "ip": self.hosts[host].address }))
                    .collect();
                let ports = json!([{ "name": "https", "port": API_PORT }]);
                Some(json!({ "subsets": [{ "addresses": addresses, "ports": ports }] }))
            }
            _ => None,
        }
    }

    pub(crate) fn kubeadm_unit_started(&mut self, host: HostId, unit: &str) {
        if unit == KUBELET_UNIT {
            self.list_kubeadm_processes(host);
        }
    }

    /// Writes the kubelet and the running static pods to `/proc`. Does nothing on a host without a kubelet.
    pub(crate) fn list_kubeadm_processes(&mut self, host: HostId) {
        if !self.is_unit_active(host, KUBELET_UNIT) {
            return;
        }

        let disk = self.hosts[host].disk.clone();
        for entry in disk.list("/proc") {
            if disk.exists(entry.join("comm")) {
                disk.remove(entry);
            }
        }
        write_process(&disk, self.unit(host, KUBELET_UNIT).pid, &KUBELET);
        if !SERVERS.contains(&host) {
            return;
        }

        let tls = format!("{DATA}/server/tls/etcd");
        let api_server = [
            "/usr/local/bin/kube-apiserver",
            "--etcd-servers=https://127.0.0.1:2379",
            &format!("--etcd-cafile={tls}/server-ca.crt"),
            &format!("--etcd-certfile={tls}/client.crt"),
            &format!("--etcd-keyfile={tls}/client.key"),
        ];
        write_static_pod(&disk, API_SERVER_PID, &api_server);

        if !self.cluster().stopped_members.contains(&host) {
            let address = SocketAddr::new(self.hosts[host].address, 2379);
            let etcd = [
                "/usr/local/bin/etcd",
                &format!("--name={}", NAMES[host]),
                &format!("--advertise-client-urls=https://{address}"),
                &format!("--data-dir={DATA}/server/db/etcd"),
            ];
            write_static_pod(&disk, ETCD_PID, &etcd);
        }
    }
}

fn kubernetes_version() -> &'static str {
    K3S_VERSION.split_once('+').unwrap().0
}

/// Writes the directory of a process whose parent is systemd (proc(5)).
fn write_process(disk: &Disk, pid: u32, argv: &[&str]) {
    let (_, name) = argv[0].rsplit_once('/').unwrap();
    disk.write(format!("/proc/{pid}/comm"), format!("{name}\n"));
    disk.write(format!("/proc/{pid}/cmdline"), argv.join("\0") + "\0");
    disk.write(format!("/proc/{pid}/status"), "PPid:\t1\n");
    symlink(argv[0], disk.path(format!("/proc/{pid}/exe"))).unwrap();
}

/// Writes a process that has its own PID namespace, and the network of the host.
fn write_static_pod(disk: &Disk, pid: u32, argv: &[&str]) {
    write_process(disk, pid, argv);

    let namespaces = disk.path(format!("/proc/{pid}/ns"));
    std::fs::create_dir(&namespaces).unwrap();
    symlink(format!("pid:[{pid}]"), namespaces.join("pid")).unwrap();
}
