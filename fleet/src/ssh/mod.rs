//! Connections to hosts over SSH, with what `~/.ssh/config`, the agent and `known_hosts` say. russh
//! is used nowhere else.

mod config;
mod connect;
mod dial;
#[cfg(fuzzing)]
pub mod fuzzing;
mod host_key;
mod jump;
mod known_hosts;
mod local_command;
mod login;
mod openssh;
mod passphrase;
mod pattern;
mod pausable_timeout;
mod process;
mod retry;
mod route;
mod session;
mod stderr_tail;
mod sudo;
mod sudo_password;
mod tunnel;
mod tunnel_stream;

use std::path::PathBuf;
use std::time::Duration;

use cluster::HostKeyFingerprint;

pub use connect::{SshConnection, connect, is_direct};
pub use jump::JumpCache;
pub use openssh::ConfigCache;
pub use passphrase::{PassphraseStore, ask_on_terminal};
pub use process::{CommandExit, RemoteProcess, RemoteStdin, Stdout};
pub use sudo_password::{SudoPasswords, ask_sudo_password};
pub use tunnel::{ForwardedStream, SshTunnel};

/// A host as cluster.yaml and the command line say it. What they leave out is asked of
/// `~/.ssh/config`.
#[derive(Debug, Clone, Default)]
pub struct SshTarget {
    /// Name of the host in messages and in `~/.ssh/config`: a name or an address.
    pub name: String,
    /// Default: 22.
    pub port: Option<u16>,
    /// Default: the user who runs smartup.
    pub user: Option<String>,
    /// Key files, beside the keys of the agent; for the jump hosts too. They go before what the
    /// configuration names. Default: the keys that `ssh -G` lists. Without ssh, the default is
    /// `id_ed25519`, `id_ecdsa` and `id_rsa` in `~/.ssh`.
    pub identity_files: Vec<PathBuf>,
    /// The hosts to go through, in this order: `[user@]host[:port]`. `none` switches the configured
    /// ones, and a `ProxyCommand`, off.
    pub jump: Vec<String>,
    /// Fingerprint of the key that it must show, whatever `known_hosts` says (but not one that is
    /// marked as revoked there).
    pub host_key: Option<HostKeyFingerprint>,
    /// A file that contains the sudo password. The file is read only if sudo requires a password.
    /// Default: `$SMARTUP_SUDO_PASSWORD`, or a prompt.
    pub sudo_password_file: Option<PathBuf>,
}

/// Options of all connections.
#[derive(Debug, Clone)]
pub struct SshOptions {
    /// The OpenSSH client, which resolves the configuration files with `ssh -G`. If the value is
    /// None or the binary does not exist, the configuration files are ignored. Default: `ssh` in
    /// `PATH`.
    pub binary: Option<PathBuf>,
    /// The results of `ssh -G`, shared by all connections.
    pub configs: ConfigCache,
    /// The only configuration file. Default: `~/.ssh/config`, then `/etc/ssh/ssh_config`.
    pub config: Option<PathBuf>,
    /// Files where the keys of hosts are looked for; new ones go into the first. Empty: what the
    /// configuration says, or `known_hosts` and `known_hosts2` in `~/.ssh`, and `ssh_known_hosts`
    /// and `ssh_known_hosts2` in `/etc/ssh`.
    pub known_hosts: Vec<PathBuf>,
    /// True if the key of a host of which nothing is known is accepted, and made known.
    pub accept_new: bool,
    /// Time that each host on the way may take until we are logged in; the time in which a human
    /// types does not count.
    pub connect_timeout: Duration,
    /// Opens encrypted key files; shared by all connections.
    pub passphrases: PassphraseStore,
    /// Prompts for sudo passwords, shared by all connections. Default: a prompt on the terminal.
    pub sudo_passwords: SudoPasswords,
    /// Connections to jump hosts; shared by all that lead through them.
    pub jumps: JumpCache,
}

impl Default for SshOptions {
    /// 10 seconds, the terminal for passphrases, and no unknown keys.
    fn default() -> Self {
        Self {
            binary: Some("ssh".into()),
            configs: ConfigCache::default(),
            config: None,
            known_hosts: Vec::new(),
            accept_new: false,
            connect_timeout: Duration::from_secs(10),
            passphrases: PassphraseStore::default(),
            sudo_passwords: SudoPasswords::default(),
            jumps: JumpCache::default(),
        }
    }
}
