#!/bin/bash
# coredns.sh OUT [packaged]
#
# Builds an image archive with the version of CoreDNS in go.mod, and the client that measures DNS and a Service from a pod.
# The first build takes two to four CPU minutes. With `packaged`, the image has the same name but contains the older CoreDNS of
# conda-forge, and the client is omitted.
set -euo pipefail
out=$1/usr/share/lab
mkdir -p "$out" layer image

build() { CGO_ENABLED=0 go build -trimpath -gcflags=all=-dwarf=false -ldflags='-s -w' "$@"; }
if [ "${2:-}" = packaged ]; then
  micromamba create --quiet --yes --no-deps --prefix "$PWD/conda" --channel conda-forge coredns=1.8.4
  cp conda/bin/coredns layer/
else
  build -o layer/coredns main.go
  build -o "$out/client" client.go
fi
chmod -R 755 layer

# The archive has the format of `docker save`. The manifest of k3s determines the image name, and requires an entry point.
version=$(grep -oP 'github.com/coredns/coredns \Kv\S+' go.mod)
reproducible=(--sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 --format=ustar)
tar -c "${reproducible[@]}" -C layer -f image/layer.tar .
printf '{"architecture":"%s","os":"linux","config":{"Entrypoint":["/coredns"],"User":"65532:65532","WorkingDir":"/"},"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
  "$(dpkg --print-architecture)" "$(sha256sum < image/layer.tar | cut -d' ' -f1)" > image/config.json
printf '[{"Config":"config.json","RepoTags":["rancher/mirrored-coredns-coredns:%s","coredns:test"],"Layers":["layer.tar"]}]' \
  "${version#v}" > image/manifest.json
tar -c "${reproducible[@]}" -C image -f "$out/coredns.tar" config.json layer.tar manifest.json
find "$1" -type d -exec chmod 755 {} +
