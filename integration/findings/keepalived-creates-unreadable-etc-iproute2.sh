#!/usr/bin/env bash
# At its first start, keepalived 2.3.3 creates /etc/iproute2 with mode 0600, so unprivileged users cannot read any file in that directory.
#
# Debian 13 keeps the defaults of iproute2 in /usr/share/iproute2 and has no /etc/iproute2. keepalived creates that directory to register
# the protocol number of its addresses, and its umask removes the permission to enter the directory. The subdirectory and the file that
# keepalived creates there are meant to be world-readable. The script requires root and mmdebstrap, and runs keepalived in new network and
# PID namespaces.
#
# Seen with keepalived 2.3.3 and iproute2 6.15.0:
#   600 /etc/iproute2
#   755 /etc/iproute2/rt_addrprotos.d
#   644 /etc/iproute2/rt_addrprotos.d/keepalived.conf
#   an unprivileged user cannot read the file
set -euo pipefail
root=$(mktemp -d -p /var/tmp)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
mmdebstrap --quiet --mode=root --variant=apt --include=keepalived,iproute2 trixie "$root"
[[ $(chroot "$root" dpkg-query -W -f '${Version} ' iproute2 keepalived) == 6.15.0-*' 1:2.3.3-'* ]]

cat > "$root/etc/keepalived/keepalived.conf" << 'END'
global_defs {
    router_id example
}
vrrp_instance example {
    interface vrrp0
    virtual_router_id 1
    virtual_ipaddress {
        10.79.0.200/24
    }
}
END
seen=$(unshare --net --pid --fork --mount-proc --root "$root" sh -ec '
  ip link add name vrrp0 up type veth peer name peer0
  ip link set peer0 up
  ip address add 10.79.0.11/24 dev vrrp0
  test ! -e /etc/iproute2
  timeout 3 keepalived --dont-fork --vrrp > /dev/null 2>&1 || true
  find /etc/iproute2 -printf "%m %p\n"
  setpriv --reuid 65534 --regid 65534 --clear-groups test -r /etc/iproute2/rt_addrprotos.d/keepalived.conf ||
    echo "an unprivileged user cannot read the file"')
echo "$seen"
diff <(echo "$seen") - << 'END'
600 /etc/iproute2
755 /etc/iproute2/rt_addrprotos.d
644 /etc/iproute2/rt_addrprotos.d/keepalived.conf
an unprivileged user cannot read the file
END
