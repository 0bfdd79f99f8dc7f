//! From a target to a connection on which we are logged in.

use std::env;
use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use engine::{Context as _, Error, Result};
use russh::{ChannelMsg, Disconnect};
use tokio::runtime::Handle;
use tokio::sync::OnceCell;

use super::config::ConfigRequest;
use super::host_key::warn_once;
use super::process::RemoteProcess;
use super::route::{RouteContext, RouteHop, find_route};
use super::session::{OpenJump, SshSession, forwarding_error, open_session};
use super::sudo::RootAccess;
use super::sudo_password::SudoPasswords;
use super::tunnel::ForwardedStream;
use super::tunnel_stream::TunnelStream;
use super::{SshOptions, SshTarget, jump, openssh};

/// Time that a host may take to hear that we leave.
const FAREWELL: Duration = Duration::from_secs(1);

/// A connection to a host, logged in.
pub struct SshConnection {
    name: String,
    user: String,
    session: SshSession,
    #[expect(dead_code, reason = "kept alive")]
    through: Option<Arc<OpenJump>>,
    sudo_password_file: Option<PathBuf>,
    sudo_passwords: SudoPasswords,
    /// Resolved when the first command runs as root.
    root_access: OnceCell<RootAccess>,
}

/// Connects to `target`, through its jump hosts, and logs in.
///
/// # Errors
/// Refused when a host's key is not known, not the known one, or revoked. Failed when a host cannot
/// be reached, takes too long, or does not let us in. Invalid when `~/.ssh/config` cannot be read
/// as it is. Each says which host.
pub async fn connect(target: &SshTarget, options: &SshOptions) -> Result<SshConnection> {
    let hops = resolve_route(target, options).await?;
    let Some((last, before)) = hops.split_last() else {
        return Err(Error::invalid("no SSH host is specified"));
    };
    let through = jump::connect_through(before, options).await?;
    let session = open_session(last, through.as_deref(), options).await?;
    Ok(SshConnection {
        name: last.name.clone(),
        user: last.user.clone(),
        session,
        through,
        sudo_password_file: target.sudo_password_file.clone(),
        sudo_passwords: options.sudo_passwords.clone(),
        root_access: OnceCell::new(),
    })
}

/// True if a host is dialled, and not reached through another one or a `ProxyCommand`.
///
/// # Errors
/// Invalid when `~/.ssh/config` cannot be read as it is.
pub async fn is_direct(target: &SshTarget, options: &SshOptions) -> Result<bool> {
    let hops = resolve_route(target, options).await?;
    Ok(matches!(hops.as_slice(), [only] if only.proxy_command.is_none()))
}

async fn resolve_route(target: &SshTarget, options: &SshOptions) -> Result<Vec<RouteHop>> {
    let (target, options) = (target.clone(), options.clone());
    // the configuration may have commands run
    tokio::task::spawn_blocking(move || route_hops(&target, &options))
        .await
        .context("cannot read the SSH configuration")?
}

impl SshConnection {
    /// Name of the user who is logged in.
    pub fn user(&self) -> &str {
        &self.user
    }

    /// Starts a command; the user's shell there reads it.
    ///
    /// # Errors
    /// Failed when the host does not start it, or is gone.
    pub async fn exec(&self, command: &str) -> Result<RemoteProcess> {
        let failed = format!("cannot start a command on {}", self.name);
        let mut channel = self
            .session
            .handle
            .channel_open_session()
            .await
            .context(&failed)?;
        channel.exec(true, command).await.context(&failed)?;
        loop {
            match channel.wait().await {
                Some(ChannelMsg::Success) => return Ok(RemoteProcess::new(channel)),
                Some(ChannelMsg::Failure) => {
                    return Err(Error::failed(failed).hint(
                        "check whether ForceCommand in sshd_config or a restricted shell blocks \
                         the command",
                    ));
                }
                Some(_) => {}
                None => {
                    return Err(Error::failed(format!(
                        "{failed}: the SSH connection was closed"
                    )));
                }
            }
        }
    }

    /// Starts a script in `sh` as root. `quoted_script` must be quoted as one shell word.
    ///
    /// For a user other than root, the first call tests sudo, and obtains a password if sudo
    /// requires one. The sources, in order, are [`SshTarget::sudo_password_file`],
    /// `$SMARTUP_SUDO_PASSWORD` and [`SshOptions::sudo_passwords`].
    ///
    /// # Errors
    /// Failed if sudo does not grant root access, or if the command cannot be started. Invalid if
    /// the configured password cannot be read, is empty, or has more than one line.
    pub async fn exec_as_root(&self, quoted_script: &str) -> Result<RemoteProcess> {
        let file = self.sudo_password_file.as_deref();
        let access = self
            .root_access
            .get_or_try_init(|| Box::pin(RootAccess::resolve(self, file, &self.sudo_passwords)))
            .await?;
        access.exec(self, quoted_script).await
    }

    /// Opens a stream to an address as this host reaches it.
    pub(super) async fn open_stream(&self, host: &str, port: u16) -> Result<ForwardedStream> {
        let handle = &self.session.handle;
        let channel = handle
            .channel_open_direct_tcpip(host, port.into(), "127.0.0.1", 0)
            .await
            .map_err(|e| {
                let what = format!("cannot connect to {host}:{port}");
                forwarding_error(&what, &self.name, e)
            })?;
        let stream = channel.into_stream();
        Ok(TunnelStream::new(stream, self.session.over.clone()))
    }

    /// Takes leave. A connection that is dropped ends too, but its host hears of it later.
    pub async fn close(mut self) {
        let farewell = async {
            // Nothing is lost when it is gone already.
            let _ = self
                .session
                .handle
                .disconnect(Disconnect::ByApplication, "", "")
                .await;
            let _ = (&mut self.session.handle).await;
        };
        let _ = tokio::time::timeout(FAREWELL, farewell).await;
    }
}

impl fmt::Debug for SshConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({}@{})", self.user, self.name)
    }
}

/// Returns the hosts on the route to `target`. Blocks while `ssh -G` runs.
fn route_hops(target: &SshTarget, options: &SshOptions) -> Result<Vec<RouteHop>> {
    let passwd = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let (name, home) = find_account(&passwd, rustix::process::getuid().as_raw()).unzip();
    // ssh takes the home directory from the account, not from $HOME. An account from a directory
    // service is missing in /etc/passwd.
    let home_variable = env_variable("HOME").filter(|home| !home.is_empty());
    let home = home.or(home_variable.map(PathBuf::from)).ok_or_else(|| {
        Error::failed("cannot find ~/.ssh: the home directory is unknown")
            .hint("set the HOME environment variable")
    })?;
    let user = name.or_else(|| env_variable("USER")).ok_or_else(|| {
        Error::failed("cannot determine the local user name")
            .hint("set the USER environment variable")
    })?;
    let default_config = home.join(".ssh/config");
    let config_file = options.config.as_ref().unwrap_or(&default_config);
    let query = |request: &ConfigRequest<'_>, option: Option<&str>| -> Result<String> {
        let output = Handle::current().block_on(openssh::query_config(options, request, option))?;
        if output.is_none() && config_file.exists() {
            warn_once(&format!(
                "ignoring {}, because the OpenSSH client (ssh) is not installed",
                config_file.display()
            ));
        }
        Ok(output.unwrap_or_default())
    };
    find_route(
        target,
        &RouteContext {
            known_hosts: &options.known_hosts,
            home: &home,
            local_user: &user,
            env: &env_variable,
            query: &query,
        },
    )
}

/// The value of a variable of this process's environment.
fn env_variable(name: &str) -> Option<String> {
    env::var(name).ok()
}

/// Name and home of a user, as /etc/passwd says. Not with the C library, for the reason that names
/// are not resolved with it.
fn find_account(passwd: &str, uid: u32) -> Option<(String, PathBuf)> {
    passwd.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        (fields.len() >= 6 && fields[2].parse() == Ok(uid))
            .then(|| (fields[0].to_owned(), PathBuf::from(fields[5])))
    })
}
