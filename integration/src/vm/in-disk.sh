#!/bin/bash
# in-disk.sh DISK SCRIPT
#
# Runs a shell script at native speed in a chroot of a stopped VM's disk. In the chroot, $DISK is the block device of the disk.
set -euo pipefail

enter() {
  mount "${DISK}p3" "$root"
  ! grep -q ' /boot ' "$root/etc/fstab" || mount "${DISK}p2" "$root/boot"
  mount -t proc -o ro proc "$root/proc"
  mount -t sysfs -o ro sysfs "$root/sys"
  mount -t tmpfs tmpfs "$root/run"

  # /dev and /sys/firmware are private, so that boot loader tools cannot reach the disks or the firmware of this machine.
  mount -t tmpfs tmpfs "$root/sys/firmware"
  mount -t tmpfs tmpfs "$root/dev"
  cp -a /dev/{null,zero,full,random,urandom,fd,stdin,stdout,stderr} "$DISK" "$DISK"p* "$root/dev/"

  # Without this link, update-grub writes root=/dev/loopNp3.
  mkdir -p "$root"/dev/disk/by-{uuid,id}
  ln -s "${DISK}p3" "$root/dev/disk/by-uuid/$(blkid -p -s UUID -o value "${DISK}p3")"

  trap 'umount -R "$root"' EXIT
  chroot "$root" /usr/bin/env -i DISK="$DISK" DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8 HOME=/root \
    PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin sh -ec "$1"
}

root=$1.root
mkdir -p "$root"
DISK=$(losetup --find --show --partscan "$1")

# The kernel defers the removal of an open loop device, so the device disappears however this script ends.
exec 3< "$DISK"
losetup --detach "$DISK"
partx --update "$DISK"

# There is no PID namespace, because Debian's kernel hook skips update-grub in a container.
export root DISK
export -f enter
unshare --mount bash -euc 'enter "$0"' "$2" 3<&-
rmdir "$root"
