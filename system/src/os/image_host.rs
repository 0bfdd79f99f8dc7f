//! Detects hosts with an immutable OS image, which cannot install packages into the running system.

use crate::{Context as _, Error, Machine, Result};

/// The tool that builds the next OS image of an image-based host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageTool {
    /// The host builds its OS image with rpm-ostree, or with bootc on top of ostree: Fedora
    /// `CoreOS`, Silverblue, RHEL image mode.
    Ostree,
    /// The host builds its OS image with transactional-update: openSUSE `MicroOS`, Leap Micro, SLE
    /// Micro.
    TransactionalUpdate,
}

impl ImageTool {
    /// Detects the image tool of a host. Returns `None` if the host installs packages in place.
    ///
    /// # Errors
    /// Fails if the files that identify the tools cannot be checked.
    pub fn detect(machine: &Machine) -> Result<Option<Self>> {
        if machine.fs.exists("/run/ostree-booted")? {
            return Ok(Some(Self::Ostree));
        }
        if !machine.fs.exists("/usr/sbin/transactional-update")? {
            return Ok(None);
        }

        // A regular SUSE host can also have transactional-update installed.
        let is_read_only = machine
            .is_read_only("/usr")
            .context("cannot read the mount options of /usr")?;
        Ok(is_read_only.then_some(Self::TransactionalUpdate))
    }

    /// Returns the command that installs a package into the next OS image of an immutable host.
    fn install_command(self, package: &str) -> String {
        match self {
            Self::Ostree => format!("rpm-ostree install {package}"),
            Self::TransactionalUpdate => {
                format!("transactional-update --non-interactive pkg install {package}")
            }
        }
    }

    /// Returns the refusal for a package that the running image does not include. The hint shows
    /// how to add the package to the next image.
    pub fn missing_package_error(self, package: &str) -> Error {
        let command = self.install_command(package);
        Error::refused(format!(
            "cannot install {package}: this host runs an immutable OS image that does not include \
             the package"
        ))
        .hint(format!(
            "run `{command}`, reboot the host, then run smartup again"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writable_suse_host_is_not_image_based() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join("usr/sbin")).unwrap();
        std::fs::write(root.path().join("usr/sbin/transactional-update"), "").unwrap();
        assert_eq!(ImageTool::detect(&Machine::at(root.path())).unwrap(), None);
        std::fs::create_dir(root.path().join("run")).unwrap();
        std::fs::write(root.path().join("run/ostree-booted"), "").unwrap();
        assert_eq!(
            ImageTool::detect(&Machine::at(root.path())).unwrap(),
            Some(ImageTool::Ostree)
        );
        let refused = ImageTool::TransactionalUpdate.missing_package_error("keepalived");
        assert!(refused.hint.unwrap().contains("pkg install keepalived`"));
    }
}
