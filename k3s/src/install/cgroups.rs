//! Checks for cgroup v1, which newer kubelets reject by default.

use cluster::{K3sSource, K3sVersion, PreflightCheck};
use engine::{Error, Machine, OptionSyntax, PreflightFinding, Result};

use crate::settings::cgroup_v1::{allows_v1, cgroup_v1_hint};
use crate::{K3sFlags, K3sHost, K3sSettings, source_version};

/// The first Kubernetes minor version whose kubelet rejects cgroup v1 by default (kubelet setting
/// `failCgroupV1`).
const V1_REJECTED_SINCE: (u64, u64) = (1, 35);

/// Checks that the kubelet supports the cgroup version of this host. Returns `None` if the k3s
/// settings or the k3s version cannot be determined yet.
pub async fn check_cgroups(
    k3s: &K3sHost,
    settings: &K3sSettings,
    source: &K3sSource,
) -> Option<PreflightFinding> {
    let flags = settings.predict(k3s).ok()?.flags();
    // Determining the version can require running k3s, so the version is read only if necessary.
    let result = if is_unified(k3s).ok()? || allows_v1(&flags) {
        Ok(())
    } else {
        check_v1_support(k3s.syntax, &source_version(k3s, source).await?, &flags)
    };
    Some(match result {
        Ok(()) => PreflightFinding::ok(
            PreflightCheck::Cgroups,
            "the kubelet supports the cgroup version of this host",
        ),
        Err(e) => PreflightFinding::fail(PreflightCheck::Cgroups, &e),
    })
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
