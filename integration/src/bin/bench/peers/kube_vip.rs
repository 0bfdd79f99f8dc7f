//! Runs kube-vip in ARP mode, with its default lease timing, as a systemd unit.

use anyhow::Result;
use integration::Host;

use crate::binary::Binary;
use crate::cluster::{api, vip};

pub const UNIT: &str = "kube-vip";

/// Installs and starts kube-vip on a server. keepalived must be disabled on all servers.
pub fn start(server: &Host, binary: &Binary) -> Result<()> {
    // kube-vip exits when it loses the Lease, and relies on a restart.
    let unit = format!(
        "[Unit]
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
Environment=vip_arp=true cp_enable=true vip_leaderelection=true cp_namespace=kube-system
Environment=address={} vip_subnet=32 vip_interface=eth0 port={} vip_nodename={}
ExecStart=/usr/local/bin/kube-vip manager
Restart=always
RestartSec=1

[Install]
WantedBy=multi-user.target
",
        vip(),
        api().port(),
        server.name()
    );
    server.write("/usr/local/bin/kube-vip", 0o755, &binary.content)?;
    server.write(&format!("/etc/systemd/system/{UNIT}.service"), 0o644, unit)?;
    // kube-vip reads the kubeconfig of kubeadm, and connects to the hostname `kubernetes`.
    server.sh(&format!(
        "install -D -m 600 /etc/rancher/k3s/k3s.yaml /etc/kubernetes/admin.conf
        echo '127.0.0.1 kubernetes' >>/etc/hosts
        systemctl daemon-reload
        systemctl enable --now {UNIT}"
    ))?;
    Ok(())
}
