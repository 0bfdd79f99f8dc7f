#!/bin/bash
# unattended-upgrades.sh OUT
#
# Creates OUT/repository.tar, an apt repository with Debian 13's unattended-upgrades and its dependencies.
set -euo pipefail
out=$1
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
export repository=$work/repository
mkdir "$repository"

# The variant `extract` runs no maintainer scripts.
mmdebstrap --quiet --mode=root --variant=extract --format=directory --include=unattended-upgrades \
  --extract-hook='cp "$1"/var/cache/apt/archives/*.deb "$repository"' trixie "$work/root"
cd "$repository"
apt-ftparchive packages . > Packages
tar -cf "$out/repository.tar" .
