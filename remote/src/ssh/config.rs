//! The SSH settings of a host, read from the output of `ssh -G`.
//!
//! ssh evaluates `Host`, `Match` and `Include`, and prints one `keyword value` line per setting.
//! Some values still contain tokens (`ssh_config(5)`, TOKENS). To expand such a value, this module
//! passes the value back to ssh in an option that `ssh -G` prints in expanded form.

use std::path::{Path, PathBuf};

use system::{Error, Result};

/// The SSH destination that `ssh -G` resolves. `user` and `port` take precedence over the
/// configuration files.
#[derive(Clone, Copy)]
pub(super) struct ConfigRequest<'a> {
    pub(super) alias: &'a str,
    pub(super) user: Option<&'a str>,
    pub(super) port: Option<u16>,
}

/// A function that returns the output of `ssh -G` for a destination and an optional `-o` argument.
/// The output is empty if ssh is not installed.
pub(super) type ConfigQuery<'a> = &'a dyn Fn(&ConfigRequest<'_>, Option<&str>) -> Result<String>;

/// The proxy through which a host is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ProxySetting {
    /// `ProxyJump`: a comma-separated list of jump hosts.
    Jump(String),
    /// `ProxyCommand`: a command whose stdin and stdout carry the connection.
    Command(String),
}

/// The SSH settings of one host, as `ssh -G` prints them. An omitted setting is `None`, empty or
/// false.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SshSettings {
    pub(super) host_name: Option<String>,
    pub(super) user: Option<String>,
    pub(super) port: Option<u16>,
    /// The private key files, whose paths can contain tokens. ssh lists the default keys if no key
    /// is configured.
    pub(super) identity_files: Option<Vec<String>>,
    pub(super) identities_only: bool,
    pub(super) identity_agent: Option<String>,
    /// The `ProxyJump` or `ProxyCommand` setting, which can contain tokens.
    pub(super) proxy: Option<ProxySetting>,
    pub(super) proxy_uses_fdpass: bool,
    pub(super) user_known_hosts: Option<Vec<String>>,
    /// The system-wide `known_hosts` files, whose paths can contain tokens.
    pub(super) global_known_hosts: Option<Vec<String>>,
    pub(super) host_key_alias: Option<String>,
    /// The path from `RevokedHostKeys`, which can contain tokens.
    pub(super) revoked_host_keys: Option<String>,
    pub(super) hash_known_hosts: bool,
}

impl SshSettings {
    /// Parses the output of `ssh -G`, and ignores the keywords that smartup does not use.
    ///
    /// # Errors
    /// Fails with `Invalid` if the port is not a number from 1 to 65535, or if the output has text
    /// but no known setting.
    fn parse(output: &str) -> Result<Self> {
        let mut settings = Self::default();
        let mut is_recognized = false;

        for (keyword, value) in entries(output) {
            let text = Some(value.to_owned());
            let unless_none = if is_none(value) { None } else { text.clone() };
            match keyword.to_ascii_lowercase().as_str() {
                "hostname" => settings.host_name = text,
                "user" => settings.user = text,
                "port" => settings.port = Some(parse_port(value)?),
                "identityfile" => settings
                    .identity_files
                    .get_or_insert_default()
                    .extend(unless_none),
                "identitiesonly" => settings.identities_only = value == "yes",
                "identityagent" => settings.identity_agent = text,
                "proxyjump" | "proxycommand" if is_none(value) => {}
                "proxyjump" => settings.proxy = text.map(ProxySetting::Jump),
                "proxycommand" => settings.proxy = text.map(ProxySetting::Command),
                "proxyusefdpass" => settings.proxy_uses_fdpass = value == "yes",
                "userknownhostsfile" => settings.user_known_hosts = Some(split_paths(value)),
                "globalknownhostsfile" => settings.global_known_hosts = Some(split_paths(value)),
                "hostkeyalias" => settings.host_key_alias = text,
                "revokedhostkeys" => settings.revoked_host_keys = unless_none,
                "hashknownhosts" => settings.hash_known_hosts = value == "yes",
                _ => continue,
            }
            is_recognized = true;
        }

        if let Some(line) = output.lines().next()
            && !is_recognized
        {
            return Err(Error::invalid(format!(
                "cannot parse the output of `ssh -G`: '{line}'"
            )));
        }
        Ok(settings)
    }
}

/// A reader for the SSH configuration of one destination, which runs `ssh -G` to obtain settings
/// and to expand tokens.
pub(super) struct HostConfig<'a> {
    pub(super) request: ConfigRequest<'a>,
    pub(super) query: ConfigQuery<'a>,
    /// The directory that `~/` stands for.
    pub(super) home: &'a Path,
}

impl HostConfig<'_> {
    /// Returns the SSH settings of the destination, parsed from the output of `ssh -G`.
    pub(super) fn settings(&self) -> Result<SshSettings> {
        SshSettings::parse(&(self.query)(&self.request, None)?)
    }

    pub(super) fn expand_command(&self, value: &str) -> Result<String> {
        if value.contains('%') {
            self.read_back("remotecommand", value)
        } else {
            Ok(value.to_owned())
        }
    }

    /// Expands the tokens, the environment variables and a leading `~` in a path.
    pub(super) fn expand_path(&self, value: &str) -> Result<PathBuf> {
        let names_other_home = value.starts_with('~') && !value.starts_with("~/");
        if value.contains('%') || value.contains("${") || names_other_home {
            let escaped = value.replace('\\', r"\\").replace('"', "\\\"");
            let expanded = self.read_back("identityagent", &format!("\"{escaped}\""))?;
            Ok(self.expand_home(&expanded))
        } else {
            Ok(self.expand_home(value))
        }
    }

    pub(super) fn expand_paths(&self, values: &[String]) -> Result<Vec<PathBuf>> {
        values.iter().map(|value| self.expand_path(value)).collect()
    }

    /// Replaces a leading `~/` in a path with the home directory, and expands nothing else.
    pub(super) fn expand_home(&self, value: &str) -> PathBuf {
        match value.strip_prefix("~/") {
            Some(rest) => self.home.join(rest.trim_start_matches('/')),
            None => PathBuf::from(value),
        }
    }

    /// Sets an option on the command line of ssh, and returns the expanded value that ssh prints.
    fn read_back(&self, keyword: &str, value: &str) -> Result<String> {
        let output = (self.query)(&self.request, Some(&format!("{keyword}={value}")))?;
        entries(&output)
            .find(|(printed, _)| printed.eq_ignore_ascii_case(keyword))
            .map(|(_, text)| text.to_owned())
            .ok_or_else(|| {
                Error::invalid(format!(
                    "ssh did not expand {value} in the SSH configuration of {}",
                    self.request.alias
                ))
                .hint("replace the tokens and variables in this value with literal text")
            })
    }
}

/// Returns the keyword and the value of each line in the output of `ssh -G`. Skips lines without a
/// value.
fn entries(output: &str) -> impl Iterator<Item = (&str, &str)> {
    output
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter(|(_, value)| !value.is_empty())
}

fn is_none(value: &str) -> bool {
    value.eq_ignore_ascii_case("none")
}

fn parse_port(value: &str) -> Result<u16> {
    let port = value.parse::<u16>().ok().filter(|port| *port != 0);
    port.ok_or_else(|| {
        Error::invalid(format!(
            "invalid port {value:?} in the output of `ssh -G`: expected a number from 1 to 65535"
        ))
    })
}

/// Splits a list of paths. ssh does not quote a path that contains a space, so a word starts a new
/// path only if the word starts like an absolute path.
fn split_paths(list: &str) -> Vec<String> {
    let mut paths: Vec<String> = Vec::new();
    if is_none(list) {
        return paths;
    }
    for word in list.split(' ') {
        match paths.last_mut() {
            Some(path) if !word.starts_with(['/', '~', '%', '$']) => path.extend([" ", word]),
            _ => paths.push(word.to_owned()),
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use proptest::prelude::*;

    use super::*;

    fn list(values: &[&str]) -> Vec<String> {
        values.iter().map(ToString::to_string).collect()
    }

    fn config(query: ConfigQuery<'_>) -> HostConfig<'_> {
        HostConfig {
            request: ConfigRequest {
                alias: "h1",
                user: None,
                port: None,
            },
            query,
            home: Path::new("/home/u"),
        }
    }

    #[test]
    fn parses_the_output_of_ssh() {
        let output = "host h1\nuser admin\nhostname h1.internal\nport 2222\n\
            hashknownhosts yes\nidentitiesonly yes\nproxyusefdpass no\nhostkeyalias first\n\
            identityagent /run/agent\nrevokedhostkeys ~/revoked\n\
            identityfile ~/my keys/%h\nidentityfile /key\n\
            globalknownhostsfile /etc/a ~/b\nuserknownhostsfile /home/u/known hosts /c\n\
            sendenv LANG\nproxycommand nc \"%h\" %p # comment\n";
        assert_eq!(
            SshSettings::parse(output).unwrap(),
            SshSettings {
                host_name: Some("h1.internal".into()),
                user: Some("admin".into()),
                port: Some(2222),
                identity_files: Some(list(&["~/my keys/%h", "/key"])),
                identities_only: true,
                identity_agent: Some("/run/agent".into()),
                proxy: Some(ProxySetting::Command("nc \"%h\" %p # comment".into())),
                proxy_uses_fdpass: false,
                user_known_hosts: Some(list(&["/home/u/known hosts", "/c"])),
                global_known_hosts: Some(list(&["/etc/a", "~/b"])),
                host_key_alias: Some("first".into()),
                revoked_host_keys: Some("~/revoked".into()),
                hash_known_hosts: true,
            }
        );
        assert_eq!(SshSettings::parse("").unwrap(), SshSettings::default());
    }

    #[test]
    fn none_disables_a_setting() {
        let output = "identityfile none\nuserknownhostsfile none\nglobalknownhostsfile none\n\
            revokedhostkeys none\nproxyjump none\nproxycommand none\n";
        assert_eq!(
            SshSettings::parse(output).unwrap(),
            SshSettings {
                identity_files: Some(Vec::new()),
                user_known_hosts: Some(Vec::new()),
                global_known_hosts: Some(Vec::new()),
                ..SshSettings::default()
            }
        );
    }

    #[test]
    fn rejects_an_invalid_port() {
        for output in ["port 0", "port x", "port 65536"] {
            let error = SshSettings::parse(output).unwrap_err();
            assert_eq!(error.kind, system::ErrorKind::Invalid, "{output}");
        }
    }

    #[test]
    fn only_values_with_tokens_are_passed_to_ssh() {
        let options = RefCell::new(Vec::<String>::new());
        let query = |_: &ConfigRequest<'_>, option: Option<&str>| -> Result<String> {
            options.borrow_mut().extend(option.map(str::to_owned));
            Ok("user u\nidentityagent /expanded\nremotecommand expanded\n".to_owned())
        };
        let config = config(&query);
        assert_eq!(config.expand_command("nc ${X}").unwrap(), "nc ${X}");
        assert_eq!(config.expand_command("nc %h").unwrap(), "expanded");
        for (value, path) in [
            ("/a$b", "/a$b"),
            ("~/key", "/home/u/key"),
            (r#"/a "b\/%h"#, "/expanded"),
            ("${DIR}/key", "/expanded"),
            ("~other/key", "/expanded"),
        ] {
            assert_eq!(config.expand_path(value).unwrap(), Path::new(path));
        }
        assert_eq!(
            *options.borrow(),
            [
                "remotecommand=nc %h",
                r#"identityagent="/a \"b\\/%h""#,
                r#"identityagent="${DIR}/key""#,
                r#"identityagent="~other/key""#,
            ]
        );
    }

    #[test]
    fn a_missing_expansion_is_an_error() {
        let query =
            |_: &ConfigRequest<'_>, _: Option<&str>| -> Result<String> { Ok(String::new()) };
        assert!(config(&query).expand_command("nc %h").is_err());
    }

    proptest! {
        #[test]
        fn parsing_ssh_output_never_panics(output in "([ /~%\n0-9a-zé]|port |userknownhostsfile |none){0,40}") {
            let _ = SshSettings::parse(&output);
        }
    }

    #[test]
    fn keywords_are_case_insensitive_and_another_format_is_an_error() {
        let settings = SshSettings::parse("HostName h1\nPort 2222\n").unwrap();
        assert_eq!(settings.port, Some(2222));
        assert!(SshSettings::parse("hostname=h1\nport=2222\n").is_err());
    }
}
