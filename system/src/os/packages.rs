//! Detects the package manager of a host, and runs the commands that install and remove a package.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::{CommandOutput, Error, Machine, Result};

/// The locations of os-release(5). The first readable file applies.
pub const OS_RELEASE_PATHS: [&str; 2] = ["/etc/os-release", "/usr/lib/os-release"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackageInstaller {
    /// APT, on Debian and Ubuntu.
    Apt,
    /// DNF, on Fedora and on RHEL 8 and later.
    Dnf,
    /// YUM, on RHEL 7 and Virtuozzo 7.
    Yum,
    /// Zypper, on SUSE.
    Zypper,
    /// pacman, on Arch Linux.
    Pacman,
}

impl PackageInstaller {
    /// All supported package managers, in detection order.
    const ALL: [Self; 5] = [Self::Apt, Self::Dnf, Self::Yum, Self::Zypper, Self::Pacman];

    /// Detects the native package manager of this host among the package managers in `PATH`.
    pub fn detect(machine: &Machine) -> Option<Self> {
        Self::detect_at(machine.fs.root(), |m| {
            m.find_binary(|name| machine.which(name).is_some())
                .is_some()
        })
    }

    /// Detects the native package manager of the host whose root directory is `root`. Considers
    /// only the package managers for which `can_run` returns true.
    ///
    /// Some distributions also ship foreign package managers, so os-release(5) determines the
    /// native package manager. If the distribution is unknown or its package manager is missing,
    /// returns the first available package manager.
    pub fn detect_at(root: &Path, can_run: impl Fn(Self) -> bool) -> Option<Self> {
        let os_release = OS_RELEASE_PATHS
            .iter()
            .find_map(|path| fs::read_to_string(root.join(path.trim_start_matches('/'))).ok())
            .unwrap_or_default();
        let native = distribution_ids(&os_release)
            .find_map(Self::of_distribution)
            .unwrap_or_default();
        native
            .iter()
            .copied()
            .chain(Self::ALL)
            .find(|&manager| can_run(manager))
    }

    /// Returns the native package managers for a distribution ID from os-release(5), newest first.
    /// Returns `None` for an unknown distribution.
    fn of_distribution(id: &str) -> Option<&'static [Self]> {
        match id {
            "debian" | "ubuntu" => Some(&[Self::Apt]),
            "rhel" | "fedora" | "centos" | "virtuozzo" => Some(&[Self::Dnf, Self::Yum]),
            "suse" | "opensuse" | "sles" => Some(&[Self::Zypper]),
            "arch" => Some(&[Self::Pacman]),
            _ => None,
        }
    }

    /// Returns the error for a host without a supported package manager.
    pub fn not_found_error() -> Error {
        let commands = Self::ALL.map(Self::binary).join(", ");
        Error::failed(format!(
            "no supported package manager found on this host ({commands})"
        ))
    }

    /// Returns the default name of the package manager's binary, for example `apt-get`.
    pub fn binary(self) -> &'static str {
        match self {
            Self::Apt => "apt-get",
            Self::Dnf => "dnf",
            Self::Yum => "yum",
            Self::Zypper => "zypper",
            Self::Pacman => "pacman",
        }
    }

    /// Returns the first of the package manager's binaries for which `exists` returns true. `dnf`
    /// is only a symbolic link to `dnf5` or `dnf-3`, and may be missing.
    pub fn find_binary(self, exists: impl Fn(&str) -> bool) -> Option<&'static str> {
        let others: &[&'static str] = match self {
            Self::Dnf => &["dnf5", "dnf-3"],
            _ => &[],
        };
        std::iter::once(self.binary())
            .chain(others.iter().copied())
            .find(|&binary| exists(binary))
    }

    /// Returns the name of the package manager's binary in `PATH`, or the default name.
    pub(crate) fn binary_in_path(self, machine: &Machine) -> &'static str {
        self.find_binary(|name| machine.which(name).is_some())
            .unwrap_or(self.binary())
    }

    /// Returns the arguments that install a package non-interactively.
    fn install_command(self, package: &str) -> Vec<&str> {
        match self {
            // The options keep existing configuration files, and wait for the dpkg lock.
            Self::Apt => {
                let mut args = vec!["-q", "-y", "--no-install-recommends", "--no-remove"];
                args.extend([
                    "-o",
                    "Dpkg::Options::=--force-confdef",
                    "-o",
                    "Dpkg::Options::=--force-confold",
                    "-o",
                    "DPkg::Lock::Timeout=120",
                ]);
                args.extend(["install", package]);
                args
            }
            Self::Dnf | Self::Yum => vec!["-y", "install", package],
            Self::Zypper => vec!["--non-interactive", "install", "--no-recommends", package],
            Self::Pacman => vec!["-S", "--noconfirm", "--needed", package],
        }
    }

    fn remove_command(self, package: &str) -> Vec<&str> {
        match self {
            Self::Apt => vec!["-q", "-y", "purge", package],
            Self::Dnf | Self::Yum => vec!["-y", "remove", package],
            Self::Zypper => vec!["--non-interactive", "remove", package],
            Self::Pacman => vec!["-R", "--noconfirm", package],
        }
    }

    /// Uninstalls an OS package with this package manager.
    ///
    /// # Errors
    /// Fails with the package manager's output if the removal fails.
    pub(crate) async fn remove_package(self, machine: &Machine, package: &str) -> Result<()> {
        let out = machine
            .run(
                self.binary_in_path(machine),
                &self.remove_command(package),
                COMMAND_TIMEOUT,
            )
            .await?;
        if out.success() {
            Ok(())
        } else {
            Err(Error::failed(format!(
                "cannot remove package {package}: {}",
                out.last_lines(5)
            )))
        }
    }

    /// Refuses an installation that would remove other packages. For example, firewalld conflicts
    /// with cloud-init on Debian 13. Only apt resolves such a conflict by default.
    ///
    /// Returns false if apt cannot simulate the installation, for example without package lists.
    pub(crate) async fn check_for_removals(self, machine: &Machine, package: &str) -> Result<bool> {
        if self != Self::Apt {
            return Ok(true);
        }

        let args = ["--simulate", "--no-install-recommends", "install", package];
        let simulation = machine.run(self.binary(), &args, COMMAND_TIMEOUT).await?;
        let removed = simulation
            .stdout
            .lines()
            .filter_map(|line| line.strip_prefix("Remv ")?.split(' ').next())
            .collect::<Vec<_>>()
            .join(", ");

        if removed.is_empty() {
            return Ok(simulation.success());
        }
        Err(
            Error::refused(format!("installing {package} would remove {removed}")).hint(format!(
                "uninstall {removed} manually and run the command again. If you still need \
                 {removed}, use a different host"
            )),
        )
    }

    /// Makes one attempt to install a package. The caller must check the exit code.
    pub(crate) async fn install_package(
        self,
        machine: &Machine,
        package: &str,
    ) -> Result<CommandOutput> {
        machine
            .run(
                self.binary_in_path(machine),
                &self.install_command(package),
                COMMAND_TIMEOUT,
            )
            .await
    }
}

/// Returns the distribution IDs from os-release(5): first `ID`, then the entries of `ID_LIKE`.
fn distribution_ids(os_release: &str) -> impl Iterator<Item = &str> {
    ["ID", "ID_LIKE"]
        .into_iter()
        .filter_map(move |key| os_release_field(os_release, key))
        .flat_map(|ids| ids.split(' '))
}

/// Returns the value of `key` in the text of os-release(5), without quotes.
pub fn os_release_field<'a>(os_release: &'a str, key: &str) -> Option<&'a str> {
    let (_, value) = os_release
        .lines()
        .filter_map(|line| line.split_once('='))
        .find(|(name, _)| *name == key)?;
    Some(value.trim_matches(['"', '\'']))
}

/// The timeout for package manager commands. The value allows for a slow mirror and a slow
/// connection. A command that takes longer is considered hung.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_mins(15);

#[cfg(test)]
mod tests {
    use super::PackageInstaller::{Apt, Dnf, Pacman, Yum, Zypper};
    use super::*;

    fn detected(
        files: &[(&str, &str)],
        available: &[PackageInstaller],
    ) -> Option<PackageInstaller> {
        let root = tempfile::tempdir().unwrap();
        for (directory, os_release) in files {
            let directory = root.path().join(directory);
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("os-release"), os_release).unwrap();
        }
        PackageInstaller::detect_at(root.path(), |manager| available.contains(&manager))
    }

    #[test]
    fn prefers_the_native_package_manager() {
        for (os_release, own) in [
            ("ID=debian\n", Apt),
            ("VERSION_ID=9\nID=rocky\nID_LIKE=\"rhel centos\"\n", Dnf),
            ("ID=leap\nID_LIKE='other suse'\n", Zypper),
            ("ID_LIKE=debian\nID=arch\n", Pacman),
        ] {
            let found = detected(&[("etc", os_release)], &PackageInstaller::ALL);
            assert_eq!(found, Some(own), "{os_release}");
        }
        assert_eq!(detected(&[("etc", "ID=centos\n")], &[Apt, Yum]), Some(Yum));
    }

    #[test]
    fn uses_the_only_package_manager_on_any_distribution() {
        for os_release in ["", "ID=mine\n", "ID=debian\n", "ID=fedora\n"] {
            let files = [("etc", os_release)];
            for manager in PackageInstaller::ALL {
                assert_eq!(detected(&files, &[manager]), Some(manager), "{os_release}");
            }
            assert_eq!(detected(&files, &[]), None, "{os_release}");
        }
    }

    #[test]
    fn falls_back_to_the_vendor_os_release() {
        let all = PackageInstaller::ALL;
        let (own, vendor) = (("etc", "ID=arch\n"), ("usr/lib", "ID=sles\n"));
        assert_eq!(detected(&[own, vendor], &all), Some(Pacman));
        assert_eq!(detected(&[vendor], &all), Some(Zypper));
        assert_eq!(detected(&[], &all), Some(Apt));
    }

    #[test]
    fn the_error_lists_the_supported_package_managers() {
        assert_eq!(
            PackageInstaller::not_found_error().to_string(),
            "no supported package manager found on this host (apt-get, dnf, yum, zypper, pacman)"
        );
    }

    #[test]
    fn installs_non_interactively() {
        for m in [
            PackageInstaller::Apt,
            PackageInstaller::Dnf,
            PackageInstaller::Yum,
            PackageInstaller::Zypper,
            PackageInstaller::Pacman,
        ] {
            let args = m.install_command("keepalived").join(" ");
            assert!(
                ["-y", "--non-interactive", "--noconfirm"]
                    .iter()
                    .any(|a| args.contains(a)),
                "{args}"
            );
            assert!(args.ends_with("keepalived"));
        }
    }

    #[test]
    fn dnf_is_found_under_each_of_its_names() {
        for only in ["dnf", "dnf5", "dnf-3"] {
            assert_eq!(Dnf.find_binary(|binary| binary == only), Some(only));
            assert_eq!(Yum.find_binary(|binary| binary == only), None);
        }
        assert_eq!(Dnf.find_binary(|_| true), Some("dnf"));
    }

    /// The simulation only explains a refusal. The option protects the host even if the `Remv` lines
    /// are unrecognized.
    #[test]
    fn apt_removes_nothing_regardless_of_the_simulation() {
        assert!(Apt.install_command("firewalld").contains(&"--no-remove"));
    }
}
