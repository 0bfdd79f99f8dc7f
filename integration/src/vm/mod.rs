//! A lab host with its own kernel, boot loader and page cache, which runs in QEMU.

mod qemu;

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};

use self::qemu::Guest;
pub use self::qemu::{DiskBus, Firmware};
use crate::host::{Host, Outcome, Probe};
use crate::lab::Lab;
use crate::layout::LabLayout;
use crate::recipe::{self, tail};
use crate::sandbox::cgroup::{self, Hierarchies};
use crate::sandbox::{net, nspawn};
use crate::util::run::{feed, run, until};

/// The timeout for a boot under software emulation on a busy machine.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The options of `ssh`. Commands share a connection, because an emulated login takes seconds.
const SSH_OPTIONS: [&str; 9] = [
    "LogLevel=error",
    "StrictHostKeyChecking=no",
    "UserKnownHostsFile=/dev/null",
    "ControlMaster=auto",
    "ControlPersist=1h",
    "KexAlgorithms=curve25519-sha256",
    "ConnectTimeout=30",
    "ServerAliveInterval=10",
    "ServerAliveCountMax=6",
];

/// A handle to the VM of a lab. The VM is removed with its lab.
#[derive(Debug)]
pub struct Vm {
    layout: LabLayout,
    probe: Probe,
    /// The cgroup of QEMU and of the chroot.
    group: PathBuf,
    guest: Guest,
}

impl Vm {
    pub const NAME: &str = "vm1";
    pub const ADDRESS: &str = "10.79.0.150";

    /// Returns the releases of the installed kernel and of the kernel that `publish-kernel` offers.
    pub fn kernels() -> Result<[String; 2]> {
        let releases = fs::read_to_string(recipe::VM.tree()?.join("releases"))?;
        let releases: Vec<_> = releases.lines().map(str::to_owned).collect();
        releases
            .try_into()
            .map_err(|found| anyhow!("expected two kernels, found {found:?}"))
    }

    /// Adds a stopped VM to `lab`, with the disk of `recipes/vm.sh` and the binaries under test.
    pub fn create(lab: &Lab) -> Result<Self> {
        let vm = Self::open(lab)?;
        fs::create_dir_all(vm.file(""))?;
        cgroup::create(&vm.group)?;
        net::add_tap(&vm.layout, Self::NAME)?;

        let disk = recipe::VM.tree()?.join(qemu::DISK);
        run(Command::new("cp")
            .arg("--sparse=always")
            .arg(disk)
            .arg(vm.file(qemu::DISK)))?;

        let mut tar = Command::new("tar");
        tar.current_dir(vm.layout.layer())
            .args(["-c", "usr/local/bin", "root/.ssh", "etc/hosts"]);
        vm.extract(&mut tar)?;
        Ok(vm)
    }

    /// Boots a VM from a copy of a cloud image, and waits until cloud-init has finished. The VM can
    /// reach the internet, but not the hosts of `lab`. [`Vm::in_disk`] does not support this VM.
    pub fn boot_cloud_image(lab: &Lab, image: &Path) -> Result<Self> {
        let ssh_port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let vm = Self {
            guest: Guest::CloudImage { ssh_port },
            ..Self::open(lab)?
        };
        fs::create_dir_all(vm.file(""))?;
        cgroup::create(&vm.group)?;

        // cloud-init extends the root file system to the end of the disk.
        let disk = vm.file(qemu::DISK);
        run(Command::new("qemu-img")
            .args(["convert", "-O", "raw"])
            .arg(image)
            .arg(&disk))?;
        run(Command::new("qemu-img")
            .args(["resize", "-f", "raw"])
            .arg(&disk)
            .arg("+16G"))?;

        let key = fs::read_to_string(vm.layout.key().with_extension("pub"))?;
        let config = format!(
            "#cloud-config\nhostname: {}\ndisable_root: false\nssh_authorized_keys:\n- {key}",
            Self::NAME
        );
        fs::write(vm.file("user-data"), config)?;
        run(Command::new("cloud-localds")
            .arg(vm.file(qemu::SEED))
            .arg(vm.file("user-data")))?;

        vm.start(Firmware::Bios)?;
        vm.wait_ready()?;

        // The exit code 2 reports warnings. The host keys must survive a power cut.
        vm.sh("cloud-init status --wait --long || [ $? = 2 ]; sync")?;
        Ok(vm)
    }

    /// Returns the VM that [`Vm::create`] has added to `lab`.
    pub fn open(lab: &Lab) -> Result<Self> {
        Ok(Self {
            layout: lab.layout().clone(),
            probe: lab.probe().clone(),
            group: Hierarchies::of_machine()?.host(lab.id(), Self::NAME),
            guest: Guest::Lab,
        })
    }

    fn file(&self, name: &str) -> PathBuf {
        self.layout.host(Self::NAME).join(name)
    }

    fn command_in_cgroup(&self) -> Command {
        nspawn::command_in_cgroups(&self.group.join("cgroup.procs").display().to_string())
    }

    fn ensure_stopped(&self) -> Result<()> {
        ensure!(
            !cgroup::populated(&self.group)?,
            "the VM is running; cut its power first"
        );
        Ok(())
    }

    /// Runs a shell script at native speed in a chroot of the stopped VM's disk, and returns the
    /// standard output. `$DISK` is the block device. `uname` reports the kernel of the machine.
    pub fn in_disk(&self, script: &str) -> Result<String> {
        self.in_disk_with(script, b"")
    }

    /// Like [`Vm::in_disk`], but writes `input` to the standard input of the script.
    pub fn in_disk_with(&self, script: &str, input: &[u8]) -> Result<String> {
        self.ensure_stopped()?;

        let mut command = self.command_in_cgroup();
        command.args(["bash", "-c", include_str!("in-disk.sh"), "in-disk.sh"]);
        command.arg(self.file(qemu::DISK)).arg(script);
        Outcome::new(&feed(&mut command, input)?)
            .checked()
            .with_context(|| format!("in the VM's disk: {script}"))
    }

    /// Copies files and directories from `host` to the same paths on the disk of the stopped VM.
    pub fn copy_from(&self, host: &Host, paths: &[&str]) -> Result<()> {
        self.extract(host.command(["tar", "-c"])?.args(paths))
    }

    /// Extracts the archive that `tar` prints to the disk.
    fn extract(&self, tar: &mut Command) -> Result<()> {
        let archive = feed(tar, b"")?;
        ensure!(
            archive.status.success(),
            "{}",
            String::from_utf8_lossy(&archive.stderr)
        );
        self.in_disk_with("tar -x", &archive.stdout).map(drop)
    }

    /// Powers on the VM with an empty console log. Does not wait for the boot.
    pub fn start(&self, firmware: Firmware) -> Result<()> {
        self.start_with(firmware, DiskBus::Virtio)
    }

    /// Like [`Vm::start`], but attaches the disk to `bus`.
    pub fn start_with(&self, firmware: Firmware, bus: DiskBus) -> Result<()> {
        self.ensure_stopped()?;

        let mut command = self.command_in_cgroup();
        if self.guest == Guest::Lab {
            let switch = net::inside_switch(&self.layout);
            command.arg(switch.get_program()).args(switch.get_args());
        }
        command.args(qemu::command_line(
            &self.file(""),
            self.guest,
            Self::NAME,
            Self::ADDRESS,
            firmware,
            bus,
        )?);
        run(&mut command).map(drop)
    }

    /// Simulates a power failure. The VM loses its page cache, but not the writes that have reached
    /// its disk.
    pub fn power_cut(&self) -> Result<()> {
        cgroup::kill(&self.group)?;

        // The command fails if no connection is open.
        feed(&mut self.ssh(&["-O", "exit"]), b"").map(drop)
    }

    /// Returns the output of the serial console since the last [`Vm::start`].
    pub fn console(&self) -> Result<String> {
        let log = fs::read(self.file(qemu::CONSOLE)).context("cannot read the VM's console log")?;
        Ok(String::from_utf8_lossy(&log).into_owned())
    }

    pub fn wait_for_console(&self, text: &str) -> Result<()> {
        self.wait(&format!("the VM prints {text:?}"), || {
            Ok(self.console()?.contains(text))
        })
    }

    pub fn wait_ready(&self) -> Result<()> {
        self.wait("the VM accepts SSH logins", || {
            self.sh("true").map(|_| true)
        })
    }

    fn wait(&self, description: &str, is_done: impl Fn() -> Result<bool>) -> Result<()> {
        until(description, BOOT_TIMEOUT, || Ok(is_done()?.then_some(()))).map_err(|error| {
            let console = self.console().unwrap_or_default();
            anyhow!("{error:#}; its console:\n{}", tail(&console, 30))
        })
    }

    /// Runs a shell script over SSH with `set -e`, and returns the standard output. Fails if the
    /// exit code is not 0.
    pub fn sh(&self, script: &str) -> Result<String> {
        self.sh_with(script, b"")
    }

    /// Like [`Vm::sh`], but writes `input` to the standard input of the script.
    pub fn sh_with(&self, script: &str, input: &[u8]) -> Result<String> {
        let output = feed(&mut self.ssh(&["set -e;", script]), input)?;
        Outcome::new(&output)
            .checked()
            .with_context(|| format!("{}: {script}", Self::NAME))
    }

    fn ssh(&self, arguments: &[&str]) -> Command {
        let (mut command, address) = match self.guest {
            Guest::Lab => (self.probe.command(["ssh"]), Self::ADDRESS),
            Guest::CloudImage { ssh_port } => {
                let mut command = self.command_in_cgroup();
                command.args(["ssh", "-p"]).arg(ssh_port.to_string());
                (command, "127.0.0.1")
            }
        };
        command.args(["-F", "none", "-l", "root"]);
        command.arg("-i").arg(self.layout.key());
        command.arg("-S").arg(self.file("ssh"));
        command.args(SSH_OPTIONS.map(|option| format!("-o{option}")));
        command.arg(address).args(arguments);
        command
    }
}
