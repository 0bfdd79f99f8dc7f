//! Tests Debian hosts that have the traits of Ubuntu or RHEL.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use integration::{Host, Lab, LabSpec, Variant, until};

use crate::common::{
    Before, Control, WAIT_TIMEOUT, in_parallel, init, install, smartup_ok, vip_holders,
    wait_for_api, wait_for_healthy_cluster, yaml,
};

/// Creates a user with sudo, enables ufw, and starts a service whose binary is then replaced.
const PREPARE_UBUNTU: &str = r"
    useradd -m admin
    cp -r /root/.ssh ~admin/
    chown -R admin ~admin
    echo 'admin ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/admin
    chmod 440 /etc/sudoers.d/admin

    ufw logging off; ufw allow 22/tcp; ufw --force enable

    cp /usr/bin/sleep /usr/sbin/storage
    printf '[Service]\nType=exec\nExecStart=/usr/sbin/storage infinity\n' > /etc/systemd/system/storage.service
    systemctl start storage
    cp --remove-destination /usr/bin/sleep /usr/sbin/storage";

/// Lists the directories that contain the data of k3s and its pods.
const LIST_DATA: &str = "find /var/lib/cni /var/lib/kubelet /var/lib/rancher | sort";

#[test]
fn ubuntu_like_servers_share_the_vip_and_restart_no_other_service() -> Result<()> {
    let spec = LabSpec::hosts(1).and(2, Variant::UbuntuLike);
    let lab = Lab::up(&spec.with_fastest_kubernetes())?;
    let [workstation, h2, h3] = lab.hosts() else {
        bail!("the lab must have three hosts")
    };
    let servers = [h2, h3];
    in_parallel(servers.map(|host| move || prepare_ubuntu(host)))?;

    let tools = workstation.sh("ssh admin@h2 'sudo --version; sudo cat --version' 2>&1")?;
    ensure!(
        tools.contains("sudo-rs") && tools.contains("uutils"),
        "{tools}"
    );
    let storage_pid = || h2.sh("systemctl show storage -P MainPID");
    let (pid, firewall) = (storage_pid()?, h2.firewall_snapshot()?);

    let hosts = [
        "h2, role: server, ssh: {user: admin}",
        "h3, role: server, ssh: {user: admin}",
    ];
    let control = Control::on(&lab, workstation.name(), &yaml("", &hosts))?;
    control.apply_ok(&[])?;
    ensure!(storage_pid()? == pid, "`apply` has restarted a service");
    wait_for_healthy_cluster(&servers, &[])?;

    // A server that receives no VRRP advertisements would also claim the VIP within seconds.
    for _ in 0..10 {
        std::thread::sleep(Duration::from_secs(1));
        let holders = vip_holders(&servers)?;
        ensure!(holders.len() < 2, "ufw blocks VRRP: {holders:?}");
    }
    control.ensure_converged()?;

    control.run("reset", &["--yes", "--packages"])?.checked()?;
    ensure!(storage_pid()? == pid, "`reset` has restarted a service");
    h2.sh("! command -v keepalived")?;
    let left = firewall.diff(&h2.firewall_snapshot()?);
    ensure!(left.is_empty(), "{left}");

    // The same installation without smartup shows that the service was at risk.
    install(h2, &["keepalived"])?;
    ensure!(storage_pid()? != pid, "needrestart restarts no service");
    Ok(())
}

/// Runs [`PREPARE_UBUNTU`], and configures the host's addresses with netplan.
fn prepare_ubuntu(host: &Host) -> Result<()> {
    host.sh(PREPARE_UBUNTU)?;

    let (ipv4, ipv6) = (host.ipv4(), host.ipv6());
    host.sh(&format!(
        "cat > /etc/netplan/50-lab.yaml << END
network:
  version: 2
  ethernets:
    eth0:
      addresses: [{ipv4}/24, '{ipv6}/64']
      accept-ra: false
      routes:
      - {{to: default, via: 10.79.0.1}}
      - {{to: 169.254.169.254/32, type: unreachable}}
END
        chmod 600 /etc/netplan/50-lab.yaml
        netplan generate
        systemctl restart systemd-networkd
        /usr/lib/systemd/systemd-networkd-wait-online -i eth0"
    ))
    .map(drop)
}

#[test]
fn a_rhel_like_server_keeps_its_settings_and_resets_completely() -> Result<()> {
    let spec = LabSpec::hosts(0).and(1, Variant::RhelLike);
    let lab = Lab::up(&spec.with_fastest_kubernetes())?;
    let h1 = lab.host("h1")?;
    h1.sh("systemctl is-active dbus-broker; ! command -v iptables-save")?;

    // The administrator excludes the storage network from NetworkManager.
    let excluded = "[keyfile]\nunmanaged-devices=interface-name:eth1\n";
    h1.write("/etc/NetworkManager/conf.d/50-site.conf", 0o644, excluded)?;
    h1.reboot()?;
    h1.add_nic("192.168.50.11/24")?;

    // containerd can change the mode of its directory, so only the paths of the data are compared.
    let data = h1.sh(LIST_DATA)?;
    let before = Before::of(h1)?.excluding(&[
        "/var/lib/rancher",
        "/var/lib/kubelet",
        "/var/lib/NetworkManager",
        "NetworkManager-dispatcher",
    ]);

    init(h1)?;
    run_pod(h1)?;
    for (device, is_unmanaged) in [("eth0", false), ("eth1", true), ("cni0", true)] {
        let state = h1.sh(&format!("nmcli -g GENERAL.STATE device show {device}"))?;
        ensure!(
            state.contains("unmanaged") == is_unmanaged,
            "{device}: {state}"
        );
    }
    check_selinux_paths(h1)?;

    h1.reboot()?;
    wait_for_api(&lab)?;
    let k3s_chains = || h1.sh("nft list chains | grep -E 'KUBE-|CNI-|FLANNEL-' || true");
    until("kube-proxy creates its chains", WAIT_TIMEOUT, || {
        Ok(k3s_chains()?.contains("KUBE-SERVICES").then_some(()))
    })?;

    smartup_ok(h1, &["reset", "--local", "--yes"])?;
    let chains = k3s_chains()?;
    ensure!(chains.is_empty(), "chains of k3s remain:\n{chains}");
    let left = h1.sh(LIST_DATA)?;
    ensure!(left == data, "before:\n{data}\nafter:\n{left}");
    before.unchanged_after_reboot(h1)
}

/// Starts a pod, so that the host has a bridge, container layers and a pod directory.
fn run_pod(server: &Host) -> Result<()> {
    let kubectl = "k3s kubectl --cache-dir /tmp/kubectl";

    // The API rejects a pod until the default ServiceAccount exists.
    until("the pod is created", WAIT_TIMEOUT, || {
        server
            .sh(&format!(
                "{kubectl} run web --image=docker.io/library/busybox:test --image-pull-policy=Never"
            ))
            .map(Some)
    })?;
    server
        .sh(&format!(
            "{kubectl} wait pod web --for=condition=Ready --timeout=3m"
        ))
        .map(drop)
}

/// Checks the two conditions under which keepalived works with RHEL's SELinux policy. Lab hosts
/// cannot enforce that policy.
fn check_selinux_paths(server: &Host) -> Result<()> {
    // A script in any other directory can neither read the certificates nor connect to the API.
    let script = server.sh(r#"grep '^ *script "' /etc/keepalived/keepalived.conf"#)?;
    ensure!(script.contains("\"/usr/libexec/keepalived/"), "{script}");

    // Unlike mkdir, systemd gives a directory the label that the policy specifies.
    for unit in ["k3s-server", "keepalived"] {
        let directories = server.sh(&format!("systemctl show {unit} -P RuntimeDirectory"))?;
        ensure!(
            directories.contains("keepalived-smartup"),
            "{unit}: {directories}"
        );
    }
    Ok(())
}
