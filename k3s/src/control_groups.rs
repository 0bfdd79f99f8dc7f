//! Control groups of v1, on which newer kubelets do not start by themselves.

use std::path::Path;

use cluster::{K3sSource, PreflightCheck};
use engine::{Error, HostOption, PreflightFinding, Result};

use crate::skew::ComparableVersion;
use crate::{K3sFlags, K3sSettings, source_version};

/// The first minor version whose kubelet refuses control groups of v1 unless it is told otherwise
/// (kubelet's `failCgroupV1`).
const REFUSED_FROM: (u64, u64) = (1, 35);
/// Kubelet argument that allows control groups of v1.
const ALLOWED: &str = "fail-cgroupv1=false";

/// The check that k3s's kubelet will start with this host's control groups; None where k3s's
/// version cannot be told yet.
pub async fn control_groups(
    settings: &K3sSettings,
    source: &K3sSource,
) -> Option<PreflightFinding> {
    let flags = settings.predict().ok()?.flags();
    // k3s is started for its version only where that matters
    let starts = if is_unified() || allows_v1(&flags) {
        Ok(())
    } else {
        takes_v1(&source_version(source).await?.parse().ok()?, &flags)
    };
    Some(match starts {
        Ok(()) => PreflightFinding::ok(
            PreflightCheck::Cgroups,
            "the kubelet supports the cgroup version of this host",
        ),
        Err(e) => PreflightFinding::fail(PreflightCheck::Cgroups, &e),
    })
}

/// True if a kubelet of this version, with these flags of k3s, starts with this host's control
/// groups.
///
/// # Errors
/// Refused, with what to do.
pub(crate) fn kubelet_starts(version: &ComparableVersion, flags: &K3sFlags) -> Result<()> {
    if is_unified() {
        Ok(())
    } else {
        takes_v1(version, flags)
    }
}

/// True if this host has control groups of v2 alone.
fn is_unified() -> bool {
    Path::new("/sys/fs/cgroup/cgroup.controllers").exists()
}

fn allows_v1(flags: &K3sFlags) -> bool {
    flags.values("--kubelet-arg").any(|arg| arg == ALLOWED)
}

fn takes_v1(version: &ComparableVersion, flags: &K3sFlags) -> Result<()> {
    if version.minor() < REFUSED_FROM || allows_v1(flags) {
        return Ok(());
    }
    Err(Error::refused(format!(
        "this host uses cgroup v1, which the kubelet of k3s {version} rejects by default"
    ))
    .hint(cgroup_v1_hint()))
}

/// Returns the hint for a kubelet that refuses cgroup v1.
pub(crate) fn cgroup_v1_hint() -> String {
    format!(
        "boot the host with systemd.unified_cgroup_hierarchy=1, or run {} with {}",
        engine::setup_command(),
        HostOption::K3sArg.with_value(&format!("--kubelet-arg={ALLOWED}"))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_kubelets_have_to_be_told() {
        let takes = |version: &str, flags: &str| {
            takes_v1(&version.parse().unwrap(), &K3sFlags::parse(flags)).is_ok()
        };
        assert!(takes("v1.34.9+k3s1", ""));
        assert!(!takes("v1.35.0+k3s1", "--kubelet-arg=max-pods=9"));
        assert!(takes(
            "v1.37.2+k3s1",
            "--kubelet-arg=max-pods=9 --kubelet-arg fail-cgroupv1=false"
        ));
    }
}
