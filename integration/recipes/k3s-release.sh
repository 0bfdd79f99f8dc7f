#!/bin/bash
# k3s-release.sh OUT VERSION [MIRROR]
#
# Downloads a k3s release, such as v1.37.2+k3s1, and verifies the checksum. MIRROR must have the same layout as the k3s releases.
set -euo pipefail
version=$2
base=${3:-https://github.com/k3s-io/k3s/releases/download}/${version//+/%2B}
case $(uname -m) in
  x86_64) binary=k3s list=sha256sum-amd64.txt ;;
  aarch64) binary=k3s-arm64 list=sha256sum-arm64.txt ;;
  *) echo "k3s has no release for $(uname -m)" >&2; exit 1 ;;
esac

# The download fails within seconds if the server is unreachable or slower than 1 MB/s. SMARTUP_LAB_K3S also accepts the path of a binary.
get() { curl -fsSL --connect-timeout 5 --speed-limit 1000000 --speed-time 10 -O "$base/$1"; }
get "$list"
get "$binary"
if ! grep -E "^[0-9a-f]{64} [ *]$binary\$" "$list" | sha256sum --quiet --strict -c; then
  echo "the checksum of k3s $version is not the one in $list" >&2
  exit 1
fi
install -D "$binary" "$1/usr/local/bin/k3s"
