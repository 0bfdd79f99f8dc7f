//! The limits of a check for updates. An empty list of fixes proves nothing beyond them.

use std::collections::BTreeSet;

use config::pluralize;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::notice::{Distribution, Notice, NoticeKind};
use crate::schema;

/// The age from which a security index is no evidence that a host has every fix.
const MAX_INDEX_AGE: SignedDuration = SignedDuration::from_hours(30 * 24);
/// The age from which a security index needs an administrator.
const INDEX_ALARM_AGE: SignedDuration = SignedDuration::from_hours(60 * 24);
const MAX_NAMES: usize = 256;

/// Facts that limit which security fixes a check for updates can find.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Coverage {
    /// Date of the newest index of the distribution's security repository. Unset if the host has no
    /// such index with a date.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub index_date: Option<Time>,
    /// True if the host has the file `/etc/smartup/repositories-provide-fixes`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declared_mirror: bool,
    /// Names of up to 256 packages that have an update from outside the distribution.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256))]
    pub vendor_updates: Vec<String>,
    /// Names of up to 256 packages whose security fix needs a subscription.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256))]
    pub subscription_fixes: Vec<String>,
    /// True if the query for the fixes that need a subscription has failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub subscription_unknown: bool,
    /// Names of up to 256 packages with an unselected update that is too large to download for its
    /// changelog.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256))]
    pub large_updates: Vec<String>,
}

impl Coverage {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns as many distinct names as a list of this type may have.
    pub fn limit(names: impl IntoIterator<Item = String>) -> Vec<String> {
        let names: BTreeSet<_> = names.into_iter().collect();
        names.into_iter().take(MAX_NAMES).collect()
    }

    /// Returns the date of an index that was too old at the time of the check.
    pub fn stale_index(&self, checked_at: Timestamp) -> Option<Timestamp> {
        let date = self.index_date.as_ref()?.0;
        (checked_at.duration_since(date) >= MAX_INDEX_AGE).then_some(date)
    }

    /// Describes an index whose age needs an administrator.
    pub fn index_problem(&self, checked_at: Timestamp) -> Option<String> {
        let date = self.index_date.as_ref()?.0;
        (checked_at.duration_since(date) >= INDEX_ALARM_AGE && !self.declared_mirror).then(|| {
            format!(
                "the security repository has had no new index since {}",
                date.strftime("%Y-%m-%d")
            )
        })
    }
}

/// The exceptions to the claim that one or more nodes have every security fix.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FixGaps {
    /// The day after which no fix is known, because the index is stale or the support has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub known_until: Option<Timestamp>,
    /// The packages of Kubernetes whose updates are not known as fixes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub kubernetes_updates: BTreeSet<String>,
    /// The other packages from outside the distribution whose updates are not known as fixes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub vendor_updates: BTreeSet<String>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub subscription_fixes: BTreeSet<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub subscription_unknown: bool,
    /// The remaining packages whose unselected updates are too large to check for fixes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub large_updates: BTreeSet<String>,
}

impl FixGaps {
    /// Adds the end of support for `distribution`, if that day has passed.
    pub fn add_support_end(&mut self, distribution: Option<&Distribution>, now: Timestamp) {
        let end = distribution.and_then(|distribution| distribution.support_end.as_ref());
        let ended = end.map(|end| end.0).filter(|end| *end <= now);
        self.known_until = self.known_until.into_iter().chain(ended).min();
    }

    /// Combines the gaps of several nodes. The earliest date counts.
    pub fn union<'a>(gaps: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut all = Self::default();
        for one in gaps {
            all.known_until = all.known_until.into_iter().chain(one.known_until).min();
            all.kubernetes_updates
                .extend(one.kubernetes_updates.iter().cloned());
            all.vendor_updates
                .extend(one.vendor_updates.iter().cloned());
            all.subscription_fixes
                .extend(one.subscription_fixes.iter().cloned());
            all.subscription_unknown |= one.subscription_unknown;
            all.large_updates.extend(one.large_updates.iter().cloned());
        }
        all
    }

    /// Returns a sentence that names the software about whose fixes the checks say nothing, or `None`
    /// if there is no such software.
    pub fn describe_uncovered(&self, notices: &[Notice]) -> Option<String> {
        let mut parts: Vec<_> = notices.iter().filter_map(describe_release).collect();
        for (names, noun, rest) in [
            (&self.kubernetes_updates, "package update", "of Kubernetes"),
            (
                &self.vendor_updates,
                "unclassified update",
                "of other vendors",
            ),
            (
                &self.subscription_fixes,
                "package",
                "with a fix that needs a subscription",
            ),
            (
                &self.large_updates,
                "unselected update",
                "whose size prevents a check for fixes",
            ),
        ] {
            if !names.is_empty() {
                let count = pluralize(names.len(), noun);
                let names = config::shorten_list(&Vec::from_iter(names), 3, ", ");
                parts.push(format!("{count} {rest} ({names:.120})"));
            }
        }
        if self.subscription_unknown {
            parts.push("an unknown number of fixes that need a subscription".to_owned());
        }

        // A node can report any text as a name.
        let parts = parts.join(", and ").replace(char::is_control, " ");
        (!parts.is_empty()).then(|| format!("This does not cover {parts}."))
    }
}

fn describe_release(notice: &Notice) -> Option<String> {
    let (subject, nodes) = (&notice.subject, pluralize(notice.node_count, "node"));
    match notice.kind {
        NoticeKind::K3sPatchAvailable => Some(format!("the newer k3s {subject} for {nodes}")),
        NoticeKind::KubernetesSupportEnded => {
            Some(format!("the unsupported Kubernetes {subject} on {nodes}"))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_is_stale_after_30_days_and_needs_action_after_60_days_unless_declared() {
        let date = Timestamp::UNIX_EPOCH;
        for (days, declared_mirror, expected) in [
            (29, false, (false, false)),
            (30, false, (true, false)),
            (59, false, (true, false)),
            (60, false, (true, true)),
            (60, true, (true, false)),
        ] {
            let coverage = Coverage {
                index_date: Some(Time(date)),
                declared_mirror,
                ..Coverage::default()
            };
            let at = date + SignedDuration::from_hours(days * 24);
            let found = (
                coverage.stale_index(at).is_some(),
                coverage.index_problem(at).is_some(),
            );
            assert_eq!(found, expected, "{days} {declared_mirror}");
        }
    }

    #[test]
    fn a_newer_k3s_is_not_covered() {
        let notice = |kind| Notice {
            kind,
            subject: "v1.36.5+k3s1".into(),
            date: None,
            nodes: Vec::new(),
            node_count: 3,
        };
        let describe = |kind| FixGaps::default().describe_uncovered(&[notice(kind)]);

        assert_eq!(describe(NoticeKind::DistributionSupportEnding), None);
        insta::assert_snapshot!(describe(NoticeKind::K3sPatchAvailable).unwrap(), @"This does not cover the newer k3s v1.36.5+k3s1 for 3 nodes.");
    }
}
