//! Removes the kernels that apt marks as no longer needed. apt protects only kernels with the usual
//! package names, so this module also decides which releases stay.

use std::collections::BTreeSet;

use system::{Machine, Result};
use uapi_version::strverscmp;
use updates_api::UpdateImpact;
use updates_boot::flavor;

use crate::apt::removal_command;
use crate::kernel_names::has_release_in_name;
use crate::output::{check_output, unexpected_output};
use crate::reboot::kernel::{MODULES, installed_kernels};

/// The old kernels that apt can remove without affecting a package that is still needed.
#[derive(Debug, Default)]
pub(crate) struct OldKernels {
    packages: Vec<String>,
    /// The releases whose images are in `packages`, for example `6.1.0-9-amd64`.
    pub releases: BTreeSet<String>,
}

/// Returns the kernels to remove. If a query fails, logs a warning and keeps all kernels.
pub(crate) async fn old_kernels(host: &Machine) -> OldKernels {
    query_old_kernels(host).await.unwrap_or_else(|e| {
        tracing::warn!("keeping old kernels: {}", e.chain());
        OldKernels::default()
    })
}

async fn query_old_kernels(host: &Machine) -> Result<OldKernels> {
    let mut releases = module_releases(host)?;
    let kept = kept_releases(host)?;

    let mut unneeded = simulate_removal(host, "autoremove", &[]).await?;
    unneeded.retain(|name| !belongs_to_any(name, &kept));
    let mut selected = unneeded.clone();
    selected.retain(|name| belongs_to_any(name, &releases));
    if selected.is_empty() {
        return Ok(OldKernels::default());
    }

    // The removal can include a package without a release, such as the metapackage of an old series.
    let packages = simulate_removal(host, "remove", &selected).await?;
    if let Some(needed) = packages.iter().find(|name| !unneeded.contains(name)) {
        tracing::warn!("keeping old kernels, because removing them would also remove {needed}");
        return Ok(OldKernels::default());
    }

    releases.retain(|release| packages.iter().any(|name| is_image_of(name, release)));
    Ok(OldKernels { packages, releases })
}

/// Returns the releases that have a module directory, even if only their headers are left.
fn module_releases(host: &Machine) -> Result<BTreeSet<String>> {
    let mut releases = BTreeSet::new();
    for directory in MODULES {
        for path in host.fs.entries(directory)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.starts_with(|c: char| c.is_ascii_digit()) {
                releases.insert(name.into_owned());
            }
        }
    }
    Ok(releases)
}

/// Returns the running, the default, the confirmed and the pinned release, and the newest other
/// release of the running flavor. That release either boots next or is the fallback.
fn kept_releases(host: &Machine) -> Result<BTreeSet<String>> {
    let running = host.kernel_release();
    let newest_other = installed_kernels(host)?
        .into_iter()
        .map(|(release, _)| release)
        .filter(|release| *release != running && flavor(release) == flavor(&running))
        .max_by(|a, b| strverscmp(a, b));

    let mut kept = BTreeSet::from([running]);
    kept.extend(newest_other);
    kept.extend(updates_boot::default_kernel(host)?);
    kept.extend(updates_boot::kept_kernels(host)?);
    Ok(kept)
}

async fn simulate_removal(host: &Machine, command: &str, names: &[String]) -> Result<Vec<String>> {
    let argv = removal_command(&["-s", command], names.iter().map(String::as_str));
    let out = host.run_monitored(&argv).await?;
    check_output("simulate the removal of old kernels", &out)?;
    Ok(removed_names(&out.stdout)?
        .into_iter()
        .map(str::to_owned)
        .collect())
}

/// Returns the names of the packages that an apt simulation would remove. Each removal is a line
/// such as `Remv linux-image-6.1.0-9-amd64 [6.1.27-1]`, or starts with `Purg` if the host sets
/// `APT::Get::Purge`. Fails if apt's summary counts more removals.
pub(crate) fn removed_names(simulated: &str) -> Result<Vec<&str>> {
    let names: Vec<_> = simulated
        .lines()
        .filter_map(|line| line.strip_prefix("Remv ").or(line.strip_prefix("Purg ")))
        .filter_map(|line| line.split(' ').next())
        .collect();

    let counts_more = |line: &&str| removal_count(line).is_some_and(|count| count > names.len());
    match simulated.lines().find(counts_more) {
        Some(summary) => Err(unexpected_output(
            "the removals of `apt-get --simulate`",
            summary,
        )),
        None => Ok(names),
    }
}

/// Parses a summary such as `0 upgraded, 0 newly installed, 2 to remove and 5 not upgraded.`
fn removal_count(line: &str) -> Option<usize> {
    let (start, _) = line.split_once(" to remove and ")?;
    start.rsplit(' ').next()?.parse().ok()
}

fn belongs_to_any(package: &str, releases: &BTreeSet<String>) -> bool {
    releases.iter().any(|release| belongs_to(package, release))
}

/// Also true for the packages that all flavors share, such as `linux-headers-6.1.0-9-common` and
/// `linux-tools-6.8.0-31`.
fn belongs_to(package: &str, release: &str) -> bool {
    let name = package.split_once(':').map_or(package, |(name, _)| name);
    let shared = name.split_once("-common").map_or(name, |(start, _)| start);
    let version: Vec<_> = release
        .split('-')
        .take_while(|part| part.starts_with(|c: char| c.is_ascii_digit()))
        .collect();

    has_release_in_name(name, release)
        || name.starts_with("linux-") && shared.ends_with(&format!("-{}", version.join("-")))
}

/// Headers and additional modules free no space in `/boot`.
fn is_image_of(package: &str, release: &str) -> bool {
    belongs_to(package, release)
        && UpdateImpact::of_package(package) == Some(UpdateImpact::Kernel)
        && !package.contains("-modules-")
}

pub(crate) async fn remove_kernels(host: &Machine, old: &OldKernels) -> Result<()> {
    if old.packages.is_empty() {
        return Ok(());
    }

    tracing::info!("removing old kernels: {}", old.packages.join(", "));
    let argv = removal_command(&["remove"], old.packages.iter().map(String::as_str));
    check_output("remove old kernels", &host.run_monitored(&argv).await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::scripted;

    /// The names follow Debian 12, the backports of Debian 13, Ubuntu 24.04 and Proxmox VE 9.
    #[test]
    fn a_package_belongs_to_the_release_in_its_name() {
        for (package, release) in [
            ("linux-headers-6.1.0-N-amd64:amd64", "6.1.0-N-amd64"),
            ("linux-headers-6.1.0-N-common", "6.1.0-N-cloud-amd64"),
            ("linux-binary-7.2.N+deb13-amd64", "7.2.N+deb13-amd64"),
            ("linux-image-unsigned-6.8.0-N-generic", "6.8.0-N-generic"),
            ("linux-modules-nvidia-580-6.8.0-N-aws", "6.8.0-N-aws"),
            ("linux-tools-6.8.0-N", "6.8.0-N-generic"),
            ("proxmox-kernel-6.14.8-N-pve-signed", "6.14.8-N-pve"),
        ] {
            let package = package.replace('N', "1");
            assert!(belongs_to(&package, &release.replace('N', "1")));
            assert!(!belongs_to(&package, &release.replace('N', "11")));
        }
    }

    /// `APT::VersionedKernelPackages` of apt 2.6 does not match `proxmox-kernel-RELEASE-signed`.
    #[tokio::test]
    async fn keeps_the_running_kernel_the_newest_kernel_and_needed_packages() {
        let script = r#"case "$*" in
            *autoremove) printf 'Remv %s\n' libfoo1 linux-image-amd64 linux-libc-dev
                printf 'Remv proxmox-kernel-%s-signed\n' $(ls lib/modules) ;;
            *) while [ "$1" != remove ]; do shift; done; shift
                printf 'Remv %s\n' "$@" $(cat dependents) ;;
        esac"#;
        let root = tempfile::tempdir().unwrap();
        let host = scripted(root.path(), &[("apt-get", script)]);
        let running = host.kernel_release();
        for prefix in ["", "1", "2"] {
            host.fs
                .create_dir_all(format!("/lib/modules/{prefix}{running}/kernel"))
                .unwrap();
        }

        let old = query_old_kernels(&host).await.unwrap();
        assert_eq!(old.packages, [format!("proxmox-kernel-1{running}-signed")]);
        assert_eq!(Vec::from_iter(old.releases), [format!("1{running}")]);

        host.fs.write("/dependents", "needed").unwrap();
        let old = query_old_kernels(&host).await.unwrap();
        assert!(old.packages.is_empty() && old.releases.is_empty());
    }

    #[test]
    fn an_unrecognized_removal_is_an_error() {
        let summary = "0 upgraded, 0 newly installed, 2 to remove and 5 not upgraded.";
        let known = format!("Reading package lists...\n{summary}\nRemv a [1]\nPurg b [1]\n");
        assert_eq!(removed_names(&known).unwrap(), ["a", "b"]);

        let error = removed_names(&known.replace("Remv", "Remove")).unwrap_err();
        assert!(error.chain().contains(summary));
    }

    #[tokio::test]
    async fn keeps_all_kernels_if_the_simulation_is_unrecognized() {
        let root = tempfile::tempdir().unwrap();
        let script = "echo 'Removing: linux-image-1.0-1-amd64'";
        let host = scripted(root.path(), &[("apt-get", script)]);
        host.fs.create_dir_all("/lib/modules/1.0-1-amd64").unwrap();

        assert!(old_kernels(&host).await.packages.is_empty());
    }
}
