#!/bin/bash
# kine.sh OUT
#
# Builds the version of kine in go.mod. A k3s server without embedded etcd uses kine to store its data in SQLite.
set -euo pipefail
out=$1/usr/libexec/lab-kubernetes
mkdir -p "$out"

CGO_ENABLED=0 go build -trimpath -gcflags=all=-dwarf=false -ldflags='-s -w' -o "$out/" github.com/k3s-io/kine
find "$1" -type d -exec chmod 755 {} +
