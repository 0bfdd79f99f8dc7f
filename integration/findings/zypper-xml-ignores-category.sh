#!/usr/bin/env bash
# `zypper --xmlout list-patches --category security` ignores the category and lists all patches.
#
# According to zypper(8), --category lists "only patches with this category", and --severity filters by
# severity. Both filters work in the table output. The XML output (--xmlout) silently ignores both filters. A
# tool that counts or installs security patches from that list also gets bug fixes and optional patches. Each
# <update> element has a category attribute, so a tool can filter the list itself. Seen with zypper 1.14.42
# (used here, from Debian 12) and 1.14.101 (the newest version in Debian).
#
# Seen:
#   table, --category security: LAB-2026-1 security
#   XML, --category security: LAB-2026-1 security
#   XML, --category security: LAB-2026-2 recommended
#   XML, --severity important: LAB-2026-1 security
#   XML, --severity important: LAB-2026-2 recommended
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

# Download and unpack zypper, createrepo_c and all their dependencies.
mkdir debs root repo
relations=(--recurse --no-recommends --no-suggests --no-conflicts --no-breaks --no-replaces --no-enhances)
apt-cache depends "${relations[@]}" zypper=1.14.42-2 libsolv-tools createrepo-c | grep '^[a-z0-9]' | sort -u > names
(cd debs && xargs -a ../names apt-get -q download > /dev/null 2>&1)
for deb in debs/*.deb; do dpkg-deb -x "$deb" root; done
# libzypp searches /usr/bin for repo2solv, and then searches PATH for the older name repo2solv.sh.
ln -s repo2solv root/usr/bin/repo2solv.sh
machine=$(uname -m)
export LC_ALL=C RPM_CONFIGDIR="$folder/root/usr/lib/rpm" PATH="$folder/root/usr/bin:$PATH" LD_LIBRARY_PATH="$folder/root/usr/lib/$machine-linux-gnu"

createrepo_c -q repo
patch() {
    printf '<update type="%s" status="final" from="lab" version="1"><id>%s</id><title>%s</title><severity>%s</severity><issued date="2026-12-01 10:00:00"/>' "$2" "$1" "$1" "$3"
    printf '<description/><references/><pkglist><collection><package name="%s" version="2" release="1" epoch="0" arch="noarch"/></collection></pkglist></update>\n' "$1"
}
{ echo '<updates>'; patch LAB-2026-1 security important; patch LAB-2026-2 recommended low; echo '</updates>'; } > updateinfo.xml
modifyrepo_c --mdtype=updateinfo updateinfo.xml repo/repodata > /dev/null

zypper() { command zypper --root "$folder/target" --non-interactive "$@"; }
zypper addrepo --no-gpgcheck "$folder/repo" lab > /dev/null
zypper refresh > /dev/null
table() { zypper --no-refresh list-patches --all "$@" | awk -F ' *[|] *' -v list="table, $*" '/LAB/ { print list ": " $2, $3 }'; }
xml() { zypper --xmlout --no-refresh list-patches --all "$@" | grep -o '<update [^>]*' | sed -E "s/.* name=\"([^\"]*)\".* category=\"([^\"]*)\".*/XML, $*: \1 \2/" | sort; }
{ table --category security; xml --category security; xml --severity important; } | tee seen
diff seen - <<'SEEN'
table, --category security: LAB-2026-1 security
XML, --category security: LAB-2026-1 security
XML, --category security: LAB-2026-2 recommended
XML, --severity important: LAB-2026-1 security
XML, --severity important: LAB-2026-2 recommended
SEEN
