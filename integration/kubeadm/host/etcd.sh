# etcd COMMAND ARGUMENT…
#
# Stops, repairs and converts the etcd member of a control plane node.
manifests=/etc/kubernetes/manifests
pki=/etc/kubernetes/pki/etcd
unit=/etc/systemd/system/etcd.service
# The manifests of kubeadm, while etcd runs as a unit.
originals=/root/manifests

wait_for_exit() { while pgrep --exact etcd > /dev/null; do sleep 0.5; done; }

command_mode() { if [ -e $unit ]; then echo unit; else echo pod; fi; }

# The kubelet restarts a static pod, so the member must also fail at its start.
command_stop() {
  if [ -e $unit ]; then
    systemctl stop etcd
  else
    mv $pki/peer.key /root/peer.key
    kill "$(pgrep --oldest --exact etcd)"
  fi
  wait_for_exit
}

command_remove() {
  mv $manifests/etcd.yaml /root/etcd.yaml
  wait_for_exit
}

command_repair() {
  [ ! -e /root/peer.key ] || mv /root/peer.key $pki/
  [ ! -e /root/etcd.yaml ] || mv /root/etcd.yaml $manifests/
  [ ! -e $unit ] || systemctl start --no-block etcd
  # The restart ends the backoff of crashed containers.
  systemctl restart kubelet
}

command_healthy() {
  curl -fsS --max-time 5 --cacert $pki/ca.crt --cert $pki/healthcheck-client.crt --key $pki/healthcheck-client.key https://127.0.0.1:2379/health
}

# Succeeds if the member is healthy, and the API server of the current manifest is ready.
command_ready() {
  command_healthy
  pgrep --list-full --exact kube-apiserver | grep -qF -- "$(grep -o -- '--etcd-servers=.*' $manifests/kube-apiserver.yaml) "
  curl -fsSk --max-time 5 https://127.0.0.1:6443/readyz
}

# unit URLS: runs the member as kubespray does. The unit reads /etc/etcd.env, the member's name is not that of the Node, port 2381
# is closed, and the API server uses the comma-separated URLS of all members. The standard input is the etcd binary.
command_unit() {
  install /dev/stdin /usr/local/bin/etcd
  mkdir -p $originals
  cp $manifests/{etcd,kube-apiserver}.yaml $originals/
  sed -n 's/^ *- --//p' $originals/etcd.yaml | grep -vE '^(name|listen-metrics-urls)=' | while IFS='=' read -r flag value; do
    flag=${flag//-/_}
    echo "ETCD_${flag^^}=$value"
  done > /etc/etcd.env
  echo "ETCD_NAME=etcd$(hostname | tr -d h)" >> /etc/etcd.env
  printf '%s\n' '[Unit]' 'After=network.target' '[Install]' 'WantedBy=multi-user.target' '[Service]' 'Type=notify' \
    'EnvironmentFile=/etc/etcd.env' 'ExecStart=/usr/local/bin/etcd' 'Restart=always' 'RestartSec=10' > $unit

  # The kubelet would also start a temporary file in its directory.
  sed "s|--etcd-servers=.*|--etcd-servers=$1|" $originals/kube-apiserver.yaml > /root/kube-apiserver.yaml
  mv /root/kube-apiserver.yaml $manifests/
  rm $manifests/etcd.yaml
  wait_for_exit
  systemctl -q enable --now etcd
}

command_pod() {
  systemctl -q disable --now etcd
  rm $unit /etc/etcd.env /usr/local/bin/etcd
  systemctl daemon-reload
  mv $originals/*.yaml $manifests/
}

"command_$1" "${@:2}"
