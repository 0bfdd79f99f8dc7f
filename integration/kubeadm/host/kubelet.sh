# kubelet wrapper | rke2 | restore
#
# Changes how a worker starts its kubelet. The pods keep running.
drop_in=/etc/systemd/system/kubelet.service.d/wrapper.conf
rke2=/var/lib/rancher/rke2
rke2_unit=/etc/systemd/system/rke2-agent.service
kubeconfig=/etc/kubernetes/kubelet.conf

# supervise KUBELET KUBECONFIG: prints a script that runs the kubelet as its child.
supervise() {
  cat << END
#!/bin/sh
. /var/lib/kubelet/kubeadm-flags.env
$1 --config=/var/lib/kubelet/config.yaml --kubeconfig=$2 \$KUBELET_KUBEADM_ARGS &
trap 'kill \$!; wait; exit 0' TERM
wait \$!
END
}

case $1 in
  wrapper)
    supervise /usr/bin/kubelet $kubeconfig | install /dev/stdin /usr/local/bin/node-wrapper
    printf '[Service]\nExecStart=\nExecStart=/usr/local/bin/node-wrapper\n' | install -D -m 644 /dev/stdin $drop_in
    systemctl daemon-reload
    systemctl restart kubelet
    ;;
  rke2)
    # /usr/bin/rke2 is a shell, so `rke2 agent` runs the script `agent` in its working directory. containerd stays a unit of its own.
    install -D /usr/bin/kubelet $rke2/bin/kubelet
    supervise $rke2/bin/kubelet $rke2/agent/kubelet.kubeconfig | install -D /dev/stdin /usr/local/lib/rke2/agent
    printf '%s\n' '[Unit]' 'After=pod-network.service containerd.service' '[Install]' 'WantedBy=multi-user.target' '[Service]' \
      'WorkingDirectory=/usr/local/lib/rke2' 'ExecStart=/usr/bin/rke2 agent' 'KillMode=process' 'Restart=always' 'RestartSec=5' > $rke2_unit

    systemctl -q disable --now kubelet
    mkdir -p $rke2/agent
    mv $kubeconfig $rke2/agent/kubelet.kubeconfig
    systemctl -q enable --now rke2-agent
    ;;
  restore)
    [ ! -e $rke2_unit ] || systemctl -q disable --now rke2-agent
    [ -e $kubeconfig ] || mv $rke2/agent/kubelet.kubeconfig $kubeconfig
    rm -rf $drop_in $rke2_unit $rke2 /usr/local/lib/rke2 /usr/local/bin/node-wrapper /etc/smartup/node.yaml
    systemctl daemon-reload
    systemctl -q enable kubelet
    systemctl restart kubelet
    ;;
esac
