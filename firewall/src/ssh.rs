//! Detects the SSH ports, which the firewall must never block.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Returns the ports in the configuration of sshd, and the server port of the current SSH session.
/// The port of the session can differ if sshd uses a socket unit, or if the configuration has
/// changed since the login.
pub(crate) async fn ssh_ports() -> BTreeSet<u16> {
    let binary = if Path::new("/usr/sbin/sshd").exists() {
        "/usr/sbin/sshd"
    } else {
        "sshd"
    };
    let configured = match engine::run_command(binary, &["-T"], Duration::from_secs(10)).await {
        Ok(out) if out.success() => configured_ports(&out.stdout),
        // `sshd -T` can fail, for example without host keys. Assume the default port.
        Ok(_) => BTreeSet::from([22]),
        Err(_) => BTreeSet::new(),
    };
    configured.into_iter().chain(session_port()).collect()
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
fn session_port() -> Option<u16> {
    let mut pid = std::process::id();
    while pid > 1 {
        if let Some(port) = fs::read(format!("/proc/{pid}/environ"))
            .ok()
            .as_deref()
            .and_then(server_port)
        {
            return Some(port);
        }
        pid = parent_pid(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?)?;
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
