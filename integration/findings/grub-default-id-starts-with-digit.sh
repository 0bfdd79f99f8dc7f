#!/usr/bin/env bash
# GRUB reads the leading digits of a default entry's ID as a position in the menu, and boots another entry without a message.
#
# kernel-install(8) names each Boot Loader Specification entry MACHINE-ID-VERSION, and GRUB's `blscfg` uses that name as the ID.
# A machine ID is random and hexadecimal, so the same setting works on some hosts and selects the wrong kernel on the others.
# A position beyond the menu selects the first entry. This script defines such IDs with `menuentry`, and always asks for the
# third entry. Seen with grub-emu 2.06-13+deb12u2, from Debian 12.
#
# Seen:
#   a8a0: third
#   38a0: first
#   1fa0: second
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

package=grub-emu=2.06-13+deb12u2
mapfile -t libraries < <(apt-get --simulate --no-install-recommends install $package | awk '/^Inst lib/ { print $2 }')
apt-get -q download $package "${libraries[@]}" > /dev/null
for deb in *.deb; do dpkg-deb -x "$deb" root; done
: > device.map

# Prints the entry that GRUB runs if all IDs start with $1.
selected() {
    {
        echo "set timeout=0; set default=$1-third"
        for name in first second third; do echo "menuentry $name --id $1-$name { echo ran=$name; exit; }"; done
    } > grub.cfg
    LD_LIBRARY_PATH=$(printf '%s:' root/{,usr/}lib/*-linux-gnu{,/pulseaudio}) timeout 20 root/usr/bin/grub-emu \
        --root host --directory "$directory" --device-map device.map < /dev/null > output || true
    grep -aoP 'ran=\K[a-z]+' output
}
seen=$(for prefix in a8a0 38a0 1fa0; do echo "$prefix: $(selected $prefix)"; done)
echo "$seen"
[ "$seen" = "a8a0: third
38a0: first
1fa0: second" ] || { echo "that has changed" >&2; exit 1; }
