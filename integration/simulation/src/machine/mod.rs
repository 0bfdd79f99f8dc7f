//! The model of a Linux host: its base files, kernel, commands and systemd.

mod boot_units;
mod commands;
mod grub;
mod kubeadm;
mod os;
mod systemd;
mod unit_file;
mod units;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use config::PortProtocol;
use system::{Access, FileSystem, Machine};

use crate::{HostId, Layer, State, VIP, World};
pub(crate) use grub::update_grub;
pub(crate) use units::tick;

const SMARTUP: &str = "/usr/bin/smartup";
/// The paths of the kernel's table of IPv4 addresses, which is generated for each read.
const FIB_TRIES: [&str; 2] = ["/proc/net/fib_trie", "/proc/1/net/fib_trie"];

const BASE_DIRECTORIES: [&str; 6] = [
    "/etc/systemd/system",
    "/proc/1/root",
    "/tmp",
    "/usr/local/bin",
    "/usr/local/sbin",
    "/var/lib",
];
const BASE_FILES: [(&str, &str); 7] = [
    ("/etc/os-release", "ID=debian\n"),
    ("/proc/filesystems", "nodev\toverlay\n"),
    ("/proc/loadavg", "0.00 0.00 0.00 1/100 100\n"),
    (
        "/proc/self/mountinfo",
        "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n",
    ),
    ("/proc/sys/net/bridge/bridge-nf-call-iptables", "1\n"),
    ("/proc/sys/net/ipv4/ip_forward", "0\n"),
    (
        "/sys/fs/cgroup/cgroup.controllers",
        "cpuset cpu io memory pids\n",
    ),
];

#[derive(Clone, Default)]
pub struct MachineState {
    units: BTreeMap<String, units::Unit>,
    booted_at: jiff::Timestamp,
    /// The time since the boot that the monotonic clock has not counted.
    pub(crate) suspended: Duration,
    /// The release of the running kernel, or `None` on a host without a boot loader.
    kernel: Option<String>,
    pub(crate) shutdown: Option<Shutdown>,
    /// The password of each temporary listener, until the listener is dropped.
    listeners: BTreeMap<(PortProtocol, u16), Weak<str>>,
    /// The messages that smartup has sent to the systemd journal, oldest first.
    pub audit_log: Vec<String>,
}

/// The way in which a reboot stops the pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shutdown {
    /// logind lets the kubelet end the pods.
    Graceful,
    /// The containers stop, and their pods remain.
    Immediate,
}

impl State {
    fn uptime(&self, host: HostId) -> Duration {
        let machine = &self.hosts[host].machine;
        let since_boot = self.now.duration_since(machine.booted_at).unsigned_abs();
        since_boot.saturating_sub(machine.suspended) + Duration::from_micros(self.clock_readings)
    }
}

/// A smartup process on a simulated host, which implements the interfaces of [`Machine`].
struct Process {
    world: World,
    host: HostId,
    pid: u32,
}

impl World {
    /// Returns the machine of a new smartup process on `host`. Every access is a fault position.
    pub fn machine(&self, host: HostId) -> Machine {
        let world = self.clone();
        let interceptor = move |access, path: &Path| {
            if FIB_TRIES.iter().any(|table| path.as_os_str() == *table) {
                write_fib_trie(&world.state(), host, path);
            }
            match access {
                Access::Read => {
                    world.query(host, Layer::File, format_args!("read {}", path.display()))
                }
                Access::Change => {
                    world.change(host, Layer::File, format!("write {}", path.display()))
                }
            }
        };
        let fs = FileSystem::at(self.disk(host).root())
            .without_sync()
            .with_interceptor(Arc::new(interceptor));

        let pid = next_pid(&mut self.state());
        let process = Arc::new(Process {
            world: self.clone(),
            host,
            pid,
        });
        Machine::new(fs, process.clone(), process.clone(), process)
    }
}

fn next_pid(state: &mut State) -> u32 {
    1000 + u32::try_from(state.next_id()).unwrap()
}

fn addresses(state: &State, host: HostId) -> Vec<IpAddr> {
    let mut addresses = vec![state.hosts[host].address];
    addresses.extend((state.vip_holder() == Some(host)).then_some(VIP));
    addresses.extend((state.other_vip_holder() == Some(host)).then_some(crate::OTHER_VIP));
    addresses
}

fn write_fib_trie(state: &State, host: HostId, path: &Path) {
    let mut table = String::new();
    for address in addresses(state, host) {
        writeln!(table, "|-- {address}\n/32 host LOCAL").unwrap();
    }
    state.hosts[host].disk.write(path, table);
}

pub(crate) fn install(state: &mut State, host: HostId) {
    let disk = &state.hosts[host].disk;
    for directory in BASE_DIRECTORIES {
        std::fs::create_dir_all(disk.path(directory)).unwrap();
    }
    for (path, content) in BASE_FILES {
        disk.write(path, content);
    }

    // The header of a static x86-64 binary is enough to build the operator's image (elf(5)).
    let mut binary = [0; 64];
    binary[..6].copy_from_slice(b"\x7fELF\x02\x01");
    binary[18] = 62;
    disk.write_executable(SMARTUP, binary);

    boot(state, host);
}

/// Creates the runtime files and starts the enabled units.
pub(crate) fn boot(state: &mut State, host: HostId) {
    let boot_id = state.next_id();
    state.hosts[host].machine.booted_at = state.now;
    state.hosts[host].machine.suspended = Duration::ZERO;
    let disk = &state.hosts[host].disk;
    disk.write(
        "/proc/sys/kernel/random/boot_id",
        format!("00000000-0000-4000-8000-{boot_id:012x}\n"),
    );
    disk.write("/run/systemd/timesync/synchronized", "");
    std::fs::create_dir_all(disk.path("/run/systemd/system")).unwrap();

    for (name, unit) in state.hosts[host].machine.units.clone() {
        if unit.is_enabled {
            state.start_unit(host, &name);
        }
    }
    state.start_wanted_units(host);
}

/// Discards everything that does not survive a power loss.
pub(crate) fn halt(state: &mut State, host: HostId) {
    state.hosts[host].disk.remove("/run");
    state.hosts[host].machine.shutdown = None;
    for unit in state.hosts[host].machine.units.values_mut() {
        unit.phase = units::Phase::Inactive;
        unit.loaded = None;
    }
}
