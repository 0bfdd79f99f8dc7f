#!/bin/bash
# kubernetes.sh OUT
#
# Builds what a k3s carries: Kubernetes, etcd, containerd, runc and CNI plugins, of the versions in go.mod, which lies in the current
# directory with the sources. A quarter of an hour of processor time at first, seconds out of Go's build cache. OUT is laid out as a host's root.
set -euo pipefail
out=$1/usr/libexec/lab-kubernetes
mkdir -p "$out"

# nobody debugs them here: without their symbols it takes a tenth less
build() { go build -trimpath -gcflags=all=-dwarf=false -o "$out/" "$@"; }
mapfile -t tools < <(go list tool | grep -v /runc$)
CGO_ENABLED=0 build -ldflags='-s -w' . "${tools[@]}"
# It has C code, and must run beside the C library of any host.
CGO_ENABLED=1 build -ldflags='-s -w -extldflags=-static' -tags=seccomp,netgo,osusergo github.com/opencontainers/runc

mv "$out/server" "$out/etcd"
for program in kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubectl; do
  ln -s lab-kubernetes "$out/$program"
done
find "$1" -type d -exec chmod 755 {} +
