//! Finds the packages whose downgrade can do more harm than their update, because they keep state
//! outside their own files.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;

use serde::{Deserialize, Serialize};
use system::{Machine, Result, if_found};
use updates_api::{PackageId, UpdateImpact, matches_wildcard};

use super::rules;
use crate::effects::is_driver;
use crate::output::read_lossy;
use crate::{Downgrader, PackageChange};

const FIRMWARE: &str = "/sys/firmware/efi";
const VARIABLES: &str = "/sys/firmware/efi/efivars";
const SECURE_BOOT: &str = "SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c";

/// These packages count as boot loaders regardless of their files. Some of them only have the scripts
/// that copy a loader to the EFI system partition.
const BOOT_LOADERS: [&str; 4] = ["shim", "shim-*", "grub-*", "grub2*"];
/// The EFI system partition, and the directories from which distributions fill that partition.
const LOADER_DIRECTORIES: [&str; 4] = ["/boot", "/efi", "/usr/lib/efi", "/usr/share/efi"];

/// The names of the packages of an update that have a special role, according to their files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Roles {
    /// The services from outside the distribution, except for container runtimes and drivers.
    pub vendor_services: BTreeSet<String>,
    pub boot_loaders: BTreeSet<String>,
}

impl Roles {
    /// Examines the installed builds that `changes` would replace.
    pub(super) async fn of(
        host: &Machine,
        downgrader: &dyn Downgrader,
        changes: &BTreeSet<PackageChange>,
    ) -> Result<Self> {
        let replaced = changes.iter().filter_map(|change| change.from.as_ref());
        let names: BTreeSet<_> = replaced
            .filter(|build| !build.is_kernel())
            .map(PackageId::name)
            .collect();

        let mut roles = Self::default();
        let mut services = BTreeSet::new();
        for (name, paths) in downgrader.installed_files(host, &names).await? {
            let paths: Vec<_> = paths.iter().map(Path::new).collect();
            if paths.iter().copied().any(is_signed_loader) {
                roles.boot_loaders.insert(name);
            } else if UpdateImpact::of_package(&name).is_none()
                && has_daemon(host, &paths)?
                && !paths.iter().copied().any(is_runtime_or_driver)
            {
                let updates = changes.iter().map(|change| &change.to);
                services.extend(updates.filter(|new| new.name() == name).cloned());
            }
        }

        if !services.is_empty() {
            let builds = downgrader.vendor_builds(host, &services).await?;
            roles.vendor_services.extend(rules::names(&builds));
        }
        Ok(roles)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.vendor_services.is_empty() && self.boot_loaders.is_empty()
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.vendor_services.extend(other.vendor_services);
        self.boot_loaders.extend(other.boot_loaders);
    }

    /// Returns true if a downgrade can leave the package unable to read its data.
    pub(super) fn migrates_data(&self, build: &PackageId) -> bool {
        rules::migrates_data(build) || self.vendor_services.contains(build.name())
    }

    /// Returns the `builds` whose predecessors the firmware can refuse after a boot. With Secure Boot,
    /// shim stores the lowest accepted generation of each boot loader in the firmware (SBAT).
    pub(super) fn enforced_loaders(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
    ) -> BTreeSet<PackageId> {
        let mut loaders = builds.clone();
        loaders.retain(|build| {
            self.boot_loaders.contains(build.name())
                || BOOT_LOADERS
                    .iter()
                    .any(|pattern| matches_wildcard(pattern, build.name()))
        });
        if !loaders.is_empty() && is_secure_boot_off(host) {
            loaders.clear();
        }
        loaders
    }
}

/// Returns false if Secure Boot is on, or if its state is unknown.
fn is_secure_boot_off(host: &Machine) -> bool {
    if host.fs.exists(FIRMWARE).is_ok_and(|exists| !exists) {
        return true;
    }

    match if_found(host.fs.read(format!("{VARIABLES}/{SECURE_BOOT}"))) {
        // The value follows four bytes of attributes.
        Ok(Some(variable)) => variable.get(4) == Some(&0),
        // The directory is empty if efivarfs is not mounted.
        Ok(None) => host.fs.entries(VARIABLES).is_ok_and(|all| !all.is_empty()),
        Err(_) => false,
    }
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension()
        .is_some_and(|own| own.eq_ignore_ascii_case(extension))
}

/// Other EFI binaries do not count, because systemd includes an unsigned systemd-boot that few hosts use.
fn is_signed_loader(path: &Path) -> bool {
    file_name(path).contains(".efi.signed")
        || has_extension(path, "efi") && LOADER_DIRECTORIES.iter().any(|d| path.starts_with(d))
}

fn is_in(path: &Path, directory: &str) -> bool {
    path.parent().is_some_and(|own| own.ends_with(directory))
}

fn is_runtime_or_driver(path: &Path) -> bool {
    let name = file_name(path);
    let is_runtime = matches!(
        UpdateImpact::of_package(name),
        Some(UpdateImpact::Containerd | UpdateImpact::Docker | UpdateImpact::K3s)
    );
    is_runtime && (is_in(path, "bin") || is_in(path, "sbin"))
        || path.to_str().is_some_and(is_driver)
}

/// Returns true if a package with these `paths` has a service that keeps running.
fn has_daemon(host: &Machine, paths: &[&Path]) -> Result<bool> {
    let mut units = paths.to_vec();
    units.retain(|path| is_in(path, "systemd/system") && has_extension(path, "service"));
    if units.is_empty() {
        return Ok(paths.iter().any(|path| is_in(path, "init.d")));
    }

    for unit in units {
        let text = read_lossy(host, unit)?;
        let is_oneshot = text.lines().any(|line| line.trim() == "Type=oneshot");
        if !is_oneshot {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::scripted;
    use crate::zypper::Zypper;

    #[tokio::test]
    async fn the_files_and_the_vendor_determine_the_roles() {
        let rpm = r#"case $1 in
            -qa) printf '%s\n' 'glibc Own' 'sshd Own' 'loki A' 'old A' 'once A' 'cli A' 'engine A' 'gpu A' 'tailscale A' ;;
            *) p() { printf '%s 0:1-1 noarch\037%s\n\037\036' "$1" "$2"; }
               for name in sshd loki engine gpu tailscale; do p $name /lib/systemd/system/$name.service; done
               p old /etc/init.d/old; p once /lib/systemd/system/once.service; p cli /usr/bin/cli
               p engine /opt/bin/containerd; p gpu /usr/lib/modules/1/gpu.ko.xz
               p first /boot/efi/EFI/BOOT/BOOTX64.EFI; p second /usr/lib/second/x64.efi.signed
               case "$*" in *nvidia-boot*) p nvidia-boot /boot/efi/board.efi ;; esac
               p udev /usr/lib/systemd/boot/efi/systemd-bootx64.efi ;;
            esac"#;
        let root = tempfile::tempdir().unwrap();
        let host = scripted(root.path(), &[("rpm", rpm)]);
        host.fs.create_dir_all("/lib/systemd/system").unwrap();
        let unit = "/lib/systemd/system/once.service";
        host.fs.write(unit, "[Service]\nType=oneshot\n").unwrap();

        let change = |name: &str| PackageChange {
            from: Some(format!("{name}-1-1.noarch").parse().unwrap()),
            to: format!("{name}-2-1.noarch").parse().unwrap(),
        };
        let names =
            "sshd loki old once cli engine gpu first second udev tailscale nvidia-boot".split(' ');
        let changes = names.map(change).collect();

        let roles = Roles::of(&host, &Zypper, &changes).await.unwrap();
        assert_eq!(Vec::from_iter(roles.vendor_services), ["loki", "old"]);
        assert_eq!(
            Vec::from_iter(roles.boot_loaders),
            ["first", "nvidia-boot", "second"]
        );
    }

    #[test]
    fn secure_boot_is_off_only_with_evidence() {
        let root = tempfile::tempdir().unwrap();
        let host = scripted(root.path(), &[]);
        assert!(is_secure_boot_off(&host));

        host.fs.create_dir_all(VARIABLES).unwrap();
        assert!(!is_secure_boot_off(&host));

        for (name, value, is_off) in [
            ("Other", 1_u8, true),
            (SECURE_BOOT, 0, true),
            (SECURE_BOOT, 1, false),
        ] {
            let path = format!("{VARIABLES}/{name}");
            host.fs.write(path, [6, 0, 0, 0, value]).unwrap();
            assert_eq!(is_secure_boot_off(&host), is_off, "{name}={value}");
        }
    }
}
