//! Resolves a hostname and opens a TCP connection to the host.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::select_ok;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::ResolverConfig;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use system::{Context as _, Error, Result};
use tokio::net::TcpStream;

/// The delay before a connection attempt to the next address starts in parallel (RFC 8305, section
/// 5).
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Connects to the first address of `host` that accepts the connection.
///
/// The connection is closed if sent data remains unacknowledged for longer than `ack_timeout`
/// (`TCP_USER_TIMEOUT` in tcp(7)). The default of the kernel is about 15 minutes. macOS lacks
/// that option, so only the SSH keepalive messages detect a lost connection on macOS.
///
/// # Errors
/// Fails if the name cannot be resolved, or if no address accepts the connection.
pub(super) async fn dial_host(
    name: &str,
    host: &str,
    port: u16,
    #[cfg_attr(not(target_os = "linux"), expect(unused_variables))] ack_timeout: Duration,
) -> Result<TcpStream> {
    let addresses = resolve_host(host).await?;

    let attempts = addresses.iter().zip(0..).map(|(address, n)| {
        let address = SocketAddr::new(*address, port);
        // The caller's message already contains `name`.
        let peer = if name.parse() == Ok(address.ip()) {
            format!("port {port}")
        } else {
            address.to_string()
        };

        Box::pin(async move {
            tokio::time::sleep(CONNECTION_ATTEMPT_DELAY * n).await;
            TcpStream::connect(address)
                .await
                .context(format!("TCP connection to {peer} failed"))
        })
    });

    let (stream, _) = select_ok(attempts).await.map_err(|e| {
        e.hint(format!(
            "check that sshd is running on the host and listens on port {port}"
        ))
    })?;

    stream
        .set_nodelay(true)
        .context("cannot set TCP_NODELAY on the SSH connection")?;
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(&stream)
        .set_tcp_user_timeout(Some(ack_timeout))
        .context("cannot set TCP_USER_TIMEOUT on the SSH connection")?;
    Ok(stream)
}

/// Resolves `host` to IP addresses without the C library. A statically linked `getaddrinfo` needs
/// the shared libraries of the exact release that the binary was built with.
async fn resolve_host(host: &str) -> Result<Vec<IpAddr>> {
    if let Ok(address) = host.parse() {
        return Ok(vec![address]);
    }

    // Without configured name servers, /etc/hosts can still resolve the name.
    let builder = TokioResolver::builder_tokio().unwrap_or_else(|_| {
        TokioResolver::builder_with_config(
            ResolverConfig::default(),
            TokioRuntimeProvider::default(),
        )
    });
    let resolver = builder
        .build()
        .context("cannot initialize the DNS resolver")?;

    let found = resolver.lookup_ip(host).await.map_err(|e| {
        Error::failed(format!("cannot resolve {host}"))
            .hint(
                "add the name to DNS or /etc/hosts, or set HostName for the host in ~/.ssh/config",
            )
            .because(e)
    })?;
    Ok(found.iter().collect())
}
