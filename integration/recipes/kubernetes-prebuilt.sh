#!/bin/bash
# kubernetes-prebuilt.sh OUT [packaged]
#
# Assembles the same components as kubernetes.sh with little compilation. Kubernetes comes from conda-forge. containerd, runc and the CNI
# plugins come from Debian 13 and run only there. etcd is built from go.mod, because neither source has etcd 3.6 or later.
# With `packaged`, the tree has etcd 3.5 from Debian 13 instead.
set -euo pipefail
version=1.34.3
out=$1/usr/libexec/lab-kubernetes
mkdir -p "$out"

micromamba create --quiet --yes --no-deps --prefix "$PWD/conda" --channel conda-forge \
  "kubernetes-server=$version" "kubernetes-node=$version" "kubernetes-client=$version"
cp conda/bin/{kube-apiserver,kube-controller-manager,kube-scheduler,kubelet,kube-proxy,kubectl} "$out/"
echo "v$version" > "$out/prebuilt-version"

mmdebstrap --quiet --mode=root --variant=extract --include=containerd,runc,containernetworking-plugins,etcd-server,etcd-client trixie debian
cp debian/usr/bin/{containerd,containerd-shim-runc-v2,ctr} debian/usr/sbin/runc debian/usr/lib/cni/{bridge,host-local,loopback,portmap} "$out/"

if [ "${2:-}" = packaged ]; then
  cp debian/usr/bin/etcd* "$out/"
else
  CGO_ENABLED=0 go build -trimpath -gcflags=all=-dwarf=false -ldflags='-s -w' -o "$out/" go.etcd.io/etcd/{server,etcdctl,etcdutl}/v3
  mv "$out/server" "$out/etcd"
fi
find "$1" -type d -exec chmod 755 {} +
