#!/usr/bin/env bash
# If one repository is unreachable, apt skips the repositories on other ports of that host: "Could not resolve".
#
# Mirrors and caches of several distributions or vendors often share a host and use different ports. If one
# repository is down, apt-get update also fetches nothing from the others. apt reports that the host name
# cannot be resolved, even if the host is an IP address, keeps the old package lists, and exits with 0. The
# order of the sources determines which repositories are skipped. The messages report all of these
# repositories as failed, so the messages do not identify the unreachable repository. Seen with apt 2.6.1,
# from Debian 12.
#
# Seen:
#   alone: Hit or Get
#   behind a dead one: Could not resolve '127.0.0.1'
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$folder"' EXIT
cd "$folder"

mkdir debs root
(cd debs && apt-get -q download apt=2.6.1 libapt-pkg6.0=2.6.1 > /dev/null)
for deb in debs/*.deb; do dpkg-deb -x "$deb" root; done

mkdir -p repo state/lists/partial cache/archives/partial etc/apt.conf.d etc/preferences.d
: > repo/Packages
: > state/status
# Prepare one port with an HTTP server, and one closed port.
python3 -u -m http.server --bind 127.0.0.1 --directory repo 0 > served 2> /dev/null &
until port=$(grep -o 'port [0-9]*' served); do :; done
port=${port#port }
dead=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')

# Runs apt-get update with a source for each port in $@, in that order. Prints the result for the open port.
update() {
    for each; do echo "deb [trusted=yes] http://127.0.0.1:$each/ ./"; done > etc/sources.list
    rm -f state/lists/* 2> /dev/null || true
    LC_ALL=C LD_LIBRARY_PATH=$(echo root/usr/lib/*-linux-gnu) root/usr/bin/apt-get update -o Dir::State="$folder/state" \
        -o Dir::State::status="$folder/state/status" -o Dir::Cache="$folder/cache" -o Dir::Etc="$folder/etc" \
        -o Dir::Bin::methods="$folder/root/usr/lib/apt/methods" -o APT::Sandbox::User=root -o Acquire::Retries=0 > said 2>&1
    if grep -q "^W: Failed to fetch http://127.0.0.1:$port/.*Could not resolve '127.0.0.1'" said; then
        echo "Could not resolve '127.0.0.1'"
    elif grep -qE "^(Hit|Get):[0-9]+ http://127.0.0.1:$port" said; then
        echo "Hit or Get"
    else
        cat said
    fi
}
seen="alone: $(update "$port")
behind a dead one: $(update "$dead" "$port")"
echo "$seen"
[ "$seen" = "alone: Hit or Get
behind a dead one: Could not resolve '127.0.0.1'" ] || { echo "that has changed" >&2; exit 1; }
