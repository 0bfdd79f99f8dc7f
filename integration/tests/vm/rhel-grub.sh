# Replaces Debian's GRUB with the installed tree in /srv/grub, and installs the new kernel with RHEL's plugins of kernel-install(8).
# shellcheck disable=SC2016,SC2154 # The caller sets $old.

# TuneD adds a variable of GRUB to each entry.
sed -n '/^\slinux\s/{s/.* root=/root=/;s/$/ $tuned_params/p;q}' /boot/grub/grub.cfg > /etc/kernel/cmdline

rm -r /boot/grub /etc/grub.d /usr/lib/grub /usr/share/grub /etc/kernel/post*.d/zz-update-grub
cp -R /srv/grub/etc /srv/grub/usr /
# RHEL's scripts need bash as sh, and check an initramfs with a tool of dracut.
ln -sf bash /usr/bin/sh
ln -s true /usr/bin/lsinitrd

echo 'Lab Linux release 9.7' > /etc/system-release
mkdir -p /etc/sysconfig
printf '%s\n' UPDATEDEFAULT=yes DEFAULTKERNEL=kernel-core > /etc/sysconfig/kernel
printf '%s\n' '. /etc/default/grub.d/lab.cfg' GRUB_DEFAULT=saved GRUB_ENABLE_BLSCFG=true > /etc/default/grub
grub2-install --target=i386-pc "$DISK"
grub2-mkconfig -o /boot/grub2/grub.cfg
grep -q boot_counter /boot/grub2/grub.cfg

# Upstream GRUB would read this machine ID as the position 0.
machine=0fa0c2d4e6f8a1b3c5d7e9f0a2b4c6d8
hook=/etc/kernel/postinst.d/zz-rhel
cat > $hook << END
#!/bin/sh -e
mv /boot/initrd.img-\$1 /boot/initramfs-\$1.img
for plugin in 20-grub 95-set-boot-entry; do
  KERNEL_INSTALL_MACHINE_ID=$machine /usr/lib/kernel/install.d/\$plugin.install add \$1 /boot/$machine/\$1 /boot/vmlinuz-\$1
done
END
chmod +x $hook
$hook "$old"

install_new_kernel
grub2-reboot "$machine-$old"
