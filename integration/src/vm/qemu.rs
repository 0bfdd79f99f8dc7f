//! The command line of QEMU.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use anyhow::{Context as _, Result};

use crate::layout::{NETWORK, PREFIX};
use crate::recipe;
use crate::util::run::run;

pub(super) const DISK: &str = "disk.raw";
/// The file name of the disk that configures cloud-init.
pub(super) const SEED: &str = "seed.iso";
/// The file name of the log of the VM's serial console.
pub(super) const CONSOLE: &str = "console.log";

const MACHINE: &str =
    "qemu-system-x86_64 -machine q35,sata=off,smbus=off -m 3G -nodefaults -display none";
const KVM: &str = "-accel kvm -cpu host -smp 2";
/// A second CPU and vector instructions make the emulation more expensive.
const EMULATION: &str = "-accel tcg -cpu qemu64,-svm -smp 1";
/// RHEL does not boot on the minimal CPU of [`EMULATION`].
const FULL_EMULATION: &str = "-accel tcg -cpu max -smp 1";

/// The firmware that starts the boot loader of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firmware {
    Bios,
    /// UEFI without Secure Boot. The EFI variables survive a power cut.
    Uefi,
}

/// The controller of a VM's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskBus {
    /// Debian's cloud kernel loads this driver from its initramfs.
    Virtio,
    /// Debian's cloud kernel has this driver built in.
    Nvme,
}

/// The operating system of a VM, which determines the network of the VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Guest {
    /// The disk of `recipes/vm.sh`, on the lab network.
    Lab,
    /// A cloud image, on a private network with the same addresses. QEMU provides DHCP and the
    /// machine's internet access, and forwards `ssh_port` of the machine's loopback address.
    CloudImage { ssh_port: u16 },
}

/// Returns the command line that starts the VM in `directory` in the background. [`Guest::Lab`]
/// uses the network device `tap`, and [`Guest::CloudImage`] gets `address` from DHCP.
pub(super) fn command_line(
    directory: &Path,
    guest: Guest,
    tap: &str,
    address: &str,
    firmware: Firmware,
    bus: DiskBus,
) -> Result<Vec<String>> {
    static HAS_KVM: LazyLock<bool> = LazyLock::new(|| boots_with_kvm().unwrap_or(false));
    let (emulation, devices) = match guest {
        Guest::Lab => (
            EMULATION,
            format!("-netdev tap,id=lab,ifname={tap},script=no,downscript=no"),
        ),
        // The boot loader of an image can require a display.
        Guest::CloudImage { ssh_port } => (
            FULL_EMULATION,
            format!(
                "-device VGA -netdev user,id=lab,ipv6=off,net={NETWORK}/{PREFIX},\
                 dhcpstart={address},hostfwd=tcp:127.0.0.1:{ssh_port}-:22"
            ),
        ),
    };
    let cpu = if *HAS_KVM { KVM } else { emulation };
    let line = format!(
        "{MACHINE} {cpu} -daemonize -device virtio-rng-pci {devices} \
         -device virtio-net-pci,netdev=lab,mac=02:79:00:00:02:01,romfile="
    );
    let mut line: Vec<_> = line.split(' ').map(str::to_owned).collect();

    // The machine's page cache survives a power cut of the VM, so QEMU does not have to sync.
    let file = |name| directory.join(name).display().to_string();
    let interface = match bus {
        DiskBus::Virtio => "if=virtio",
        DiskBus::Nvme => {
            line.extend(["-device", "nvme,drive=disk,serial=lab"].map(str::to_owned));
            "if=none,id=disk"
        }
    };
    let mut drives = vec![format!("{interface},cache=unsafe,file={}", file(DISK))];
    if guest != Guest::Lab {
        drives.push(format!("if=virtio,readonly=on,file={}", file(SEED)));
    }
    if firmware == Firmware::Uefi {
        let variables = file("efi-variables");
        if !fs::exists(&variables)? {
            fs::copy("/usr/share/OVMF/OVMF_VARS_4M.fd", &variables)
                .context("cannot copy the UEFI firmware; hint: integration/scripts/setup vm")?;
        }
        drives.push("if=pflash,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd".to_owned());
        drives.push(format!("if=pflash,file={variables}"));
    }

    for drive in drives {
        line.extend(["-drive".to_owned(), format!("format=raw,{drive}")]);
    }
    line.extend(["-serial".to_owned(), format!("file:{}", file(CONSOLE))]);
    Ok(line)
}

/// Returns whether a kernel starts with KVM within 10 s. Inside another VM, `/dev/kvm` can exist
/// although no guest runs.
fn boots_with_kvm() -> Result<bool> {
    let console = run(Command::new("timeout")
        .args(format!("--foreground 10 {MACHINE} {KVM} -no-reboot -serial stdio").split(' '))
        .args(["-append", "console=ttyS0 panic=-1", "-kernel"])
        .arg(recipe::VM.tree()?.join("vmlinuz")))?;

    // Without a disk, the kernel ends when it looks for its root file system.
    Ok(console.contains("Unable to mount root fs"))
}
