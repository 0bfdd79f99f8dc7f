#!/bin/bash
# vm-kernels.sh ROOT
#
# Repacks the two Debian kernels in ROOT/srv/debian-kernels into ROOT/srv/kernels. The kernel images and the package scripts are
# unchanged. To save minutes of emulation, each package has only the modules that a node needs, and a prebuilt initramfs.
set -euo pipefail
root=$1
modules='virtio_blk|virtio_net|virtio-rng|overlay|br_netfilter|veth|vxlan|autofs4|efivarfs|vfat|nls_(ascii|cp437)|crc32c_generic'
modules+='|nft_(compat|chain_nat|ct|limit|nat|masq|reject.*|fib.*)|nf_conntrack_netlink|ip6?t_REJECT|dm-mod'
modules+='|xt_(addrtype|comment|conntrack|mark|MASQUERADE|multiport|nat|nfacct|recent|statistic|tcpudp)'

# unpack RELEASE: extracts a kernel to the directory `package`, and removes the unneeded modules.
unpack() {
  local directory=package/usr/lib/modules/$1 module
  rm -rf package
  dpkg-deb --raw-extract "$root/srv/debian-kernels/linux-image-$1"_*.deb package
  version=$(sed -n 's/^Version: //p' package/DEBIAN/control)

  cp -al "$directory" "$root/usr/lib/modules/"
  chroot "$root" depmod "$1"
  for module in $(grep -E "/($modules)\.ko\.xz:" "$root/usr/lib/modules/$1/modules.dep" | tr -d : | xargs -n 1 | sort -u); do
    unxz --force "$directory/$module"
    objcopy --remove-section .BTF "$directory/${module%.xz}"
  done
  rm -r "$root/usr/lib/modules/$1" package/usr/share
  find "$directory" \( -name '*.ko.xz' -o -type d -empty \) -delete
}

# build_initramfs RELEASE: adds an initramfs to the directory `package`.
build_initramfs() {
  cp -a "package/usr/lib/modules/$1" "$root/usr/lib/modules/"
  cp "package/boot/config-$1" "$root/boot/"
  chroot "$root" sh -ec 'depmod "$0"; TMPDIR=/tmp mkinitramfs -o /initramfs "$0"' "$1"
  mv "$root/initramfs" "package/usr/lib/modules/$1/initramfs"
  rm -r "$root/usr/lib/modules/$1" "$root/boot/config-$1"
}

# pack RELEASE VERSION NAME: builds the directory `package` and its metapackage, for `publish-kernel NAME`.
pack() {
  mkdir -p meta/DEBIAN "$root/srv/kernels/$3"
  printf '%s\n' 'Package: linux-image-cloud-amd64' "Version: $2" 'Architecture: amd64' 'Section: kernel' 'Maintainer: Lab' \
    "Depends: linux-image-$1 (= $2)" 'Description: Kernel metapackage' > meta/DEBIAN/control
  sed -i "s/^Version: .*/Version: $2/" package/DEBIAN/control
  (cd package; find boot usr -type f -exec md5sum {} + > DEBIAN/md5sums)

  dpkg-deb -Znone --build package "$root/srv/kernels/$3"
  dpkg-deb -Znone --build meta "$root/srv/kernels/$3"
  (cd "$root/srv/kernels"; apt-ftparchive --no-md5 --no-sha1 --no-sha512 packages "$3" > "$3/index")
}

{ read -r old; read -r new; } < "$root/srv/debian-kernels/releases" || { echo 'error: the archive has fewer than two kernels' >&2; exit 1; }
mkdir -p "$root/usr/lib/modules"

unpack "$old"
build_initramfs "$old"
pack "$old" "$version" old

unpack "$new"
fault=$root/etc/initramfs-tools/scripts/init-top/fault
install /dev/stdin "$fault" << 'END'
#!/bin/sh
[ "$1" != prereqs ] || exit 0
echo 'panic "lab: the initramfs reports an error"' >> /conf/param.conf
END
build_initramfs "$new"
pack "$new" "$version+lab1" bad-initramfs
rm "$fault"

build_initramfs "$new"
pack "$new" "$version+lab3" good
find package -name virtio_net.ko -delete
pack "$new" "$version+lab2" no-network

# Like update-initramfs, the hook syncs the file before the rename.
cat > "$root/etc/kernel/postinst.d/initramfs-tools" << 'END'
#!/bin/sh -e
dd if="/usr/lib/modules/$1/initramfs" of="/boot/initrd.img-$1.new" bs=1M conv=fsync status=none
mv "/boot/initrd.img-$1.new" "/boot/initrd.img-$1"
END

install /dev/stdin "$root/usr/local/sbin/publish-kernel" << 'END'
#!/bin/sh -e
# publish-kernel old|bad-initramfs|no-network|good: offers a kernel to apt, in addition to the old kernel. Prints the package version.
cd /srv/kernels
cat old/index "$1/index" > Packages
sync Packages
sed -n '/^Version: /{s///p;q}' "$1/index"
END
