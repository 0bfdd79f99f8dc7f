//! A server on the cloud image in `SMARTUP_VM_IMAGE`, with the distribution's own packages and a k3s
//! release.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use integration::{Firmware, Lab, LabSpec, Vm, until};
use serde_json::Value;

use crate::common::{VIP, WAIT_TIMEOUT};

/// The k3s release that smartup downloads. The stand-in would not show how k3s fits a distribution.
pub const K3S_VERSION: &str = "v1.36.3+k3s1";

/// Prints the recent logs and SELinux denials.
pub const DIAGNOSTICS: &str =
    "journalctl --no-pager -n 100 -u keepalived -u 'k3s*' -u 'rke2*' -u 'smartup*'
    grep -s 'avc: *denied' /var/log/audit/audit.log | tail -n 50";

/// Boots the cloud image. The VM runs until the lab is dropped.
pub fn boot() -> Result<(Lab, Vm)> {
    let image = std::env::var("SMARTUP_VM_IMAGE").unwrap_or_default();
    ensure!(
        Path::new(&image).is_absolute(),
        "set SMARTUP_VM_IMAGE to the absolute path of a cloud image"
    );

    let lab = Lab::up(&LabSpec::hosts(0).without_k3s().without_smartup())?;
    let vm = Vm::boot_cloud_image(&lab, Path::new(&image))?;
    eprint!("{}", vm.sh("grep PRETTY_NAME /etc/os-release; uname -r")?);
    Ok((lab, vm))
}

#[test]
#[ignore = "requires SMARTUP_VM_IMAGE, KVM and internet access"]
fn a_server_on_a_cloud_image() -> Result<()> {
    let (_lab, vm) = boot()?;
    vm.sh(include_str!("prepare-server.sh"))?;
    vm.sh_with(
        "cat > /usr/local/bin/smartup; chmod +x /usr/local/bin/smartup",
        &std::fs::read(integration::smartup()?)?,
    )?;

    run_life_cycle(&vm).inspect_err(|_| {
        let logs = vm.sh(DIAGNOSTICS);
        eprintln!("{}", logs.unwrap_or_else(|error| format!("{error:#}")));
    })
}

fn run_life_cycle(vm: &Vm) -> Result<()> {
    let init = format!("smartup init --vip {VIP} --k3s-version {K3S_VERSION}");
    vm.sh(&init)?;
    wait_for_vip(vm)?;

    // CoreDNS is ready only after its pod has reached the API through the firewall.
    until("CoreDNS is ready", WAIT_TIMEOUT, || {
        vm.sh("k3s kubectl -n kube-system rollout status deployment coredns --timeout=10s")
            .map(Some)
    })?;
    vm.sh(&format!("{init} --dry-run --exit-code"))
        .context("a second run would change the host")?;

    // The boot recreates the files in /run, with new SELinux labels.
    vm.sh("sync")?;
    vm.power_cut()?;
    vm.start(Firmware::Bios)?;
    vm.wait_ready()?;
    wait_for_vip(vm)?;

    vm.sh("smartup reset --local --yes")?;
    let left = vm.sh(&format!(
        "ip -o address show to {VIP}
         nft list chains | grep -E 'KUBE-|CNI-|FLANNEL-' || true
         find /var/lib/cni /var/lib/kubelet /var/lib/rancher -type f 2> /dev/null | head"
    ))?;
    ensure!(left.is_empty(), "`reset` has left:\n{left}");
    Ok(())
}

fn wait_for_vip(vm: &Vm) -> Result<()> {
    until("the API responds at the VIP", WAIT_TIMEOUT, || {
        let status: Value = serde_json::from_str(&vm.sh("smartup status -o json")?)?;
        ensure!(
            status["api"]["reachable"] == true && status["vip"]["local"] == true,
            "{status:#}"
        );
        Ok(Some(()))
    })
}
