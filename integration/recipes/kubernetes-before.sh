#!/bin/bash
# kubernetes-before.sh OUT
#
# Builds the earlier minor versions of Kubernetes and etcd in go.mod. The other components are links to the output of kubernetes.sh.
set -euo pipefail
out=$1/usr/libexec/lab-kubernetes/$(go list -m -f '{{.Version}}' k8s.io/kubernetes | cut -d. -f1,2)
mkdir -p "$out"

CGO_ENABLED=0 go build -trimpath -gcflags=all=-dwarf=false -ldflags='-s -w' -o "$out/" . go.etcd.io/etcd/server/v3
mv "$out/server" "$out/etcd"
for binary in kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubectl; do
  ln -s lab-kubernetes "$out/$binary"
done
for binary in containerd containerd-shim-runc-v2 ctr runc bridge host-local loopback portmap etcdctl etcdutl; do
  ln -s "../$binary" "$out/$binary"
done
find "$1" -type d -exec chmod 755 {} +
