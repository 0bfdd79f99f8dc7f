//! Detects the SSH ports, which the firewall must never block.

use std::collections::BTreeSet;
use std::time::Duration;

use system::{Machine, Result};

use crate::binaries::find_binary;

/// Returns the ports in the configuration of sshd, and the server port of the current SSH session.
/// The port of the session can differ if sshd uses a socket unit, or if the configuration has
/// changed since the login.
///
/// # Errors
/// Fails if sshd is installed but cannot be run. A firewall must not start with unknown SSH ports.
pub(crate) async fn ssh_ports(machine: &Machine) -> Result<BTreeSet<u16>> {
    let mut ports = BTreeSet::from_iter(session_port(machine));
    let in_path = || machine.which("sshd").map(|_| "sshd".to_owned());
    let Some(sshd) = find_binary(machine, "sshd")?.or_else(in_path) else {
        return Ok(ports);
    };

    let output = machine.run(&sshd, &["-T"], Duration::from_secs(10)).await?;
    if output.success() {
        ports.extend(configured_ports(&output.stdout));
    } else {
        // `sshd -T` can fail, for example without host keys. Assume the default port.
        ports.insert(22);
    }
    Ok(ports)
}

/// Parses the ports from the `port` and `listenaddress` lines in the output of `sshd -T`.
pub(crate) fn configured_ports(text: &str) -> BTreeSet<u16> {
    text.lines()
        .filter_map(|line| match line.split_once(' ')? {
            ("port", port) => port.trim().parse().ok(),
            // `ListenAddress HOST:PORT` can set a port that no `Port` line has.
            ("listenaddress", rest) => rest.split(' ').next()?.rsplit_once(':')?.1.parse().ok(),
            _ => None,
        })
        .collect()
}

/// Returns the server port of the current SSH session, if any. Also searches the environments of
/// the ancestor processes, because sudo removes `SSH_CONNECTION`.
fn session_port(machine: &Machine) -> Option<u16> {
    let mut pid = machine.process_id();
    while pid > 1 {
        if let Some(port) = machine
            .fs
            .read(format!("/proc/{pid}/environ"))
            .ok()
            .as_deref()
            .and_then(server_port)
        {
            return Some(port);
        }
        pid = parent_pid(
            &machine
                .fs
                .read_to_string(format!("/proc/{pid}/status"))
                .ok()?,
        )?;
    }
    None
}

/// Returns the server port from `SSH_CONNECTION` in a process environment. The variable contains
/// the client address, client port, server address and server port (ssh(1)).
fn server_port(environ: &[u8]) -> Option<u16> {
    let text = environ
        .split(|b| *b == 0)
        .find_map(|v| v.strip_prefix(b"SSH_CONNECTION="))?;
    std::str::from_utf8(text)
        .ok()?
        .split(' ')
        .nth(3)?
        .parse()
        .ok()
}

fn parent_pid(status: &str) -> Option<u32> {
    status
        .lines()
        .find_map(|l| l.strip_prefix("PPid:")?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_configured_ssh_port() {
        let text =
            "port 22\nport 2222\naddressfamily any\nlistenaddress [::]:2222\ngatewayports no\n";
        assert_eq!(configured_ports(text), BTreeSet::from([22, 2222]));
        let text = "port 22\nlistenaddress 10.0.0.2:2200 rdomain mgmt\n";
        assert_eq!(configured_ports(text), BTreeSet::from([22, 2200]));
    }

    #[test]
    fn parses_the_port_of_an_ssh_session() {
        assert_eq!(
            server_port(b"A=1\0SSH_CONNECTION=10.0.0.1 50000 10.0.0.2 2222\0B=2\0"),
            Some(2222)
        );
        assert_eq!(server_port(b"A=1\0XSSH_CONNECTION=1 2 3 4\0"), None);
        assert_eq!(
            server_port(b"SSH_CONNECTION=fd00::1 50000 fd00::2 22"),
            Some(22)
        );
        assert_eq!(parent_pid("Name:\tbash\nPid:\t7\nPPid:\t3\n"), Some(3));
    }
}
