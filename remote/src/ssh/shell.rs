//! Starts commands in the login shell of an SSH user.

use russh::ChannelMsg;
use system::{Context as _, Error, Result};

use super::process::RemoteProcess;
use super::session::SshSession;

pub(super) struct RemoteShell {
    pub(super) host: String,
    /// The name of the SSH user that is logged in on the remote host.
    pub(super) user: String,
    pub(super) session: SshSession,
}

impl RemoteShell {
    /// Starts a command on a new channel of the SSH session.
    ///
    /// # Errors
    /// Fails if the host rejects the command or the connection is closed.
    pub(super) async fn exec(&self, command: &str) -> Result<RemoteProcess> {
        tracing::debug!(
            host = self.host,
            command = system::redact_script(command),
            "running a command over SSH"
        );
        let message = format!("cannot start a command on {}", self.host);
        let mut channel = self
            .session
            .handle
            .channel_open_session()
            .await
            .context(&message)?;

        channel.exec(true, command).await.context(&message)?;

        loop {
            match channel.wait().await {
                Some(ChannelMsg::Success) => return Ok(RemoteProcess::new(channel)),
                Some(ChannelMsg::Failure) => {
                    return Err(Error::failed(message).hint(
                        "check whether ForceCommand in sshd_config or a restricted shell blocks \
                         the command",
                    ));
                }
                Some(_) => {}
                None => {
                    return Err(Error::failed(format!(
                        "{message}: the SSH connection was closed"
                    )));
                }
            }
        }
    }
}
