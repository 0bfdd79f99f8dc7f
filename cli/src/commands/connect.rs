//! The flags that control the SSH connections to the hosts of a cluster config.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use cluster::hosts::named::NamedHosts;
use cluster::hosts::remote::{ConnectOptions, RemoteHosts};
use config::SshDestination;
use remote::session::SshTransport;
use remote::ssh::{self, PassphraseStore, SudoPasswords};
use remote::transport::JobTransport;
use system::{BinarySet, Result, RunMode};

use crate::output::{self, Terminal};

/// The heading under which `--help` lists the SSH flags of [`ConnectArgs`].
pub const SSH_OPTIONS: &str = "SSH options";

/// The flags that configure the SSH connections and the number of concurrent hosts.
#[derive(Debug, Clone, Default, Args)]
pub struct ConnectArgs {
    /// Trust unknown SSH host keys and save the keys. Changed host keys are still rejected
    #[arg(long, help_heading = SSH_OPTIONS)]
    pub accept_new_host_keys: bool,
    /// smartup binary for hosts with another CPU architecture, e.g. aarch64=./smartup-arm64
    /// (repeatable) [default: smartup-ARCH in the directory of this binary]
    #[arg(long, value_name = "ARCH=PATH", value_parser = parse_binary, help_heading = SSH_OPTIONS)]
    pub binary: Vec<(String, PathBuf)>,
    /// Maximum number of hosts to work on at the same time. Rolling operations, such as an upgrade,
    /// still restart only one server at a time [default: 32]
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u16).range(1..),
        help_heading = SSH_OPTIONS
    )]
    pub parallel: Option<u16>,
    #[arg(skip)]
    shared: SharedSshState,
}

/// The state that remains if a command loads the cluster config again, as `apply --watch` does.
#[derive(Debug, Clone)]
struct SharedSshState {
    sudo_passwords: SudoPasswords,
    host_keys: ssh::HostKeyState,
}

impl Default for SharedSshState {
    fn default() -> Self {
        let prompt = |user: &str| output::suspend_live_lines(|| ssh::prompt_sudo_password(user));
        Self {
            sudo_passwords: SudoPasswords::new(prompt),
            host_keys: ssh::HostKeyState::default(),
        }
    }
}

impl ConnectArgs {
    /// Returns the maximum number of hosts that are processed concurrently.
    pub fn parallel(&self) -> usize {
        self.parallel.unwrap_or(DEFAULT_PARALLEL).into()
    }

    /// Reads the cluster config in `file`, and prepares the connections to its hosts. If `keep` is
    /// true, the uploaded smartup binary stays on each host. Otherwise, the command is a dry run.
    ///
    /// # Errors
    /// Fails if the config or a secret file that the config references is unreadable or invalid.
    pub fn load_hosts(&self, file: &Path, keep: bool) -> Result<RemoteHosts> {
        let options = ConnectOptions {
            transport: self.transport()?,
            connector: Arc::new(kubernetes::NetworkConnector),
            workstation: system::Machine::local(),
            parallel: self.parallel(),
            mode: if keep {
                RunMode::Apply
            } else {
                RunMode::DryRun
            },
        };
        RemoteHosts::load(file, options, Arc::new(Terminal))
    }

    /// Prepares read-only connections to hosts without a cluster config.
    ///
    /// # Errors
    /// Fails if a smartup binary for the hosts is unreadable.
    pub fn named_hosts(&self, hosts: &[SshDestination]) -> Result<NamedHosts> {
        Ok(NamedHosts::new(
            hosts,
            self.transport()?,
            Arc::new(Terminal),
        ))
    }

    fn transport(&self) -> Result<Arc<dyn JobTransport>> {
        let passphrases = PassphraseStore::from(|file: &Path| {
            output::suspend_live_lines(|| ssh::prompt_passphrase(file))
        });
        let ssh = ssh::SshOptions {
            accept_new: self.accept_new_host_keys,
            passphrases,
            sudo_passwords: self.shared.sudo_passwords.clone(),
            host_keys: self.shared.host_keys.clone(),
            ..ssh::SshOptions::default()
        };

        let binaries = BinarySet::find(&self.binary)?;
        Ok(Arc::new(SshTransport::new(ssh, binaries, self.parallel())))
    }
}

/// The default of `--parallel`, the maximum number of hosts that are processed concurrently. A
/// laptop's CPU and network can handle this number.
const DEFAULT_PARALLEL: u16 = 32;

fn parse_binary(text: &str) -> Result<(String, PathBuf), String> {
    match text.split_once('=') {
        Some((arch, path)) if !arch.is_empty() && Path::new(path).is_file() => {
            Ok((arch.to_owned(), path.into()))
        }
        Some((_, path)) if !path.is_empty() => Err(format!("no such file: {path}")),
        _ => Err("expected ARCH=PATH, for example aarch64=./smartup-arm".into()),
    }
}
