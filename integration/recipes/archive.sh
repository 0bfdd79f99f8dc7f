#!/bin/bash
# archive.sh OUT bookworm|trixie
#
# Builds a Debian root file system with an enabled unattended-upgrades in the directory OUT. Unlike a lab host, the root file system
# keeps Debian's main, updates and security suites as its package sources.
set -euo pipefail

mmdebstrap --quiet --mode=root --variant=minbase --format=directory --include=unattended-upgrades \
  --aptopt='Acquire::Languages "none"' "$2" "$1"
