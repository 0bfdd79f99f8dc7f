//! Determines the address of a host and the jump hosts on the route. Settings from the caller take
//! precedence over `~/.ssh/config`, which takes precedence over the defaults.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use config::HostKeyFingerprint;
use system::{Error, Result};

use super::SshTarget;
use super::config::{ConfigQuery, ConfigRequest, HostConfig, ProxySetting, SshSettings};
use super::known_name::KnownName;

/// The maximum number of hosts on a route. A longer route indicates a loop in the SSH
/// configuration.
const MAX_HOPS: usize = 16;

/// The default private key files for the SSH login, which are used if ssh is not installed.
const DEFAULT_KEYS: [&str; 3] = ["~/.ssh/id_ed25519", "~/.ssh/id_ecdsa", "~/.ssh/id_rsa"];

/// The path prefix that identifies the default key files of ssh, which `ssh -G` prints like
/// configured keys.
const DEFAULT_KEY_PREFIX: &str = "~/.ssh/id_";

/// The default `known_hosts` files of the user, which are read if ssh is not installed.
const USER_KNOWN_HOSTS: [&str; 2] = ["~/.ssh/known_hosts", "~/.ssh/known_hosts2"];
const GLOBAL_KNOWN_HOSTS: [&str; 2] = ["/etc/ssh/ssh_known_hosts", "/etc/ssh/ssh_known_hosts2"];

/// The connection settings of a jump host or of the target host.
#[derive(Debug, Clone)]
pub(super) struct RouteHop {
    /// The name of the jump host or target host in messages.
    pub(super) name: String,
    /// The DNS name or IP address to connect to.
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) user: String,
    /// The `ProxyCommand`, with all tokens expanded. `None` if the host is reached directly or
    /// through the previous hop.
    pub(super) proxy_command: Option<String>,
    pub(super) identities: LoginIdentities,
    pub(super) known_as: KnownName,
    /// The `known_hosts` files in which the host key is looked up.
    pub(super) known_hosts: Vec<PathBuf>,
    /// The `RevokedHostKeys` file. The listed keys are rejected even if otherwise trusted.
    pub(super) revoked_keys: Option<PathBuf>,
    /// The `known_hosts` file of the user, to which new host keys are appended.
    pub(super) new_keys: Option<PathBuf>,
    /// True if hostnames are hashed in new `known_hosts` lines.
    pub(super) hash_names: bool,
    pub(super) pinned: Option<HostKeyFingerprint>,
}

/// The sources of the keys for public key authentication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LoginIdentities {
    pub(super) files: Vec<PathBuf>,
    /// True if the key files were configured explicitly. A missing file is reported only in that
    /// case.
    pub(super) named: bool,
    /// True if ssh-agent keys that match no key file are skipped (`IdentitiesOnly`).
    pub(super) only: bool,
    /// The path of the ssh-agent socket, or `None` if no agent is used.
    pub(super) agent: Option<PathBuf>,
}

/// The local environment in which a route is resolved.
pub(super) struct RouteContext<'a> {
    /// The `known_hosts` files that override the SSH configuration, unless the list is empty.
    pub(super) known_hosts: &'a [PathBuf],
    pub(super) home: &'a Path,
    /// The name of the local user, which is the default login name.
    pub(super) local_user: &'a str,
    /// A function that returns the value of an environment variable, or `None` if the variable is
    /// unset.
    pub(super) env: &'a dyn Fn(&str) -> Option<String>,
    pub(super) query: ConfigQuery<'a>,
}

/// Returns the hosts on the route to `target`, ending with the target host.
///
/// # Errors
/// Fails with `Invalid` if a setting is invalid, or if the jump hosts form a loop.
pub(super) fn find_route(target: &SshTarget, ctx: &RouteContext<'_>) -> Result<Vec<RouteHop>> {
    let mut hops = Vec::new();
    extend_route(&mut hops, target, true, ctx)?;
    hops.reverse();
    Ok(hops)
}

/// Appends `target` to the SSH route `hops`, followed by the jump hosts of `target` in reverse
/// order. If `is_entry` is false, `target` is reached through the previous jump host of a list, and
/// the proxy settings of `target` are ignored.
fn extend_route(
    hops: &mut Vec<RouteHop>,
    target: &SshTarget,
    is_entry: bool,
    ctx: &RouteContext<'_>,
) -> Result<()> {
    if hops.len() >= MAX_HOPS {
        return Err(Error::invalid(format!(
            "the route to {} has more than {MAX_HOPS} jump hosts",
            hops[0].name
        ))
        .hint("check the ProxyJump settings in ~/.ssh/config for a loop"));
    }

    let config = HostConfig {
        request: ConfigRequest {
            alias: &target.name,
            user: target.user.as_deref(),
            port: target.port,
        },
        query: ctx.query,
        home: ctx.home,
    };
    let mut settings = config.settings()?;

    let jumps = match (&target.jump[..], &settings.proxy) {
        _ if !is_entry => Vec::new(),
        ([], Some(ProxySetting::Jump(list))) => {
            parse_jumps(config.expand_command(list)?.split(','))?
        }
        ([], _) => Vec::new(),
        (list, _) => parse_jumps(list.iter().map(String::as_str))?,
    };
    if !is_entry || !target.jump.is_empty() {
        settings.proxy = None;
    }

    hops.push(build_hop(target, settings, &config, ctx)?);

    let count = jumps.len();
    for (n, jump) in jumps.into_iter().rev().enumerate() {
        let jump = SshTarget {
            name: jump.host,
            port: jump.port,
            user: jump.user,
            identity_files: target.identity_files.clone(),
            ..SshTarget::default()
        };
        // Only the first jump host of a list uses its own proxy settings. Each further jump host is
        // reached through the previous jump host.
        extend_route(hops, &jump, n + 1 == count, ctx)?;
    }

    Ok(())
}

fn build_hop(
    target: &SshTarget,
    settings: SshSettings,
    config: &HostConfig<'_>,
    ctx: &RouteContext<'_>,
) -> Result<RouteHop> {
    let identities = login_identities(target, &settings, config, ctx)?;

    let (user_files, global_files) = if ctx.known_hosts.is_empty() {
        // ssh has expanded the tokens in UserKnownHostsFile.
        let user_files: Vec<PathBuf> = match &settings.user_known_hosts {
            Some(files) => files.iter().map(|file| config.expand_home(file)).collect(),
            None => USER_KNOWN_HOSTS.map(|file| config.expand_home(file)).into(),
        };
        let global_files: Vec<PathBuf> = match &settings.global_known_hosts {
            Some(files) => config.expand_paths(files)?,
            None => GLOBAL_KNOWN_HOSTS.map(PathBuf::from).into(),
        };
        (user_files, global_files)
    } else {
        (ctx.known_hosts.to_vec(), Vec::new())
    };

    let proxy_command = match &settings.proxy {
        Some(ProxySetting::Command(_)) if settings.proxy_uses_fdpass => {
            return Err(Error::invalid(format!(
                "the SSH configuration for {} sets ProxyUseFdpass, which smartup does not support",
                target.name
            ))
            .hint("use ProxyJump, or a ProxyCommand that forwards stdin and stdout"));
        }
        Some(ProxySetting::Command(command)) => Some(config.expand_command(command)?),
        _ => None,
    };

    let revoked_keys = settings
        .revoked_host_keys
        .map(|file| config.expand_path(&file))
        .transpose()?;

    let host = settings.host_name.unwrap_or_else(|| target.name.clone());
    let port = target.port.or(settings.port).unwrap_or(22);
    let user = target.user.clone().or(settings.user);
    Ok(RouteHop {
        revoked_keys,
        proxy_command,
        identities,
        known_as: settings
            .host_key_alias
            .map_or_else(|| KnownName::of_host(&host, port), KnownName::Alias),
        new_keys: user_files.first().cloned(),
        known_hosts: [user_files, global_files].concat(),
        hash_names: settings.hash_known_hosts,
        pinned: target.host_key.clone(),
        name: target.name.clone(),
        host,
        port,
        user: user.unwrap_or_else(|| ctx.local_user.to_owned()),
    })
}

fn login_identities(
    target: &SshTarget,
    settings: &SshSettings,
    config: &HostConfig<'_>,
    ctx: &RouteContext<'_>,
) -> Result<LoginIdentities> {
    let (files, named) = if !target.identity_files.is_empty() {
        (target.identity_files.clone(), true)
    } else if let Some(files) = &settings.identity_files {
        let are_defaults = files.iter().all(|f| f.starts_with(DEFAULT_KEY_PREFIX));
        (config.expand_paths(files)?, !are_defaults)
    } else {
        let files = DEFAULT_KEYS.map(|file| config.expand_home(file));
        (files.to_vec(), false)
    };

    let from_variable = |name: &str| {
        (ctx.env)(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let agent = match settings.identity_agent.as_deref() {
        None | Some("SSH_AUTH_SOCK") => from_variable("SSH_AUTH_SOCK"),
        Some("none") => None,
        // ssh has expanded `${NAME}`, but not the older form `$NAME`.
        Some(value) => match value.strip_prefix('$') {
            Some(name) => from_variable(name),
            None => Some(config.expand_home(value)),
        },
    };

    Ok(LoginIdentities {
        files,
        named,
        only: settings.identities_only,
        agent,
    })
}

/// A jump host in `ProxyJump` syntax: `[user@]host[:port]`, or an `ssh://` URI.
#[derive(Debug, PartialEq, Eq)]
struct JumpSpec {
    user: Option<String>,
    host: String,
    port: Option<u16>,
}

fn parse_jumps<'a>(list: impl IntoIterator<Item = &'a str>) -> Result<Vec<JumpSpec>> {
    let list: Vec<&str> = list.into_iter().map(str::trim).collect();
    if list.iter().any(|j| j.eq_ignore_ascii_case("none")) {
        return Ok(Vec::new());
    }
    list.into_iter().map(str::parse).collect()
}

impl FromStr for JumpSpec {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        let invalid = || {
            Error::invalid(format!(
                "invalid jump host {text:?}: expected [user@]host[:port]"
            ))
        };

        let rest = text.strip_prefix("ssh://").unwrap_or(text);
        let (user, rest) = rest
            .rsplit_once('@')
            .map_or((None, rest), |(user, rest)| (Some(user.to_owned()), rest));
        let (host, port) = match rest.strip_prefix('[') {
            Some(bracketed) => {
                let (host, after) = bracketed.split_once(']').ok_or_else(invalid)?;
                (
                    host,
                    if after.is_empty() {
                        None
                    } else {
                        Some(after.strip_prefix(':').ok_or_else(invalid)?)
                    },
                )
            }
            // A value with more than one colon is an IPv6 address without a port.
            None => match rest.split_once(':') {
                Some((host, port)) if !port.contains(':') => (host, Some(port)),
                _ => (rest, None),
            },
        };

        let port = port
            .map(|p| p.parse().ok().filter(|p: &u16| *p != 0).ok_or_else(invalid))
            .transpose()?;
        if host.is_empty() || host.contains(char::is_whitespace) || user.as_deref() == Some("") {
            return Err(invalid());
        }

        Ok(Self {
            user,
            host: host.to_owned(),
            port,
        })
    }
}

#[cfg(test)]
mod tests;
