//! Trial boots with the GRUB of RHEL and the configuration of Ubuntu, on the disk of the lab's VM.
//!
//! Each test installs the new kernel before the first boot, which saves minutes of emulation. The
//! host's own default is therefore the new kernel from the start.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use integration::DiskBus;

use crate::loaders::{INSTALL, TestVm};

const PANIC: &str = "Kernel panic - not syncing: VFS: Unable to mount root fs";

/// Boots a VM whose disk `setup` has prepared, with the directory in the environment variable
/// `variable` as `/srv/grub`.
fn start(variable: &str, setup: &str, bus: DiskBus) -> Result<TestVm> {
    let directory = std::env::var_os(variable).with_context(|| format!("set {variable}"))?;
    let archive = Command::new("tar")
        .args(["-c", "."])
        .current_dir(directory)
        .output()
        .with_context(|| format!("cannot pack ${variable}"))?;
    ensure!(archive.status.success(), "tar failed: {}", archive.status);

    let script = format!(
        "mkdir /srv/grub; tar -xC /srv/grub
        install_new_kernel() {{ {INSTALL} linux-image-cloud-amd64; }}
        {setup}"
    );
    TestVm::start_with(&script, &archive.stdout, bus)
}

/// Checks the number of kernels that have not found the root file system since the power cut.
fn expect_panics(test: &TestVm, expected: usize) -> Result<()> {
    let console = test.vm.console()?;
    ensure!(
        console.matches(PANIC).count() == expected,
        "expected {expected} panics:\n{console}"
    );
    Ok(())
}

#[test]
#[ignore = "requires SMARTUP_VM_RHEL_GRUB"]
fn grub_of_rhel() -> Result<()> {
    let setup = include_str!("rhel-grub.sh");
    let test = start("SMARTUP_VM_RHEL_GRUB", setup, DiskBus::Virtio)?;
    let (old, new, arm) = (&test.old, &test.new, test.arm(3600));
    test.expect("uname -r", old)?;
    test.expect("grub2-editenv - list | grep ^saved_entry=", new)?;
    test.expect_fallback()?;

    // The kernel panics.
    let initramfs = format!("/boot/initramfs-{new}.img");
    let script = format!("{arm}; mv {initramfs} /root/good; echo bad > {initramfs}; sync");
    test.cycle(&script, old, "BootFailed")?;
    expect_panics(&test, 1)?;

    // GRUB cannot load the kernel.
    let image = format!("/boot/vmlinuz-{new}");
    let script = format!("mv /root/good {initramfs}; {arm}; mv {image} /root/good; sync");
    test.cycle(&script, old, "BootFailed")?;
    expect_panics(&test, 0)?;

    let script = format!("mv /root/good {image}; {arm}");
    test.cycle(&script, new, "Running")?;
    test.cycle("boot-tool confirm", new, "Unprotected")
}

/// A kernel finds an `NVMe` disk by itself, and needs its initramfs for a virtio disk.
#[test]
#[ignore = "requires SMARTUP_VM_UBUNTU_GRUB"]
fn grub_of_ubuntu_without_an_initramfs() -> Result<()> {
    let setup = include_str!("ubuntu-grub.sh");
    let mut test = start("SMARTUP_VM_UBUNTU_GRUB", setup, DiskBus::Nvme)?;
    let (old, new) = (test.old.clone(), test.new.clone());
    let arm = test.arm(3600);
    test.expect("uname -r", &old)?;
    test.expect_fallback()?;

    // A kernel that boots without an initramfs gets no second attempt.
    test.cycle(&arm, &new, "Running")?;
    test.expect("cat /proc/cmdline", "panic=-1")?;
    test.cycle("true", &old, "Unconfirmed")?;

    // Both attempts of the new kernel fail, and the old kernel needs its second attempt.
    test.bus = DiskBus::Virtio;
    let initramfs = format!("/boot/initrd.img-{new}");
    let script = format!("{arm}; mv {initramfs} /root/good; echo bad > {initramfs}; sync");
    test.cycle(&script, &old, "BootFailed")?;
    expect_panics(&test, 3)?;

    // A good kernel needs its second attempt, in the trial and afterwards.
    let script = format!("mv /root/good {initramfs}; {arm}");
    test.cycle(&script, &new, "Running")?;
    expect_panics(&test, 1)?;
    test.cycle("boot-tool confirm", &new, "Unprotected")?;
    expect_panics(&test, 1)
}
