//! Starts kube-apiserver, kube-controller-manager and kube-scheduler.

use crate::layout::Layout;
use crate::options::cluster_config::{ClusterConfig, joined};
use crate::process::kubernetes_component;
use crate::security::kubeconfig::by_reference;
use anyhow::Result;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

/// The loopback address that is reserved for kube-apiserver. The k3s supervisor listens on all
/// other addresses.
pub const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));

pub struct ControlPlane<'a> {
    /// The paths in the k3s data directory.
    pub layout: &'a Layout,
    /// The address that the API server publishes in the `kubernetes` endpoints.
    pub advertise: IpAddr,
    /// The cluster configuration, which provides the API port, the pod and service CIDRs, and the
    /// cluster domain.
    pub cluster: &'a ClusterConfig,
    /// The client URL of the datastore for kube-apiserver: etcd, or kine if the server uses SQLite.
    pub etcd: &'a str,
}

impl ControlPlane<'_> {
    /// Returns the URL of the API server for the components on this host.
    pub fn url(&self) -> String {
        format!("https://{LOOPBACK}:{}", self.cluster.port)
    }

    /// Writes the kubeconfigs of the administrator and of the control plane components to
    /// `server/cred` in the k3s data directory.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn kubeconfigs(&self) -> Result<()> {
        for (file, cert) in [
            ("admin", "client-admin"),
            ("controller", "client-controller"),
            ("scheduler", "client-scheduler"),
            ("api-server", "client-kube-apiserver"),
        ] {
            by_reference(
                &self.layout.cred(&format!("{file}.kubeconfig")),
                &self.url(),
                &self.layout.tls("server-ca.crt"),
                &self.layout.tls(&format!("{cert}.crt")),
                &self.layout.tls(&format!("{cert}.key")),
            )?;
        }
        Ok(())
    }

    /// Starts kube-apiserver.
    ///
    /// # Errors
    /// Fails if the process cannot be started.
    pub async fn api_server(&self, extra: &[String]) -> Result<()> {
        let tls = |f: &str| self.layout.tls(f);
        let issuer = format!("https://kubernetes.default.svc.{}", self.cluster.domain);
        let flags = [
            ("advertise-address", self.advertise.to_string()),
            ("allow-privileged", "true".into()),
            ("anonymous-auth", "false".into()),
            ("api-audiences", format!("{issuer},k3s")),
            ("authorization-mode", "Node,RBAC".into()),
            ("bind-address", LOOPBACK.to_string()),
            ("client-ca-file", path(&tls("client-ca.crt"))),
            ("enable-admission-plugins", "NodeRestriction".into()),
            ("enable-bootstrap-token-auth", "true".into()),
            ("etcd-cafile", path(&tls("etcd/server-ca.crt"))),
            ("etcd-certfile", path(&tls("etcd/client.crt"))),
            ("etcd-keyfile", path(&tls("etcd/client.key"))),
            ("etcd-servers", self.etcd.to_owned()),
            ("kubelet-certificate-authority", path(&tls("server-ca.crt"))),
            (
                "kubelet-client-certificate",
                path(&tls("client-kube-apiserver.crt")),
            ),
            (
                "kubelet-client-key",
                path(&tls("client-kube-apiserver.key")),
            ),
            (
                "kubelet-preferred-address-types",
                "InternalIP,ExternalIP,Hostname".into(),
            ),
            ("permit-port-sharing", "true".into()),
            ("profiling", "false".into()),
            (
                "proxy-client-cert-file",
                path(&tls("client-auth-proxy.crt")),
            ),
            ("proxy-client-key-file", path(&tls("client-auth-proxy.key"))),
            ("requestheader-allowed-names", "system:auth-proxy".into()),
            (
                "requestheader-client-ca-file",
                path(&tls("request-header-ca.crt")),
            ),
            (
                "requestheader-extra-headers-prefix",
                "X-Remote-Extra-".into(),
            ),
            ("requestheader-group-headers", "X-Remote-Group".into()),
            ("requestheader-username-headers", "X-Remote-User".into()),
            ("secure-port", self.cluster.port.to_string()),
            ("service-account-issuer", issuer),
            ("service-account-key-file", path(&tls("service.pub"))),
            (
                "service-account-signing-key-file",
                path(&tls("service.key")),
            ),
            (
                "service-cluster-ip-range",
                joined(&self.cluster.service_cidrs, ","),
            ),
            ("storage-backend", "etcd3".into()),
            ("tls-cert-file", path(&tls("serving-kube-apiserver.crt"))),
            (
                "tls-private-key-file",
                path(&tls("serving-kube-apiserver.key")),
            ),
        ];
        kubernetes_component("kube-apiserver", &flags, extra).await
    }

    /// Starts kube-controller-manager.
    ///
    /// # Errors
    /// Fails if the process cannot be started.
    pub async fn controller_manager(&self, extra: &[String]) -> Result<()> {
        let tls = |f: &str| self.layout.tls(f);
        let kubeconfig = path(&self.layout.cred("controller.kubeconfig"));
        let flags = [
            ("allocate-node-cidrs", "true".into()),
            ("authentication-kubeconfig", kubeconfig.clone()),
            ("authorization-kubeconfig", kubeconfig.clone()),
            ("bind-address", "127.0.0.1".into()),
            ("cluster-cidr", joined(&self.cluster.cluster_cidrs, ",")),
            ("cluster-signing-cert-file", path(&tls("client-ca.crt"))),
            ("cluster-signing-key-file", path(&tls("client-ca.key"))),
            ("configure-cloud-routes", "false".into()),
            ("controllers", "*,tokencleaner".into()),
            // Raise the rate limits, because the controllers start sequentially and a node waits
            // for the controller that allocates pod CIDRs.
            ("kube-api-burst", "200".into()),
            ("kube-api-qps", "100".into()),
            ("kubeconfig", kubeconfig),
            ("profiling", "false".into()),
            ("root-ca-file", path(&tls("server-ca.crt"))),
            (
                "service-account-private-key-file",
                path(&tls("service.key")),
            ),
            (
                "service-cluster-ip-range",
                joined(&self.cluster.service_cidrs, ","),
            ),
            ("use-service-account-credentials", "true".into()),
        ];
        kubernetes_component("kube-controller-manager", &flags, extra).await
    }

    /// Starts kube-scheduler.
    ///
    /// # Errors
    /// Fails if the process cannot be started.
    pub async fn scheduler(&self, extra: &[String]) -> Result<()> {
        let kubeconfig = path(&self.layout.cred("scheduler.kubeconfig"));
        let flags = [
            ("authentication-kubeconfig", kubeconfig.clone()),
            ("authorization-kubeconfig", kubeconfig.clone()),
            ("bind-address", "127.0.0.1".into()),
            ("kubeconfig", kubeconfig),
            ("profiling", "false".into()),
        ];
        kubernetes_component("kube-scheduler", &flags, extra).await
    }
}

fn path(path: &Path) -> String {
    path.display().to_string()
}
