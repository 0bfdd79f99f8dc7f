//! The lab host that runs the API server and the controller.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use updates_api::names::{GROUP, NAMESPACE, PROBE_NAMESPACE};

use super::objects::IMAGE;
use crate::{Host, uses_stand_in, wait_for_readyz};

/// An audit policy that logs each request of the operator once.
const AUDIT: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived, ResponseStarted]
rules:
- {level: Metadata, userGroups: [\"system:serviceaccounts:vz-maintenance-operator\"]}
- {level: None}
";
const KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";
const AUDIT_LOG: &str = "/var/log/audit.log";
/// The k3s flags for a server with only an API server and etcd. The disabled admission plugins
/// depend on the controller manager. The size limit prevents a rotation of the audit log.
const K3S_FLAGS: &str = "--cluster-init --disable-agent --disable-scheduler \
    --disable-controller-manager --disable=coredns,local-storage,metrics-server,servicelb,traefik \
    --kube-apiserver-arg=disable-admission-plugins=ServiceAccount,TaintNodesByCondition \
    --kube-apiserver-arg=audit-policy-file=/etc/audit.yaml \
    --kube-apiserver-arg=audit-log-maxsize=100000";
/// The flags for the components that the k3s stand-in does not have.
const REAL_K3S_FLAGS: &str =
    "--disable-cloud-controller --disable-helm-controller --egress-selector-mode=disabled";
/// An awk script that counts the entries of an audit log by verb and resource.
const COUNT_REQUESTS: &str = r#"
    function field(name) {
        if (!match($0, "\"" name "\":\"[a-z]+")) return ""
        return substr($0, RSTART + length(name) + 4, RLENGTH - length(name) - 4)
    }
    { count[field("verb") " " field("resource") " " field("subresource")]++ }
    END { for (request in count) print count[request], request }"#;

/// The highest memory use of the controller so far, in MiB.
#[derive(Debug, Default)]
pub struct Memory {
    /// The peak resident memory, which includes the pages of the binary.
    pub resident: f64,
    /// The highest sample of the anonymous memory.
    pub anonymous: f64,
}

/// A k3s server without a kubelet, a scheduler and a controller manager.
pub struct Server<'a>(&'a Host);

impl<'a> Server<'a> {
    /// Starts k3s with its datastore in memory, and waits for the API.
    pub fn start(host: &'a Host) -> Result<Self> {
        let real_flags = if uses_stand_in()? { "" } else { REAL_K3S_FLAGS };
        host.write("/etc/audit.yaml", 0o600, AUDIT)?;
        host.sh(&format!(
            "firewall-cmd --set-default-zone=trusted
            mkdir -p /var/lib/rancher/k3s/server/db
            mount -t tmpfs tmpfs /var/lib/rancher/k3s/server/db
            systemd-run --unit=fleet-k3s --setenv=GOGC=200 k3s server --node-ip={} \
                {K3S_FLAGS} {real_flags} --kube-apiserver-arg=audit-log-path={AUDIT_LOG}",
            host.ipv4()
        ))?;

        let server = Self(host);
        wait_for_readyz(host).with_context(|| server.log("fleet-k3s"))?;
        Ok(server)
    }

    /// Returns an administrator's client, which works only on the lab's network.
    pub async fn client(&self) -> Result<Client> {
        Ok(Client::try_from(self.config().await?)?)
    }

    pub async fn config(&self) -> Result<Config> {
        let kubeconfig = Kubeconfig::from_yaml(&self.kubeconfig()?)?;
        Ok(Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?)
    }

    /// Returns an administrator's kubeconfig, which works only on the lab's network.
    pub fn kubeconfig(&self) -> Result<String> {
        let address = self.0.ipv4().to_string();
        Ok(self.0.read(KUBECONFIG)?.replace("127.0.0.1", &address))
    }

    /// Applies the operator's manifest, and starts the controller with the credentials that its pod
    /// would have. Updates are suspended until [`Self::resume_updates`].
    pub fn install_operator(&self, max_unavailable: u16) -> Result<()> {
        let manager = serde_json::json!({
            "apiVersion": format!("{GROUP}/v1"),
            "kind": "UpdateManager",
            "metadata": { "name": "default", "namespace": NAMESPACE },
            "spec": {
                "suspend": true,
                "maxUnavailable": max_unavailable,
                "stageDelays": { "fast": 0, "slow": 0, "stable": 0 },
                "healthChecks": { "watchTime": "0m" },
            },
        });
        let host = self.0;
        host.write("/root/manager.json", 0o600, manager.to_string())?;

        host.sh(&format!(
            "smartup operator manifest --image {IMAGE} > /root/operator.yaml
            k3s kubectl apply --server-side --force-conflicts -f /root/operator.yaml
            k3s kubectl wait --for=condition=Established crd/updatemanagers.{GROUP} crd/nodeupdates.{GROUP}
            k3s kubectl create -f /root/manager.json

            mkdir -p /var/run/secrets/kubernetes.io/serviceaccount
            cd /var/run/secrets/kubernetes.io/serviceaccount
            k3s kubectl -n {NAMESPACE} create token smartup-controller --duration=24h > /root/token
            tr -d '\\n' < /root/token > token
            printf {NAMESPACE} > namespace
            cp /var/lib/rancher/k3s/server/tls/server-ca.crt ca.crt"
        ))?;
        self.start_controller("first")
    }

    /// Starts a controller whose pod has the name `pod`. Fails if a controller is running.
    pub fn start_controller(&self, pod: &str) -> Result<()> {
        let command = format!(
            "systemd-run --unit=fleet-controller --collect --service-type=exec \
                --setenv=KUBERNETES_SERVICE_HOST=127.0.0.1 --setenv=KUBERNETES_SERVICE_PORT=6443 \
                smartup --verbose operator controller --pod-name={pod} --node-name=h1 --operator-version={}",
            env!("CARGO_PKG_VERSION")
        );
        self.0.sh(&command).map(drop)
    }

    pub fn stop_controller(&self) -> Result<()> {
        self.0.sh("systemctl stop fleet-controller").map(drop)
    }

    /// Kills the controller, which leaves its leader Lease behind.
    pub fn kill_controller(&self) -> Result<()> {
        self.0
            .sh("systemctl kill -s KILL fleet-controller")
            .map(drop)
    }

    pub fn install_binary(&self, content: &[u8]) -> Result<()> {
        self.0.write("/usr/local/bin/smartup", 0o755, content)
    }

    /// Stops the controller, and deletes the state of its rollout. The namespaces remain, because
    /// only the controller manager can delete a namespace.
    pub fn remove_operator(&self) -> Result<()> {
        self.0
            .sh(&format!(
                "systemctl stop fleet-controller || true
                k3s kubectl delete crd updatemanagers.{GROUP} nodeupdates.{GROUP}
                k3s kubectl -n {NAMESPACE} delete jobs,leases --all
                k3s kubectl -n {PROBE_NAMESPACE} delete pods --all --force"
            ))
            .map(drop)
    }

    /// Starts the rollout.
    pub fn resume_updates(&self) -> Result<()> {
        self.patch_spec(&serde_json::json!({ "suspend": false }))
    }

    /// Merges `spec` into the spec of the `UpdateManager`. The values must not contain a `'`.
    pub fn patch_spec(&self, spec: &serde_json::Value) -> Result<()> {
        let patch = serde_json::json!({ "spec": spec });
        let command = format!("patch updatemanager default --type=merge -p '{patch}'");
        self.0
            .sh(&format!("k3s kubectl -n {NAMESPACE} {command}"))
            .map(drop)
    }

    /// Returns the content of `/proc/PID/stat` for the controller.
    pub fn controller_stat(&self) -> Result<String> {
        self.read_controller_file("stat")
    }

    fn read_controller_file(&self, name: &str) -> Result<String> {
        let pid = "$(systemctl show --value --property=MainPID fleet-controller)";
        self.0
            .sh(&format!("cat /proc/{pid}/{name}"))
            .context("the controller has exited")
    }

    /// Requests a page of the controller `count` times, on the loopback address of the lab host.
    pub fn request_page(&self, port: u16, path: &str, count: u32) -> Result<()> {
        let request =
            format!("curl -fsS --noproxy '*' -o /dev/null http://127.0.0.1:{port}/{path}");
        self.0
            .sh(&format!("for _ in $(seq {count}); do {request}; done"))
            .map(drop)
    }

    /// Raises `peak` to the controller's current memory use. Fails if the controller has exited.
    pub fn sample_memory(&self, peak: &mut Memory) -> Result<()> {
        let status = self.read_controller_file("status")?;
        let mebibytes = |field: &str| -> Result<f64> {
            let line = status.lines().find_map(|line| line.strip_prefix(field));
            let value = line
                .and_then(|line| line.split_whitespace().next())
                .with_context(|| format!("the controller's status lacks {field}"))?;
            Ok(value.parse::<f64>()? / 1024.0)
        };

        peak.resident = mebibytes("VmHWM:")?;
        peak.anonymous = peak.anonymous.max(mebibytes("RssAnon:")?);
        Ok(())
    }

    /// Returns the size of the audit log in bytes.
    pub fn audit_log_size(&self) -> Result<u64> {
        let size = self.0.run(["stat", "--format=%s", AUDIT_LOG])?;
        size.trim().parse().context("invalid size of the audit log")
    }

    /// Counts the controller's requests by verb and resource, from byte `offset` of the audit log.
    pub fn requests_since(&self, offset: u64) -> Result<BTreeMap<String, u32>> {
        let script = format!("tail -c +{} {AUDIT_LOG} | awk \"$0\"", offset + 1);
        let output = self.0.run(["sh", "-ec", script.as_str(), COUNT_REQUESTS])?;
        ensure!(!output.is_empty(), "the audit log has no new requests");

        let parse = |line: &str| {
            let (count, request) = line.split_once(' ')?;
            Some((request.trim().to_owned(), count.parse().ok()?))
        };
        let counts: Option<_> = output.lines().map(parse).collect();
        counts.with_context(|| format!("invalid request counts: {output}"))
    }

    pub fn time_status(&self) -> Result<Duration> {
        let start = Instant::now();
        let command = ["smartup", "updates", "status", "--kubeconfig", KUBECONFIG];
        self.0.run(command)?;
        Ok(start.elapsed())
    }

    pub fn controller_log(&self) -> String {
        self.log("fleet-controller")
    }

    fn log(&self, unit: &str) -> String {
        let log = self
            .0
            .run(["journalctl", "-o", "cat", "-n20", "-u", unit])
            .unwrap_or_else(|error| format!("{error:#}"));
        format!("the log of {unit} ends with:\n{log}\n")
    }
}
