//! Decides which settings smartup adds to the host's own k3s configuration.
//!
//! The drop-in contains only the difference between the desired settings and the host's own
//! settings. smartup then predicts how k3s merges all sources, and refuses the setup if the result
//! lacks a desired value.

mod inheritance;
mod prediction;
pub(crate) mod role_flags;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use config::{EtcdTiming, K3sConfig, K3sValue, Role, SetupMode, k3s_keys};
use system::{Error, HostOption, Result};

use crate::settings::desired::{ENCRYPTION, NETWORK_POLICY, items_of};
use crate::settings::own_flags::{OwnFlags, render_environment};
use crate::{
    DropIn, ENV_FILE, EffectiveSettings, EnvFile, Installation, K3sFlags, K3sHost, K3sSettings,
    Origin, SettingSource, SettingSources, paths, read_drop_in,
};

/// The boolean settings that k3s enables by default (`pkg/cli/cmds/server.go`).
const ENABLED_BY_DEFAULT: [&str; 1] = ["tls-san-security"];

/// The k3s configuration that a host has before the setup.
pub(crate) struct HostConfig {
    pub(crate) installation: Installation,
    /// All current sources of the host's k3s settings, except [`DropIn::Config`] and
    /// [`DropIn::Name`].
    sources: SettingSources,
    /// The current content of [`DropIn::Config`], the drop-in in which smartup stores the user's
    /// k3s settings.
    drop_in: K3sConfig,
    /// The current k3s settings in smartup's drop-in [`DropIn::Node`].
    node_drop_in: K3sConfig,
    /// The current content of the environment file of the k3s unit that smartup manages.
    env_file: EnvFile,
}

/// The planned k3s configuration that a host will have after the setup.
pub(crate) struct ConfigPlan {
    /// The planned content of the drop-in [`DropIn::Config`]: the desired k3s settings that the
    /// host's other sources lack.
    pub(crate) drop_in: K3sConfig,
    /// The k3s command-line flags that smartup itself sets. Empty on an adopted host.
    pub(crate) own_flags: K3sFlags,
    /// The value of `K3S_EXTRA_FLAGS`, including hand-written flags. Empty on an adopted host.
    pub(crate) flags: K3sFlags,
    /// The etcd timing that smartup will store in the drop-in [`DropIn::Node`] of an adopted
    /// server. `None` on a managed host, on an agent node, or if the other k3s settings already
    /// contain an etcd timing.
    pub(crate) node_timing: Option<EtcdTiming>,
    /// The settings that k3s will use, without `node_timing`.
    pub(crate) effective: EffectiveSettings,
}

impl HostConfig {
    pub(crate) fn read(k3s: &K3sHost, role: Role) -> Result<Self> {
        let installation = Installation::clone(&k3s.of_role(role));
        let path = installation.drop_in(DropIn::Config);
        Ok(Self {
            sources: installation
                .sources(k3s)?
                .without(&path)
                .without(&installation.drop_in(DropIn::Name)),
            drop_in: read_drop_in(k3s, &path)?,
            node_drop_in: read_drop_in(k3s, &installation.drop_in(DropIn::Node))?,
            env_file: EnvFile::of_unit(k3s, role)?,
            installation,
        })
    }

    /// Returns the settings from the administrator's config files only.
    pub(crate) fn file_settings(&self) -> Result<EffectiveSettings> {
        SettingSources {
            argv: vec![self.installation.role.to_string()],
            env: Vec::new(),
            files: self.sources.files.clone(),
        }
        .evaluate()
    }

    /// Returns the k3s settings that the user wants, without `secrets-encryption`. Except in
    /// [`SetupMode::Apply`], `config` is merged into the drop-in of earlier runs.
    fn desired(&self, config: &K3sConfig, mode: SetupMode) -> K3sConfig {
        let mut desired = if mode.replaces_k3s_settings() {
            K3sConfig::default()
        } else {
            self.drop_in.clone()
        };
        desired.merge(config);
        // smartup never toggles encryption on a member, because all servers must change together.
        desired.remove(ENCRYPTION);
        desired
    }

    /// Returns the sources of the host's k3s settings, without [`DropIn::Config`]. In
    /// [`SetupMode::Apply`], `env` replaces the variables in [`ENV_FILE`].
    fn sources_with(&self, env: &BTreeMap<String, String>, mode: SetupMode) -> SettingSources {
        let sources = self.sources.clone();
        if mode.replaces_k3s_settings() {
            sources.without(Path::new(ENV_FILE)).with_env(env)
        } else {
            sources
        }
    }

    /// Computes the drop-in, the flags and the effective k3s settings that the host will have after
    /// the setup. This function does no I/O.
    ///
    /// # Errors
    /// Returns `Refused` if another source overrides a setting in `settings.config`. Returns
    /// `Invalid` if k3s cannot parse the sources, if a dual-stack node lacks an address, or if the
    /// primary IP family of a server is not the family of its node IP.
    pub(crate) fn plan(&self, settings: &K3sSettings) -> Result<ConfigPlan> {
        let mut desired = self.desired(&settings.config, settings.mode);
        let mut sources = self.sources_with(&settings.env, settings.mode);

        let mut own_flags = K3sFlags::default();
        let mut flags = K3sFlags::default();
        let mut node_timing = None;

        if self.installation.origin == Origin::Managed {
            // The own flags depend on the cluster's networks and flannel backend.
            let mut inherited = self.env_file.flags();
            inherited.merge(&settings.cluster_flags);
            self.set_flags(&mut sources, settings, &inherited);

            let own = OwnFlags {
                settings,
                desired: &desired,
                files: &self.file_settings()?,
                present: &sources.evaluate()?,
            };
            own_flags = own.flags()?;
            flags = own.merge_into(&self.env_file.flags(), &own_flags);
            self.set_flags(&mut sources, settings, &flags);
        } else if settings.role == Role::Server {
            let present = K3sFlags::from_iter(self.node_drop_in.to_flags()).etcd_timing();
            node_timing = settings.etcd.or(present);
            let mut node = self.node_drop_in.clone();
            node.remove("etcd-arg");
            if !settings.witness {
                node.append("tls-san", &[settings.api.host().to_string()]);
            }
            sources = sources.with_file(&self.installation.drop_in(DropIn::Node), &node.to_yaml());
        }

        let base = sources.evaluate()?;
        if self.disables_network_policy(settings, &desired, &base) {
            desired.set(NETWORK_POLICY, K3sValue::One("true".into()));
        }
        let drop_in = difference(&desired, &base);

        let path = self.installation.drop_in(DropIn::Config);
        let effective = sources.with_file(&path, &drop_in.to_yaml()).evaluate()?;

        for (key, _) in settings.config.iter().filter(|(key, _)| *key != ENCRYPTION) {
            check_takes_effect(key, &drop_in, &effective)?;
        }
        if settings.role == Role::Server {
            check_primary_family(&effective, settings)?;
        }

        Ok(ConfigPlan {
            drop_in,
            own_flags,
            flags,
            node_timing: if effective.flags().etcd_timing().is_none() {
                node_timing
            } else {
                None
            },
            effective,
        })
    }

    /// Replaces the environment file of the managed unit in `sources` with one that has `flags`.
    fn set_flags(&self, sources: &mut SettingSources, settings: &K3sSettings, flags: &K3sFlags) {
        let env_file = render_environment(self.env_file.clone(), settings, flags);
        let path = Some(paths::env(settings.role));
        for (_, variables) in sources.env.iter_mut().filter(|(file, _)| *file == path) {
            *variables = env_file.variables();
        }
    }

    /// Returns true if smartup disables the network policy controller. Without a CNI, the
    /// controller stops k3s after 15 minutes. The setting must match on all servers, so an existing
    /// member keeps its value.
    fn disables_network_policy(
        &self,
        settings: &K3sSettings,
        desired: &K3sConfig,
        base: &EffectiveSettings,
    ) -> bool {
        let backend = desired
            .value("flannel-backend")
            .or(base.value("flannel-backend"));
        settings.role == Role::Server
            && backend == Some("none")
            && desired.get(NETWORK_POLICY).is_none()
            && base.source(NETWORK_POLICY).is_none()
            && (!settings.registered || self.drop_in.value(NETWORK_POLICY) == Some("true"))
    }
}

/// Returns the installation of `role` as it will be with the user's settings and variables. Except
/// in [`SetupMode::Apply`], the settings and the variables of earlier runs persist.
///
/// # Errors
/// Fails if the host's configuration is unreadable or invalid, or if the node name is invalid.
pub fn planned_installation(
    k3s: &K3sHost,
    role: Role,
    config: &K3sConfig,
    env: &BTreeMap<String, String>,
    mode: SetupMode,
) -> Result<Installation> {
    let host = HostConfig::read(k3s, role)?;
    let sources = host.sources_with(env, mode);
    let drop_in = difference(&host.desired(config, mode), &sources.evaluate()?);
    let env = sources
        .env
        .into_iter()
        .rfind(|(path, _)| path.as_deref() == Some(Path::new(ENV_FILE)))
        .map_or_default(|(_, variables)| variables);
    host.installation.planned(k3s, &drop_in, &env)
}

/// Returns the addresses in the setting `node-ip`. On a managed host, the `--node-ip` flag does not
/// count, because smartup sets that flag.
///
/// # Errors
/// Fails if the host's configuration is unreadable, or if an item is not an IP address.
pub fn configured_node_ips(
    k3s: &K3sHost,
    role: Role,
    config: &K3sConfig,
    mode: SetupMode,
) -> Result<Vec<IpAddr>> {
    let host = HostConfig::read(k3s, role)?;
    let mut items = items_of(&host.desired(config, mode), "node-ip");
    if items.is_empty() {
        let own = match host.installation.origin {
            Origin::Managed => host.file_settings()?,
            Origin::Adopted => host.sources.evaluate()?,
        };
        items = own.values("node-ip");
    }
    let parse = |item: &String| {
        item.parse::<IpAddr>().map_err(|_| {
            Error::invalid(format!(
                "invalid k3s setting `node-ip`: {item} is not an IP address"
            ))
        })
    };
    items.iter().map(parse).collect()
}

/// Renders `config` as the content of a k3s config drop-in, with a header comment that marks the
/// file as managed by smartup.
pub(crate) fn drop_in_text(config: &K3sConfig) -> String {
    format!(
        "# Managed by smartup. Put your own k3s settings in another file.\n{}",
        config.to_yaml()
    )
}

/// Returns the desired settings that `base` lacks.
fn difference(desired: &K3sConfig, base: &EffectiveSettings) -> K3sConfig {
    let mut missing = K3sConfig::default();
    for (key, value) in desired.iter() {
        if is_appended(key) {
            let present = base.values(key);
            let mut items = items_of(desired, key);
            items.retain(|item| !present.contains(item));
            missing.append(key, &items);
        } else if !has_value(base, desired, key) {
            missing.set(key, value.clone());
        }
    }
    missing
}

fn is_appended(key: &str) -> bool {
    k3s_keys::is_list(key) && !k3s_keys::is_address_list(key)
}

/// Returns true if `settings` has the value that `config` specifies for a single value or an
/// address list.
fn has_value(settings: &EffectiveSettings, config: &K3sConfig, key: &str) -> bool {
    if k3s_keys::is_address_list(key) {
        return settings.values(key) == items_of(config, key);
    }
    match (config.value(key).unwrap_or_default(), settings.value(key)) {
        ("false", None) => !ENABLED_BY_DEFAULT.contains(&key),
        ("true", _) => settings.is_true(key),
        (desired, present) => desired == present.unwrap_or_default(),
    }
}

/// Checks that the primary IP family of a server is the family of `node_ip`.
/// etcd uses the first node address, and smartup identifies the etcd member by `node_ip`.
fn check_primary_family(effective: &EffectiveSettings, settings: &K3sSettings) -> Result<()> {
    let node_ip = settings.node_ip;
    for key in ["cluster-cidr", "node-ip"] {
        if let Some(first) = effective.values(key).first()
            && first.contains(':') != node_ip.is_ipv6()
        {
            let (own, other) = if node_ip.is_ipv6() {
                ("IPv6", "IPv4")
            } else {
                ("IPv4", "IPv6")
            };

            // A server that runs keepalived has an address in the subnet of the VIP.
            let (subject, remedy) = if settings.api.vip().is_some() && !settings.witness {
                ("VIP", format!("use an {other} VIP"))
            } else {
                let option = HostOption::NodeIp.in_both_syntaxes(None);
                (
                    "node IP",
                    format!("select an {other} address with {option}"),
                )
            };

            return Err(Error::invalid(format!(
                "the {subject} is an {own} address, but the k3s setting `{key}` starts with {first}"
            ))
            .hint(format!(
                "{remedy}. For a new cluster, you can instead list the {own} value first in \
                 `cluster-cidr`, `service-cidr` and `node-ip`"
            )));
        }
    }
    Ok(())
}

/// Checks that no later source overrides the value that the drop-in gives to a key.
fn check_takes_effect(key: &str, drop_in: &K3sConfig, effective: &EffectiveSettings) -> Result<()> {
    if drop_in.get(key).is_none() {
        return Ok(());
    }

    let takes_effect = if is_appended(key) {
        let written = items_of(drop_in, key);
        let merged = effective.values(key);
        // Of several items of the form NAME=VALUE, the last item takes effect.
        written.iter().all(|item| {
            let name = item.split_inclusive('=').next().unwrap_or_default();
            let conflicts = |other: &&String| {
                *other == item || (key != "node-taint" && name != item && other.starts_with(name))
            };
            let last = merged.iter().rfind(conflicts);
            last.is_some_and(|last| written.contains(last))
        })
    } else {
        has_value(effective, drop_in, key)
    };

    if takes_effect {
        return Ok(());
    }

    let source = effective.source(key);
    let place = source.map_or_else(|| "another config file".to_owned(), ToString::to_string);
    let hint = match source {
        Some(SettingSource::CommandLine) => format!(
            "remove --{key} from the k3s unit or from K3S_EXTRA_FLAGS in its environment file, or \
             give smartup the same value"
        ),
        _ => format!("remove `{key}` from {place}, or give smartup the same value"),
    };
    Err(Error::refused(format!(
        "cannot apply the k3s setting `{key}`: {place} sets a conflicting value"
    ))
    .hint(hint))
}

#[cfg(test)]
mod tests;
