//! Reads the policy of unattended-upgrade(8), and combines the policy with the user's selection.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;
use system::{Error, Machine, Result};
use updates_api::api::{AvailableUpdate, PackageSelection};
use updates_api::{NamePattern, PackageId, with_dependencies};

use crate::UpdaterPolicy;
use crate::apt::versions::Source;
use crate::apt::{query, without_version};
use crate::binaries::has_binary;

const INVALID_POLICY_HINT: &str = "correct the configuration of unattended-upgrades in \
                                   /etc/apt/apt.conf.d, or set host.packages.ignoreHostPolicy";

/// The variables in an allowed origin. `distro_release` exists since unattended-upgrades 2.13.
const VARIABLES: [&str; 3] = ["distro_id", "distro_codename", "distro_release"];

/// Prints the values of [`VARIABLES`]. unattended-upgrades gets the values from `lsb_release`.
const PRINT_DISTRIBUTION: &str = r#"lsb_release -is && lsb_release -cs && lsb_release -rs ||
    { . /etc/os-release && printf '%s\n' "${NAME%% *}" "$VERSION_CODENAME" "$VERSION_ID"; }"#;

/// Prints each argument that starts with a match of a line of the first argument.
const PRINT_MATCHES: &str =
    r#"for $pattern (split /\n/, shift) { print "$_\n" for grep /^(?:$pattern)/, @ARGV }"#;

/// The rules that select the updates of a host. The default selects every update.
#[derive(Debug, Default)]
pub(super) struct Policy {
    /// The allowed origins, in the syntax of `Origins-Pattern`. If empty, every origin is allowed.
    origins: Vec<OriginPattern>,
    /// The repositories that the user has selected instead of `origins`.
    repositories: Vec<NamePattern>,
    blacklist: Vec<String>,
    whitelist: Vec<String>,
    /// True if the whitelist also applies to dependencies.
    pub strict_whitelist: bool,
}

impl Policy {
    /// Returns the host's policy with the overrides of `selection`.
    pub(super) async fn effective(host: &Machine, selection: &PackageSelection) -> Result<Self> {
        let policy = if selection.ignore_host_policy {
            None
        } else {
            Self::of_host(host).await?
        };
        Ok(Self {
            repositories: selection.repositories.clone(),
            ..policy.unwrap_or_default()
        })
    }

    /// Returns `None` unless apt's configuration enables unattended-upgrades. The state of the
    /// service is irrelevant, because smartup disables the service.
    async fn of_host(host: &Machine) -> Result<Option<Self>> {
        let dump = ["apt-config", "dump", "--format", "%f=%v%n"];
        let trees = ["APT::Periodic", "Unattended-Upgrade"];
        let mut config = query(host, "read the configuration of apt", &dump, trees).await?;

        if config.contains("distro_") {
            let shell = ["sh", "-c"];
            let values = query(
                host,
                "identify the distribution",
                &shell,
                [PRINT_DISTRIBUTION],
            )
            .await?;
            let known = VARIABLES.iter().zip(values.lines());
            for (name, value) in known.filter(|(_, value)| !value.is_empty()) {
                config = config
                    .replace(&format!("${{{name}}}"), value)
                    .replace(&format!("${name}"), value);
            }
        }
        Self::parse(&config)
    }

    fn parse(config: &str) -> Result<Option<Self>> {
        let entries: Vec<_> = config
            .lines()
            .filter_map(|line| line.split_once('='))
            .filter(|(_, value)| !value.is_empty())
            .map(|(key, value)| (key.to_ascii_lowercase(), value))
            .collect();

        let value = |name: &str| entries.iter().find(|e| e.0 == name).map(|e| e.1);
        let list = |name: &str| -> Vec<String> {
            let prefix = format!("unattended-upgrade::{name}::");
            entries
                .iter()
                .filter(|e| e.0.starts_with(&prefix))
                .map(|e| e.1.to_owned())
                .collect()
        };

        if value("apt::periodic::enable") == Some("0")
            || value("apt::periodic::unattended-upgrade").is_none_or(|interval| interval == "0")
        {
            return Ok(None);
        }

        let allowed = list("allowed-origins");
        let origins = allowed.iter().map(|entry| pattern_of_allowed_origin(entry));

        let origins = origins.chain(list("origins-pattern")).map(|text| {
            // An origin with an unknown variable would match no repository.
            let pattern = OriginPattern::parse(&text).filter(|_| !text.contains('$'));
            pattern.ok_or_else(|| {
                Error::failed(format!(
                    "cannot parse the allowed origin '{text}' of unattended-upgrades"
                ))
                .hint(INVALID_POLICY_HINT)
            })
        });

        let strict = value("unattended-upgrade::package-whitelist-strict").unwrap_or_default();
        Ok(Some(Self {
            origins: origins.collect::<Result<_>>()?,
            repositories: Vec::new(),
            blacklist: list("package-blacklist"),
            whitelist: list("package-whitelist"),
            strict_whitelist: ["1", "true", "yes", "on", "with", "enable"]
                .contains(&strict.to_ascii_lowercase().as_str()),
        }))
    }

    pub(super) fn selects(&self, source: &Source) -> bool {
        if self.repositories.is_empty() {
            self.origins.is_empty() || self.origins.iter().any(|origin| origin.matches(source))
        } else {
            let selected = |name| self.repositories.iter().any(|r| r.matches(name));
            source.names().any(selected)
        }
    }

    pub(super) fn repository_setting(&self) -> &'static str {
        if self.repositories.is_empty() {
            "the allowed origins of unattended-upgrades"
        } else {
            "host.packages.repositories"
        }
    }

    /// Applies the blacklist and the whitelist to package names.
    pub(super) async fn exclusions(&self, host: &Machine, names: &[&str]) -> Result<Exclusions> {
        let whitelisted = matching(host, &self.whitelist, names).await?;
        let names_off_list = names
            .iter()
            .filter(|name| !self.whitelist.is_empty() && !whitelisted.contains(**name));
        Ok(Exclusions {
            not_whitelisted: names_off_list.map(|name| (*name).to_owned()).collect(),
            blacklisted: matching(host, &self.blacklist, names).await?,
        })
    }
}

/// The names of the packages that unattended-upgrades excludes.
#[derive(Debug, Default)]
pub(super) struct Exclusions {
    pub blacklisted: BTreeSet<String>,
    pub not_whitelisted: BTreeSet<String>,
}

/// Returns the names that start with a match of one of the Python regular expressions `patterns`.
/// The `regex` crate lacks their lookaheads. Perl has them, and is an essential Debian package.
async fn matching(host: &Machine, patterns: &[String], names: &[&str]) -> Result<BTreeSet<String>> {
    if patterns.is_empty() {
        return Ok(BTreeSet::new());
    }

    let action = "apply the package lists of unattended-upgrades";
    let patterns = patterns.join("\n");
    let perl = ["perl", "-e", PRINT_MATCHES, "--", &patterns];
    let matches = query(host, action, &perl, names)
        .await
        .map_err(|error| error.hint(INVALID_POLICY_HINT))?;
    Ok(matches.lines().map(str::to_owned).collect())
}

/// Converts `ORIGIN:SUITE` or `ORIGIN SUITE` to the syntax of `Origins-Pattern`.
fn pattern_of_allowed_origin(entry: &str) -> String {
    let escaped = entry
        .replace("\\:", "\n")
        .replace("\\,", ",")
        .replace(',', "\\,");
    match escaped.split_once(':').or_else(|| escaped.split_once(' ')) {
        Some((origin, suite)) => format!("o={origin},a={suite}").replace('\n', ":"),
        None => entry.to_owned(),
    }
}

/// An entry of `Origins-Pattern`, such as `origin=Debian,codename=trixie*`.
#[derive(Debug)]
struct OriginPattern {
    text: String,
    /// The patterns for the fields of the Release file. `None` stands for the host name.
    conditions: Vec<(Option<&'static str>, Regex)>,
}

impl OriginPattern {
    fn parse(text: &str) -> Option<Self> {
        let escaped = text.replace("\\,", "\n");
        let conditions = escaped.split(',').map(|condition| {
            let (key, value) = condition.split_once('=')?;
            let letter = match key.trim() {
                "o" | "origin" => Some("o"),
                "l" | "label" => Some("l"),
                "a" | "archive" | "suite" => Some("a"),
                "c" | "component" => Some("c"),
                "n" | "codename" => Some("n"),
                "site" => None,
                _ => return None,
            };
            Some((letter, wildcard_regex(value.replace('\n', ",").trim())?))
        });
        Some(Self {
            text: text.to_owned(),
            conditions: conditions.collect::<Option<_>>()?,
        })
    }

    fn matches(&self, source: &Source) -> bool {
        self.conditions.iter().all(|(letter, pattern)| {
            pattern.is_match(letter.map_or(source.site.as_str(), |letter| source.field(letter)))
        })
    }
}

/// Converts a pattern of fnmatch(3) to a regular expression.
fn wildcard_regex(pattern: &str) -> Option<Regex> {
    let parts = pattern.chars().map(|c| match c {
        '*' => ".*".to_owned(),
        '?' => ".".to_owned(),
        '[' | '-' | ']' => c.to_string(),
        _ => regex::escape(&c.to_string()),
    });
    let expression = parts.collect::<String>().replace("[!", "[^");
    Regex::new(&format!("^{expression}$")).ok()
}

/// Describes the restrictions of unattended-upgrades, or returns `None` if the tool is not enabled.
pub(crate) async fn updater_policy(host: &Machine) -> Result<Option<UpdaterPolicy>> {
    Ok(Policy::of_host(host).await?.map(|policy| {
        let origins = policy.origins.into_iter().map(|origin| origin.text);
        let lists = [
            ("allowed origins", origins.collect()),
            ("blacklist", policy.blacklist),
            ("whitelist", policy.whitelist),
        ];
        let lists = lists.iter().filter(|(_, items)| !items.is_empty());
        UpdaterPolicy {
            tool: "unattended-upgrades".to_owned(),
            rules: lists
                .map(|(title, items)| format!("{title}: \"{}\"", items.join("\", \"")))
                .collect(),
        }
    }))
}

/// Returns the command that installs the fixes among `available`, and nothing that the policy excludes.
pub(super) async fn manual_command(
    host: &Machine,
    available: &[AvailableUpdate<PackageId>],
) -> Result<String> {
    let policy = updater_policy(host).await?;
    if policy.is_none_or(|policy| policy.rules.is_empty()) {
        return Ok("apt-get upgrade --with-new-pkgs".to_owned());
    }
    if has_binary(host, "unattended-upgrade") {
        return Ok("unattended-upgrade --verbose".to_owned());
    }

    // The configuration outlives a removed package. Without a version, apt would take its candidate,
    // which can be in an excluded repository.
    let builds = fixes_with_dependencies(available).join(" ");
    Ok(format!("apt-get install --mark-auto {builds}"))
}

/// Returns the newest needed build of each package as `name=version`.
fn fixes_with_dependencies(available: &[AvailableUpdate<PackageId>]) -> Vec<String> {
    let fixes = available.iter().filter(|update| update.security.is_some());
    let needed: BTreeSet<_> = with_dependencies(fixes.collect(), available).collect();

    // The builds of a package are listed from the oldest to the newest.
    let newest: BTreeMap<_, _> = available
        .iter()
        .filter(|update| needed.contains(&update.name))
        .map(|update| update.name.to_string())
        .map(|build| (without_version(&build), build))
        .collect();
    newest.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apt::versions::parse_sources;

    const ENABLED: &str = "APT::Periodic::Unattended-Upgrade=1\n";

    #[test]
    fn matches_origins_in_both_syntaxes() {
        let sources = parse_sources(
            " 500 index\n     release o=Vendor, Inc.: apt,a=stable,n=trixie,c=main\n     origin example.com\n",
        );
        for (entry, selected) in [
            (
                r"Origins-Pattern::=o=Vendor\, Inc.: apt, suite=stable",
                true,
            ),
            ("origins-pattern::named=site=*.com,n=tr?xi[a-f],l=", true),
            ("Origins-Pattern::=site=*.com,codename=trix", false),
            ("Origins-Pattern::=c=[!m]*", false),
            (r"Allowed-Origins::=Vendor, Inc.\: apt:stable", true),
            ("Allowed-Origins::=* stable", true),
            ("Allowed-Origins::=*:trixie", false),
        ] {
            let policy = Policy::parse(&format!("{ENABLED}Unattended-Upgrade::{entry}"))
                .unwrap()
                .unwrap();
            assert_eq!(policy.origins.len(), 1, "{entry}");
            assert_eq!(policy.selects(&sources["index"]), selected, "{entry}");
        }
    }

    #[test]
    fn an_invalid_origin_is_an_error_only_if_the_updater_is_enabled() {
        let parse =
            |start| Policy::parse(&format!("{start}Unattended-Upgrade::Origins-Pattern::=x=y"));
        let all_disabled = format!("{ENABLED}APT::Periodic::Enable=0\n");
        assert!(parse(ENABLED).is_err());
        for disabled in ["", "APT::Periodic::Unattended-Upgrade=0\n", &all_disabled] {
            assert!(parse(disabled).unwrap().is_none(), "{disabled}");
        }
    }

    /// unattended-upgrades 2.13 has added `${distro_release}` (`substitute` in its script).
    #[tokio::test]
    async fn a_variable_in_an_origin_is_replaced_or_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        let origin = async |origin: &str, values: &str| {
            let config = format!("echo '{ENABLED}Unattended-Upgrade::Allowed-Origins::={origin}'");
            let values = format!("printf '%s\\n' {values}");
            let scripts = [("apt-config", config.as_str()), ("sh", &values)];
            let policy = Policy::of_host(&crate::scripted::scripted(root.path(), &scripts)).await;
            Some(policy.ok()??.origins.remove(0).text)
        };

        let known = origin("${distro_id}:$distro_release", "Debian trixie 13").await;
        assert_eq!(known.as_deref(), Some("o=Debian,a=13"));
        assert_eq!(
            origin("Vendor:${distro_flavor}", "Debian trixie 13").await,
            None
        );
        assert_eq!(
            origin("Vendor:${distro_release}", "Debian forky ''").await,
            None
        );
    }

    #[tokio::test]
    async fn the_manual_command_keeps_to_the_policy() {
        let since = "2026-01-01T00:00:00Z";
        let available: Vec<AvailableUpdate<PackageId>> =
            serde_json::from_value(serde_json::json!([
                { "name": "library=2", "since": since },
                { "name": "library=3", "since": since },
                { "name": "ordinary=2", "since": since },
                { "name": "tool=9", "since": since, "security": {} },
                { "name": "tool=10", "since": since, "security": {}, "requires": ["library=2"] },
            ]))
            .unwrap();

        let root = tempfile::tempdir().unwrap();
        let command = async |config: &str| {
            let script = format!("echo '{config}'");
            let host = crate::scripted::scripted(root.path(), &[("apt-config", script.as_str())]);
            manual_command(&host, &available).await.unwrap()
        };

        let blacklist = format!("{ENABLED}Unattended-Upgrade::Package-Blacklist::=nvidia-");
        assert_eq!(
            command(&blacklist).await,
            "apt-get install --mark-auto library=2 tool=10"
        );

        std::fs::create_dir_all(root.path().join("usr/bin")).unwrap();
        std::fs::write(root.path().join("usr/bin/unattended-upgrade"), "").unwrap();
        assert_eq!(command(&blacklist).await, "unattended-upgrade --verbose");
        for unrestricted in ["", ENABLED] {
            assert_eq!(
                command(unrestricted).await,
                "apt-get upgrade --with-new-pkgs"
            );
        }
    }
}
