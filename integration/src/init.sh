#!/bin/sh
# Runs as PID 1 of a lab host. Prepares the host, and then executes systemd.

# Shared mounts cannot be moved. systemd makes the mounts shared again at startup.
mount --make-rprivate /

# systemd-nspawn mounted /sys before entering the host's network namespace, so /sys shows the machine's
# interfaces. A new mount shows the host's interfaces.
mkdir -p /run/lab-cgroup
mount --move /sys/fs/cgroup /run/lab-cgroup
umount /sys
mount -t sysfs -o nosuid,nodev,noexec sysfs /sys
mount --move /run/lab-cgroup /sys/fs/cgroup
rmdir /run/lab-cgroup

# systemd-nspawn mounts the cgroup v1 controllers read-only. A controller with child cgroups cannot be mounted
# with other options, so remount the controllers before any child cgroup exists.
if [ "$(stat -f -c %T /sys/fs/cgroup)" != cgroup2fs ]; then
  mount -o remount,rw /sys/fs/cgroup
  for controller in cpu cpuacct cpuset memory devices freezer blkio pids; do
    umount "/sys/fs/cgroup/$controller" 2>/dev/null
    mkdir -p "/sys/fs/cgroup/$controller"
    mount -t cgroup -o "$controller" cgroup "/sys/fs/cgroup/$controller" || echo "lab: cannot mount the cgroup controller $controller"
  done
fi

# The kubelet watches /dev/kmsg for OOM kills, and exits if the device is missing.
[ -e /dev/kmsg ] || mknod -m 600 /dev/kmsg c 1 11

# cAdvisor reports statistics only for file systems whose device exists. An empty file is sufficient, and does
# not expose the machine's disk to the host.
for directory in kubelet containerd rancher; do
  device=$(awk -v directory="/var/lib/$directory" \
    '$5 == directory { for (i = 7; i < NF; i++) if ($i == "-") print $(i + 2) }' /proc/self/mountinfo)
  [ -z "$device" ] || [ -e "$device" ] || : > "$device"
done

# The kubelet sets the following sysctls, which apply to the entire machine. Bind-mount private files with the
# values that the kubelet expects.
overrides=/run/lab-sysctl
mkdir -p "$overrides"
while read -r name value; do
  file=$overrides/$(echo "$name" | tr / .)
  echo "$value" > "$file"
  mount --bind "$file" "/proc/sys/$name" || echo "lab: cannot override the sysctl $name"
done <<END
vm/overcommit_memory 1
vm/panic_on_oom 0
kernel/panic 10
kernel/panic_on_oops 1
kernel/keys/root_maxkeys 1000000
kernel/keys/root_maxbytes 25000000
END

# A kernel without modules has no modules.builtin, so modprobe would fail for every built-in module. Generate
# the list for the modules that Kubernetes and the pod network load.
modules=/lib/modules/$(uname -r)
if [ ! -e "$modules" ] && [ -e /proc/config.gz ]; then
  mkdir -p "$modules"
  zcat /proc/config.gz > "$overrides/config"
  while read -r option module; do
    if grep -q "^CONFIG_$option=y" "$overrides/config"; then echo "kernel/$module.ko"; fi
  done > "$modules/modules.builtin" <<END
BRIDGE net/bridge/bridge
BRIDGE_NETFILTER net/bridge/br_netfilter
OVERLAY_FS fs/overlayfs/overlay
VETH drivers/net/veth
VXLAN drivers/net/vxlan/vxlan
WIREGUARD drivers/net/wireguard/wireguard
IP_SET net/netfilter/ipset/ip_set
IP_VS net/netfilter/ipvs/ip_vs
IP_VS_RR net/netfilter/ipvs/ip_vs_rr
NF_CONNTRACK net/netfilter/nf_conntrack
NF_NAT net/netfilter/nf_nat
NF_TABLES net/netfilter/nf_tables
IP_NF_IPTABLES_LEGACY net/ipv4/netfilter/ip_tables
IP_NF_FILTER net/ipv4/netfilter/iptable_filter
IP_NF_NAT net/ipv4/netfilter/iptable_nat
IP_NF_MANGLE net/ipv4/netfilter/iptable_mangle
IP6_NF_IPTABLES_LEGACY net/ipv6/netfilter/ip6_tables
IP6_NF_FILTER net/ipv6/netfilter/ip6table_filter
IP6_NF_NAT net/ipv6/netfilter/ip6table_nat
IP6_NF_MANGLE net/ipv6/netfilter/ip6table_mangle
NETFILTER_XT_MATCH_COMMENT net/netfilter/xt_comment
NETFILTER_XT_MATCH_CONNTRACK net/netfilter/xt_conntrack
NETFILTER_XT_MATCH_MULTIPORT net/netfilter/xt_multiport
NETFILTER_XT_MATCH_STATISTIC net/netfilter/xt_statistic
NETFILTER_XT_TARGET_MASQUERADE net/netfilter/xt_MASQUERADE
END
  : > "$modules/modules.order"
  : > "$modules/modules.builtin.modinfo"
  depmod || echo "lab: cannot index the built-in kernel modules"
fi

# The hosts have no /etc/resolv.conf. k3s then gives this file to CoreDNS, instead of a public name server. The lab's
# gateway refuses every query.
mkdir -p /run/systemd/resolve
ip -4 route show default | awk '{ print "nameserver", $3 }' > /run/systemd/resolve/resolv.conf

exec /lib/systemd/systemd "$@"
