//! Detects changes to the k3s settings that are fixed for the life of a cluster.

use config::{HostOptions, PreflightCheck, Role, SetupMode};
use k3s::{
    ClusterSettings, EffectiveSettings, K3sFlags, K3sHost, K3sSettings, SettingDifference,
    effective_settings,
};
use system::{Error, HostOption, OptionSyntax, PreflightFinding, Result};

use crate::membership::Membership;

/// Returns the cluster-wide k3s settings with which a server would run, and their differences from
/// the settings with which the server joined. An agent node has neither.
pub(crate) fn settings_differences(
    k3s: &K3sHost,
    saved: Option<&Membership>,
    requested: &K3sSettings,
) -> Result<(Option<ClusterSettings>, Vec<SettingDifference>)> {
    if requested.role == Role::Agent {
        return Ok((None, Vec::new()));
    }
    let settings = fixed_settings(&requested.predict(k3s)?);
    let differences = match saved.and_then(|saved| saved.cluster_settings.as_ref()) {
        _ if !requested.registered => Vec::new(),
        Some(recorded) => recorded.differences(&settings),
        None => fixed_settings(&effective_settings(k3s, Role::Server)?).differences(&settings),
    };
    Ok((Some(settings), differences))
}

/// Returns the cluster-wide settings that the membership of a server records.
pub(super) fn fixed_settings(effective: &EffectiveSettings) -> ClusterSettings {
    let (fixed, _) = ClusterSettings::from_flags(&effective.flags()).split_fixed();
    fixed
}

/// Returns the failed preflight finding for a joining server whose own settings contradict those of
/// the cluster, or `None` if `differences` is empty.
pub(super) fn check_joining_settings(
    differences: &[SettingDifference],
) -> Option<PreflightFinding> {
    let flags: Vec<String> = differences
        .iter()
        .map(SettingDifference::recorded_flag)
        .collect();
    if flags.is_empty() {
        return None;
    }
    if flags == ["--secrets-encryption=false"] {
        return Some(refuse_encryption());
    }

    let keys: Vec<&str> = differences.iter().map(SettingDifference::key).collect();
    let error = Error::refused(format!(
        "cannot join with k3s settings that differ from those of the cluster, which has {}",
        flags.join(" ")
    ))
    .hint(format!(
        "remove `{}` from the k3s settings and the k3s config files of this host. The host then \
         inherits the values of the cluster",
        keys.join("`, `")
    ));
    Some(PreflightFinding::fail(
        PreflightCheck::ClusterSettings,
        &error,
    ))
}

/// Returns true if `options` explicitly ask a server to encrypt Secrets. An adoption changes no k3s
/// setting, and therefore asks for nothing.
pub(super) fn requests_encryption(options: &HostOptions) -> bool {
    let in_k3s_config = K3sFlags::from_iter(options.k3s_config.to_flags()).secrets_encryption();
    options.role == Role::Server
        && options.mode != SetupMode::Adopt
        && options.secrets_encryption.or(in_k3s_config) == Some(true)
}

/// Returns the failed preflight finding for a setup that asks for the encryption of Secrets in an
/// existing cluster without encryption.
pub(super) fn refuse_encryption() -> PreflightFinding {
    let error = Error::refused("cannot enable the encryption of Secrets in an existing cluster")
        .hint(format!(
            "remove `secretsEncryption` and the k3s setting `secrets-encryption`, or first \
             encrypt the cluster with `k3s secrets-encrypt enable` and the other steps at {}",
            k3s::ENCRYPTION_PROCEDURE
        ));
    PreflightFinding::fail(PreflightCheck::ClusterSettings, &error)
}

/// Returns a failed preflight finding if the setup would change k3s settings that must match on all
/// servers, or `None` if `differences` is empty.
pub(crate) fn check_cluster_settings(
    syntax: OptionSyntax,
    differences: &[SettingDifference],
) -> Option<PreflightFinding> {
    if differences.is_empty() {
        return None;
    }

    let changes: Vec<String> = differences.iter().map(ToString::to_string).collect();
    let flags: Vec<String> = differences
        .iter()
        .map(SettingDifference::recorded_flag)
        .collect();
    let error = Error::refused(format!(
        "cannot change k3s settings that must match on all servers: {}",
        changes.join(", ")
    ))
    .hint(format!(
        "keep {} in {}. To use another pod network, service network or cluster domain, create a \
         new cluster and move the workloads",
        flags.join(" "),
        HostOption::K3sArg.name(syntax)
    ));

    Some(PreflightFinding::fail(
        PreflightCheck::ClusterSettings,
        &error,
    ))
}
