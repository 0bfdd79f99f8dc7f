#!/usr/bin/env bash
# `apt-cache policy` omits a configured repository whose Release file lists an empty package index.
#
# `apt-get update` succeeds, but stores no index. A check for a security repository therefore cannot distinguish
# an archive without packages from a missing source. Without its Release file, the same empty repository is
# listed. Seen with apt 2.6.1, from Debian 12.
#
# Seen:
#   without a Release file: listed
#   with a Release file: omitted
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

apt-get -q download apt=2.6.1 libapt-pkg6.0=2.6.1 > /dev/null 2>&1
for deb in *.deb; do dpkg-deb -x "$deb" root; done

mkdir -p repo state cache etc/{apt.conf.d,preferences.d,sources.list.d}
touch repo/Packages state/status
echo "deb [trusted=yes] file:$directory/repo ./" > etc/sources.list

run() {
    LD_LIBRARY_PATH=$(echo "$directory"/root/usr/lib/*-linux-gnu) "root/usr/bin/$1" "$2" -o Dir::State="$directory/state" \
        -o Dir::State::status="$directory/state/status" -o Dir::Cache="$directory/cache" -o Dir::Etc="$directory/etc" \
        -o Dir::Bin::methods="$directory/root/usr/lib/apt/methods" -o APT::Sandbox::User=root
}

visibility() {
    rm -rf state/lists
    mkdir -p state/lists/partial
    run apt-get update > /dev/null || return
    run apt-cache policy > output || return
    if grep -q "$directory/repo" output; then echo listed; else echo omitted; fi
}

without=$(visibility)
printf 'Date: %s\nSHA256:\n %.64s 0 Packages\n' "$(date -Ru)" "$(sha256sum < repo/Packages)" > repo/Release
with=$(visibility)

echo "without a Release file: $without"
echo "with a Release file: $with"
[ "$without $with" = "listed omitted" ] || { echo "that has changed" >&2; exit 1; }
