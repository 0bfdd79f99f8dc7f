//! Checks whether an IP address is assigned to this host. The check reads `/proc` and starts no
//! process, so it is cheap enough to run every few milliseconds.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use crate::Machine;

/// Returns true if the address is currently assigned to an interface of this host.
///
/// Binding a socket is not a reliable test, because some hosts set `ip_nonlocal_bind` for
/// keepalived.
///
/// # Errors
/// Fails if the kernel's table in `/proc/net` cannot be read or has an unknown format.
pub fn has_address(machine: &Machine, address: IpAddr) -> io::Result<bool> {
    has_address_at(machine, Path::new("/proc/net"), address)
}

/// Returns true if the address is assigned in the network namespace of a process. `net` is the
/// `/proc/PID/net` directory of that process (proc(5)).
///
/// # Errors
/// Fails if the kernel's table in `net` cannot be read or has an unknown format.
pub fn has_address_at(machine: &Machine, net: &Path, address: IpAddr) -> io::Result<bool> {
    match address {
        IpAddr::V4(a) => {
            let text = machine.fs.read_to_string(net.join("fib_trie"))?;
            check_fib_trie(&text)?;
            Ok(in_fib_trie(&text, a))
        }
        IpAddr::V6(a) => match machine.fs.read_to_string(net.join("if_inet6")) {
            Ok(text) => {
                check_if_inet6(&text)?;
                Ok(in_if_inet6(&text, a))
            }
            // The kernel has no IPv6 support.
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e),
        },
    }
}

/// Fails if the trie has entries, but no local address is recognized, not even the loopback address.
fn check_fib_trie(text: &str) -> io::Result<()> {
    let has_line = |start| text.lines().any(|l| l.trim_start().starts_with(start));
    if has_line("|-- ") && has_line("/32 host LOCAL") {
        return Ok(());
    }

    let entry = text.lines().find(|l| !l.is_empty() && !l.ends_with(':'));
    entry.map_or(Ok(()), |line| Err(unknown_format("fib_trie", line)))
}

fn check_if_inet6(text: &str) -> io::Result<()> {
    let is_address = |word: &str| word.len() == 32 && word.chars().all(|c| c.is_ascii_hexdigit());
    let unknown = text
        .lines()
        .find(|l| !l.split_whitespace().next().is_none_or(is_address));
    unknown.map_or(Ok(()), |line| Err(unknown_format("if_inet6", line)))
}

fn unknown_format(table: &str, line: &str) -> io::Error {
    let message = format!("cannot parse the kernel's table {table}: '{}'", line.trim());
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Returns true if the kernel's IPv4 routing trie lists the address as local. Each leaf is a line
/// with a prefix, followed by lines with the routes for each prefix length.
fn in_fib_trie(text: &str, address: Ipv4Addr) -> bool {
    let leaf = format!("|-- {address}");
    let mut lines = text.lines().map(str::trim_start);
    while let Some(line) = lines.next() {
        if line == leaf
            && lines
                .clone()
                .take_while(|l| l.starts_with('/'))
                .any(|l| l.starts_with("/32 host LOCAL"))
        {
            return true;
        }
    }
    false
}

/// Returns true if `if_inet6` lists the address. Each line starts with an address as 32 hexadecimal
/// digits.
fn in_if_inet6(text: &str, address: Ipv6Addr) -> bool {
    let digits = format!("{:032x}", u128::from(address));
    text.lines().any(|l| l.starts_with(&digits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_a_local_address_from_a_route() {
        let trie = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 10.0.0.10\n        /32 universe UNICAST\nLocal:\n  +-- 10.0.0.0/24 2 0 2\n     \
                    |-- 10.0.0.0\n        /32 link BROADCAST\n        /24 link UNICAST\n     |-- 10.0.0.11\n        /24 link UNICAST\n        \
                    /32 host LOCAL\n     |-- 10.0.0.100\n        /32 host LOCAL\n";
        let has = |a: &str| in_fib_trie(trie, a.parse().unwrap());
        assert!(has("10.0.0.11") && has("10.0.0.100"));
        assert!(!has("10.0.0.10") && !has("10.0.0.0") && !has("10.0.0.1"));
    }

    #[test]
    fn ipv6() {
        let text = "fd000000000000000000000000000010 02 40 20 80     eth0\n00000000000000000000000000000001 01 80 10 80       lo\n";
        assert!(
            in_if_inet6(text, "fd00::10".parse().unwrap())
                && !in_if_inet6(text, "fd00::11".parse().unwrap())
        );
    }

    #[test]
    fn checks_the_addresses_of_this_host() {
        assert!(has_address(&Machine::local(), Ipv4Addr::LOCALHOST.into()).unwrap());
        assert!(!has_address(&Machine::local(), "203.0.113.7".parse().unwrap()).unwrap());
    }

    #[test]
    fn an_unrecognized_table_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        let machine = Machine::at(root.path());
        for (table, address, text) in [
            ("/fib_trie", "10.0.0.10", "10.0.0.10/32 local"),
            ("/if_inet6", "fd00::10", "fd00::10 02 40 20 80 eth0"),
        ] {
            let check = |content: &str| {
                machine.fs.write(table, content).unwrap();
                has_address_at(&machine, Path::new("/"), address.parse().unwrap())
            };
            assert!(!check("").unwrap());
            assert!(check(text).unwrap_err().to_string().contains(text));
        }
    }
}
