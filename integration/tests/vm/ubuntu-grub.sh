# Generates the menu with Ubuntu's scripts from /srv/grub, and with the settings of a cloud image. Installs the new kernel.

cp /srv/grub/etc/grub.d/00_header /srv/grub/etc/grub.d/10_linux /etc/grub.d/
cp /srv/grub/usr/lib/systemd/system/grub-initrd-fallback.service /etc/systemd/system/
systemctl -q --root=/ enable grub-initrd-fallback.service

# Debian's grub-mkconfig does not export the setting.
partition=$(grub-probe --target=partuuid /)
printf '%s\n' "export GRUB_FORCE_PARTUUID=$partition" GRUB_RECORDFAIL_TIMEOUT=0 > /etc/default/grub.d/ubuntu.cfg

install_new_kernel
grep -q "^set partuuid=$partition" /boot/grub/grub.cfg
grub-reboot '1>2'
