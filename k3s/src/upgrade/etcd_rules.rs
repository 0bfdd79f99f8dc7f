//! The k3s releases that change the minor version of etcd, and the releases that must precede them.
//! k3s can make that change in a patch release.

use config::{K3sVersion, ReleaseReference};

/// A minimum etcd version that all members must run before a server gets the next minor version of
/// etcd.
pub(super) struct EtcdRule {
    /// The first k3s tag with the next minor version of etcd.
    first_release: &'static str,
    pub(super) minimum_etcd: [u64; 3],
    /// The first k3s release with the minimum etcd version, for each minor version of k3s from
    /// which an upgrade can reach [`Self::first_release`].
    first_prepared: &'static [&'static str],
    /// A late k3s release that has the minimum etcd version and precedes [`Self::first_release`].
    pub(super) recommended_step: &'static str,
    /// The consequence of an upgrade with an older member, for the error message.
    pub(super) reason: &'static str,
}

/// The minimum versions come from the upgrade guides of etcd 3.6 and 3.7. The tests compare the k3s
/// releases with `testdata/releases.txt`.
static RULES: [EtcdRule; 2] = [
    EtcdRule {
        first_release: "v1.33.11-rc1+k3s1",
        minimum_etcd: [3, 5, 26],
        first_prepared: &["v1.32.11+k3s3", "v1.33.7+k3s3"],
        recommended_step: "v1.33.10+k3s1",
        reason: "previously removed etcd members could reappear",
    },
    EtcdRule {
        first_release: "v1.37.0-rc1+k3s1",
        minimum_etcd: [3, 6, 11],
        first_prepared: &["v1.36.2+k3s1"],
        recommended_step: "v1.36.8+k3s1",
        reason: "etcd 3.7 is incompatible with older members",
    },
];

impl EtcdRule {
    /// Returns the strictest rule that applies to an upgrade to `version`.
    pub(super) fn of_target(version: &K3sVersion) -> Option<&'static Self> {
        RULES.iter().rfind(|rule| rule.applies_to(version))
    }

    pub(super) fn applies_to(&self, version: &K3sVersion) -> bool {
        self.first_release
            .parse::<K3sVersion>()
            .is_ok_and(|first| *version >= first)
    }

    /// Returns true if `version` ships the minimum etcd version or a later version.
    pub(super) fn is_met_by(&self, version: &K3sVersion) -> bool {
        self.applies_to(version)
            || self
                .first_prepared
                .iter()
                .filter_map(|first| first.parse::<K3sVersion>().ok())
                .any(|first| first.minor() == version.minor() && *version >= first)
    }
}

/// Returns the releases that an upgrade path can need although no release channel names them.
pub(super) fn recommended_steps() -> impl Iterator<Item = ReleaseReference> {
    RULES
        .iter()
        .filter_map(|rule| rule.recommended_step.parse().ok())
}
