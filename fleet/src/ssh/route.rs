//! A host's address and the route to it: what the caller says, then `~/.ssh/config`, then the
//! defaults.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use cluster::HostKeyFingerprint;
use engine::{Error, Result};

use super::SshTarget;
use super::config::{ConfigQuery, ConfigRequest, HostConfig, ProxySetting, SshSettings};
use super::known_hosts::KnownName;

/// Largest number of hosts on the way: more is a loop in the configuration.
const MOST_HOPS: usize = 16;

/// The key files to try if ssh is not installed.
const DEFAULT_KEYS: [&str; 3] = ["~/.ssh/id_ed25519", "~/.ssh/id_ecdsa", "~/.ssh/id_rsa"];

/// The prefix of the default keys of ssh, which `ssh -G` prints like configured keys.
const DEFAULT_KEY_PREFIX: &str = "~/.ssh/id_";

/// The `known_hosts` files to read if ssh is not installed.
const USER_KNOWN_HOSTS: [&str; 2] = ["~/.ssh/known_hosts", "~/.ssh/known_hosts2"];
const GLOBAL_KNOWN_HOSTS: [&str; 2] = ["/etc/ssh/ssh_known_hosts", "/etc/ssh/ssh_known_hosts2"];

/// One host on the way, the last of them being the target.
#[derive(Debug, Clone)]
pub(super) struct RouteHop {
    /// Name of the host in messages.
    pub(super) name: String,
    /// Name in DNS, or address.
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) user: String,
    /// The command that carries the connection, its tokens replaced; None = the host is dialled, or
    /// reached through the one before.
    pub(super) proxy_command: Option<String>,
    pub(super) identities: LoginIdentities,
    pub(super) known_as: KnownName,
    /// Files where its key is looked for.
    pub(super) known_hosts: Vec<PathBuf>,
    /// File of keys that are refused, whatever else says of them.
    pub(super) revoked_keys: Option<PathBuf>,
    /// File of the user's into which a new key goes.
    pub(super) new_keys: Option<PathBuf>,
    /// True if names are hashed in new lines.
    pub(super) hash_names: bool,
    pub(super) pinned: Option<HostKeyFingerprint>,
}

/// Keys with which to log in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LoginIdentities {
    pub(super) files: Vec<PathBuf>,
    /// True if somebody named these files: then a missing one is worth a word.
    pub(super) named: bool,
    /// True if the agent's other keys are not to be tried.
    pub(super) only: bool,
    /// Socket where the agent listens.
    pub(super) agent: Option<PathBuf>,
}

/// Context in which a route is found.
pub(super) struct RouteContext<'a> {
    /// Files with hosts' keys to use instead of the configured ones, if any.
    pub(super) known_hosts: &'a [PathBuf],
    /// The home directory of the local user.
    pub(super) home: &'a Path,
    /// The name of the local user, which is the default login name.
    pub(super) local_user: &'a str,
    /// Returns the value of an environment variable.
    pub(super) env: &'a dyn Fn(&str) -> Option<String>,
    pub(super) query: ConfigQuery<'a>,
}

/// The hosts on the way to `target`, it being the last one.
///
/// # Errors
/// Invalid when a value cannot be, or when jump hosts lead to each other.
pub(super) fn find_route(target: &SshTarget, ctx: &RouteContext<'_>) -> Result<Vec<RouteHop>> {
    let mut hops = Vec::new();
    extend_route(&mut hops, target, true, ctx)?;
    hops.reverse();
    Ok(hops)
}

/// Adds `target`, then what leads to it, backwards. `is_entry`: whether no other host has to stand
/// before it.
fn extend_route(
    hops: &mut Vec<RouteHop>,
    target: &SshTarget,
    is_entry: bool,
    ctx: &RouteContext<'_>,
) -> Result<()> {
    if hops.len() >= MOST_HOPS {
        return Err(Error::invalid(format!(
            "the route to {} has more than {MOST_HOPS} jump hosts",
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
        // Only the first of a chain is reached as the configuration says; the others through the
        // one before.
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
        let value = (ctx.env)(name).filter(|value| !value.is_empty());
        value.map(PathBuf::from)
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

/// A jump host as `ProxyJump` names it: `[user@]host[:port]`, also as an `ssh://` URI.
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
        let bad = || {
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
                let (host, after) = bracketed.split_once(']').ok_or_else(bad)?;
                (
                    host,
                    if after.is_empty() {
                        None
                    } else {
                        Some(after.strip_prefix(':').ok_or_else(bad)?)
                    },
                )
            }
            // More than one colon: an IPv6 address without a port.
            None => match rest.split_once(':') {
                Some((host, port)) if !port.contains(':') => (host, Some(port)),
                _ => (rest, None),
            },
        };
        let port = port
            .map(|p| p.parse().ok().filter(|p: &u16| *p != 0).ok_or_else(bad))
            .transpose()?;
        if host.is_empty() || host.contains(char::is_whitespace) || user.as_deref() == Some("") {
            return Err(bad());
        }
        Ok(Self {
            user,
            host: host.to_owned(),
            port,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Finds the route with a fake ssh. Each line of `config` is a host name, or `*` for all hosts,
    /// followed by a line of `ssh -G` output. The fake expands only the token `%n`.
    fn way(target: &SshTarget, config: &str) -> Result<Vec<RouteHop>> {
        let env = |name: &str| (name == "SSH_AUTH_SOCK").then(|| "/run/agent".to_owned());
        let query = |request: &ConfigRequest<'_>, option: Option<&str>| -> Result<String> {
            if let Some((keyword, value)) = option.and_then(|option| option.split_once('=')) {
                let value = value.trim_matches('"').replace("%n", request.alias);
                return Ok(format!("{keyword} {value}"));
            }
            let lines: Vec<&str> = config
                .lines()
                .filter_map(|line| line.split_once(' '))
                .filter(|(host, _)| *host == "*" || *host == request.alias)
                .map(|(_, line)| line)
                .collect();
            Ok(lines.join("\n"))
        };
        find_route(
            target,
            &RouteContext {
                known_hosts: &[],
                home: Path::new("/home/u"),
                local_user: "u",
                env: &env,
                query: &query,
            },
        )
    }

    fn named(name: &str) -> SshTarget {
        SshTarget {
            name: name.into(),
            ..SshTarget::default()
        }
    }

    fn hosts(target: &SshTarget, config: &str) -> Vec<String> {
        way(target, config)
            .unwrap()
            .iter()
            .map(|h| format!("{}@{}:{}", h.user, h.host, h.port))
            .collect()
    }

    #[test]
    fn the_caller_then_the_configuration_then_the_defaults() {
        let config = "h1 hostname 10.0.0.1\nh1 port 2222\nh1 user admin\nh1 identityfile ~/.ssh/%n";
        assert_eq!(hosts(&named("h1"), config), ["admin@10.0.0.1:2222"]);
        assert_eq!(hosts(&named("h2"), config), ["u@h2:22"]);
        let said = SshTarget {
            port: Some(1),
            user: Some("root".into()),
            identity_files: vec!["/key".into()],
            ..named("h1")
        };
        assert_eq!(hosts(&said, config), ["root@10.0.0.1:1"]);

        let files = |target: &SshTarget| way(target, config).unwrap().remove(0).identities;
        let agent = Some(PathBuf::from("/run/agent"));
        assert_eq!(
            files(&said),
            LoginIdentities {
                files: vec!["/key".into()],
                named: true,
                only: false,
                agent: agent.clone()
            }
        );
        assert_eq!(files(&named("h1")).files, [Path::new("/home/u/.ssh/h1")]);
        let default = ["id_ed25519", "id_ecdsa", "id_rsa"]
            .map(|f| Path::new("/home/u/.ssh").join(f))
            .to_vec();
        assert_eq!(
            files(&named("h2")),
            LoginIdentities {
                files: default,
                named: false,
                only: false,
                agent
            }
        );
    }

    #[test]
    fn known_hosts_are_where_the_configuration_says() {
        let files = |config| way(&named("h1"), config).unwrap().remove(0).known_hosts;
        let system = ["/etc/ssh/ssh_known_hosts", "/etc/ssh/ssh_known_hosts2"].map(PathBuf::from);
        assert_eq!(
            files(""),
            [
                ["/home/u/.ssh/known_hosts", "/home/u/.ssh/known_hosts2"].map(PathBuf::from),
                system.clone()
            ]
            .concat()
        );
        assert_eq!(
            files("* userknownhostsfile ~/a /b"),
            [["/home/u/a", "/b"].map(PathBuf::from), system].concat()
        );
        assert_eq!(
            files("* userknownhostsfile none\n* globalknownhostsfile /c"),
            [Path::new("/c")]
        );

        let new_keys = |config| way(&named("h1"), config).unwrap().remove(0).new_keys;
        assert_eq!(
            new_keys("* userknownhostsfile ~/a /b").unwrap(),
            Path::new("/home/u/a")
        );
        assert_eq!(
            new_keys("* userknownhostsfile none"),
            None,
            "those of all users are not ours to write"
        );
    }

    #[test]
    fn the_agent_is_where_the_configuration_says() {
        let agent = |config| {
            way(&named("h1"), config)
                .unwrap()
                .remove(0)
                .identities
                .agent
        };
        assert_eq!(agent("* identityagent none"), None);
        for config in [
            "",
            "* identityagent SSH_AUTH_SOCK",
            "* identityagent $SSH_AUTH_SOCK",
        ] {
            assert_eq!(agent(config).unwrap(), Path::new("/run/agent"), "{config}");
        }
        assert_eq!(
            agent("* identityagent ~/agent").unwrap(),
            Path::new("/home/u/agent")
        );
    }

    #[test]
    fn jump_hosts_come_in_their_order_and_the_first_as_the_configuration_reaches_it() {
        let config =
            "outer user o\na proxyjump outer\na port 1\nb proxyjump never\nh1 proxyjump x@a,b:2";
        assert_eq!(
            hosts(&named("h1"), config),
            ["o@outer:22", "x@a:1", "u@b:2", "u@h1:22"]
        );
        let other = SshTarget {
            jump: vec!["ssh://y@c:3".into()],
            ..named("h1")
        };
        assert_eq!(hosts(&other, config), ["y@c:3", "u@h1:22"]);
        let direct = SshTarget {
            jump: vec!["none".into()],
            ..named("h1")
        };
        assert_eq!(hosts(&direct, config), ["u@h1:22"]);
        assert_eq!(hosts(&named("h1"), "* proxyjump none"), ["u@h1:22"]);
        assert_eq!(
            hosts(&named("h1"), "h1 proxyjump %n-gateway"),
            ["u@h1-gateway:22", "u@h1:22"]
        );
    }

    #[test]
    fn a_command_carries_what_it_is_configured_for() {
        let command =
            |target: &SshTarget, config: &str| way(target, config).unwrap().remove(0).proxy_command;
        let config = "h1 hostname 10.0.0.1\nh1 proxycommand tunnel %n $X\nh2 proxyjump h1";
        assert_eq!(command(&named("h1"), config).unwrap(), "tunnel h1 $X");
        assert_eq!(hosts(&named("h2"), config), ["u@10.0.0.1:22", "u@h2:22"]);
        assert_eq!(
            command(&named("h2"), config).unwrap(),
            "tunnel h1 $X",
            "a jump host uses the configured ProxyCommand"
        );
        let direct = SshTarget {
            jump: vec!["none".into()],
            ..named("h1")
        };
        assert_eq!(
            command(&direct, config),
            None,
            "the jump host `none` selects a direct connection"
        );
        assert_eq!(command(&named("h1"), "* proxycommand none"), None);
    }

    #[test]
    fn a_proxy_command_that_passes_a_descriptor_is_refused() {
        let config = "* proxycommand connect\n* proxyusefdpass yes";
        let error = way(&named("h1"), config).unwrap_err();
        assert_eq!(error.kind, engine::ErrorKind::Invalid);
    }

    #[test]
    fn the_default_keys_of_ssh_are_optional() {
        let is_named = |config| way(&named("h1"), config).unwrap()[0].identities.named;
        assert!(!is_named(
            "* identityfile ~/.ssh/id_rsa\n* identityfile ~/.ssh/id_ed25519_sk"
        ));
        assert!(is_named("* identityfile ~/.ssh/work"));
    }

    #[test]
    fn jump_hosts_that_lead_to_each_other_are_refused() {
        let e = way(&named("h1"), "* proxyjump h1").unwrap_err();
        assert!(
            e.what.contains("the route to h1 has more than"),
            "{}",
            e.what
        );
    }

    #[test]
    fn jump_hosts_are_read_as_openssh_reads_them() {
        let jump = |user: Option<&str>, host: &str, port| JumpSpec {
            user: user.map(str::to_owned),
            host: host.to_owned(),
            port,
        };
        for (text, parsed) in [
            ("h1", jump(None, "h1", None)),
            ("u@h1:22", jump(Some("u"), "h1", Some(22))),
            ("u@realm@h1", jump(Some("u@realm"), "h1", None)),
            ("ssh://u@h1:2222", jump(Some("u"), "h1", Some(2222))),
            ("[fd00::1]:22", jump(None, "fd00::1", Some(22))),
            ("[fd00::1]", jump(None, "fd00::1", None)),
            ("fd00::1", jump(None, "fd00::1", None)),
        ] {
            assert_eq!(text.parse::<JumpSpec>().unwrap(), parsed, "{text}");
        }
        for bad in [
            "",
            "u@",
            "@h1",
            "h1:0",
            "h1:x",
            "h1:65536",
            "[fd00::1",
            "[fd00::1]22",
            "h 1",
        ] {
            assert!(bad.parse::<JumpSpec>().is_err(), "{bad}");
        }
    }
}
