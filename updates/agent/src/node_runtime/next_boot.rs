//! Checks that the next boot would bring Kubernetes back.

use std::path::{Path, PathBuf};

use system::{Machine, Result};
use updates_api::ServiceName;
use updates_api::api::BootCheck;
use updates_boot::check::{BootProblem, disabled_units, swap_at_boot, swap_settings};
use updates_packages::describe_boot_check;

use super::k3s_node::K3sHost;
use super::value::{Kubelet, NodeRuntime};
use super::{certificates, kubelet_config, skew};

const UNITS: &str = "/etc/systemd/system";

/// Returns the findings of the checks other than `skipped`, with their remedies. A check that cannot run
/// is also a finding.
pub(crate) async fn obstacle(
    host: &K3sHost,
    runtime: &NodeRuntime,
    skipped: &[BootCheck],
) -> Option<String> {
    let mut messages = Vec::new();
    for &name in BootCheck::ALL.iter().filter(|name| !skipped.contains(name)) {
        let findings = match (name, unsupervised_kubelet(runtime)) {
            (BootCheck::Kubelet, _) => kubelet_problems(host, runtime).await,
            (BootCheck::Swap, Some(kubelet)) => fatal_swap(host, kubelet).await,
            (BootCheck::Certificates, Some(kubelet)) => {
                let files: Vec<_> = runtime.certificates.values().flatten().collect();
                certificates::expired(host, kubelet, &files)
            }
            _ => continue,
        };
        messages.extend(describe_boot_check(name, findings));
    }
    (!messages.is_empty()).then(|| messages.join("; "))
}

/// Returns the paths whose modification can change the result of [`obstacle`].
///
/// The directories of the units are not among them, because smartup enables its own units there.
pub(crate) fn settings(host: &Machine, runtime: &NodeRuntime) -> Vec<PathBuf> {
    let units = Path::new(UNITS);
    let wants = units.join("multi-user.target.wants");
    let mut paths = Vec::new();
    for unit in &runtime.boot_units {
        paths.extend([units.join(unit.as_str()), wants.join(unit.as_str())]);
    }

    if let Some(kubelet) = unsupervised_kubelet(runtime) {
        paths.push(kubelet.kubeconfig.clone());
        paths.extend(kubelet_config::config_files(host, &kubelet.arguments).unwrap_or_default());
        paths.extend(swap_settings(host));
        let files = runtime.certificates.values().flatten();
        paths.extend(files.map(|file| file.path.clone()));
    }
    paths
}

/// A supervisor lets its kubelet tolerate swap, and renews all certificates at its start.
fn unsupervised_kubelet(runtime: &NodeRuntime) -> Option<&Kubelet> {
    (runtime.kubelet.as_ref()).filter(|kubelet| !kubelet.is_supervised)
}

async fn kubelet_problems(host: &K3sHost, runtime: &NodeRuntime) -> Result<Vec<BootProblem>> {
    let units: Vec<_> = runtime.boot_units.iter().map(ServiceName::as_str).collect();
    let mut findings = disabled_units(host, &units).await?;
    if unsupervised_kubelet(runtime).is_some() {
        findings.extend(skew::pending_kubelet(host, runtime).await?);
    }
    Ok(findings)
}

async fn fatal_swap(host: &Machine, kubelet: &Kubelet) -> Result<Vec<BootProblem>> {
    // Every distribution that embeds the kubelet in another binary tolerates swap.
    let fails = kubelet_config::fails_with_swap(host, &kubelet.arguments);
    if kubelet.arguments.is_empty() || matches!(fails, Ok(false)) {
        return Ok(Vec::new());
    }

    let findings = swap_at_boot(host, kubelet.unit.as_str()).await?;
    // Without swap, an unreadable setting does not matter.
    if !findings.is_empty() {
        fails?;
    }
    Ok(findings)
}
