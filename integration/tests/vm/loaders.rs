//! Trial boots with each real boot loader, without a cluster.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use integration::{DiskBus, Firmware, Lab, LabSpec, Vm};

use crate::cloud_image;

pub const INSTALL: &str = "apt-get -qq -y --no-install-recommends install";

/// Configures kernel-install(8) with the kernel parameters of GRUB's menu.
const KERNEL_INSTALL: &str = r"
    sed -n '/^\slinux\s/{s/.* root=/root=/p;q}' /boot/grub/grub.cfg > /etc/kernel/cmdline
    echo layout=bls > /etc/kernel/install.conf";

pub struct TestVm {
    pub vm: Vm,
    firmware: Firmware,
    /// The bus of the disk in the next boot.
    pub bus: DiskBus,
    pub old: String,
    pub new: String,
    /// The command that installs the kernel `new`.
    install: String,
    _lab: Lab,
}

impl TestVm {
    /// Boots a VM whose disk `setup` has prepared.
    fn start(setup: &str) -> Result<Self> {
        Self::start_with(setup, b"", DiskBus::Virtio)
    }

    /// Like [`Self::start`]. The script reads `input`, and has the releases in `$old` and `$new`.
    pub fn start_with(setup: &str, input: &[u8], bus: DiskBus) -> Result<Self> {
        let lab = Lab::up(&LabSpec::hosts(0).without_k3s().without_smartup())?;
        let vm = Vm::create(&lab)?;
        let [old, new] = Vm::kernels()?;

        let tool = std::fs::read(integration::boot_tool()?)?;
        vm.in_disk_with("install /dev/stdin /usr/local/bin/boot-tool", &tool)?;
        let script = format!(
            "{{ publish-kernel good; apt-get -qq update; }} < /dev/null; old={old} new={new}\n{setup}"
        );
        vm.in_disk_with(&script, input)?;

        let firmware = Firmware::Bios;
        vm.start_with(firmware, bus)?;
        vm.wait_ready()?;
        Ok(Self {
            vm,
            firmware,
            bus,
            old,
            new,
            install: format!("{INSTALL} linux-image-cloud-amd64"),
            _lab: lab,
        })
    }

    /// Boots the cloud image. The new kernel is the newest kernel of the image's repositories.
    fn start_cloud_image() -> Result<Self> {
        let (lab, vm) = cloud_image::boot()?;
        copy_boot_tool(&vm)?;

        let old = vm.sh("uname -r")?.trim().to_owned();
        let newest = vm.sh(include_str!("newest-kernel.sh"))?;
        let (new, install) = newest
            .trim()
            .split_once(' ')
            .with_context(|| format!("cannot find the newest kernel: {newest:?}"))?;
        ensure!(
            new != old,
            "the image already runs the newest kernel, {old}; use an older image"
        );

        Ok(Self {
            vm,
            firmware: Firmware::Bios,
            bus: DiskBus::Virtio,
            old,
            new: new.to_owned(),
            install: install.to_owned(),
            _lab: lab,
        })
    }

    /// Creates the EFI system partition, runs `setup`, and boots with UEFI. The script runs in the
    /// VM, because the kernel of the machine may lack FAT.
    fn switch_to_uefi(&mut self, setup: &str) -> Result<()> {
        let script = format!(
            "mkfs.vfat /dev/vda4; mkdir /boot/efi
            echo '/dev/vda4 /boot/efi vfat umask=077 0 0' >> /etc/fstab
            mount /boot/efi; {setup}; sync"
        );

        self.firmware = Firmware::Uefi;
        self.cycle(&script, &self.old, "Unprotected")
    }

    pub fn expect(&self, script: &str, text: &str) -> Result<()> {
        let output = self.vm.sh(script)?;
        ensure!(
            output.contains(text),
            "`{script}` printed {output:?}, not {text:?}"
        );
        Ok(())
    }

    /// Runs `script`, and cuts the power at once. Checks the kernel and the state after the boot.
    pub fn cycle(&self, script: &str, kernel: &str, state: &str) -> Result<()> {
        self.vm.sh(script)?;
        self.vm.power_cut()?;

        self.vm.start_with(self.firmware, self.bus)?;
        self.vm.wait_ready()?;
        // Ubuntu repeats a boot until a service has recorded its success.
        self.vm
            .sh("systemctl is-system-running --wait || true; sync")?;
        self.expect("uname -r", kernel)?;
        self.expect("boot-tool state", state)
    }

    /// Installs the new kernel, and checks that the old kernel stays the default.
    fn install_kernel(&self) -> Result<()> {
        let script = format!(
            "boot-tool protect; {}; boot-tool release; sync",
            self.install
        );
        self.cycle(&script, &self.old, "Protected")
    }

    pub fn arm(&self, seconds: u32) -> String {
        format!("boot-tool arm {} {seconds}", self.new)
    }

    /// Checks that only a confirmed kernel boots a second time.
    fn fall_back_and_confirm(&self) -> Result<()> {
        self.install_kernel()?;

        self.cycle(&self.arm(3600), &self.new, "Running")?;
        self.cycle(
            "systemctl is-active smartup-trial-boot.timer",
            &self.old,
            "Unconfirmed",
        )?;

        self.cycle(&self.arm(3600), &self.new, "Running")?;
        let confirm = "boot-tool confirm; ! systemctl is-active smartup-trial-boot.timer";
        self.cycle(confirm, &self.new, "Unprotected")?;
        self.vm
            .sh("! find /boot /etc/systemd /etc/kernel | grep -E 'smartup|custom.cfg'")
            .map(drop)
    }

    pub fn expect_fallback(&self) -> Result<()> {
        self.expect(r#"echo "[$(boot-tool no-fallback)]""#, "[]")
    }
}

/// Installs `boot-tool` with the libraries of this machine, because an image can have an older libc.
fn copy_boot_tool(vm: &Vm) -> Result<()> {
    let tool = integration::boot_tool()?;
    let ldd = Command::new("ldd").arg(&tool).output()?;
    ensure!(ldd.status.success(), "{ldd:?}");

    let listing = String::from_utf8(ldd.stdout)?;
    let libraries = listing
        .split_whitespace()
        .filter(|word| word.starts_with('/'));
    for file in libraries.chain(tool.to_str()) {
        let script = format!("mkdir -p /opt/lab; cat > /opt/lab/$(basename '{file}')");
        vm.sh_with(&script, &std::fs::read(file)?)?;
    }

    vm.sh_with(
        "cat > /usr/local/bin/boot-tool; chmod +x /usr/local/bin/boot-tool /opt/lab/*",
        b"#!/bin/sh\nexec /opt/lab/ld-linux-*.so.2 --library-path /opt/lab /opt/lab/boot-tool \"$@\"\n",
    )
    .map(drop)
}

#[test]
#[ignore = "requires SMARTUP_VM_IMAGE and internet access"]
fn the_boot_loader_of_a_cloud_image() -> Result<()> {
    let test = TestVm::start_cloud_image()?;

    test.expect_fallback()?;
    test.fall_back_and_confirm()
}

#[test]
fn grub_with_uefi() -> Result<()> {
    let setup = format!(
        "{INSTALL} dosfstools grub-efi-amd64-bin
        printf 'GRUB_DEFAULT=saved\\nGRUB_SAVEDEFAULT=true\\n' >> /etc/default/grub
        update-grub"
    );
    let mut test = TestVm::start(&setup)?;
    test.switch_to_uefi("grub-install --target=x86_64-efi --removable --no-nvram")?;

    test.expect_fallback()?;
    test.fall_back_and_confirm()
}

#[test]
fn systemd_boot() -> Result<()> {
    let setup = format!(
        "{KERNEL_INSTALL}
        echo 3 > /etc/kernel/tries
        {INSTALL} dosfstools systemd-boot"
    );
    let mut test = TestVm::start(&setup)?;
    test.switch_to_uefi(
        "bootctl install --no-variables; old=$(uname -r)
        kernel-install add $old /boot/vmlinuz-$old /boot/initrd.img-$old",
    )?;

    test.expect_fallback()?;
    test.fall_back_and_confirm()
}

/// Uses upstream's `blscfg` command, which is derived from RHEL's.
#[test]
fn grub_with_bls_entries() -> Result<()> {
    let setup = format!(
        r#"{KERNEL_INSTALL}
        echo "grub-pc grub-pc/install_devices multiselect $DISK" | debconf-set-selections
        dpkg --force-confold -i /srv/grub-bls/*.deb
        printf '#!/bin/sh\necho blscfg\n' > /etc/grub.d/10_linux
        update-grub

        echo BOOT_ROOT=/boot >> /etc/kernel/install.conf
        echo abcdef0123456789abcdef0123456789 > /etc/kernel/entry-token
        hook=/etc/kernel/postinst.d/zz-bls
        printf '#!/bin/sh\nkernel-install add $1 /boot/vmlinuz-$1 /boot/initrd.img-$1\n' > $hook
        chmod +x $hook
        $hook $old"#
    );
    let test = TestVm::start(&setup)?;

    test.expect("boot-tool no-fallback", "trialBoot: always")?;
    test.fall_back_and_confirm()?;

    // By default, the name of an entry starts with the random machine ID.
    let rename = "cd /boot/loader/entries; for file in *; do mv $file 38-$file; done";
    test.vm.sh(rename)?;
    test.expect("boot-tool no-fallback", "starts with a digit")
}

#[test]
fn grub_survives_faults_and_detects_unsafe_setups() -> Result<()> {
    let test = TestVm::start(&format!("{INSTALL} lvm2"))?;
    let (old, new, arm) = (&test.old, &test.new, test.arm(3600));
    test.expect_fallback()?;
    test.install_kernel()?;

    // GRUB cannot load the kernel.
    test.cycle(
        &format!("{arm}; mv /boot/vmlinuz-{new} /boot/moved; sync"),
        old,
        "BootFailed",
    )?;
    test.vm.sh(&format!("mv /boot/moved /boot/vmlinuz-{new}"))?;

    // The trial ends in emergency mode, which only the timer can leave.
    let emergency = "sed -i 's/panic=10/& systemd.mask=ssh.service systemd.mount-extra=none:\\/mnt:none/' /boot/grub/custom.cfg";
    test.cycle(
        &format!("{}; {emergency}; sync", test.arm(90)),
        old,
        "Unconfirmed",
    )?;
    ensure!(test.vm.console()?.contains("emergency.target"));

    // GRUB does not clear the one-time entry.
    let unwritable = "sed -i 's/save_env next_entry/true &/' /boot/grub/grub.cfg";
    test.cycle(&format!("{unwritable}; {arm}"), old, "Unconfirmed")?;
    test.vm
        .sh("sed -i 's/true save_env/save_env/' /boot/grub/grub.cfg")?;

    // Without smartup, only a later kernel ends the override.
    test.expect("boot-tool restore", "stays the default")?;
    test.vm.sh(&format!(
        "/etc/kernel/postinst.d/zzz-smartup {new}; test -s /boot/grub/custom.cfg
        /etc/kernel/postinst.d/zzz-smartup 99.0; test ! -s /boot/grub/custom.cfg"
    ))?;

    test.vm.sh(
        "vgcreate lab /dev/vda4; lvcreate -L 16M -n grub lab; mkfs.ext4 -q /dev/lab/grub
        cp /boot/grub/grub.cfg /tmp; mount /dev/lab/grub /boot/grub; cp /tmp/grub.cfg /boot/grub",
    )?;
    test.expect("boot-tool no-fallback", "is on LVM")?;

    test.vm
        .sh(r#"sed -i 's/default="0"/default="1>2"/' /boot/grub/grub.cfg"#)?;
    test.expect("boot-tool no-fallback", &format!("pins kernel {old}"))
}
