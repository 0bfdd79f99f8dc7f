#!/bin/bash
# coredns.sh OUT
#
# Builds an image archive with the version of CoreDNS in go.mod, and the client that measures DNS and a Service from a pod.
# The first build takes about two CPU minutes.
set -euo pipefail
out=$1/usr/share/lab
mkdir -p "$out" layer image

build() { CGO_ENABLED=0 go build -trimpath -gcflags=all=-dwarf=false -ldflags='-s -w' "$@"; }
build -o layer/coredns main.go
build -o "$out/client" client.go
chmod -R 755 layer

# The archive has the format of `docker save`. The manifest of k3s determines the image name, and requires an entry point.
version=$(go list -m -f '{{.Version}}' github.com/coredns/coredns)
reproducible=(--sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 --format=ustar)
tar -c "${reproducible[@]}" -C layer -f image/layer.tar .
printf '{"architecture":"%s","os":"linux","config":{"Entrypoint":["/coredns"],"User":"65532:65532","WorkingDir":"/"},"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
  "$(go env GOARCH)" "$(sha256sum < image/layer.tar | cut -d' ' -f1)" > image/config.json
printf '[{"Config":"config.json","RepoTags":["rancher/mirrored-coredns-coredns:%s","coredns:test"],"Layers":["layer.tar"]}]' \
  "${version#v}" > image/manifest.json
tar -c "${reproducible[@]}" -C image -f "$out/coredns.tar" config.json layer.tar manifest.json
find "$1" -type d -exec chmod 755 {} +
