//! Tests `smartup reset` on a single server.

use anyhow::{Result, ensure};
use integration::{Lab, LabSpec};
use serde_json::Value;

use crate::common::{Before, init, smartup, smartup_ok, status};

#[test]
fn restores_the_host_and_allows_a_new_init() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let h1 = lab.host("h1")?;
    // The kubelet directory is a symlink to a larger disk, and simulated network storage holds
    // unrelated files.
    h1.sh("mkdir -p /srv/kubelet /srv/network && umount /var/lib/kubelet && rm -rf /var/lib/kubelet && ln -s /srv/kubelet /var/lib/kubelet")?;
    h1.sh("mount -t tmpfs network /srv/network && echo precious > /srv/network/file")?;
    let before = Before::of(h1)?;
    init(h1)?;
    // Mount the network storage as a pod volume, and also in a directory where smartup expects no
    // mounts.
    for directory in ["/srv/kubelet/pods/p/volumes/nfs", "/var/log/pods/p"] {
        h1.sh(&format!(
            "mkdir -p {directory} && mount --bind /srv/network {directory}"
        ))?;
    }
    let refused = smartup(h1, &["reset", "--local", "--yes"])?;
    ensure!(
        refused.code == 4 && refused.stderr.contains("umount /var/log/pods/p"),
        "{refused:?}"
    );
    h1.sh("umount /var/log/pods/p && ! mountpoint -q /srv/kubelet/pods/p/volumes/nfs")?;
    ensure!(h1.read("/srv/network/file")? == "precious\n");
    // A file that a user has edited since `init` is kept and reported.
    h1.sh("echo '# mine' >> /etc/sysctl.d/90-smartup.conf")?;
    let report = smartup_ok(h1, &["reset", "--local", "--yes", "-o", "json"])?;
    let changes: Vec<Value> = serde_json::from_str(&report)?;
    let keeps_the_file = |change: &Value| {
        let description = change["description"].as_str().unwrap_or_default();
        change["outcome"] == "kept" && description.contains("/etc/sysctl.d/90-smartup.conf")
    };
    ensure!(changes.iter().any(keeps_the_file), "{report}");
    h1.sh("rm /etc/sysctl.d/90-smartup.conf")?;
    ensure!(h1.read("/srv/network/file")? == "precious\n");
    ensure!(
        h1.sh("ls /srv/kubelet")?.is_empty(),
        "the symlink target must be empty"
    );
    before.unchanged(h1)?;
    init(h1)?;
    ensure!(status(h1)?["api"]["reachable"] == true);
    h1.sh("iptables-save | grep -q KUBE-")?;
    h1.sh("touch /run/smartup-firewalld.verified")?;
    smartup_ok(h1, &["reset", "--local", "--yes"])?;
    // `Before` does not cover /run.
    let left = h1.sh("ls /run /run/keepalived-smartup || true")?;
    for name in [
        "api-unready",
        "api-unhealthy",
        "heartbeat",
        "smartup-firewalld.verified",
    ] {
        ensure!(!left.contains(name), "{name} remains:\n{left}");
    }
    let left = h1.sh("iptables-save | grep -e KUBE- -e CNI- || true")?;
    ensure!(left.is_empty(), "{left}");
    let log = h1.sh("journalctl --sync; journalctl -t smartup -o cat")?;
    ensure!(
        log.contains("smartup reset --local --yes (user root") && log.ends_with("): succeeded\n"),
        "{log}"
    );
    before.unchanged(h1)
}
