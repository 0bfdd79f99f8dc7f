# prepare node NODES PAUSE_IMAGE | balancer SERVERS
#
# Installs the software of a node or of the load balancer. The standard input is an archive with the directory `packages` of the assets.
tar -xC /srv
systemctl -q disable --now firewalld keepalived
ip -4 route show default | awk '{ print "nameserver", $3 }' > /etc/resolv.conf

install_packages() {
  echo 'deb [trusted=yes] file:/srv/packages ./' > /etc/apt/sources.list
  apt-get -qq update
  DEBIAN_FRONTEND=noninteractive apt-get -qq -y -o Dpkg::Options::=--force-unsafe-io --no-install-recommends install "$@"

  # packages.sh builds its fix of libc from this file.
  mv /srv/packages/libc6_*.deb /srv/libc6.deb
  rm -r /srv/packages
  : > /etc/apt/sources.list
}

prepare_balancer() {
  install_packages haproxy
  cat > /etc/haproxy/haproxy.cfg << END
global
  maxconn 1000

listen api
  bind :6443
  mode tcp
  timeout connect 5s
  timeout check 10s
  timeout client 1h
  timeout server 1h
  option httpchk GET /readyz
  default-server check check-ssl verify none inter 2s fall 3 rise 1 on-marked-down shutdown-sessions
$(for number in $(seq "$1"); do echo "  server h$number 10.79.0.1$number:6443"; done)
END
  systemctl restart haproxy
}

# Host N has the pod addresses 10.244.N.0/24 on a bridge, and routes to the other hosts.
create_pod_network() {
  local own peer
  own=$(hostname | tr -d h)
  install -D -m 644 /dev/stdin /etc/cni/net.d/10-bridge.conflist << END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "hairpinMode": true,
   "ipam": {"type": "host-local", "dataDir": "/run/cni-addresses", "ranges": [[{"subnet": "10.244.$own.0/24"}]]}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
END
  cat > /etc/systemd/system/pod-network.service << END
[Unit]
After=network.target
Before=kubelet.service

[Install]
WantedBy=multi-user.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sysctl net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1
ExecStart=iptables -t nat -A POSTROUTING -s 10.244.0.0/16 ! -d 10.244.0.0/16 -j MASQUERADE
$(for peer in $(seq "$1"); do [ "$peer" = "$own" ] || echo "ExecStart=ip route replace 10.244.$peer.0/24 via 10.79.0.1$peer"; done)
END
}

prepare_node() {
  install_packages containerd runc containernetworking-plugins kubelet kubeadm kubectl unattended-upgrades
  create_pod_network "$1"

  # The hosts cannot lower an OOM score, and have no AppArmor.
  cat > /etc/containerd/config.toml << END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "$2"
  restrict_oom_score_adj = true
  disable_apparmor = true
  cni = {bin_dir = "/usr/lib/cni", conf_dir = "/etc/cni/net.d"}
END
  # An API server that outlives its etcd member would delay each reboot by up to 90 s.
  printf '[Manager]\nDefaultTimeoutStopSec=15s\n' | install -D -m 644 /dev/stdin /etc/systemd/system.conf.d/lab.conf

  systemctl daemon-reload
  systemctl -q enable --now pod-network
  systemctl -q enable kubelet
  systemctl restart containerd
}

"prepare_$1" "${@:2}"
