//! Detects the SSH ports, which the firewall must never block.

use std::collections::BTreeSet;
use std::time::Duration;

use config::PortProtocol;
use system::{Error, Machine, Result};

use crate::binaries::find_binary;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the ports in the configuration of sshd, the ports on which sshd listens, and the server port of the
/// current SSH session. These ports can differ if sshd has a socket unit or the flag `-p`, or if the configuration
/// has changed since the login.
///
/// # Errors
/// Refuses if sshd is installed but reports no port, unless this process runs in an SSH session. A
/// firewall must not start with unknown SSH ports.
pub(crate) async fn ssh_ports(machine: &Machine) -> Result<BTreeSet<u16>> {
    let session = session_port(machine);
    let in_path = || machine.which("sshd").map(|_| "sshd".to_owned());
    let Some(sshd) = find_binary(machine, "sshd")?.or_else(in_path) else {
        return Ok(session.into_iter().collect());
    };

    let mut ports = match (query_sshd(machine, &sshd).await, session) {
        (Ok(ports), _) => ports.into_iter().chain(session).collect(),
        (Err(error), Some(port)) => {
            tracing::warn!(
                "{}; assuming port 22 and the port of this session",
                error.chain()
            );
            BTreeSet::from([22, port])
        }
        (Err(error), None) => return Err(error),
    };

    // The forwarding of X11 listens on the loopback interface.
    for listener in system::listeners(machine)? {
        if listener.protocol == PortProtocol::Tcp
            && !listener.address.is_loopback()
            && !ports.contains(&listener.port)
            && listener.is_used_by(machine, "sshd")
        {
            ports.insert(listener.port);
        }
    }
    Ok(ports)
}

async fn query_sshd(machine: &Machine, sshd: &str) -> Result<BTreeSet<u16>> {
    let mut output = machine.run(sshd, &["-T"], TIMEOUT).await?;
    if !output.success() {
        // `-G` requires neither host keys nor /run/sshd, but exists only since OpenSSH 9.3.
        let unchecked = machine.run(sshd, &["-G"], TIMEOUT).await?;
        if !unchecked.success() {
            return Err(unknown_ports(&format!("failed: {}", output.last_lines(2))));
        }
        output = unchecked;
    }

    configured_ports(&output.stdout)
}

fn unknown_ports(problem: &str) -> Error {
    Error::refused(format!(
        "cannot determine the SSH ports, which the firewall must not block: `sshd -T` {problem}"
    ))
    .hint(
        "start the SSH server and check the output of `sshd -T`, or run smartup in an SSH session",
    )
}

/// Parses the ports from the `Port` and `ListenAddress` lines in the output of `sshd -T`. Before
/// OpenSSH 10.4, the keywords are in lowercase.
///
/// # Errors
/// Refuses an output without a port, and such a line without a valid port.
pub(crate) fn configured_ports(text: &str) -> Result<BTreeSet<u16>> {
    let mut ports = BTreeSet::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        let keyword = words.next().unwrap_or_default().to_ascii_lowercase();
        let port = match keyword.as_str() {
            "port" => words.next(),
            // `ListenAddress HOST:PORT` can set a port that no `Port` line has.
            "listenaddress" => words
                .next()
                .and_then(|value| Some(value.rsplit_once(':')?.1)),
            _ => continue,
        };

        let port = port.and_then(|port| port.parse::<u16>().ok());
        ports.insert(port.ok_or_else(|| unknown_ports(&format!("printed '{line}'")))?);
    }

    if ports.is_empty() {
        return Err(unknown_ports("printed no port"));
    }
    Ok(ports)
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
        assert_eq!(configured_ports(text).unwrap(), BTreeSet::from([22, 2222]));
        let text = "port 22\nlistenaddress 10.0.0.2:2200 rdomain mgmt\n";
        assert_eq!(configured_ports(text).unwrap(), BTreeSet::from([22, 2200]));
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

    /// OpenSSH 10.4 and later print the keywords in mixed case (release notes of 10.4). The text is
    /// from OpenSSH 10.6.
    #[test]
    fn keywords_are_case_insensitive() {
        let text =
            "Port 2222\nAddressFamily any\nListenAddress [::]:2222\nListenAddress 0.0.0.0:2200\n";
        assert_eq!(
            configured_ports(text).unwrap(),
            BTreeSet::from([2200, 2222])
        );
    }

    #[test]
    fn unrecognized_output_is_refused() {
        for text in [
            "",
            "ports=2222\n",
            "port 22\nport ssh\n",
            "port 22\nlistenaddress any\n",
        ] {
            let error = configured_ports(text).unwrap_err();
            assert_eq!(error.kind, system::ErrorKind::Refused, "{text}");
        }
    }
}
