//! The subcommands and flags of k3s.

use base64::prelude::{BASE64_STANDARD, Engine};
use k3s::EffectiveSettings;
use serde_json::json;

use crate::{HostId, State};

/// The flags that both roles accept. The model knows only the flags that tests use.
const NODE_FLAGS: &str = "token token-file server data-dir node-name node-ip node-label node-taint \
    flannel-iface kubelet-arg kube-proxy-arg debug";
const SERVER_FLAGS: &str = "cluster-init tls-san https-listen-port agent-token agent-token-file disable \
    etcd-arg kube-apiserver-arg secrets-encryption cluster-cidr service-cidr flannel-backend embedded-registry \
    disable-network-policy etcd-snapshot-dir etcd-snapshot-retention etcd-snapshot-compress etcd-s3 \
    cluster-reset cluster-reset-restore-path \
    disable-apiserver disable-controller-manager disable-scheduler kube-cloud-controller-manager-arg";

/// The flags of the embedded components. k3s passes these flags on without checking them.
const COMPONENT_FLAGS: [(&str, &str); 2] = [
    ("kubelet", "max-pods v fail-cgroupv1 cloud-provider"),
    ("kube-apiserver", "event-ttl v"),
];

pub(super) fn check_flags<'a>(
    role: &str,
    args: impl Iterator<Item = &'a str>,
) -> Result<(), String> {
    let own = if role == "server" { SERVER_FLAGS } else { "" };
    let mut names = args.filter_map(|arg| arg.strip_prefix("--")).map(flag_name);
    match names.find(|name| !lists(NODE_FLAGS, name) && !lists(own, name)) {
        Some(name) => Err(format!("flag provided but not defined: -{name}")),
        None => Ok(()),
    }
}

/// Checks the flags that the kubelet and the API server parse when they start.
pub(super) fn check_component_flags(settings: &EffectiveSettings) -> Result<(), String> {
    for (component, known) in COMPONENT_FLAGS {
        let args = settings.values(&format!("{component}-arg"));
        if let Some(name) = args
            .iter()
            .map(|arg| flag_name(arg))
            .find(|name| !lists(known, name))
        {
            return Err(format!("{component} exited: unknown flag: --{name}"));
        }
    }
    Ok(())
}

fn flag_name(arg: &str) -> &str {
    arg.split_once('=').map_or(arg, |(name, _)| name)
}

fn lists(names: &str, name: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

impl State {
    /// Runs a k3s command that exits by itself. Returns stdout or stderr.
    pub(crate) fn run_k3s(
        &mut self,
        host: HostId,
        version: &str,
        args: &[&str],
    ) -> Result<String, String> {
        match args {
            ["etcd-snapshot", "save", flags @ ..] => self.save_snapshot(host, flags),
            ["secrets-encrypt", "rotate-keys", "--server", url]
                if *url == format!("https://127.0.0.1:{}", crate::API_PORT) =>
            {
                self.activate_encryption(host)
            }
            ["--version"] => Ok(format!(
                "k3s version {version} (00000000)\ngo version go1.26\n"
            )),
            [role @ ("server" | "agent"), flags @ .., "--help"] => {
                check_flags(role, flags.iter().copied()).map(|()| String::new())
            }
            // Without the flag, k3s would follow `$KUBECONFIG`.
            ["token", "create", flags @ .., "--description", description]
                if flags.contains(&"--kubeconfig=/etc/rancher/k3s/k3s.yaml") =>
            {
                self.create_bootstrap_token(host, description)
            }
            _ => Err(self.unmodeled(format!("k3s {}", args.join(" ")))),
        }
    }

    fn create_bootstrap_token(
        &mut self,
        host: HostId,
        description: &str,
    ) -> Result<String, String> {
        if !self.serves_api(host) {
            return Err("connection refused".into());
        }
        let (cluster, _) = self.running_member(host).ok_or("connection refused")?;
        let id = format!("{:06}", self.next_id());

        let cluster = &mut self.clusters[cluster];
        cluster.objects.put(
            &format!("/api/v1/namespaces/kube-system/secrets/bootstrap-token-{id}"),
            json!({
                "type": "bootstrap.kubernetes.io/token",
                "data": { "description": BASE64_STANDARD.encode(description) },
            }),
        );
        Ok(cluster.full_token(&format!("{id}.0123456789abcdef")))
    }
}
