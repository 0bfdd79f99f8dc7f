//! Finds the updates that are installed, but whose old version is still running.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use system::{Machine, Result};
use updates_api::api::{BlockCause, SecurityFix};
use updates_api::{FoundUpdate, PackageId, ServiceName};

use super::REBOOT_REQUIRED;
use super::kernel::{RunningKernel, unused_kernel};
use crate::PackageManager;

/// The paths of the replaced binaries and libraries that each service still uses.
pub type ReplacedFiles = BTreeMap<ServiceName, BTreeSet<String>>;

/// The maximum number of services in a message. Three unit names fit in the API's 1024 characters.
const MAX_LISTED_SERVICES: usize = 3;

/// Returns the installed builds that wait for a reboot or for the restart of one of `services`.
///
/// # Errors
/// Fails if the boot time or the installed packages cannot be determined.
pub async fn updates_not_running(
    host: &Machine,
    manager: &dyn PackageManager,
    services: &ReplacedFiles,
) -> Result<Vec<FoundUpdate<PackageId>>> {
    let running = RunningKernel::detect(host)?;
    let is_current = services.is_empty()
        && !host.fs.exists(REBOOT_REQUIRED)?
        && unused_kernel(host, &running)?.is_none();
    if is_current {
        return Ok(Vec::new());
    }

    let packages = InstalledPackages {
        host,
        manager,
        builds: manager.installed(host).await?,
    };
    packages.not_running(&running, services).await
}

struct InstalledPackages<'a> {
    host: &'a Machine,
    manager: &'a dyn PackageManager,
    builds: BTreeSet<PackageId>,
}

impl InstalledPackages<'_> {
    async fn not_running(
        &self,
        running: &RunningKernel,
        services: &ReplacedFiles,
    ) -> Result<Vec<FoundUpdate<PackageId>>> {
        let mut found = Vec::new();
        if let Some((release, installed_at)) = unused_kernel(self.host, running)? {
            found.push(self.kernel(&release, installed_at, running).await?);
        }

        // The list is optional, and does not count without the sentinel file.
        let files = &self.host.fs;
        let requests = files
            .read_to_string(format!("{REBOOT_REQUIRED}.pkgs"))
            .unwrap_or_default();
        for build in &self.builds {
            if requests.lines().any(|name| name == build.name()) && files.exists(REBOOT_REQUIRED)? {
                let message = "the update is installed, but requires a reboot";
                found.push(waiting(build.clone(), message.into()));
            }
        }

        let mut users = BTreeMap::<_, Vec<&str>>::new();
        for (service, files) in services {
            for build in self.owners(files).await? {
                users.entry(build).or_default().push(service.as_str());
            }
        }
        found.extend(users.into_iter().map(|(build, services)| {
            let message = format!(
                "the update is installed, but the old version is still running. Reboot the host, \
                 or restart {} and check for updates again",
                config::shorten_list(&services, MAX_LISTED_SERVICES, ", ")
            );
            waiting(build, message)
        }));

        let mut listed = BTreeSet::new();
        found.retain(|update| listed.insert(update.name.clone()));
        Ok(found)
    }

    /// Describes a kernel that is not running. The kernel always counts as a security fix, because
    /// package managers compare advisories only with the installed kernel.
    async fn kernel(
        &self,
        release: &str,
        installed_at: Timestamp,
        running: &RunningKernel,
    ) -> Result<FoundUpdate<PackageId>> {
        let images = [
            format!("/boot/vmlinuz-{release}"),
            format!("/usr/lib/modules/{release}/vmlinuz"),
        ];
        let build = match self.owners(&images.into()).await?.pop() {
            Some(build) => build,
            None => format!("kernel={}", release.replace('_', ".")).parse()?,
        };

        let kernels = updates_boot::kernels(self.host).unwrap_or_default();
        let remedy = if kernels.withheld.contains(release) {
            "The new kernel is suspect or banned. Wait for a later kernel, or allow another trial \
             boot with `smartup updates unban VERSION`"
        } else if installed_at < running.booted && kernels.confirmed.is_none() {
            "The last boot did not start the new kernel. Correct the default entry of the boot \
             loader, and reboot the host"
        } else if kernels.pinned.is_some_and(|pinned| pinned != release) {
            "An older kernel is pinned. Correct the default entry of the boot loader, and reboot \
             the host"
        } else {
            "The host requires a reboot"
        };

        let old = if release == running.release {
            "an older build"
        } else {
            &running.release
        };
        let message = format!("kernel {release} is installed, but {old} is running. {remedy}");

        Ok(FoundUpdate {
            security: Some(SecurityFix {
                since: Some(installed_at.into()),
                inherited: true,
                ..SecurityFix::default()
            }),
            ..waiting(build, message)
        })
    }

    /// Returns the installed builds that contain the successors of `files`.
    async fn owners(&self, files: &BTreeSet<String>) -> Result<Vec<PackageId>> {
        let paths = files.iter().flat_map(|f| packaged_paths(f)).collect();
        self.manager.owners(self.host, &paths, &self.builds).await
    }
}

fn waiting(build: PackageId, message: String) -> FoundUpdate<PackageId> {
    FoundUpdate {
        blocked: Some((BlockCause::NotRunning, message)),
        ..build.into()
    }
}

/// Returns the paths under which a package may list the successor of a replaced file. The replaced
/// file can have a temporary suffix of rpm or dpkg. An update of `libz.so.1.2` may keep only the link
/// `libz.so.1`. Older packages list `/lib` instead of `/usr/lib`.
pub fn packaged_paths(file: &str) -> impl Iterator<Item = &str> {
    let file = [";", ".dpkg-"].iter().fold(file, |file, suffix| {
        file.split_once(suffix).map_or(file, |(file, _)| file)
    });
    let links = std::iter::successors(Some(file), |path| {
        let (shorter, _) = path.rsplit_once('.')?;
        shorter.contains(".so.").then_some(shorter)
    });
    links.flat_map(|path| [path, path.strip_prefix("/usr").unwrap_or(path)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apt::Apt;
    use crate::dnf::Dnf;
    use crate::reboot::kernel::{KernelStatus, kernel_status};
    use crate::scripted::scripted;

    /// Returns a kernel that booted after the installation of all kernels.
    fn running(release: &str) -> RunningKernel {
        RunningKernel {
            release: release.into(),
            build: "#1".into(),
            booted: Timestamp::MAX,
        }
    }

    fn packages<'a>(
        host: &'a Machine,
        manager: &'a dyn PackageManager,
        builds: &str,
    ) -> InstalledPackages<'a> {
        let builds = builds.split(' ').map(|b| b.parse().unwrap()).collect();
        InstalledPackages {
            host,
            manager,
            builds,
        }
    }

    #[tokio::test]
    async fn a_kernel_that_the_boot_loader_skips_is_missing_without_another_reboot() {
        let root = tempfile::tempdir().unwrap();
        let host = scripted(
            root.path(),
            &[("rpm", "echo kernel-core=5.14-10.el9.x86_64")],
        );
        for release in ["5.14-9.el9", "5.14-10.el9", "5.14-11.el9+debug"] {
            host.fs
                .create_dir_all(format!("/lib/modules/{release}/kernel"))
                .unwrap();
        }
        let builds = "kernel-core-5.14-9.el9.x86_64 kernel-core-5.14-10.el9.x86_64";
        let (packages, none) = (packages(&host, &Dnf::V4, builds), BTreeMap::new());

        let old = running("5.14-9.el9");
        let found = packages.not_running(&old, &none).await.unwrap().remove(0);
        assert_eq!(found.name.to_string(), "kernel-core-5.14-10.el9.x86_64");
        assert!(found.security.is_some());
        insta::assert_snapshot!(found.blocked.unwrap().1, @"kernel 5.14-10.el9 is installed, but 5.14-9.el9 is running. The last boot did not start the new kernel. Correct the default entry of the boot loader, and reboot the host");
        assert_eq!(kernel_status(&host, &old).unwrap(), KernelStatus::Current);

        let new = running("5.14-10.el9");
        assert_eq!(packages.not_running(&new, &none).await.unwrap(), []);
    }

    #[tokio::test]
    async fn never_advises_to_make_an_unconfirmed_kernel_the_default() {
        let root = tempfile::tempdir().unwrap();
        let host = scripted(root.path(), &[("dpkg-query", "exit 1")]);
        let packages = packages(&host, &Apt, "bash=5");
        let write = |path: &str, text: &str| {
            host.fs
                .create_dir_all(std::path::Path::new(path).parent().unwrap())
                .unwrap();
            host.fs.write(path, text).unwrap();
        };
        write("/proc/sys/kernel/random/boot_id", "b");
        write("/proc/cmdline", "");

        for (withheld, advice) in [("6.3", "requires a reboot"), ("6.2", "a later kernel")] {
            let record = serde_json::json!({
                "confirmed": "6.1", "confirmedIn": "b", "withheld": [withheld],
                "ownDefault": { "value": "", "overrides": [] }
            });
            write("/var/lib/smartup/boot/state.json", &record.to_string());

            let (_, message) = packages
                .kernel("6.2", Timestamp::UNIX_EPOCH, &running("6.1"))
                .await
                .unwrap()
                .blocked
                .unwrap();
            assert!(message.contains(advice), "{message}");
        }
    }

    #[tokio::test]
    async fn a_reboot_alone_is_no_remedy_if_an_older_kernel_is_pinned() {
        let root = tempfile::tempdir().unwrap();
        let host = scripted(root.path(), &[("dpkg-query", "exit 1")]);
        let packages = packages(&host, &Apt, "bash=5");
        for directory in ["/proc", "/boot/grub2", "/boot/loader/entries"] {
            host.fs.create_dir_all(directory).unwrap();
        }
        let write = |path: &str, text: &str| host.fs.write(path, text).unwrap();
        write("/proc/cmdline", "BOOT_IMAGE=/vmlinuz");
        let (old, new) = ("6.1.0-9-amd64", "6.1.0-10-amd64");
        for release in [old, new] {
            let entry = format!("/boot/loader/entries/{release}.conf");
            write(&entry, &format!("linux /vmlinuz-{release}"));
        }

        let running = RunningKernel {
            booted: Timestamp::UNIX_EPOCH,
            ..running(old)
        };
        for (default, advice) in [("0", "requires a reboot"), (old, "older kernel is pinned")] {
            write(
                "/boot/grub2/grub.cfg",
                &format!("set default={default}\nblscfg"),
            );
            let found = packages.kernel(new, Timestamp::now(), &running).await;
            let (_, message) = found.unwrap().blocked.unwrap();
            assert!(message.contains(advice), "{message}");
        }
    }

    #[tokio::test]
    async fn lists_the_packages_that_wait_for_a_reboot_or_a_restart() {
        let root = tempfile::tempdir().unwrap();
        let search =
            r#"for f; do [ "$f" = /lib/libz.so.1 ] && echo "zlib1g:amd64: $f"; done; exit 1"#;
        let host = scripted(root.path(), &[("dpkg-query", search)]);
        host.fs.create_dir("/run").unwrap();
        crate::request_reboot(&host, "dbus").unwrap();
        let files = ["/usr/lib/libz.so.1.2.13.dpkg-new", "/opt/own"].map(str::to_owned);
        let services = [("nginx.service".parse().unwrap(), files.into())].into();

        let packages = packages(&host, &Apt, "bash=5 dbus=2 zlib1g=1.3");
        let found = packages
            .not_running(&running("6.1"), &services)
            .await
            .unwrap();
        let names: Vec<_> = found.iter().map(|u| u.name.to_string()).collect();
        assert_eq!(names, ["dbus=2", "zlib1g=1.3"]);
        assert!(
            found[1]
                .blocked
                .as_ref()
                .unwrap()
                .1
                .contains("restart nginx.service")
        );
    }
}
