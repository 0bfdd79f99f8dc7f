//! Checks that the name servers of a host respond. The probes contact no other server outside the cluster.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use system::FileSystem;

use crate::compare::ProbeResult;

/// A query for the name servers of the root zone (RFC 1035, section 4.1). Every response counts, so the
/// host needs no access to the internet.
const QUERY: [u8; 17] = [0x73, 0x75, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];
const DNS_PORT: u16 = 53;
/// The number of queries to all servers together.
const ATTEMPTS: usize = 4;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of entries that the C library uses (resolv.conf(5)).
const MAX_SERVERS: usize = 3;

/// The stub of systemd-resolved, which responds even after it has lost its own name servers.
const RESOLVED_STUB: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));
const RESOLVED_CONFIG: &str = "/run/systemd/resolve/resolv.conf";

/// The result of the check on the host, which the update agent sends to a probe pod.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HostReport {
    pub(crate) result: ProbeResult,
    /// The servers that a pod should reach too. Empty unless the check has passed.
    pub(crate) servers: Vec<IpAddr>,
}

impl HostReport {
    pub(crate) fn without_servers(result: ProbeResult) -> Self {
        Self {
            result,
            servers: Vec::new(),
        }
    }
}

/// Runs the check in the network namespace of the host, from the pod of the update agent.
pub(crate) async fn check_host(files: FileSystem) -> HostReport {
    let (sender, receiver) = tokio::sync::oneshot::channel();

    // The thread stays in the other namespace, and therefore must not belong to a pool.
    std::thread::spawn(move || {
        sender.send(enter_host_network().and_then(|()| check_servers(&files)))
    });

    receiver
        .await
        .unwrap_or_else(|error| Err(io::Error::other(error)))
        .unwrap_or_else(|error| {
            HostReport::without_servers(ProbeResult::Unknown(format!(
                "cannot check the name servers: {error}"
            )))
        })
}

#[cfg_attr(
    not(test),
    expect(
        clippy::disallowed_methods,
        reason = "a namespace is not a file of the host"
    )
)]
fn enter_host_network() -> io::Result<()> {
    let namespace = std::fs::File::open("/proc/1/ns/net")?;
    system::platform::enter_network_namespace(&namespace)
}

fn check_servers(files: &FileSystem) -> io::Result<HostReport> {
    let mut servers = Vec::new();
    for path in ["/etc/resolv.conf", RESOLVED_CONFIG] {
        servers = parse(
            &files
                .read_text(path)
                .map_err(io::Error::other)?
                .unwrap_or_default(),
        );
        let result = if servers.is_empty() {
            ProbeResult::Prevented(format!("{path} has no name server"))
        } else {
            query(&servers, "the host")
        };

        if result != ProbeResult::Passed {
            return Ok(HostReport::without_servers(result));
        }
        if servers != [RESOLVED_STUB] {
            break;
        }
    }

    servers.retain(|server| !server.is_loopback());
    Ok(HostReport {
        result: ProbeResult::Passed,
        servers,
    })
}

/// Ignores invalid lines, as the C library does.
fn parse(text: &str) -> Vec<IpAddr> {
    let (config, _) = resolv_conf::Config::parse_with_errors(text.as_bytes());
    config
        .nameservers
        .iter()
        .map(IpAddr::from)
        .take(MAX_SERVERS)
        .collect()
}

/// Passes if any of the `servers` responds to `client`. Blocks for up to 4 seconds.
pub(crate) fn query(servers: &[IpAddr], client: &str) -> ProbeResult {
    let addresses: Vec<_> = servers
        .iter()
        .map(|server| SocketAddr::new(*server, DNS_PORT))
        .collect();
    if any_responds(&addresses) {
        return ProbeResult::Passed;
    }

    let names: Vec<_> = servers.iter().map(ToString::to_string).collect();
    ProbeResult::Failed(format!(
        "no name server responds to {client} ({})",
        names.join(", ")
    ))
}

fn any_responds(servers: &[SocketAddr]) -> bool {
    // A server without a route does not respond. The sockets stay open, so that a late response counts.
    let sockets: Vec<_> = servers
        .iter()
        .filter_map(|server| connect(*server).ok())
        .collect();
    sockets
        .iter()
        .cycle()
        .take(ATTEMPTS)
        .any(|socket| socket.send(&QUERY).is_ok() && socket.recv(&mut [0; 512]).is_ok())
}

fn connect(server: SocketAddr) -> io::Result<UdpSocket> {
    let socket = match server {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
    }?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::op::Message;

    use super::*;

    #[test]
    fn an_invalid_line_hides_no_server() {
        let text =
            "options unknown\nnameserver x\nnameserver 10.0.0.1 # main\nnameserver fd00::1\n";
        assert_eq!(
            parse(text),
            ["10.0.0.1", "fd00::1"].map(|address| address.parse::<IpAddr>().unwrap())
        );
        assert!(parse("").is_empty());
    }

    #[test]
    fn one_server_suffices_even_after_a_lost_packet() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let working = server.local_addr().unwrap();
        let closed = SocketAddr::new([127, 0, 0, 2].into(), working.port());
        let thread = std::thread::spawn(move || {
            let mut packet = [0; 512];
            server.recv_from(&mut packet).unwrap();
            let (length, client) = server.recv_from(&mut packet).unwrap();
            Message::from_vec(&packet[..length]).unwrap();
            server.send_to(&packet[..length], client).unwrap();
        });

        assert!(!any_responds(&[closed]));
        assert!(any_responds(&[closed, working]));
        thread.join().unwrap();
    }
}
