//! The listening sockets of this host, from the tables in `/proc/net` (proc(5)).

use std::net::IpAddr;
use std::path::Path;

use config::PortProtocol;
use procfs_core::net::{TcpNetEntries, TcpState, UdpNetEntries, UdpState};
use procfs_core::{ExplicitSystemInfo, FromBufReadSI};

use crate::{Error, FileSystem, Machine, Result};

/// The parsers of the socket tables use only the byte order.
const SYSTEM_INFO: ExplicitSystemInfo = ExplicitSystemInfo {
    boot_time_secs: 0,
    ticks_per_second: 0,
    page_size: 0,
    is_little_endian: cfg!(target_endian = "little"),
};

/// A listening TCP socket, or an unconnected UDP socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    /// The local address of the listening socket. The unspecified address stands for all addresses
    /// of the host.
    pub address: IpAddr,
    pub port: u16,
    /// The transport protocol of the listening socket: TCP or UDP.
    pub protocol: PortProtocol,
    inode: u64,
}

impl Listener {
    /// Returns the process that owns the socket, for example `sshd (pid 7)`. Returns `an unknown
    /// process` for a socket of the kernel, or if the owner is not visible.
    ///
    /// This function scans the open files of all processes, so filter the listeners first.
    pub fn process_name(&self, machine: &Machine) -> String {
        socket_owners(&machine.fs, self.inode).next().map_or_else(
            || "an unknown process".to_owned(),
            |(pid, name)| format!("{name} (pid {pid})"),
        )
    }

    /// Returns true if a process with the command name `name` has the socket open. systemd shares the socket of a
    /// socket unit with the service.
    pub fn is_used_by(&self, machine: &Machine, name: &str) -> bool {
        socket_owners(&machine.fs, self.inode).any(|(_, owner)| owner == name)
    }
}

/// Returns the listening TCP and UDP sockets of this host, sorted by port, protocol and address.
/// Sockets that share all three are listed once. Skips a `/proc/net` table that does not exist, for
/// example if IPv6 is disabled.
///
/// # Errors
/// Fails if an existing table cannot be read or has an unknown format.
pub fn listeners(machine: &Machine) -> Result<Vec<Listener>> {
    let tables = [
        ("/proc/net/tcp", PortProtocol::Tcp),
        ("/proc/net/tcp6", PortProtocol::Tcp),
        ("/proc/net/udp", PortProtocol::Udp),
        ("/proc/net/udp6", PortProtocol::Udp),
    ];

    let mut found = Vec::new();
    for (path, protocol) in tables {
        if let Some(table) = machine.fs.read_text(path)? {
            found.extend(parse_listeners(&table, protocol)?);
        }
    }

    found.sort_by_key(|socket| (socket.port, socket.protocol, socket.address));
    found.dedup_by_key(|socket| (socket.port, socket.protocol, socket.address));
    Ok(found)
}

pub(crate) fn parse_listeners(table: &str, protocol: PortProtocol) -> Result<Vec<Listener>> {
    // procfs-core rejects a whole table if one socket has an unknown state, so each row is parsed alone.
    table
        .lines()
        .skip(1)
        .filter(|row| !row.trim().is_empty() && !has_other_state(row, protocol))
        .map(|row| {
            parse_listener(row, protocol).ok_or_else(|| {
                Error::failed(format!(
                    "cannot parse a socket in /proc/net: '{}'",
                    row.trim()
                ))
            })
        })
        .collect()
}

/// Returns true if the row has the state of a socket that does not listen.
fn has_other_state(row: &str, protocol: PortProtocol) -> bool {
    let listening = match protocol {
        PortProtocol::Tcp => 0x0A,
        PortProtocol::Udp => 0x07,
    };
    let state = row.split_whitespace().nth(3).unwrap_or_default();
    state.len() == 2 && u8::from_str_radix(state, 16).is_ok_and(|state| state != listening)
}

/// Returns `None` for a malformed row, and for a socket that does not listen.
fn parse_listener(row: &str, protocol: PortProtocol) -> Option<Listener> {
    let table = format!("header\n{row}");
    let (local, inode) = match protocol {
        PortProtocol::Tcp => TcpNetEntries::from_buf_read(table.as_bytes(), &SYSTEM_INFO)
            .ok()?
            .0
            .into_iter()
            .find(|socket| socket.state == TcpState::Listen)
            .map(|socket| (socket.local_address, socket.inode))?,
        // The kernel reports a UDP socket without a peer as closed.
        PortProtocol::Udp => UdpNetEntries::from_buf_read(table.as_bytes(), &SYSTEM_INFO)
            .ok()?
            .0
            .into_iter()
            .find(|socket| socket.state == UdpState::Close)
            .map(|socket| (socket.local_address, socket.inode))?,
    };

    Some(Listener {
        address: local.ip().to_canonical(),
        port: local.port(),
        protocol,
        inode,
    })
}

/// Returns the ID and the command name of each visible process that has a socket open.
fn socket_owners(fs: &FileSystem, inode: u64) -> impl Iterator<Item = (u32, String)> {
    let socket = format!("socket:[{inode}]");
    fs.entries("/proc")
        .into_iter()
        .flatten()
        .filter_map(move |path| {
            let pid: u32 = path.file_name()?.to_str()?.parse().ok()?;
            let owns = fs.entries(path.join("fd")).ok()?.iter().any(|fd| {
                fs.read_link(fd)
                    .is_ok_and(|target| target == Path::new(&socket))
            });
            owns.then(|| {
                let name = fs.read_to_string(path.join("comm")).unwrap_or_default();
                (pid, name.trim().to_owned())
            })
        })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    const TABLE: &str = "\
        sl local_address rem_address st tx_queue rx_queue tr tm->when retrnsmt uid timeout inode
        0: 00000000:24E3 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 12345 1
        1: 0100007F:0016 0100007F:8000 01 00000000:00000000 00:00000000 00000000 0 0 99 1
        2: 3500007F:0035 00000000:0000 07 00000000:00000000 00:00000000 00000000 0 0 7 2
        3: 0100007F:0017 00000000:0000 7F 00000000:00000000 00:00000000 00000000 0 0 8 1";

    #[test]
    fn parses_listening_and_unconnected_sockets() {
        let parse = |protocol| -> Vec<String> {
            parse_listeners(TABLE, protocol)
                .unwrap()
                .into_iter()
                .map(|socket| format!("{}:{} {}", socket.address, socket.port, socket.inode))
                .collect()
        };
        assert_eq!(parse(PortProtocol::Tcp), ["0.0.0.0:9443 12345"]);
        assert_eq!(parse(PortProtocol::Udp), ["127.0.0.53:53 7"]);
    }

    #[test]
    fn parses_ipv6_addresses() {
        let parse = |digits: &str| {
            let row = format!("0: {digits}:0016 {digits}:0000 0A 0:0 00:0 0 0 0 12345 1");
            parse_listener(&row, PortProtocol::Tcp).map(|socket| socket.address.to_string())
        };
        assert_eq!(parse("00000000000000000000000001000000").unwrap(), "::1");
        let mapped = "0000000000000000FFFF00000100007F";
        assert_eq!(parse(mapped).unwrap(), "127.0.0.1");
        assert_eq!(parse("0100007"), None);
    }

    #[test]
    fn a_socket_is_used_only_by_its_process() {
        let machine = Machine::local();
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let expected = (tcp.local_addr().unwrap().port(), PortProtocol::Tcp);
        let mut all = listeners(&machine).unwrap().into_iter();
        let socket = all.find(|s| (s.port, s.protocol) == expected).unwrap();

        let name = std::fs::read_to_string("/proc/self/comm").unwrap();
        assert!(socket.is_used_by(&machine, name.trim()));
        assert!(!socket.is_used_by(&machine, "sshd"));
    }

    #[test]
    fn finds_the_sockets_of_this_process() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        for (local, protocol) in [
            (tcp.local_addr().unwrap(), PortProtocol::Tcp),
            (udp.local_addr().unwrap(), PortProtocol::Udp),
        ] {
            let expected = (local.ip(), local.port(), protocol);
            let process = listeners(&Machine::local())
                .unwrap()
                .into_iter()
                .find(|socket| (socket.address, socket.port, socket.protocol) == expected)
                .unwrap()
                .process_name(&Machine::local());
            let pid = format!("pid {}", std::process::id());
            assert!(process.contains(&pid), "{process}");
        }
    }

    #[test]
    fn an_unrecognized_row_is_an_error() {
        for row in [
            "4: 0.0.0.0:22 0.0.0.0:0 0A 0:0 00:0 0 0 0 9 1",
            "4: 00000000:0016 00000000:0000 LISTEN 0:0 00:0 0 0 0 9 1",
        ] {
            let error = parse_listeners(&format!("{TABLE}\n{row}"), PortProtocol::Tcp).unwrap_err();
            assert!(error.chain().contains(row));
        }
    }
}
