//! The certificates, tokens and kubeconfigs that k3s writes when it starts.

use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine};
use config::Role;
use jiff::Timestamp;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use sha2::{Digest, Sha256};

use super::{AGENT_PROXY_PORT, DATA, K3sProcess};
use crate::{API_PORT, Cluster, HostId, State, VIP};

const CERTIFICATE_TTL: Duration = Duration::from_hours(365 * 24);

/// The remaining validity below which k3s renews a certificate when it starts.
const RENEWAL_WINDOW: Duration = Duration::from_hours(120 * 24);

const NODE_CERTIFICATES: &[&str] = &["agent/client-kubelet"];
pub(super) const SERVER_CERTIFICATES: &[&str] = &[
    "agent/client-kubelet",
    "server/tls/client-admin",
    "server/tls/serving-kube-apiserver",
    "server/tls/etcd/client",
    "server/tls/etcd/peer-server-client",
];
const ENCRYPTION_CONFIG: &str = r#"{"resources":[{"providers":[{"aescbc":{}},{"identity":{}}]}]}"#;

/// Returns a certificate and its key in PEM format. The certificate is self-signed, because the
/// simulation has no TLS.
pub(super) fn generate_certificate(issued: Timestamp, is_ca: bool) -> (String, String) {
    let mut params = CertificateParams::new([VIP.to_string()]).unwrap();
    params.not_before = SystemTime::from(issued).into();
    params.not_after = params.not_before + CERTIFICATE_TTL * if is_ca { 10 } else { 1 };
    if is_ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }

    let key = KeyPair::generate().unwrap();
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
}

impl Cluster {
    /// Returns a line with a token that pins the CA. `credentials` is `USER:PASSWORD` or a
    /// bootstrap token.
    pub fn full_token(&self, credentials: &str) -> String {
        format!(
            "K10{}::{credentials}\n",
            system::encode_hex(&Sha256::digest(&self.ca))
        )
    }

    pub(crate) fn kubeconfig(&self, port: u16) -> String {
        format!(
            "apiVersion: v1
kind: Config
clusters:
- name: default
  cluster:
    server: https://127.0.0.1:{port}
    certificate-authority-data: {}
contexts:
- name: default
  context: {{cluster: default, user: default}}
current-context: default
users:
- name: default
  user: {{client-certificate-data: YQ==, client-key-data: YQ==}}
",
            BASE64_STANDARD.encode(&self.ca)
        )
    }
}

impl State {
    /// Returns true if a certificate is missing or due. The model judges by the age of the file.
    pub fn needs_certificate(&self, host: HostId, path: &str) -> bool {
        let issued = self.hosts[host]
            .disk
            .path(path)
            .metadata()
            .and_then(|file| file.modified());
        !issued.is_ok_and(|issued| {
            issued + CERTIFICATE_TTL > SystemTime::from(self.now) + RENEWAL_WINDOW
        })
    }

    /// Writes the files of a process that has opened or joined `cluster`.
    pub(super) fn write_node_files(&self, host: HostId, cluster: usize, process: &K3sProcess) {
        let (disk, data) = (&self.hosts[host].disk, &self.clusters[cluster]);
        let write = |name: &str, text: &str| disk.write(format!("{DATA}/{name}"), text);
        let (port, certificates) = match process.role {
            Role::Server => (API_PORT, SERVER_CERTIFICATES),
            Role::Agent => (AGENT_PROXY_PORT, NODE_CERTIFICATES),
        };

        let kubeconfig = data.kubeconfig(port);
        write("agent/server-ca.crt", &data.ca);
        write("agent/kubelet.kubeconfig", &kubeconfig);
        write("agent/k3scontroller.kubeconfig", &kubeconfig);

        let mut generated = None;
        for name in certificates {
            if self.needs_certificate(host, &format!("{DATA}/{name}.crt")) {
                let (certificate, key) =
                    generated.get_or_insert_with(|| generate_certificate(self.now, false));
                write(&format!("{name}.crt"), certificate);
                write(&format!("{name}.key"), key);

                let file = std::fs::File::open(disk.path(format!("{DATA}/{name}.crt"))).unwrap();
                file.set_modified(self.now.into()).unwrap();
            }
        }

        if process.role == Role::Server {
            disk.write(k3s::paths::KUBECONFIG, kubeconfig);
            self.write_bootstrap_files(host, cluster);
            let has_config = disk.exists(format!("{DATA}/server/cred/encryption-config.json"));
            if process.settings.is_true("secrets-encryption")
                && (!has_config || data.has_encryption_key)
            {
                write("server/cred/encryption-config.json", ENCRYPTION_CONFIG);
                write("server/cred/encryption-state.json", "start-0");
            }
        }
    }

    /// Makes a server encrypt Secrets, and saves its key for the next start of the other servers
    /// (pkg/server/handlers/secrets-encrypt.go).
    pub(super) fn activate_encryption(&mut self, host: HostId) -> Result<String, String> {
        let (cluster, _) = self.running_member(host).ok_or("connection refused")?;
        let process = self.hosts[host].k3s.clone().unwrap();
        if !process.settings.is_true("secrets-encryption") {
            return Err("secrets encryption is not enabled".into());
        }

        self.clusters[cluster].has_encryption_key = true;
        self.write_node_files(host, cluster, &process);
        Ok(String::new())
    }

    /// Writes the CAs and the tokens of `cluster` to the data directory of a server.
    pub(super) fn write_bootstrap_files(&self, host: HostId, cluster: usize) {
        let cluster = &self.clusters[cluster];
        let write = |name: &str, text: &str| {
            self.hosts[host]
                .disk
                .write(format!("{DATA}/server/{name}"), text);
        };
        write("tls/server-ca.crt", &cluster.ca);
        write("tls/server-ca.key", &cluster.ca_key);
        write("tls/etcd/server-ca.crt", &cluster.ca);

        let (server, agent) = (&cluster.server_token, &cluster.agent_token);
        let token = cluster.full_token(&format!("server:{server}"));
        write("token", &token);
        write("node-token", &token);
        write("agent-token", &cluster.full_token(&format!("node:{agent}")));
        write(
            "cred/passwd",
            &format!("{agent},node,node,k3s:agent\n{server},server,server,k3s:server\n"),
        );
    }
}
