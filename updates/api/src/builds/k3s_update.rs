//! Represents k3s upgrades and certificate renewals as pseudo-packages of a host.

use config::{InvalidInput, K3sVersion};
use jiff::civil::Date;
use serde::{Deserialize, Serialize};

use crate::PackageId;
use crate::values::k3s_release;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum K3sUpdate {
    /// A restart of k3s that renews the k3s certificates. The pseudo-package is
    /// `k3s-certificates=2027.03.01`, where the version is the earliest expiry date.
    Renewal,
    /// An upgrade to another k3s release, which also restarts k3s. The pseudo-package is
    /// `k3s=1.37.3+k3s1`.
    Release(#[serde(deserialize_with = "k3s_release::deserialize")] K3sVersion),
}

const CERTIFICATES: &str = "k3s-certificates";

impl K3sUpdate {
    /// Returns the k3s update that a pseudo-package represents. Returns `None` for an OS package.
    pub fn of_package(package: &PackageId) -> Option<Self> {
        let text = match package.name() {
            "k3s" | CERTIFICATES => package.to_string(),
            _ => return None,
        };
        match text.split_once('=')? {
            (CERTIFICATES, _) => Some(Self::Renewal),
            (_, version) => k3s_release::parse(&format!("v{version}"))
                .ok()
                .map(Self::Release),
        }
    }

    /// Returns the pseudo-package for the upgrade to a k3s release, e.g. `k3s=1.37.3+k3s1`.
    ///
    /// # Errors
    /// Fails if the release is not a valid Debian package version.
    pub fn release_package(release: &K3sVersion) -> Result<PackageId, InvalidInput> {
        format!("k3s={}", release.as_str().trim_start_matches('v')).parse()
    }

    /// Returns the pseudo-package for a certificate renewal. `expiry` is the earliest expiry date
    /// of the certificates.
    ///
    /// # Errors
    /// Fails if the year is negative, because the date is then not a valid package version.
    pub fn renewal_package(expiry: Date) -> Result<PackageId, InvalidInput> {
        format!("{CERTIFICATES}={}", expiry.strftime("%Y.%m.%d")).parse()
    }
}

impl PackageId {
    pub fn is_k3s_update(&self) -> bool {
        K3sUpdate::of_package(self).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updates_of_k3s_are_packages() {
        for text in ["v1.37.3+k3s1", "v1.38.0-rc1+k3s12"] {
            let release: K3sVersion = text.parse().unwrap();
            let package = K3sUpdate::release_package(&release).unwrap();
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
