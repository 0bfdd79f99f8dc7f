//! Opens an SSH session with a single host on a route: connects, verifies the host key, and logs
//! in.

use std::sync::Arc;
use std::time::Duration;

use russh::{ChannelOpenFailure, client};
use system::{Error, Result, RetryPolicy};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use super::local_command::{ProxyCommand, ProxyStream};
use super::pausable_timeout::PausableTimeout;
use super::route::RouteHop;
use super::trust::host_key::{HandshakeFailure, HostKeyVerifier};
use super::tunnel_stream::TunnelStream;
use super::{SshOptions, auth::login, dial, retry};
use crate::printable::printable;

/// The interval between SSH keepalive requests to an idle host, and the maximum number of missed
/// responses.
const KEEPALIVE_SETTINGS: (Duration, usize) = (Duration::from_secs(15), 3);

/// The maximum time for which sent data may remain unacknowledged. russh sends no keepalive
/// requests while a write is blocked.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct SshSession {
    pub(super) handle: client::Handle<HostKeyVerifier>,
    /// A token that is canceled when the connection closes.
    pub(super) closed: CancellationToken,
    #[expect(dead_code, reason = "ends with the session")]
    proxy: Option<ProxyCommand>,
}

/// A session with a jump host, which also keeps the sessions with the preceding jump hosts open.
pub(super) struct OpenJump {
    pub(super) session: SshSession,
    #[expect(dead_code, reason = "kept alive")]
    pub(super) previous: Option<Arc<OpenJump>>,
}

/// A failed SSH connection attempt, with the error and whether a retry can succeed.
struct AttemptFailure {
    error: Error,
    /// True if the connection was dropped during the handshake, so that a retry can succeed.
    dropped: bool,
}

impl From<Error> for AttemptFailure {
    fn from(error: Error) -> Self {
        Self {
            error,
            dropped: false,
        }
    }
}

/// Connects to one host: through the previous jump host, through a `ProxyCommand`, or directly.
/// Makes up to five attempts if the connection is dropped during the handshake.
pub(super) async fn open_session(
    hop: &RouteHop,
    through: Option<&OpenJump>,
    options: &SshOptions,
) -> Result<SshSession> {
    let attempts = retry::MAX_ATTEMPTS;
    let policy = RetryPolicy::after_delays((1..attempts).map(retry::random_delay));

    let attempt = || Box::pin(attempt_session(hop, through, options));
    let is_dropped = |failure: &AttemptFailure| {
        tracing::debug!("an SSH connection failed: {}", failure.error.chain());
        failure.dropped
    };

    policy.run(attempt, is_dropped).await.map_err(|failure| {
        if !failure.dropped {
            return failure.error;
        }
        failure.error.hint(format!(
            "all {attempts} connection attempts were dropped. Check the sshd log on the host \
             and on the bastion host: MaxStartups limits concurrent logins, and \
             PerSourcePenalties blocks an address after failed logins. For a bastion host, \
             prefer ProxyJump to ProxyCommand, because ProxyJump logs in only once"
        ))
    })
}

async fn attempt_session(
    hop: &RouteHop,
    through: Option<&OpenJump>,
    options: &SshOptions,
) -> Result<SshSession, AttemptFailure> {
    let Some(command) = &hop.proxy_command else {
        return Box::pin(log_in(hop, through, None, options)).await;
    };

    let (proxy, stream) = ProxyCommand::start(command).map_err(|e| at_hop(hop, e))?;
    match Box::pin(log_in(hop, through, Some(stream), options)).await {
        Ok(session) => Ok(SshSession {
            proxy: Some(proxy),
            ..session
        }),
        Err(AttemptFailure { mut error, dropped }) => {
            let output = printable(&proxy.end().await);
            let dropped = dropped && retry::proxy_allows_retry(&output);
            let output = if output.is_empty() {
                "none".into()
            } else {
                output
            };
            error.message = format!("{} (ProxyCommand output: {output})", error.message);
            Err(AttemptFailure { error, dropped })
        }
    }
}

async fn log_in(
    hop: &RouteHop,
    through: Option<&OpenJump>,
    proxy: Option<ProxyStream>,
    options: &SshOptions,
) -> Result<SshSession, AttemptFailure> {
    let login_timeout = PausableTimeout::new(options.connect_timeout);
    let verifier = HostKeyVerifier::new(hop, options.accept_new, &options.host_keys)?;
    let closed = verifier.closed_token();

    let mut config = client::Config::default();
    config.preferred = verifier.preferred_algorithms();
    config.keepalive_interval = Some(KEEPALIVE_SETTINGS.0);
    config.keepalive_max = KEEPALIVE_SETTINGS.1;
    let config = Arc::new(config);

    let work = async {
        let mut handle = match (proxy, through) {
            (Some(stream), _) => handshake(hop, config, stream, verifier).await?,
            (None, None) => {
                let stream = dial::dial_host(&hop.name, &hop.host, hop.port, TCP_USER_TIMEOUT)
                    .await
                    .map_err(|e| at_hop(hop, e))?;
                handshake(hop, config, stream, verifier).await?
            }
            (None, Some(jump)) => {
                let channel = jump
                    .session
                    .handle
                    .channel_open_direct_tcpip(&hop.host, hop.port.into(), "127.0.0.1", 0)
                    .await
                    .map_err(|e| unreachable_error(hop, e))?;
                handshake(
                    hop,
                    config,
                    TunnelStream::new(channel.into_stream(), jump.session.closed.clone()),
                    verifier,
                )
                .await?
            }
        };

        login::log_in(&mut handle, hop, &options.passphrases, &login_timeout).await?;
        Ok::<_, AttemptFailure>(SshSession {
            handle,
            closed,
            proxy: None,
        })
    };

    login_timeout.run_within(work).await.unwrap_or_else(|| {
        Err(Error::failed(format!(
            "SSH connection to {} ({}:{}) timed out after {}s",
            hop.name,
            hop.host,
            hop.port,
            options.connect_timeout.as_secs_f32()
        ))
        .hint(
            "check that the host is running, that the address is correct, and that no firewall \
             blocks the SSH port",
        )
        .into())
    })
}

async fn handshake<S>(
    hop: &RouteHop,
    config: Arc<client::Config>,
    stream: S,
    verifier: HostKeyVerifier,
) -> Result<client::Handle<HostKeyVerifier>, AttemptFailure>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    client::connect_stream(config, stream, verifier)
        .await
        .map_err(|e| match e {
            HandshakeFailure::Refused(e) => AttemptFailure::from(e),
            HandshakeFailure::Ssh(e) => {
                let hint = match e {
                    russh::Error::NoCommonAlgo { .. } => {
                        "upgrade sshd on the host, or enable more algorithms in sshd_config"
                    }
                    _ if hop.proxy_command.is_some() => {
                        "check that the ProxyCommand works, and that sshd listens on this port"
                    }
                    _ => "check that sshd listens on this port",
                };
                let dropped = retry::is_dropped(&e);
                let error = Error::failed("the SSH handshake failed")
                    .hint(hint)
                    .because(e);
                AttemptFailure {
                    error: at_hop(hop, error),
                    dropped,
                }
            }
        })
}

fn at_hop(hop: &RouteHop, e: Error) -> Error {
    e.within(format!("cannot connect to {}", hop.name))
}

fn unreachable_error(hop: &RouteHop, e: russh::Error) -> Error {
    let RouteHop {
        name, host, port, ..
    } = hop;
    forwarding_error(
        &format!("cannot connect to {name} ({host}:{port})"),
        "the jump host",
        e,
    )
}

/// Returns the error for a TCP forwarding channel that the host `relay` failed to open.
pub(super) fn forwarding_error(message: &str, relay: &str, e: russh::Error) -> Error {
    let (reason, hint) = match &e {
        russh::Error::ChannelOpenFailure(ChannelOpenFailure::AdministrativelyProhibited) => (
            format!("{relay} does not allow TCP forwarding to this address"),
            format!("check AllowTcpForwarding and PermitOpen in sshd_config on {relay}"),
        ),
        russh::Error::ChannelOpenFailure(_) => (
            format!("the address is unreachable from {relay}"),
            format!("check that {relay} can resolve the name and connect to the port"),
        ),
        _ => (
            format!("the SSH connection to {relay} was closed"),
            format!("check the sshd log on {relay}"),
        ),
    };
    Error::failed(format!("{message}: {reason}"))
        .hint(hint)
        .because(e)
}
