#!/bin/bash
# newest-ufw.sh OUT
#
# Creates OUT/ufw.deb, the package of Debian testing. The variant `Testing` has its dependencies.
set -euo pipefail
export out=$1
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT

# The variant `extract` runs no maintainer scripts. The release file of a mirror of testing may have expired.
mmdebstrap --quiet --mode=root --variant=extract --format=directory --include=ufw --aptopt='Acquire::Check-Valid-Until "false"' \
  --extract-hook='cp "$1"/var/cache/apt/archives/ufw_*.deb "$out/ufw.deb"' testing "$work/root"
