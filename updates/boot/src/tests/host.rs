//! A host with a model of its boot loader. `integration/tests/vm/loaders.rs` runs the real ones.

use std::ffi::OsStr;
use std::io::{self, ErrorKind::Unsupported};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use config::PortProtocol;
use system::platform::{PacketFilter, PacketWork};
use system::{CommandOutput, Commands, FileSystem, Machine, Os, PortServer, Result};

use crate::Loader;

pub const OLD: &str = "6.1.0-9-amd64";
pub const NEW: &str = "6.1.0-10-amd64";
pub const LATER: &str = "6.1.0-11-amd64";
pub const CONFIG: &str = "/boot/grub/grub.cfg";
pub const CUSTOM: &str = "/boot/grub/custom.cfg";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

pub struct TestHost {
    pub fs: FileSystem,
    loader: Loader,
    _root: tempfile::TempDir,
}

impl TestHost {
    pub fn start(loader: Loader) -> (Arc<Self>, Machine) {
        let root = tempfile::tempdir().unwrap();
        let fs = FileSystem::at(root.path()).without_sync();
        let host = Arc::new(Self {
            fs: fs.clone(),
            loader,
            _root: root,
        });

        if loader == Loader::SystemdBoot {
            host.set("LoaderInfo", "systemd-boot 257");
        }
        host.write("/probe/--target=fs", "ext2");
        fs.create_dir("/run").unwrap();
        host.install(&[OLD]);
        host.boot(OLD, "");

        let mut machine = Machine::at(fs.root()).with_system(host.clone(), host.clone());
        machine.fs = fs;
        (host, machine)
    }

    pub fn read(&self, path: &str) -> String {
        self.fs.read_text(path).unwrap().unwrap_or_default()
    }

    pub fn write(&self, path: &str, text: &str) {
        self.fs
            .create_dir_all(Path::new(path).parent().unwrap())
            .unwrap();
        self.fs.write(path, text).unwrap();
    }

    /// Sets an EFI variable, or a variable in GRUB's environment.
    pub fn set(&self, name: &str, value: &str) {
        self.write(&format!("/variables/{name}"), value);

        let path = format!("/sys/firmware/efi/efivars/{name}-4a67b082-0a4c-41cf-b6c7-440b29bb8c4f");
        let wide: String = value.chars().flat_map(|c| [c, '\0']).collect();
        self.write(&path, &format!("\x07\0\0\0{wide}\0\0"));

        let block = ["next_entry", "saved_entry", "initrdfail"]
            .map(|name| format!("{name}={}\n", self.get(name)));
        self.write("/boot/grub/grubenv", &block.concat());
    }

    pub fn get(&self, name: &str) -> String {
        self.read(&format!("/variables/{name}"))
    }

    /// Replaces the installed kernels. The newest kernel is the first.
    pub fn install(&self, kernels: &[&str]) {
        for kernel in [OLD, NEW, LATER] {
            self.fs
                .remove_file(format!("/boot/vmlinuz-{kernel}"))
                .unwrap();
            self.fs
                .remove_file(format!("/boot/loader/entries/os-{kernel}.conf"))
                .unwrap();
        }

        let body = |kernel: &str| format!("linux /vmlinuz-{kernel}\ninitrd /initrd\n");
        let entry = |kernel: &str, id: &str| {
            format!(
                "menuentry 'Linux {kernel}' $menuentry_id_option 'gnulinux-{id}' {{\n{}}}\n",
                body(kernel)
            )
        };
        let mut menu = entry(kernels[0], "simple") + "submenu 'Advanced' --id more {\n";
        for kernel in kernels {
            self.write(&format!("/boot/vmlinuz-{kernel}"), "");
            self.write(
                &format!("/boot/loader/entries/os-{kernel}.conf"),
                &body(kernel),
            );
            menu += &entry(kernel, &format!("{kernel}-advanced"));
        }

        let menu = if self.loader == Loader::Grub {
            menu + "}"
        } else {
            "blscfg".into()
        };
        let header =
            "if [ \"${next_entry}\" ]; then set default=\"${next_entry}\"; save_env next_entry
            else set default=\"${saved_entry}\"; fi";
        self.write(
            CONFIG,
            &format!("{header}\n{menu}\nsource $prefix/custom.cfg\n"),
        );
        self.write("/boot/initrd", "");
        self.set("newest", kernels[0]);
    }

    pub fn boot(&self, kernel: &str, parameters: &str) {
        self.set("running", kernel);
        self.write(
            "/proc/cmdline",
            &format!("BOOT_IMAGE=/vmlinuz {parameters}"),
        );
        self.write(
            "/proc/self/mountinfo",
            "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n",
        );
        self.write(BOOT_ID, &(self.read(BOOT_ID) + "1"));
        self.fs.remove_file(crate::record::DISARMED).unwrap();
    }

    /// Starts the kernel that the boot loader selects, and returns its release.
    pub fn reboot(&self) -> &'static str {
        let custom = self.read(CUSTOM);
        let (default, trial_boot) = custom.split_once("menuentry").unwrap_or((&custom, ""));
        let choices =
            if self.get("next_entry").is_empty() && self.get("LoaderEntryOneShot").is_empty() {
                [
                    default.to_owned(),
                    self.get("LoaderEntryDefault"),
                    self.get("newest"),
                ]
            } else {
                [
                    trial_boot.to_owned(),
                    self.read("/boot/loader/entries/smartup-trial-boot.conf"),
                    self.get("newest"),
                ]
            };
        self.set("next_entry", "");
        self.set("LoaderEntryOneShot", "");

        let named = |text: &str| {
            [OLD, NEW, LATER]
                .into_iter()
                .find(|kernel| text.contains(kernel))
        };
        let (kernel, entry) = choices
            .iter()
            .find_map(|text| Some((named(text)?, text)))
            .unwrap();
        self.boot(kernel, entry);
        kernel
    }
}

#[async_trait]
impl Commands for TestHost {
    async fn run(&self, binary: &str, args: &[&OsStr], _: Duration) -> Result<CommandOutput> {
        let args: Vec<_> = args.iter().map(|arg| arg.to_str().unwrap()).collect();
        let mut stdout = String::new();
        match (binary, &args[..]) {
            ("grub-reboot", [id]) => self.set("next_entry", id),
            ("grub-editenv", ["-", "unset", name]) => self.set(name, ""),
            ("grub-probe", [target, _]) => stdout = self.read(&format!("/probe/{target}")),
            ("bootctl", ["set-default", id]) => self.set("LoaderEntryDefault", id),
            ("bootctl", ["set-oneshot", id]) => self.set("LoaderEntryOneShot", id),
            _ => assert_eq!(binary, "sync"),
        }
        Ok(CommandOutput {
            code: Some(0),
            stdout,
            stderr: String::new(),
        })
    }

    fn which(&self, name: &OsStr) -> Option<PathBuf> {
        Some(name.into())
    }
}

#[async_trait]
impl Os for TestHost {
    async fn serve_password(
        &self,
        _: PortProtocol,
        _: SocketAddr,
        _: &str,
    ) -> io::Result<PortServer> {
        Err(Unsupported.into())
    }
    async fn request_password(&self, _: PortProtocol, _: SocketAddr, _: &str) -> io::Result<bool> {
        Err(Unsupported.into())
    }
    fn kernel_release(&self) -> String {
        self.get("running")
    }
    fn hostname(&self) -> String {
        "h1".into()
    }
    fn is_root(&self) -> bool {
        true
    }
    fn now(&self) -> jiff::Timestamp {
        jiff::Timestamp::UNIX_EPOCH
    }
    fn uptime(&self) -> Duration {
        Duration::ZERO
    }
    fn boot_time(&self) -> io::Result<jiff::Timestamp> {
        Err(Unsupported.into())
    }
    fn changed_at(&self, _: &std::fs::Metadata) -> Option<jiff::Timestamp> {
        None
    }
    fn sync_disks(&self) {}
    fn kernel_build(&self) -> String {
        "#1".into()
    }
    fn open_current_exe(&self) -> io::Result<std::fs::File> {
        Err(Unsupported.into())
    }
    fn capacity(&self, _: &Path) -> io::Result<u64> {
        Err(Unsupported.into())
    }
    fn process_id(&self) -> u32 {
        1
    }
    fn env_var(&self, _: &str) -> Option<String> {
        None
    }
    fn current_exe(&self) -> io::Result<PathBuf> {
        Err(Unsupported.into())
    }
    fn total_memory(&self) -> io::Result<u64> {
        Err(Unsupported.into())
    }
    fn free_space(&self, _: &Path) -> io::Result<u64> {
        Err(Unsupported.into())
    }
    fn is_read_only(&self, _: &Path) -> io::Result<bool> {
        Err(Unsupported.into())
    }
    async fn connect_tcp(&self, _: SocketAddr) -> io::Result<()> {
        Err(Unsupported.into())
    }
    async fn with_packet_socket(
        &self,
        _: String,
        _: PacketFilter,
        _: PacketWork,
    ) -> io::Result<()> {
        Err(Unsupported.into())
    }
    fn source_address(&self, _: IpAddr) -> io::Result<IpAddr> {
        Err(Unsupported.into())
    }
    fn kill_process(&self, _: u32) -> io::Result<()> {
        Err(Unsupported.into())
    }
    fn log(&self, _: &str) -> io::Result<()> {
        Ok(())
    }
}
