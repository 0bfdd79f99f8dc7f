//! Checks for cgroup v1, which newer kubelets reject by default.

use config::{K3sSource, K3sVersion, PreflightCheck};
use system::{Error, Machine, OptionSyntax, PreflightFinding, Result};

use crate::settings::cgroup_v1::{allows_v1, cgroup_v1_hint};
use crate::{K3sFlags, K3sHost, K3sSettings, source_binary, source_version};

/// The first Kubernetes minor version whose kubelet rejects cgroup v1 by default (kubelet setting
/// `failCgroupV1`).
const V1_REJECTED_SINCE: (u64, u64) = (1, 35);

/// Checks that the kubelet supports the cgroup version of this host. A failed query fails the
/// check. If the k3s binary is not on a cgroup v1 host yet, as in a plan, the result is a warning.
pub async fn check_cgroups(
    k3s: &K3sHost,
    settings: &K3sSettings,
    source: &K3sSource,
) -> PreflightFinding {
    examine_cgroups(k3s, settings, source)
        .await
        .unwrap_or_else(|error| PreflightFinding::fail(PreflightCheck::Cgroups, &error))
}

async fn examine_cgroups(
    k3s: &K3sHost,
    settings: &K3sSettings,
    source: &K3sSource,
) -> Result<PreflightFinding> {
    let supported = PreflightFinding::ok(
        PreflightCheck::Cgroups,
        "the kubelet supports the cgroup version of this host",
    );
    if is_unified(k3s)? {
        return Ok(supported);
    }
    let flags = settings.predict(k3s)?.flags();
    if allows_v1(&flags) {
        return Ok(supported);
    }

    // An upload can finish between the two queries.
    let has_binary = source_binary(k3s, source).await?.is_some();
    let unknown = "this host uses cgroup v1, and the version of the k3s binary is unknown";
    let hint = format!("for k3s 1.35 or later, {}", cgroup_v1_hint(k3s.syntax));
    match source_version(k3s, source).await {
        Some(version) => check_v1_support(k3s.syntax, &version, &flags).map(|()| supported),
        None if has_binary => Err(Error::failed(unknown).hint(hint)),
        None => Ok(PreflightFinding::warn(
            PreflightCheck::Cgroups,
            unknown,
            hint,
        )),
    }
}

/// Checks that the kubelet of the given k3s version and flags supports the cgroup version of this
/// host.
///
/// # Errors
/// Returns `Refused` with a hint if the host uses cgroup v1 and the kubelet rejects cgroup v1.
pub(crate) fn check_kubelet_cgroups(
    machine: &Machine,
    version: &K3sVersion,
    flags: &K3sFlags,
) -> Result<()> {
    if is_unified(machine)? {
        Ok(())
    } else {
        check_v1_support(machine.syntax, version, flags)
    }
}

/// Returns true if this host uses only cgroup v2 (the unified hierarchy).
fn is_unified(machine: &Machine) -> Result<bool> {
    machine.fs.exists("/sys/fs/cgroup/cgroup.controllers")
}

fn check_v1_support(syntax: OptionSyntax, version: &K3sVersion, flags: &K3sFlags) -> Result<()> {
    if version.minor() < V1_REJECTED_SINCE || allows_v1(flags) {
        return Ok(());
    }
    Err(Error::refused(format!(
        "this host uses cgroup v1, which the kubelet of k3s {version} rejects by default"
    ))
    .hint(cgroup_v1_hint(syntax)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_kubelets_require_a_flag_for_cgroup_v1() {
        let accepts = |version: &str, flags: &str| {
            check_v1_support(
                OptionSyntax::Flag,
                &version.parse().unwrap(),
                &K3sFlags::parse(flags),
            )
            .is_ok()
        };
        assert!(accepts("v1.34.9+k3s1", ""));
        assert!(!accepts("v1.35.0+k3s1", "--kubelet-arg=max-pods=9"));
        assert!(accepts(
            "v1.37.2+k3s1",
            "--kubelet-arg=max-pods=9 --kubelet-arg fail-cgroupv1=false"
        ));
    }
}
