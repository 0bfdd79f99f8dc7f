//! The environment variables from `env` in cluster.yaml.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use config::{ApiHost, EnvVariable, SecretText, k3s_keys};
use ipnet::IpNet;
use k3s::{DropIn, ENV_FILE, EffectiveSettings, EnvFile, Installation, SettingSource};
use kubernetes::http_client::HttpProxy;
use system::{
    Error, FileStep, Host, LoginProxy, RestoreFileStep, Result, Step, StepPlan, StepState,
};

use crate::Membership;

type Variables = BTreeMap<String, EnvVariable>;

const HEADER: &str = "# Managed by smartup. `smartup reset` removes this file.\n";
/// The environment variables that enable an HTTP proxy in Go binaries such as k3s.
const PROXY_VARIABLES: [&str; 4] = ["HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"];
/// The indentation that marks a secret variable in smartup's environment file for k3s. systemd
/// ignores leading whitespace.
const SECRET_INDENT: &str = "  ";

/// Returns the path of the systemd drop-in that adds [`ENV_FILE`] to a unit.
pub(super) fn drop_in_path(unit: &str) -> PathBuf {
    format!("/etc/systemd/system/{unit}.d/20-smartup-env.conf").into()
}

/// Returns the steps that set the `desired` environment variables for the k3s unit.
pub(super) fn plan(
    host: &Host,
    membership: &Membership,
    installation: &Installation,
    desired: &Variables,
) -> Result<StepPlan> {
    let own = settings_without_smartup(host, installation)?;
    let variables = with_complete_no_proxy(host, membership, &own, desired);
    if !has_proxy(|name| effective_variable(&variables, &own, name)) {
        warn_about_login_proxy(host);
    }
    let variables = missing_variables(variables, &own)?;

    let unit = &installation.unit;
    let drop_in = drop_in_path(unit);
    let mut plan = StepPlan::default();

    if variables.is_empty() {
        for path in [drop_in.clone(), PathBuf::from(ENV_FILE)] {
            if host.fs.exists(&path)? {
                let read_by = unit.clone();
                plan.push(RestoreFileStep { path, read_by });
            }
        }
    } else {
        plan.push(
            FileStep::new(ENV_FILE, render(&variables))
                .with_mode(0o600)
                .with_mask(mask)
                .read_by(unit),
        );
        // The dash lets k3s start if a removal is interrupted before systemd reloads the unit.
        let text = format!("{HEADER}[Service]\nEnvironmentFile=-{ENV_FILE}\n");
        plan.push(FileStep::new(&drop_in, text).read_by(unit));
    }

    if !plan.0.is_empty() {
        let unit = unit.clone();
        plan.push(LoadDropInStep { unit, drop_in });
    }
    Ok(plan)
}

/// Returns the proxy that k3s has after the steps of [`plan`] have set the `desired` variables.
pub(super) fn proxy(
    host: &Host,
    membership: &Membership,
    installation: &Installation,
    desired: &Variables,
) -> Result<HttpProxy> {
    let own = settings_without_smartup(host, installation)?;
    let variables = with_complete_no_proxy(host, membership, &own, desired);
    Ok(HttpProxy::from_variables(|name| {
        effective_variable(&variables, &own, name)
    }))
}

/// Returns the k3s settings without the two files that a setup replaces.
fn settings_without_smartup(host: &Host, installation: &Installation) -> Result<EffectiveSettings> {
    installation
        .sources(host)?
        .without(Path::new(ENV_FILE))
        .without(&installation.drop_in(DropIn::Config))
        .evaluate()
}

/// Returns the `desired` variables. If they set a proxy, `NO_PROXY` also covers the cluster.
fn with_complete_no_proxy(
    host: &Host,
    membership: &Membership,
    own: &EffectiveSettings,
    desired: &Variables,
) -> Variables {
    let mut variables = desired.clone();
    if has_proxy(|name| desired.get(name).map(|variable| variable.value.0.as_str())) {
        let links = &host.facts.links;
        let link = links.iter().find(|link| link.name == membership.interface);
        let direct = direct_destinations(
            &membership.api.host(),
            membership.node_ip,
            link.map_or_default(|link| link.addrs.as_slice()),
            &membership.networks,
        );
        complete_no_proxy(&mut variables, own, &direct);
    }
    variables
}

/// Returns the value that k3s sees if `variables` override the host's `own` variables.
fn effective_variable<'a>(
    variables: &'a Variables,
    own: &'a EffectiveSettings,
    name: &str,
) -> Option<&'a str> {
    variables
        .get(name)
        .map(|v| v.value.0.as_str())
        .or_else(|| own.variable(name))
}

fn has_proxy<'a>(variable: impl Fn(&str) -> Option<&'a str>) -> bool {
    PROXY_VARIABLES
        .into_iter()
        .any(|name| variable(name).is_some_and(|value| !value.is_empty()))
}

fn warn_about_login_proxy(host: &Host) {
    let text = host.fs.read_to_string(LoginProxy::FILE).unwrap_or_default();
    let login = LoginProxy::parse(&text);
    if has_proxy(|name| login.get(name)) {
        host.reporter.warn(
            format!(
                "{} sets a proxy, but k3s does not read that file",
                LoginProxy::FILE
            ),
            Some(
                "to pull images through the proxy, set HTTPS_PROXY in `env` in cluster.yaml".into(),
            ),
        );
    }
}

/// Returns the addresses and networks that k3s must reach without a proxy.
///
/// The subnets of the interface cover the addresses of the other nodes, so adding a node does not
/// restart the existing nodes. The result does not depend on which server holds the VIP. The
/// administrator must list the subnets of routed nodes in `NO_PROXY`.
fn direct_destinations(
    api: &ApiHost,
    node_ip: IpAddr,
    addresses: &[IpNet],
    networks: &[IpNet],
) -> Vec<String> {
    let subnets: BTreeSet<IpNet> = addresses
        .iter()
        .filter(|address| address.addr() == node_ip || Some(address.addr()) != api.ip())
        .chain(networks)
        .map(IpNet::trunc)
        .collect();
    let mut destinations = vec![api.to_string(), node_ip.to_string()];
    destinations.extend(subnets.iter().map(ToString::to_string));
    destinations
}

/// Sets `NO_PROXY` to the configured entries, followed by `direct`. The result includes the entries
/// of `no_proxy`, because Go ignores the lowercase variable if the uppercase variable is set.
fn complete_no_proxy(variables: &mut Variables, own: &EffectiveSettings, direct: &[String]) {
    const NAMES: [&str; 2] = ["NO_PROXY", "no_proxy"];
    let configured = NAMES
        .into_iter()
        .filter_map(|name| effective_variable(variables, own, name));
    let mut entries: Vec<&str> = configured
        .flat_map(|list| list.split(','))
        .map(str::trim)
        .chain(direct.iter().map(String::as_str))
        .collect();

    let mut seen = BTreeSet::new();
    entries.retain(|entry| !entry.is_empty() && seen.insert(*entry));

    let completed = EnvVariable {
        value: SecretText(entries.join(",")),
        secret: NAMES
            .into_iter()
            .any(|name| variables.get(name).is_some_and(|v| v.secret)),
    };
    variables.insert("NO_PROXY".to_owned(), completed);
}

/// Returns the `desired` environment variables that the host's own k3s settings do not already set
/// to the same value.
///
/// # Errors
/// Returns `Invalid` if k3s would ignore a variable in favor of a config key or a flag.
fn missing_variables(desired: Variables, own: &EffectiveSettings) -> Result<Variables> {
    let mut missing = Variables::new();
    for (name, variable) in desired {
        let value = variable.value.0.as_str();
        let overriding = k3s_keys::key_of_variable(&name)
            .and_then(|key| Some((key, own.source(key)?)))
            .filter(|(_, source)| !matches!(source, SettingSource::Variable(_)));
        if let Some((key, source)) = overriding {
            if own.value(key).unwrap_or_default() != value {
                return Err(Error::invalid(format!(
                    "cannot set {name}: the k3s setting `{key}` in {source} overrides the variable"
                ))
                .hint(format!(
                    "remove `{key}` from {source}, or remove {name} from `env` in cluster.yaml"
                )));
            }
        } else if own.variable(&name) != Some(value) {
            missing.insert(name, variable);
        }
    }
    Ok(missing)
}

/// Returns the text of [`ENV_FILE`]. Secret variables follow the line `# secrets`. Secret variables
/// are also indented, because [`mask`] receives one line at a time.
fn render(variables: &Variables) -> String {
    let mut plain = EnvFile::default();
    let mut secrets = EnvFile::default();
    for (name, variable) in variables {
        let section = if variable.secret {
            &mut secrets
        } else {
            &mut plain
        };
        section.set(name, &variable.value.0);
    }

    let mut text = format!("{HEADER}{}", plain.text());
    let secrets = secrets.text();
    if !secrets.is_empty() {
        text.push_str("# secrets\n");
        text.extend(secrets.lines().flat_map(|line| [SECRET_INDENT, line, "\n"]));
    }
    text
}

fn mask(line: &str) -> String {
    match line.split_once('=') {
        Some((name, _)) if name.starts_with(SECRET_INDENT) => format!("{name}=(redacted)"),
        _ => EnvFile::mask(line),
    }
}

/// A step that reloads systemd if the drop-in for the k3s environment was added or removed. systemd
/// does not always report a unit as outdated if the drop-in directory is new.
struct LoadDropInStep {
    unit: String,
    drop_in: PathBuf,
}

#[async_trait(?Send)]
impl Step for LoadDropInStep {
    fn name(&self) -> String {
        format!("environment of {}", self.unit)
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let state = host.systemd.unit_state(&self.unit).await?;
        let is_loaded = state.drop_ins.contains(&self.drop_in);
        Ok(
            if state.exists() && is_loaded != host.fs.exists(&self.drop_in)? {
                StepState::drifted(format!("reload the unit files of {}", self.unit))
            } else {
                StepState::InSync
            },
        )
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        host.systemd.daemon_reload().await
    }
}

#[cfg(test)]
mod tests {
    use k3s::SettingSources;
    use system::ErrorKind;

    use super::*;

    fn variables(pairs: &[(&str, &str)]) -> Variables {
        let entry = |(name, value): &(&str, &str)| {
            let variable = EnvVariable {
                value: SecretText((*value).to_owned()),
                secret: false,
            };
            ((*name).to_owned(), variable)
        };
        pairs.iter().map(entry).collect()
    }

    fn own_settings(env: &str, config: &str) -> EffectiveSettings {
        let sources = SettingSources {
            argv: vec!["server".to_owned()],
            env: vec![(None, EnvFile::parse(env).variables())],
            files: vec![("/etc/rancher/k3s/config.yaml".into(), config.to_owned())],
        };
        sources.evaluate().unwrap()
    }

    #[test]
    fn holding_the_vip_does_not_change_the_direct_destinations() {
        let destinations = |addresses: &[&str]| {
            let addresses: Vec<IpNet> = addresses.iter().map(|a| a.parse().unwrap()).collect();
            direct_destinations(
                &"10.0.0.10".parse().unwrap(),
                "10.0.0.11".parse().unwrap(),
                &addresses,
                &["10.42.0.0/16".parse().unwrap()],
            )
            .join(",")
        };
        let expected = "10.0.0.10,10.0.0.11,10.0.0.0/24,10.42.0.0/16,fd00::/64";
        assert_eq!(destinations(&["10.0.0.11/24", "fd00::11/64"]), expected);
        assert_eq!(
            destinations(&["fd00::11/64", "10.0.0.10/32", "10.0.0.11/24"]),
            expected
        );
    }

    #[test]
    fn no_proxy_keeps_the_configured_entries() {
        let own = own_settings("NO_PROXY=.own\nno_proxy=.lower", "debug: true");
        let direct = ["10.0.0.10".to_owned(), "10.0.0.0/24".to_owned()];
        let mut desired = variables(&[("NO_PROXY", ".a, 10.0.0.10,")]);
        complete_no_proxy(&mut desired, &own, &direct);
        assert_eq!(
            desired["NO_PROXY"].value.0,
            ".a,10.0.0.10,.lower,10.0.0.0/24"
        );
        let mut desired = Variables::new();
        complete_no_proxy(&mut desired, &own, &direct);
        assert_eq!(
            desired["NO_PROXY"].value.0,
            ".own,.lower,10.0.0.10,10.0.0.0/24"
        );
    }

    #[test]
    fn values_that_the_host_already_has_are_omitted() {
        let own = own_settings("A=1\nB=1", "etcd-s3-secret-key: hunter2");
        let desired = variables(&[("A", "1"), ("B", "2"), ("AWS_SECRET_ACCESS_KEY", "hunter2")]);
        assert_eq!(
            missing_variables(desired, &own).unwrap(),
            variables(&[("B", "2")])
        );
    }

    #[test]
    fn an_overridden_variable_is_invalid() {
        let own = own_settings("", "etcd-s3-secret-key: hunter2");
        let desired = variables(&[("AWS_SECRET_ACCESS_KEY", "hunter3")]);
        let error = missing_variables(desired, &own).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Invalid);
        assert!(error.message.contains("/etc/rancher/k3s/config.yaml"));
        assert!(!error.chain_with_hint().contains("hunter"));
    }

    #[test]
    fn secret_values_are_masked_whatever_their_name() {
        let mut desired = variables(&[
            ("A", "hunter2 \"x\""),
            ("B", "visible"),
            ("HTTPS_PROXY", "http://me:hunter2@proxy"),
        ]);
        desired.get_mut("A").unwrap().secret = true;
        let text = render(&desired);
        assert_eq!(EnvFile::parse(&text).variables()["A"], "hunter2 \"x\"");
        let masked: Vec<String> = text.lines().skip(1).map(mask).collect();
        assert_eq!(
            masked,
            [
                "B=visible",
                "HTTPS_PROXY=http://me:(redacted)@proxy",
                "# secrets",
                "  A=(redacted)"
            ]
        );
    }
}
