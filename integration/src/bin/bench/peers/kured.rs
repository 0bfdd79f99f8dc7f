//! Runs kured as a DaemonSet.

use std::time::Duration;

use anyhow::{Context as _, Result};
use integration::Host;

use crate::binary::Binary;

/// The default interval at which kured checks whether the host requires a reboot.
pub const DEFAULT_PERIOD: Duration = Duration::from_secs(3600);

/// The lab has no registry, so the pod runs the host's binary in the busybox image.
const MANIFEST: &str = "
apiVersion: v1
kind: ServiceAccount
metadata: {name: kured, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: kured}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: kured, namespace: kube-system}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: kured, namespace: kube-system}
spec:
  selector: {matchLabels: {name: kured}}
  template:
    metadata: {labels: {name: kured}}
    spec:
      serviceAccountName: kured
      hostPID: true
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [HOSTS]}]
      tolerations: [{operator: Exists}]
      containers:
      - name: kured
        image: docker.io/library/busybox:test
        imagePullPolicy: Never
        command: [/usr/bin/kured, --reboot-sentinel=/sentinel/reboot-required, --period=PERIOD]
        env: [{name: KURED_NODE_ID, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        securityContext: {privileged: true}
        volumeMounts:
        - {name: binary, mountPath: /usr/bin/kured, readOnly: true}
        - {name: sentinel, mountPath: /sentinel, readOnly: true}
      volumes:
      - {name: binary, hostPath: {path: /usr/local/bin/kured, type: File}}
      - {name: sentinel, hostPath: {path: /run, type: Directory}}
";

/// Starts `kured`, which must be statically linked, on `servers`, and waits for the pods. kured
/// checks for a required reboot once per `period`.
pub fn start(servers: &[Host], kured: &Binary, period: Duration) -> Result<()> {
    for server in servers {
        server.write("/usr/local/bin/kured", 0o755, &kured.content)?;
    }

    let names: Vec<&str> = servers.iter().map(Host::name).collect();
    let manifest = MANIFEST
        .replace("HOSTS", &names.join(", "))
        .replace("PERIOD", &format!("{}s", period.as_secs()));
    let server = servers.first().context("kured needs a server")?;
    server.write("/root/kured.yaml", 0o600, manifest)?;
    server.sh("k3s kubectl apply -f /root/kured.yaml
        k3s kubectl -n kube-system rollout status daemonset kured --timeout=180s")?;
    Ok(())
}
