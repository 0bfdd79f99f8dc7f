#!/bin/bash
# kubernetes-oldest.sh OUT
#
# Downloads the oldest minor version of Kubernetes that the operator supports from conda-forge. The tree is a layer above the tree of
# kubernetes-prebuilt.sh, which provides etcd and the container runtime.
set -euo pipefail
version=1.30.3
out=$1/usr/libexec/lab-kubernetes
mkdir -p "$out"

micromamba create --quiet --yes --no-deps --prefix "$PWD/conda" --channel conda-forge \
  "kubernetes-server=$version" "kubernetes-node=$version" "kubernetes-client=$version"
cp conda/bin/{kube-apiserver,kube-controller-manager,kube-scheduler,kubelet,kube-proxy,kubectl} "$out/"
echo "v$version" > "$out/prebuilt-version"
find "$1" -type d -exec chmod 755 {} +
