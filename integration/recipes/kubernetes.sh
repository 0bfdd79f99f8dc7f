#!/bin/bash
# kubernetes.sh OUT
#
# Builds the components that k3s embeds: Kubernetes, etcd, containerd, runc and the CNI plugins. The current directory contains go.mod and
# the sources. The first build takes about 15 CPU minutes. OUT has the layout of a host's root directory.
set -euo pipefail
out=$1/usr/libexec/lab-kubernetes
mkdir -p "$out"

# The build is a tenth faster without debug information.
build() { go build -trimpath -gcflags=all=-dwarf=false -o "$out/" "$@"; }
mapfile -t tools < <(go list tool | grep -v /runc$)
CGO_ENABLED=0 build -ldflags='-s -w' . "${tools[@]}"
# runc contains C code, and is linked statically so that the host's C library does not matter.
CGO_ENABLED=1 build -ldflags='-s -w -extldflags=-static' -tags=seccomp,netgo,osusergo github.com/opencontainers/runc

mv "$out/server" "$out/etcd"
for binary in kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubectl; do
  ln -s lab-kubernetes "$out/$binary"
done
find "$1" -type d -exec chmod 755 {} +
