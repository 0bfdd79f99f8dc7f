#!/bin/bash
# base.sh OUT debian13|plain|debian12|testing|ubuntu-like|rhel-like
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
from_testing=(apt dnf5 nftables openssh-server openssh-client "${later[@]}" "${managers[@]}")
if [ "$kind" = ubuntu-like ]; then
  later=(keepalived) provisioners=() network_tools=() from_testing=(rust-coreutils)
fi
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
DEBIAN_FRONTEND=noninteractive chroot "\$1" apt-get -qq -y --no-install-recommends -t testing install sudo-rs ${from_testing[*]}
chroot "\$1" apt-get clean
ln -s /usr/bin/sudo-rs "\$1"/usr/local/bin/sudo
rm "\$1"/etc/apt/preferences.d/testing
HOOK

cat > "$hooks/source" <<HOOK
#!/bin/sh -e
echo 'deb [trusted=yes] file:$repository ./' > "\$1"/etc/apt/sources.list
HOOK

# udev would act on the devices of this machine. The network daemons wait for udev unless /sys is read-only, and
# netplan requires that udevadm succeeds.
cat > "$hooks/no-udev" <<'HOOK'
#!/bin/sh -e
systemctl -q --root="$1" mask systemd-udevd.service systemd-udev-trigger.service systemd-udevd-control.socket systemd-udevd-kernel.socket
printf '#!/bin/sh\n' > "$1/usr/local/bin/udevadm"
chmod 755 "$1/usr/local/bin/udevadm"
for unit in NetworkManager systemd-networkd; do
  mkdir -p "$1/usr/lib/systemd/system/$unit.service.d"
  printf '[Service]\nBindReadOnlyPaths=/sys\n' > "$1/usr/lib/systemd/system/$unit.service.d/lab.conf"
done
HOOK

cat > "$hooks/ubuntu-like" <<'HOOK'
#!/bin/sh -e
exec chroot "$1" sh -es <<'END'
# Ubuntu 22.04 has ufw 0.36.1, which does not know the protocol name vrrp.
sed -i 's/, "vrrp"//' /usr/lib/python3/dist-packages/ufw/util.py
if grep vrrp /usr/lib/python3/dist-packages/ufw/*.py; then exit 1; fi

# Ubuntu 24.04 restarts outdated services after apt has run.
echo '$nrconf{restart} = "a";' > /etc/needrestart/conf.d/lab.conf

# Ubuntu 26.04 uses uutils instead of GNU coreutils.
for tool in $(dpkg -L rust-coreutils); do
  if [ -f "$tool" ] && [ -x "$tool" ] && grep -qxF "/usr/bin/${tool##*/}" /var/lib/dpkg/info/coreutils.list; then
    /usr/bin/ln -sf "$tool" /usr/local/bin/
  fi
done
/usr/local/bin/sha256sum --version | grep uutils
END
HOOK

cat > "$hooks/rhel-like" <<'HOOK'
#!/bin/sh -e
exec chroot "$1" sh -es <<'END'
# Only k3s has iptables. The stand-in presents this directory as the `aux` directory that k3s bundles.
aux=/usr/libexec/lab-kubernetes/aux
mkdir -p $aux
mv /usr/sbin/xtables-nft-multi $aux/
rm -f /usr/sbin/iptables* /usr/sbin/ip6tables* /usr/sbin/arptables* /usr/sbin/ebtables* /usr/sbin/xtables-* /usr/bin/iptables-xml
for name in iptables iptables-save iptables-restore ip6tables ip6tables-save ip6tables-restore; do
  ln -s xtables-nft-multi $aux/$name
done

# The lab assigns the addresses and the host name.
printf '[main]\nno-auto-default=*\nhostname-mode=none\ndns=none\n' > /etc/NetworkManager/conf.d/10-lab.conf

# The package k3s-selinux creates these directories. The lab mounts their parents, so the directories are created at boot.
printf 'd /var/lib/%s\n' cni kubelet/pods rancher/k3s/data \
  rancher/k3s/agent/containerd/io.containerd.snapshotter.v1.overlayfs/snapshots > /usr/lib/tmpfiles.d/lab-k3s-selinux.conf
END
HOOK
chmod +x "$hooks"/*

suite=trixie
extra=(--customize-hook="$hooks/quiet")
case $kind in
  debian13) packages+=("${later[@]}") ;;
  debian12) packages+=("${later[@]}" "${managers[@]}") suite=bookworm ;;
  testing) extra=(--customize-hook="$hooks/testing" "${extra[@]}") ;;
  plain) extra=(--customize-hook="$hooks/repository" "${extra[@]}" --customize-hook="$hooks/source") ;;
  ubuntu-like)
    packages+=(netplan.io needrestart ufw)
    export NEEDRESTART_SUSPEND=1
    extra=(--customize-hook="$hooks/"{repository,testing,quiet,source,no-udev,ubuntu-like})
    ;;
  rhel-like)
    packages+=("${later[@]}" network-manager dbus-broker)
    extra+=(--customize-hook="$hooks/"{no-udev,rhel-like})
    ;;
  *) echo "base.sh: unknown variant '$kind'" >&2; exit 2 ;;
esac

mmdebstrap --quiet --mode=root --variant=minbase --format=directory \
  --include="$(IFS=,; echo "${packages[*]}")" \
  --dpkgopt='path-exclude=/usr/share/man/*' \
  --dpkgopt='path-exclude=/usr/share/doc/*' \
  --dpkgopt='path-exclude=/usr/share/locale/*' \
  "${extra[@]}" "$suite" "$out"
