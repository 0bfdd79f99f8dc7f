//! The processes and files of the nodes of each distribution.

use rcgen::{CertificateParams, KeyPair, date_time_ymd};

use super::host::Start::{Child, HostNetwork, Unit};
use super::host::TestHost;

/// The IDs of the processes.
pub const SUPERVISOR: u32 = 10;
pub const RUNTIME: u32 = 20;
pub const KUBELET: u32 = 30;
pub const ETCD: u32 = 40;
pub const API_SERVER: u32 = 50;
pub const OTHER: u32 = 60;

pub const KUBECONFIG: &str = "/etc/kubernetes/kubelet.conf";
pub const KUBELET_CONFIG: &str = "/var/lib/kubelet/config.yaml";
pub const KUBELET_CERTIFICATE: &str = "/var/lib/kubelet/pki/kubelet-client-current.pem";
pub const PKI: &str = "/etc/kubernetes/pki";
pub const RKE2: &str = "/var/lib/rancher/rke2";
/// The client URLs of three members. The first member runs on the test host, if any does.
pub const MEMBER_URLS: [&str; 3] = [
    "https://192.0.2.1:2379",
    "https://192.0.2.2:2379",
    "https://192.0.2.3:2379",
];
pub const LOOPBACK_URL: &str = "https://127.0.0.1:2379";

/// Returns a key and a certificate that expires at the start of `year`. The host's year is 2027.
pub fn certificate(year: i32) -> String {
    let mut params = CertificateParams::new(["h1".to_owned()]).unwrap();
    params.not_after = date_time_ymd(year, 1, 1);
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    format!("{}{}", key.serialize_pem(), certificate.pem())
}

/// Returns a kubeconfig whose user has the field `credential`.
pub fn kubeconfig(credential: &str) -> String {
    format!(
        "clusters:
- {{name: old, cluster: {{server: 'https://192.0.2.9:443'}}}}
- {{name: own, cluster: {{server: 'https://127.0.0.1:6443'}}}}
users:
- {{name: own, user: {{{credential}}}}}
contexts:
- {{name: own, context: {{cluster: own, user: own}}}}
current-context: own
"
    )
}

/// Adds a kubelet as the unit of kubeadm starts it, with more `flags`.
pub fn start_kubelet(host: &TestHost, flags: &str) {
    let command = format!(
        "/usr/bin/kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \
         --kubeconfig={KUBECONFIG} --config={KUBELET_CONFIG} {flags}"
    );
    host.start(KUBELET, Unit("kubelet.service"), &command);
}

pub fn kubeadm_worker() -> TestHost {
    let host = TestHost::new();
    let credential = format!("client-certificate: {KUBELET_CERTIFICATE}");
    host.write(KUBECONFIG, kubeconfig(&credential));
    host.write(KUBELET_CERTIFICATE, certificate(2028));
    host.write(
        KUBELET_CONFIG,
        "kind: KubeletConfiguration\nmemorySwap: {}\n",
    );
    host.create_directory("/var/lib/containerd");

    host.start(RUNTIME, Unit("containerd.service"), "/usr/bin/containerd");
    start_kubelet(&host, "");
    host
}

/// Returns a control plane node whose API server uses the given client URLs.
pub fn kubeadm_server(etcd_servers: &str) -> TestHost {
    let host = kubeadm_worker();
    for file in [
        "apiserver.crt",
        "apiserver-etcd-client.crt",
        "apiserver-etcd-client.key",
        "etcd/ca.crt",
    ] {
        host.write(&format!("{PKI}/{file}"), certificate(2028));
    }

    let command = format!(
        "/usr/local/bin/kube-apiserver --etcd-cafile={PKI}/etcd/ca.crt \
         --etcd-certfile={PKI}/apiserver-etcd-client.crt \
         --etcd-keyfile={PKI}/apiserver-etcd-client.key --etcd-servers={etcd_servers} \
         --etcd-servers-overrides=/events#https://192.0.2.1:2383 \
         --tls-cert-file={PKI}/apiserver.crt"
    );
    host.start(API_SERVER, HostNetwork, &command);
    host.listen(API_SERVER, 6443);
    host
}

pub fn kubeadm_stacked() -> TestHost {
    let host = kubeadm_server(LOOPBACK_URL);
    host.create_directory("/var/lib/etcd/member");
    for file in ["server.crt", "server.key", "peer.crt"] {
        host.write(&format!("{PKI}/etcd/{file}"), certificate(2028));
    }

    let command = format!(
        "/usr/local/bin/etcd --advertise-client-urls={} --cert-file={PKI}/etcd/server.crt \
         --data-dir=/var/lib/etcd --key-file={PKI}/etcd/server.key --name=h1 \
         --peer-cert-file={PKI}/etcd/peer.crt --trusted-ca-file={PKI}/etcd/ca.crt",
        MEMBER_URLS[0]
    );
    host.start(ETCD, HostNetwork, &command);
    host
}

/// Adds the two members of kubespray. The member for Events has the lower process ID.
pub fn start_kubespray_etcd(host: &TestHost) {
    for file in ["ca.pem", "member-h1.pem", "member-h1-key.pem"] {
        host.write(&format!("/etc/ssl/etcd/ssl/{file}"), certificate(2120));
    }
    for (id, unit, suffix, port) in [
        (ETCD - 1, "etcd-events.service", "-events", 2383),
        (ETCD, "etcd.service", "", 2379),
    ] {
        host.create_directory(&format!("/var/lib/etcd{suffix}/member"));
        let command = format!(
            "ETCD_DATA_DIR=/var/lib/etcd{suffix} ETCD_NAME=etcd1{suffix} \
             ETCD_ADVERTISE_CLIENT_URLS=https://192.0.2.1:{port} \
             ETCD_TRUSTED_CA_FILE=/etc/ssl/etcd/ssl/ca.pem \
             ETCD_CERT_FILE=/etc/ssl/etcd/ssl/member-h1.pem \
             ETCD_KEY_FILE=/etc/ssl/etcd/ssl/member-h1-key.pem /usr/local/bin/etcd"
        );
        host.start(id, Unit(unit), &command);
    }
}

/// Returns a node of RKE2 without static pods.
pub fn rke2(unit: &'static str) -> TestHost {
    let host = TestHost::new();
    let path = format!("{RKE2}/agent/kubelet.kubeconfig");
    host.write(&path, kubeconfig("client-certificate: client-kubelet.crt"));
    host.write(
        &format!("{RKE2}/agent/client-kubelet.crt"),
        certificate(2028),
    );

    host.start(SUPERVISOR, Unit(unit), "/usr/bin/rke2");
    let containerd = format!("{RKE2}/bin/containerd");
    host.start(RUNTIME, Child(SUPERVISOR), &containerd);
    let kubelet = format!(
        "{RKE2}/bin/kubelet --config-dir={RKE2}/agent/etc/kubelet.conf.d --kubeconfig={path}"
    );
    host.start(KUBELET, Child(SUPERVISOR), &kubelet);
    host
}

pub fn start_rke2_etcd(host: &TestHost) {
    let (data, tls) = (
        format!("{RKE2}/server/db/etcd"),
        format!("{RKE2}/server/tls/etcd"),
    );
    host.create_directory(&format!("{data}/member"));
    host.write(&format!("{tls}/server-client.crt"), "");
    let config = format!(
        "advertise-client-urls: https://192.0.2.1:2379
client-transport-security:
  cert-file: {tls}/server-client.crt
  client-cert-auth: true
  key-file: {tls}/server-client.key
  trusted-ca-file: {tls}/server-ca.crt
data-dir: {data}
election-timeout: 5000
log-outputs:
- stderr
name: h1-5f3a9c1e
"
    );
    host.write(&format!("{data}/config"), config);

    let command = format!("/usr/local/bin/etcd --config-file={data}/config");
    host.start(ETCD, HostNetwork, &command);
}

pub fn start_rke2_api_server(host: &TestHost, etcd_servers: &str) {
    let tls = format!("{RKE2}/server/tls/etcd");
    host.write(&format!("{tls}/client.crt"), "");
    let command = format!(
        "/usr/local/bin/kube-apiserver --etcd-cafile={tls}/server-ca.crt \
         --etcd-certfile={tls}/client.crt --etcd-keyfile={tls}/client.key \
         --etcd-servers={etcd_servers}"
    );
    host.start(API_SERVER, HostNetwork, &command);
}

/// Returns a controller of k0s that is also a worker.
pub fn k0s() -> TestHost {
    const SOCKET: &str = "unixs:///run/k0s/etcd/etcd.sock";
    let host = TestHost::new();
    host.write("/var/lib/k0s/kubelet.conf", kubeconfig("token: example"));
    host.start(
        SUPERVISOR,
        Unit("k0scontroller.service"),
        "/usr/local/bin/k0s controller",
    );

    let etcd = format!("etcd --name=h1 --advertise-client-urls={SOCKET},{LOOPBACK_URL}");
    let api_server = format!("kube-apiserver --etcd-servers={SOCKET}");
    for (id, command) in [
        (RUNTIME, "containerd"),
        (KUBELET, "kubelet --kubeconfig=/var/lib/k0s/kubelet.conf"),
        (ETCD, etcd.as_str()),
        (API_SERVER, api_server.as_str()),
    ] {
        host.start(
            id,
            Child(SUPERVISOR),
            &format!("/var/lib/k0s/bin/{command}"),
        );
    }
    host
}

pub fn microk8s() -> TestHost {
    let host = TestHost::new();
    let path = "/var/snap/microk8s/current/credentials/kubelet.config";
    host.write(path, kubeconfig("token: example"));
    for (id, unit, binary) in [
        (KUBELET, "snap.microk8s.daemon-kubelite.service", "kubelite"),
        (
            RUNTIME,
            "snap.microk8s.daemon-containerd.service",
            "bin/containerd",
        ),
        (
            ETCD,
            "snap.microk8s.daemon-k8s-dqlite.service",
            "bin/k8s-dqlite",
        ),
    ] {
        host.start(id, Unit(unit), &format!("/snap/microk8s/1/{binary}"));
    }
    host
}

/// Returns a server of k3s, which embeds all components. The unit `k3s-server.service` is smartup's own.
pub fn embedded(unit: &'static str) -> TestHost {
    let host = TestHost::new();
    host.write("/var/lib/rancher/k3s/agent/kubelet.kubeconfig", "");
    host.start(SUPERVISOR, Unit(unit), "/usr/local/bin/k3s server");
    host
}
