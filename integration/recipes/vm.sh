#!/bin/bash
# vm.sh OUT
#
# Builds OUT/disk.raw, the disk of the lab's VM: Debian 13 with GRUB for BIOS. The partitions contain GRUB, /boot, / and an unformatted
# EFI system partition. OUT/releases names the installed kernel and a newer kernel. OUT/vmlinuz is the installed kernel.
set -euo pipefail
out=$1
boot_mib=256 root_mib=16384 efi_mib=256
packages=(
  systemd systemd-sysv udev dbus kmod netbase procps openssh-server e2fsprogs ca-certificates curl jq
  iproute2 iputils-ping nftables iptables ipset conntrack libseccomp2
  initramfs-tools busybox zstd linux-base grub-pc
)
offered=(systemd-boot grub-efi-amd64 efibootmgr dosfstools mtools lvm2 btrfs-progs mdadm)

cat > download << 'END'
mkdir /srv/debian-kernels /srv/packages
cd /srv/debian-kernels
apt-cache pkgnames linux-image- | sed -n 's/^linux-image-\([0-9].*-cloud-amd64\)$/\1/p' | sort -V | tail -n 2 > releases
sed s/^/linux-image-/ releases | xargs apt-get -qq -o APT::Sandbox::User=root download

apt-get clean
apt-get -qq -y --download-only --no-install-recommends install "$@"
mv /var/cache/apt/archives/*.deb /srv/packages/

# GRUB reads Boot Loader Specification entries since 2.14. The release file of a mirror of testing may have expired.
sed -n 's/^deb \(\[[^]]*\] \)\?\([^ ]*\) trixie .*/deb [check-valid-until=no] \2 testing main/p' /etc/apt/sources.list > /etc/apt/sources.list.d/testing.list
apt-get -qq update
apt-get -qq -y --download-only --no-install-recommends -t testing install grub-pc
mkdir /srv/grub-bls
mv /var/cache/apt/archives/*.deb /srv/grub-bls/
END
mmdebstrap --quiet --mode=root --variant=minbase --include="$(IFS=,; echo "${packages[*]}")" \
  --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/'{man,doc,locale}'/*' \
  --customize-hook="chroot \"\$1\" sh -es ${offered[*]} < download" trixie root

# The tests of power cuts require that dpkg syncs as usual.
sed -i /force-unsafe-io/d root/etc/dpkg/dpkg.cfg.d/99mmdebstrap
(cd root/srv/packages; apt-ftparchive packages . > Packages)
rm -f root/etc/apt/sources.list.d/* root/etc/resolv.conf
: > root/etc/apt/sources.list
echo 'deb [trusted=yes] copy:/srv/kernels ./' > root/etc/apt/sources.list.d/kernels.list
echo 'deb [trusted=yes] copy:/srv/packages ./' > root/etc/apt/sources.list.d/packages.list

echo vm1 > root/etc/hostname
chroot root systemd-machine-id-setup
printf 'LABEL=root / ext4 defaults 0 0\nLABEL=boot /boot ext4 defaults 0 0\n' > root/etc/fstab
cat > root/etc/systemd/network/50-lab.network << 'END'
[Match]
Name=eth0
[Network]
Address=10.79.0.150/24
Gateway=10.79.0.1
IPv6AcceptRA=no
[Route]
Destination=169.254.169.254/32
Type=unreachable
END
systemctl -q --root=root enable systemd-networkd ssh

# The remaining settings omit work that only costs time under emulation.
cat > root/etc/default/grub.d/lab.cfg << 'END'
GRUB_TIMEOUT=0
GRUB_TERMINAL=serial
GRUB_SERIAL_COMMAND='serial --speed=115200'
GRUB_CMDLINE_LINUX='console=ttyS0,115200 net.ifnames=0 mitigations=off cryptomgr.notests no_timer_check tsc=reliable'
GRUB_CMDLINE_LINUX_DEFAULT='nokaslr norandmaps init_on_alloc=0 audit=0 nowatchdog lsm=capability loglevel=4 systemd.tty.term.console=dumb'
END
rm root/etc/grub.d/{05_debian_theme,20_linux_xen,30_os-prober}
printf 'RESUME=none\nCOMPRESSLEVEL=1\nMODULES=list\nFSTYPE=ext4\n' > root/etc/initramfs-tools/conf.d/lab
sed -i '/^udevadm trigger/d' root/usr/share/initramfs-tools/scripts/init-top/udev
install -D -m 644 /dev/stdin root/etc/systemd/system/systemd-udev-trigger.service.d/lab.conf << 'END'
[Service]
ExecStart=
ExecStart=udevadm trigger --action=add --subsystem-match=block --subsystem-match=net --subsystem-match=virtio
END
echo virtio_blk >> root/etc/initramfs-tools/modules
printf 'Acquire::Languages "none";\nAcquire::CompressionTypes::Order { "uncompressed"; };\n' > root/etc/apt/apt.conf.d/lab
rm root/etc/apt/apt.conf.d/70debconf
printf 'UsePAM no\nHostKey /etc/ssh/ssh_host_ed25519_key\n' > root/etc/ssh/sshd_config.d/vm.conf
mkdir -p root/etc/systemd/{system-generators,system.conf.d}
printf '[Manager]\nDefaultDeviceTimeoutSec=300\nDefaultTimeoutStartSec=300\n' > root/etc/systemd/system.conf.d/lab.conf
for generator in ssh gpt-auto hibernate-resume sysv rc-local tpm2 getty system-update; do
  ln -s /dev/null "root/etc/systemd/system-generators/systemd-$generator-generator"
done
systemctl -q --root=root mask {apt-daily,apt-daily-upgrade,dpkg-db-backup,e2scrub_all,fstrim,systemd-tmpfiles-clean}.timer \
  {e2scrub_reap,getty-static,getty@tty1,ldconfig,systemd-journal-catalog-update,systemd-hwdb-update,systemd-binfmt}.service \
  modprobe@{drm,efi_pstore,fuse,configfs}.service {dev-hugepages,sys-kernel-debug,sys-kernel-tracing}.mount proc-sys-fs-binfmt_misc.automount

bash vm-kernels.sh "$PWD/root"
mv root/srv/debian-kernels/releases "$out/"
rm -r root/srv/debian-kernels

truncate -s $((3 + boot_mib + root_mib + efi_mib))M "$out/disk.raw"
sfdisk -q "$out/disk.raw" << END
label: gpt
start=1MiB, size=1MiB, type=21686148-6449-6E6F-744E-656564454649
size=${boot_mib}MiB
size=${root_mib}MiB
size=${efi_mib}MiB, type=uefi
END
mv root/boot boot
mkdir root/boot
mke2fs -qF -t ext4 -b 4096 -L boot -d boot -E offset=$((2 << 20)) "$out/disk.raw" "${boot_mib}M"
mke2fs -qF -t ext4 -N 100000 -L root -d root -E offset=$(((2 + boot_mib) << 20)) "$out/disk.raw" "${root_mib}M"

bash in-disk.sh "$out/disk.raw" '
  publish-kernel old
  apt-get -qq update
  apt-get -qq -y -o Dpkg::Use-Pty=0 --no-install-recommends install linux-image-cloud-amd64
  apt-get clean
  grub-install --target=i386-pc "$DISK"
  update-grub'
bash in-disk.sh "$out/disk.raw" 'cat /boot/vmlinuz-*' > "$out/vmlinuz"
