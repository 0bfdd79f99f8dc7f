//! Reads the policy of dnf-automatic(8).

use system::{Error, Machine, Result};

use crate::UpdaterPolicy;
use crate::dnf::Dnf;
use crate::dnf::config::{Sections, list_items, read_config};

const CONFIG: &str = "/etc/dnf/automatic.conf";
/// The files that dnf 5 reads before [`CONFIG`]. Only early versions document the second file.
const DNF5_CONFIGS: [&str; 2] = [
    "/usr/share/dnf5/dnf5-plugins/automatic.conf",
    "/etc/dnf/dnf5-plugins/automatic.conf",
];
/// The timers that can install updates. smartup disables only their services.
const TIMERS: [&str; 3] = [
    "dnf-automatic.timer",
    "dnf-automatic-install.timer",
    "dnf5-automatic.timer",
];

/// The restrictions of dnf-automatic. The default has no restrictions.
#[derive(Debug, Default)]
pub(crate) struct AutomaticPolicy {
    pub security_only: bool,
    /// The dnf settings that hide packages, each with a comma-separated list.
    pub filters: Vec<(&'static str, String)>,
}

impl AutomaticPolicy {
    /// Returns the policy of a host, or `None` if no timer of dnf-automatic is enabled.
    pub(crate) fn of_host(manager: Dnf, host: &Machine) -> Result<Option<Self>> {
        let defaults: &[&str] = match manager {
            Dnf::V4 => &[],
            Dnf::V5 => &DNF5_CONFIGS,
            Dnf::Yum => return Ok(None),
        };

        let is_enabled = host
            .fs
            .entries("/etc/systemd/system")?
            .into_iter()
            .any(|wants| {
                TIMERS.iter().any(|timer| {
                    host.fs
                        .symlink_metadata(wants.join(timer))
                        .is_ok_and(|file| file.is_symlink())
                })
            });
        if !is_enabled {
            return Ok(None);
        }

        let mut sections = Sections::new();
        for path in defaults.iter().chain(&[CONFIG]) {
            read_config(host, path.as_ref(), &mut sections)?;
        }
        let get = |section: &str, key: &str| sections.get(section)?.get(key).map(String::as_str);

        let security_only = match get("commands", "upgrade_type") {
            None | Some("default" | "distro-sync") => false,
            Some("security") => true,
            Some(other) => {
                return Err(
                    Error::failed(format!("unknown upgrade_type '{other}' in {CONFIG}"))
                        .hint("set upgrade_type to `default` or `security`"),
                );
            }
        };

        let filters = ["exclude", "excludepkgs", "includepkgs", "reposdir"]
            .into_iter()
            .filter_map(|key| {
                let items: Vec<_> = list_items(get("base", key)?).collect();
                (!items.is_empty()).then(|| (key, items.join(",")))
            });
        Ok(Some(Self {
            security_only,
            filters: filters.collect(),
        }))
    }

    /// Returns the options that make dnf apply the filters.
    pub(crate) fn options(&self) -> Vec<String> {
        let option = |(key, list): &(&str, String)| match *key {
            "exclude" | "excludepkgs" => format!("--exclude={list}"),
            _ => format!("--setopt={key}={list}"),
        };
        self.filters.iter().map(option).collect()
    }

    pub(crate) fn describe(self) -> UpdaterPolicy {
        let scope = self.security_only.then(|| "security fixes only".to_owned());
        let filters = self
            .filters
            .iter()
            .map(|(key, list)| format!("{key}: {list}"));
        UpdaterPolicy {
            tool: "dnf-automatic".to_owned(),
            rules: scope.into_iter().chain(filters).collect(),
        }
    }
}
