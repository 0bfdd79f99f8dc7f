//! Runs kured with its default settings on one node.

use anyhow::Result;
use integration::Host;

use crate::binary::Binary;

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
      nodeSelector: {kubernetes.io/hostname: NODE}
      tolerations: [{operator: Exists}]
      containers:
      - name: kured
        image: docker.io/library/busybox:test
        imagePullPolicy: Never
        command: [/usr/bin/kured, --node-id=NODE]
        securityContext: {privileged: true}
        volumeMounts: [{name: binary, mountPath: /usr/bin/kured, readOnly: true}]
      volumes: [{name: binary, hostPath: {path: /usr/local/bin/kured, type: File}}]
";

/// Starts `kured`, which must be statically linked, on `server`, and waits for the pod.
pub fn start(server: &Host, kured: &Binary) -> Result<()> {
    server.write("/usr/local/bin/kured", 0o755, &kured.content)?;
    server.write(
        "/root/kured.yaml",
        0o600,
        MANIFEST.replace("NODE", server.name()),
    )?;
    server.sh("k3s kubectl apply -f /root/kured.yaml
        k3s kubectl -n kube-system rollout status daemonset kured --timeout=180s")?;
    Ok(())
}
