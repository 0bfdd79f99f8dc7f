#!/bin/bash
# base.sh OUT debian13|plain|debian12|testing
#
# Builds the root file system of a host variant in the directory OUT. `Variant` in src/recipe.rs describes the variants.
set -euo pipefail
out=$1 kind=$2

packages=(
  systemd systemd-sysv dbus netbase kmod sudo procps psmisc openssh-server openssh-client
  iproute2 iputils-ping iputils-arping nftables iptables ipset conntrack ebtables
  curl ca-certificates socat netcat-openbsd tcpdump jq libseccomp2
)
later=(keepalived firewalld)
provisioners=(ansible-core cloud-init git)
network_tools=(ufw haproxy)
managers=(
  dnf rpm createrepo-c zypper
  pacman-package-manager makepkg libarchive-tools zstd
  apt-utils
)
repository=/usr/share/lab-packages

hooks=$(mktemp -d)
trap 'rm -rf "$hooks"' EXIT

# The hooks run while the new root still uses this machine's package sources, so apt in the new root can resolve the dependencies.
cat > "$hooks/repository" <<HOOK
#!/bin/sh -e
mkdir -p "\$1$repository"
chroot "\$1" apt-get clean
# cloud-init conflicts with firewalld, so apt cannot download both at once.
chroot "\$1" apt-get -qq -y --download-only --no-install-recommends install ${later[*]}
chroot "\$1" apt-get -qq -y --download-only --no-install-recommends install ${provisioners[*]}
chroot "\$1" apt-get -qq -y --download-only --no-install-recommends install ${network_tools[*]}
mv "\$1"/var/cache/apt/archives/*.deb "\$1$repository/"
cd "\$1$repository"
apt-ftparchive packages . > Packages
HOOK

# Timers are masked, so that an idle host changes no file.
cat > "$hooks/quiet" <<'HOOK'
#!/bin/sh -e
systemctl -q --root="$1" mask apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer \
  e2scrub_reap.service fstrim.timer systemd-tmpfiles-clean.timer console-getty.service getty@tty1.service
rm -f "$1"/etc/ssh/ssh_host_* "$1"/etc/apt/sources.list.d/* "$1"/etc/resolv.conf
: > "$1"/etc/machine-id
: > "$1"/etc/apt/sources.list
HOOK

# A mirror of testing can be some weeks behind, so its release file may have expired. systemd stays at 257, the last version that
# boots on cgroup v1. Debian installs sudo-rs under its own name, so a link makes sudo-rs the `sudo` in PATH.
cat > "$hooks/testing" <<HOOK
#!/bin/sh -e
sed -n 's/^deb \(\[[^]]*\] \)\?\([^ ]*\) trixie .*/deb [check-valid-until=no] \2 testing main/p' "\$1"/etc/apt/sources.list > "\$1"/etc/apt/sources.list.d/testing.list
printf 'Package: src:systemd\nPin: release a=testing\nPin-Priority: -1\n' > "\$1"/etc/apt/preferences.d/testing
chroot "\$1" apt-get -qq update
DEBIAN_FRONTEND=noninteractive chroot "\$1" apt-get -qq -y --no-install-recommends -t testing install \\
  apt dnf5 nftables openssh-server openssh-client sudo-rs ${later[*]} ${managers[*]}
chroot "\$1" apt-get clean
ln -s /usr/bin/sudo-rs "\$1"/usr/local/bin/sudo
rm "\$1"/etc/apt/preferences.d/testing
HOOK

cat > "$hooks/source" <<HOOK
#!/bin/sh -e
echo 'deb [trusted=yes] file:$repository ./' > "\$1"/etc/apt/sources.list
HOOK
chmod +x "$hooks"/*

suite=trixie
extra=(--customize-hook="$hooks/quiet")
case $kind in
  debian13) packages+=("${later[@]}") ;;
  debian12) packages+=("${later[@]}" "${managers[@]}") suite=bookworm ;;
  testing) extra=(--customize-hook="$hooks/testing" "${extra[@]}") ;;
  plain) extra=(--customize-hook="$hooks/repository" "${extra[@]}" --customize-hook="$hooks/source") ;;
  *) echo "base.sh: unknown variant '$kind'" >&2; exit 2 ;;
esac

mmdebstrap --quiet --mode=root --variant=minbase --format=directory \
  --include="$(IFS=,; echo "${packages[*]}")" \
  --dpkgopt='path-exclude=/usr/share/man/*' \
  --dpkgopt='path-exclude=/usr/share/doc/*' \
  --dpkgopt='path-exclude=/usr/share/locale/*' \
  "${extra[@]}" "$suite" "$out"
