//! k3s as one of a host's packages.

use cluster::InvalidInput;
use jiff::civil::Date;
use serde::{Deserialize, Serialize};

use crate::{K3sRelease, PackageName};

/// Update of a host's k3s.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum K3sUpdate {
    /// A restart, with which k3s renews its certificates. As a package
    /// `k3s-certificates=2027.03.01`, by the day on which the first of them ends.
    Renewal,
    /// Another release, which is a restart as well. As a package `k3s=1.37.3+k3s1`.
    Release(K3sRelease),
}

const CERTIFICATES: &str = "k3s-certificates";

impl K3sUpdate {
    /// The update that a package stands for; None for what a package manager installs.
    pub fn of_package(package: &PackageName) -> Option<Self> {
        let text = match package.name() {
            "k3s" | CERTIFICATES => package.to_string(),
            _ => return None,
        };
        match text.split_once('=')? {
            (CERTIFICATES, _) => Some(Self::Renewal),
            (_, version) => format!("v{version}").parse().ok().map(Self::Release),
        }
    }

    /// The package that stands for the renewal of certificates, the first of which ends on this
    /// day.
    ///
    /// # Errors
    /// None for a day of our age.
    pub fn renewal_package(end: Date) -> Result<PackageName, InvalidInput> {
        format!("{CERTIFICATES}={}", end.strftime("%Y.%m.%d")).parse()
    }
}

impl PackageName {
    /// True if this stands for an update of k3s, not for a package of the host.
    pub fn is_k3s_update(&self) -> bool {
        K3sUpdate::of_package(self).is_some()
    }
}

impl K3sRelease {
    /// The package that stands for the change to this release.
    ///
    /// # Errors
    /// None for what is a release.
    pub fn to_package(&self) -> Result<PackageName, InvalidInput> {
        format!("k3s={}", self.as_str().trim_start_matches('v')).parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updates_of_k3s_are_packages() {
        for text in ["v1.37.3+k3s1", "v1.38.0-rc1+k3s12"] {
            let release: K3sRelease = text.parse().unwrap();
            let package = release.to_package().unwrap();
            assert_eq!(
                K3sUpdate::of_package(&package),
                Some(K3sUpdate::Release(release))
            );
        }
        let renewal = K3sUpdate::renewal_package(jiff::civil::date(2027, 3, 1)).unwrap();
        assert_eq!(renewal.to_string(), "k3s-certificates=2027.03.01");
        assert_eq!(K3sUpdate::of_package(&renewal), Some(K3sUpdate::Renewal));
        for other in ["k3s=1.37.3-1", "k3s-1.37.3-1.el9.x86_64", "bash=5"] {
            assert_eq!(K3sUpdate::of_package(&other.parse().unwrap()), None);
        }
    }
}
