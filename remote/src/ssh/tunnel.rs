//! Forwards TCP connections through SSH to addresses that only the remote hosts can reach.

use std::sync::Arc;
use std::time::Duration;

use system::{Error, Result};
use tokio::sync::Mutex;

use super::connect::{SshConnection, connect};
use super::tunnel_stream::ForwardedStream;
use super::{SshOptions, SshTarget};

/// The timeout for opening a forwarded connection. An SSH host that does not respond may itself be
/// down.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// An SSH tunnel with failover between several hosts. A single SSH connection carries all streams,
/// and another host takes over if that connection fails. Clones share the tunnel.
#[derive(Clone)]
pub struct SshTunnel(Arc<TunnelHosts>);

struct TunnelHosts {
    targets: Vec<SshTarget>,
    options: SshOptions,
    state: Mutex<TunnelState>,
}

#[derive(Default)]
struct TunnelState {
    connection: Option<SshConnection>,
    /// The number of connection attempts so far, which selects the next host in round-robin order.
    attempts: usize,
}

impl SshTunnel {
    /// Creates an SSH tunnel that uses the first reachable host of `targets`. No connection is made
    /// until the first stream is opened.
    pub fn new(targets: Vec<SshTarget>, options: SshOptions) -> Self {
        Self(Arc::new(TunnelHosts {
            targets,
            options,
            state: Mutex::default(),
        }))
    }

    /// Opens a TCP stream to `host` and `port` through the tunnel.
    ///
    /// # Errors
    /// Fails if no SSH host is reachable that can connect to the address.
    pub async fn open_stream(&self, host: &str, port: u16) -> Result<ForwardedStream> {
        let TunnelHosts {
            targets,
            options,
            state,
        } = &*self.0;
        let mut state = state.lock().await;

        if let Some(connection) = state.connection.take()
            && let Ok(stream) = open_with_timeout(&connection, host, port).await
        {
            state.connection = Some(connection);
            return Ok(stream);
        }

        let mut failures = Vec::new();
        for _ in targets {
            let target = &targets[state.attempts % targets.len()];
            // The counter is incremented first, so that the call after a canceled call starts with
            // the next host.
            state.attempts += 1;

            let opened = async {
                let connection = connect(target, options).await?;
                let stream = open_with_timeout(&connection, host, port).await?;
                Ok::<_, Error>((connection, stream))
            };

            match opened.await {
                Ok((connection, stream)) => {
                    state.connection = Some(connection);
                    return Ok(stream);
                }
                Err(e) => failures.push(format!("{}: {}", target.name, e.chain_with_hint())),
            }
        }

        Err(Error::failed(format!(
            "cannot open an SSH tunnel to {host}:{port} through any host:\n  {}",
            failures.join("\n  ")
        )))
    }
}

async fn open_with_timeout(
    connection: &SshConnection,
    host: &str,
    port: u16,
) -> Result<ForwardedStream> {
    tokio::time::timeout(OPEN_TIMEOUT, connection.open_stream(host, port))
        .await
        .unwrap_or_else(|_| {
            Err(Error::failed(format!(
                "the connection to {host}:{port} timed out"
            )))
        })
}
