//! Opens an authenticated SSH connection to a target host.

use std::env;
use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use russh::Disconnect;
use system::{Context as _, Error, Result};
use tokio::runtime::Handle;
use tokio::sync::OnceCell;

use super::config::ConfigRequest;
use super::process::RemoteProcess;
use super::route::{RouteContext, RouteHop, find_route};
use super::session::{OpenJump, forwarding_error, open_session};
use super::shell::RemoteShell;
use super::sudo::RootAccess;
use super::sudo::password::SudoPasswords;
use super::tunnel_stream::{ForwardedStream, TunnelStream};
use super::{SshOptions, SshTarget, jump, openssh};

const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);

pub struct SshConnection {
    shell: RemoteShell,
    #[expect(dead_code, reason = "kept alive")]
    through: Option<Arc<OpenJump>>,
    sudo_password_file: Option<PathBuf>,
    sudo_passwords: SudoPasswords,
    /// The method for becoming root, which is determined when the first command runs as root.
    root_access: OnceCell<RootAccess>,
}

/// Connects to `target` through any configured jump hosts, and logs in.
///
/// # Errors
/// Fails with `Refused` if a host key is unknown, changed or revoked. Fails with `Failed` if a host
/// is unreachable, times out or rejects the login. Fails with `Invalid` if `~/.ssh/config` is
/// invalid. Each error names the affected host.
pub async fn connect(target: &SshTarget, options: &SshOptions) -> Result<SshConnection> {
    let hops = resolve_route(target, options).await?;
    let Some((last, jump_hosts)) = hops.split_last() else {
        return Err(Error::invalid("no SSH host is specified"));
    };
    let through = jump::connect_through(jump_hosts, options).await?;
    let session = open_session(last, through.as_deref(), options).await?;
    Ok(SshConnection {
        shell: RemoteShell {
            host: last.name.clone(),
            user: last.user.clone(),
            session,
        },
        through,
        sudo_password_file: target.sudo_password_file.clone(),
        sudo_passwords: options.sudo_passwords.clone(),
        root_access: OnceCell::new(),
    })
}

/// Returns true if the connection to `target` uses neither a jump host nor a `ProxyCommand`.
///
/// # Errors
/// Fails with `Invalid` if `~/.ssh/config` is invalid.
pub async fn is_direct(target: &SshTarget, options: &SshOptions) -> Result<bool> {
    let hops = resolve_route(target, options).await?;
    Ok(matches!(hops.as_slice(), [only] if only.proxy_command.is_none()))
}

async fn resolve_route(target: &SshTarget, options: &SshOptions) -> Result<Vec<RouteHop>> {
    let target = target.clone();
    let options = options.clone();
    // Resolving the route can block, because the SSH configuration can run commands.
    tokio::task::spawn_blocking(move || route_hops(&target, &options))
        .await
        .context("cannot read the SSH configuration")?
}

impl SshConnection {
    /// Returns the name of the SSH user that is logged in on the remote host.
    pub fn user(&self) -> &str {
        &self.shell.user
    }

    /// Starts a command in the login shell of the remote user.
    ///
    /// # Errors
    /// Fails if the host rejects the command or the connection is closed.
    pub async fn exec(&self, command: &str) -> Result<RemoteProcess> {
        self.shell.exec(command).await
    }

    /// Starts a script in `sh` as root. `quoted_script` must be quoted as one shell word.
    ///
    /// For a user other than root, the first call tests sudo, and obtains a password if sudo
    /// requires one. The sources, in order, are [`SshTarget::sudo_password_file`],
    /// `$SMARTUP_SUDO_PASSWORD` and [`SshOptions::sudo_passwords`].
    ///
    /// # Errors
    /// Fails with `Failed` if sudo does not grant root access, or if the command cannot be started.
    /// Fails with `Invalid` if the configured password cannot be read, is empty, or has more than
    /// one line.
    pub async fn exec_as_root(&self, quoted_script: &str) -> Result<RemoteProcess> {
        let file = self.sudo_password_file.as_deref();
        let access = self
            .root_access
            .get_or_try_init(|| {
                Box::pin(RootAccess::resolve(&self.shell, file, &self.sudo_passwords))
            })
            .await?;
        access.exec(&self.shell, quoted_script).await
    }

    pub(super) async fn open_stream(&self, host: &str, port: u16) -> Result<ForwardedStream> {
        let handle = &self.shell.session.handle;
        let channel = handle
            .channel_open_direct_tcpip(host, port.into(), "127.0.0.1", 0)
            .await
            .map_err(|e| {
                let message = format!("cannot connect to {host}:{port}");
                forwarding_error(&message, &self.shell.host, e)
            })?;
        let stream = channel.into_stream();
        Ok(TunnelStream::new(stream, self.shell.session.closed.clone()))
    }

    /// Disconnects gracefully. Dropping the value also closes the connection, but the host notices
    /// the disconnect later.
    pub async fn close(mut self) {
        let disconnect = async {
            // The error is ignored because the connection may already be closed.
            let _ = self
                .shell
                .session
                .handle
                .disconnect(Disconnect::ByApplication, "", "")
                .await;
            let _ = (&mut self.shell.session.handle).await;
        };
        let _ = tokio::time::timeout(DISCONNECT_TIMEOUT, disconnect).await;
    }
}

impl fmt::Debug for SshConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({}@{})", self.shell.user, self.shell.host)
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
            options.host_keys.warn_once(&format!(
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

/// Returns the value of an environment variable of the current process.
fn env_variable(name: &str) -> Option<String> {
    env::var(name).ok()
}

/// Returns the name and the home directory of the user `uid` from the content of /etc/passwd. The C
/// library is not used, because a statically linked glibc needs the shared libraries of the release
/// that it was built with.
fn find_account(passwd: &str, uid: u32) -> Option<(String, PathBuf)> {
    passwd.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        (fields.len() >= 6 && fields[2].parse() == Ok(uid))
            .then(|| (fields[0].to_owned(), PathBuf::from(fields[5])))
    })
}
