# Prepares a cloud image as an administrator would: enables the distribution's firewall, and installs the SELinux policy of k3s.
if command -v ufw; then
  ufw allow 22/tcp
  ufw --force enable
fi

if command -v dnf; then
  dnf -qy install firewalld
  systemctl enable --now firewalld
fi

if command -v selinuxenabled && selinuxenabled; then
  [ "$(getenforce)" = Enforcing ] || { echo 'SELinux is not enforcing' >&2; exit 1; }
  rpm --import https://rpm.rancher.io/public.key
  dnf -qy --repofrompath k3s,https://rpm.rancher.io/k3s/stable/common/centos/9/noarch install container-selinux k3s-selinux
fi
