#!/bin/bash
# debs.sh OUT ROOT CHECKSUM
#
# Downloads the current Debian 13 build of every package that is installed in the root file system ROOT, and makes the directory OUT
# an apt repository. CHECKSUM identifies the installed versions. The script ignores CHECKSUM, which is only part of the cache key.
set -euo pipefail
export out=$1
root=$2
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT

packages=$(dpkg-query --admindir="$root/var/lib/dpkg" -W -f '${Package},')
# The variant `extract` runs no maintainer scripts.
mmdebstrap --quiet --mode=root --variant=extract --format=directory --include="${packages%,}" \
  --extract-hook='cp "$1"/var/cache/apt/archives/*.deb "$out"' trixie "$work/root"
cd "$out"
apt-ftparchive packages . > Packages
