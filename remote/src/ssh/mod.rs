//! An SSH client that honors `~/.ssh/config`, ssh-agent and `known_hosts`. No other module uses
//! russh.

mod auth;
mod config;
mod connect;
mod dial;
#[cfg(fuzzing)]
pub mod fuzzing;
mod jump;
mod known_name;
mod local_command;
mod openssh;
mod pattern;
mod pausable_timeout;
mod process;
mod retry;
mod route;
mod session;
mod shell;
mod stderr_tail;
mod sudo;
mod trust;
mod tunnel;
mod tunnel_stream;

use std::path::PathBuf;
use std::time::Duration;

use ::config::HostKeyFingerprint;

pub use auth::passphrase::{PassphraseStore, prompt_passphrase};
pub use connect::{SshConnection, connect, is_direct};
pub use jump::JumpCache;
pub use openssh::ConfigCache;
pub use process::{CommandExit, RemoteProcess, RemoteStdin, Stdout};
pub use sudo::password::{SudoPasswords, prompt_sudo_password};
pub use trust::host_key::HostKeyState;
pub use tunnel::SshTunnel;
pub use tunnel_stream::ForwardedStream;

/// The SSH settings of a host from cluster.yaml and the command line. Unset values are read from
/// `~/.ssh/config`.
#[derive(Debug, Clone, Default)]
pub struct SshTarget {
    /// The hostname or IP address, as used in messages and for the lookup in `~/.ssh/config`.
    pub name: String,
    /// The SSH port of the host. `None` selects the port from the SSH configuration, or 22.
    pub port: Option<u16>,
    /// The SSH login name. `None` selects the user from the SSH configuration, or the user who runs
    /// smartup.
    pub user: Option<String>,
    /// The key files to try in addition to the keys of ssh-agent, also for jump hosts. The files
    /// take precedence over the SSH configuration. Default: the keys that `ssh -G` lists. Without
    /// ssh, the default is `id_ed25519`, `id_ecdsa` and `id_rsa` in `~/.ssh`.
    pub identity_files: Vec<PathBuf>,
    /// The jump hosts in connection order, each as `[user@]host[:port]`. The value `none` disables
    /// a configured `ProxyJump` or `ProxyCommand`.
    pub jump: Vec<String>,
    /// The fingerprint of the key that the host must present. The fingerprint overrides
    /// `known_hosts`, except that a revoked key is still rejected.
    pub host_key: Option<HostKeyFingerprint>,
    /// A file that contains the sudo password. The file is read only if sudo requires a password.
    /// Default: `$SMARTUP_SUDO_PASSWORD`, or a prompt.
    pub sudo_password_file: Option<PathBuf>,
}

impl SshTarget {
    /// Returns the span that attributes log events to this host. The span has the debug level, so
    /// the span does not appear in the default output.
    pub(crate) fn span(&self) -> tracing::Span {
        tracing::debug_span!("host", name = %self.name)
    }
}

#[derive(Debug, Clone)]
pub struct SshOptions {
    /// The path of the OpenSSH client, which resolves the configuration files with `ssh -G`. If the
    /// value is `None` or the binary does not exist, the configuration files are ignored. Default:
    /// `ssh` in `PATH`.
    pub binary: Option<PathBuf>,
    /// The results of `ssh -G`, shared by all connections.
    pub configs: ConfigCache,
    /// The SSH configuration file to read instead of the default files. If the value is `None`, ssh
    /// reads `~/.ssh/config` and then `/etc/ssh/ssh_config`.
    pub config: Option<PathBuf>,
    /// The `known_hosts` files to read. New keys are appended to the first file. If the list is
    /// empty, the SSH configuration selects the files, with the defaults `known_hosts` and
    /// `known_hosts2` in `~/.ssh`, and `ssh_known_hosts` and `ssh_known_hosts2` in `/etc/ssh`.
    pub known_hosts: Vec<PathBuf>,
    /// True if the key of an unknown host is trusted on first use and added to `known_hosts`.
    pub accept_new: bool,
    /// The state that the host key checks of all connections share.
    pub host_keys: HostKeyState,
    /// The timeout for connecting and logging in to each host on the route. Time spent waiting for
    /// user input is not counted. Default: 10 seconds.
    pub connect_timeout: Duration,
    /// The store that decrypts private key files, and caches the decrypted keys for all
    /// connections.
    pub passphrases: PassphraseStore,
    /// The source of interactively entered sudo passwords, shared by all connections. Default: a
    /// prompt on the terminal.
    pub sudo_passwords: SudoPasswords,
    /// The connections to jump hosts, shared by all targets behind the same jump host.
    pub jumps: JumpCache,
}

impl Default for SshOptions {
    /// Returns options with a 10-second timeout that prompt for passphrases on the terminal and
    /// reject unknown host keys.
    fn default() -> Self {
        Self {
            binary: Some("ssh".into()),
            configs: ConfigCache::default(),
            config: None,
            known_hosts: Vec::new(),
            accept_new: false,
            host_keys: HostKeyState::default(),
            connect_timeout: Duration::from_secs(10),
            passphrases: PassphraseStore::default(),
            sudo_passwords: SudoPasswords::default(),
            jumps: JumpCache::default(),
        }
    }
}
