//! Removes the kernels that apt marks as no longer needed. apt keeps the running kernel and the two
//! newest kernels.

use std::collections::BTreeSet;

use system::{Machine, Result};

use crate::apt::removal_command;
use crate::output::check_output;

/// The name prefixes of the apt packages that exist once per kernel release.
const VERSIONED_PREFIXES: [&str; 6] = [
    "linux-headers-",
    "linux-image-unsigned-",
    "linux-image-",
    "linux-modules-extra-",
    "linux-modules-",
    "linux-tools-",
];

/// An installed apt package that belongs to an old kernel that is no longer needed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OldKernelPackage {
    /// The name of the old kernel package, for example `linux-image-6.1.0-9-amd64`.
    name: String,
    /// The kernel release of the package, for example `6.1.0-9-amd64`.
    pub release: String,
}

impl OldKernelPackage {
    /// Also true for the headers that all flavors share, such as `6.1.0-9-common` and `6.8.0-31`.
    fn belongs_to(&self, kernel: &str) -> bool {
        let version = self
            .release
            .trim_end_matches("-unsigned")
            .trim_end_matches("-common");
        kernel
            .strip_prefix(version)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
    }
}

/// Returns the kernel packages that `apt-get autoremove` would remove, except for the packages of
/// the running, the confirmed and the pinned kernel. If the query fails, logs a warning and returns
/// no packages.
pub(crate) async fn old_kernels(host: &Machine) -> BTreeSet<OldKernelPackage> {
    query_old_kernels(host).await.unwrap_or_else(|e| {
        tracing::warn!("{}", e.chain());
        BTreeSet::new()
    })
}

async fn query_old_kernels(host: &Machine) -> Result<BTreeSet<OldKernelPackage>> {
    let out = host
        .run_monitored(&removal_command(&["-s", "autoremove"], []))
        .await?;
    check_output("list unused kernels", &out)?;

    let mut old = parse_old_kernels(&out.stdout, &host.kernel_release());
    for kept in updates_boot::kept_kernels(host)? {
        old.retain(|package| !package.belongs_to(&kept));
    }
    Ok(old)
}

/// Returns the names of the packages that an apt simulation would remove. Each removal is a line
/// such as `Remv linux-image-6.1.0-9-amd64 [6.1.27-1]`.
pub(crate) fn removed_names(simulated: &str) -> impl Iterator<Item = &str> {
    let lines = simulated
        .lines()
        .filter_map(|line| line.strip_prefix("Remv "));
    lines.filter_map(|line| line.split(' ').next())
}

fn parse_old_kernels(simulated: &str, running: &str) -> BTreeSet<OldKernelPackage> {
    removed_names(simulated)
        .filter_map(|name| parse_old_kernel(name, running))
        .collect()
}

/// Parses the name of a kernel package. Returns `None` for other packages and for the packages of
/// the running kernel.
fn parse_old_kernel(name: &str, running: &str) -> Option<OldKernelPackage> {
    let release = VERSIONED_PREFIXES
        .iter()
        .find_map(|start| name.strip_prefix(start))?;
    let release = release.split(':').next()?;
    // A metapackage such as `linux-image-amd64` has no release in the name.
    let is_release = release.starts_with(|first: char| first.is_ascii_digit());
    (is_release && release != running).then(|| OldKernelPackage {
        name: name.to_owned(),
        release: release.to_owned(),
    })
}

/// Removes old kernel packages. Removes nothing and logs a warning if apt would also remove other
/// packages.
pub(crate) async fn remove_kernels(host: &Machine, old: &BTreeSet<OldKernelPackage>) -> Result<()> {
    let names = || old.iter().map(|package| package.name.as_str());
    if old.is_empty() {
        return Ok(());
    }

    let simulated = host
        .run_monitored(&removal_command(&["-s", "remove"], names()))
        .await?;
    check_output("simulate the removal of old kernels", &simulated)?;

    let additional: Vec<_> = removed_names(&simulated.stdout)
        .filter(|name| !names().any(|n| n == *name))
        .collect();
    if !additional.is_empty() {
        tracing::warn!(
            "keeping old kernels, because removing them would also remove {}",
            additional.join(", ")
        );
        return Ok(());
    }

    tracing::info!(
        "removing old kernels: {}",
        names().collect::<Vec<_>>().join(", ")
    );
    let out = host
        .run_monitored(&removal_command(&["remove"], names()))
        .await?;
    check_output("remove old kernels", &out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_only_kernels_that_are_not_running() {
        let simulated = "NOTE: This is only a simulation!\nRemv libfoo1 [1-1]\nRemv linux-image-6.1.0-9-amd64 [6.1.27-1]\nRemv \
                         linux-image-unsigned-6.8.0-31-generic [6.8.0-31.31] []\nRemv linux-headers-6.1.0-10-amd64:amd64 [6.1.38-1]\nRemv \
                         linux-image-6.1.0-10-amd64 [6.1.38-1]\nRemv linux-image-amd64 [6.1.38-1]\nRemv linux-libc-dev [6.1.38-1]\n";
        let found = parse_old_kernels(simulated, "6.1.0-10-amd64");
        let found: Vec<_> = found
            .iter()
            .map(|k| (k.name.as_str(), k.release.as_str()))
            .collect();
        assert_eq!(
            found,
            [
                ("linux-image-6.1.0-9-amd64", "6.1.0-9-amd64"),
                ("linux-image-unsigned-6.8.0-31-generic", "6.8.0-31-generic"),
            ]
        );
    }
}
