//! The fixes that no package update provides: newer k3s releases, and the end of support.

use std::collections::BTreeMap;

use config::K3sVersion;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::schema;

/// Time before the end of support from which a notice announces the end. A quarter leaves time to
/// plan and test an upgrade.
const NOTICE_PERIOD: SignedDuration = SignedDuration::from_hours(90 * 24);
/// The page that explains how to move hosts to the next release of their distribution.
const UPGRADE_GUIDE: &str = "docs/guides/updates/release-upgrade.md";
/// Maximum number of notices about the end of support, which keeps the status small.
const MAX_SUPPORT_NOTICES: usize = 15;
const MAX_NODE_NAMES: usize = 3;

/// Release of the Linux distribution on a host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Distribution {
    /// Name and version, e.g. `Ubuntu 24.04`.
    #[schemars(length(max = 64))]
    pub name: String,
    /// Day on which the security support ends. Unset if the host has no such date.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub support_end: Option<Time>,
}

#[derive(Debug, Clone)]
pub struct NodeReleases<'a> {
    pub node: &'a str,
    /// Version of k3s. `None` if the node runs no k3s, or if the version is unknown.
    pub k3s: Option<K3sVersion>,
    /// Release of the distribution. `None` for a rolling release, or if the release is unknown.
    pub distribution: Option<&'a Distribution>,
}

/// Kind of a notice, from the most to the least urgent.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum NoticeKind {
    /// The distribution no longer receives security fixes.
    DistributionSupportEnded,
    /// The Kubernetes minor version no longer receives security fixes.
    KubernetesSupportEnded,
    /// The support for the distribution ends within 90 days.
    DistributionSupportEnding,
    /// The support for the Kubernetes minor version ends within 90 days.
    KubernetesSupportEnding,
    /// k3s has a newer patch release.
    K3sPatchAvailable,
    /// The latest patch release of k3s is unknown, for example in an air-gapped cluster.
    K3sPatchUnknown,
    /// The hosts have no date for the end of support of their distribution.
    DistributionSupportUnknown,
}

/// A newer k3s release, or an end of support.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Notice {
    /// Kind of the notice.
    pub kind: NoticeKind,
    /// Name of the distribution, Kubernetes minor version or k3s release, e.g. `Ubuntu 24.04`,
    /// `1.36` or `v1.36.5+k3s1`.
    pub subject: String,
    /// End of the support. Unset for other notices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub date: Option<Time>,
    /// Names of up to 3 affected nodes.
    #[schemars(length(max = 3))]
    pub nodes: Vec<String>,
    /// Number of affected nodes, including those that `nodes` omits.
    pub node_count: u32,
}

impl Notice {
    fn new(kind: NoticeKind, subject: String, date: Option<Timestamp>, nodes: &[&str]) -> Self {
        let names = nodes.iter().take(MAX_NODE_NAMES);
        Self {
            kind,
            subject,
            date: date.map(Time),
            nodes: names.map(|name| (*name).to_owned()).collect(),
            node_count: u32::try_from(nodes.len()).unwrap_or(u32::MAX),
        }
    }

    /// Returns a notice for each distribution and for the oldest Kubernetes version whose support
    /// has ended or ends within 90 days, and for each distribution without a date. The most urgent
    /// notice is first.
    pub fn of_support(nodes: &[NodeReleases<'_>], now: Timestamp) -> Vec<Self> {
        let kind_at = |end: Timestamp, ended, ending| match end.duration_since(now) {
            left if !left.is_positive() => Some(ended),
            left => (left <= NOTICE_PERIOD).then_some(ending),
        };

        let mut distributions: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut minors: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for node in nodes {
            if let Some(distribution) = node.distribution {
                distributions
                    .entry(distribution)
                    .or_default()
                    .push(node.node);
            }
            if let Some(version) = &node.k3s {
                minors.entry(version.minor()).or_default().push(node.node);
            }
        }

        let mut notices = Vec::new();
        for (distribution, nodes) in distributions {
            let end = distribution.support_end.as_ref().map(|end| end.0);
            let kind = match end {
                None => Some(NoticeKind::DistributionSupportUnknown),
                Some(end) => kind_at(
                    end,
                    NoticeKind::DistributionSupportEnded,
                    NoticeKind::DistributionSupportEnding,
                ),
            };
            let name = distribution.name.clone();
            notices.extend(kind.map(|kind| Self::new(kind, name, end, &nodes)));
        }

        if let Some(((1, minor), nodes)) = minors.pop_first()
            && let Some(end) = kubernetes_support_end(minor)
            && let Some(kind) = kind_at(
                end,
                NoticeKind::KubernetesSupportEnded,
                NoticeKind::KubernetesSupportEnding,
            )
        {
            notices.push(Self::new(kind, format!("1.{minor}"), Some(end), &nodes));
        }

        notices.sort_by_key(|notice| notice.kind);
        notices.truncate(MAX_SUPPORT_NOTICES);
        notices
    }

    /// Returns a notice if a node lacks the latest patch release of the newest running minor version,
    /// or if that release is unknown. `latest` has the latest release of each known minor version.
    pub fn of_k3s_patch(nodes: &[NodeReleases<'_>], latest: &[K3sVersion]) -> Option<Self> {
        let versions = nodes.iter().filter_map(|n| Some((n.node, n.k3s.as_ref()?)));
        let (major, minor) = versions.clone().map(|(_, k3s)| k3s.minor()).max()?;
        let patch = latest.iter().filter(|r| r.minor() == (major, minor)).max();

        let behind: Vec<_> = versions
            .filter(|(_, k3s)| patch.is_none_or(|patch| *k3s < patch))
            .map(|(node, _)| node)
            .collect();
        let (kind, subject) = match patch {
            Some(patch) => (NoticeKind::K3sPatchAvailable, patch.to_string()),
            None => (NoticeKind::K3sPatchUnknown, format!("{major}.{minor}")),
        };
        (!behind.is_empty()).then(|| Self::new(kind, subject, None, &behind))
    }

    pub fn text(&self) -> String {
        let subject = &self.subject;
        let date = |format: &str| {
            let date = self.date.as_ref();
            date.map_or_else(String::new, |date| date.0.strftime(format).to_string())
        };
        let (day, month) = (date("%Y-%m-%d"), date("%B %Y"));

        let names = self.nodes.join(", ");
        let listed = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
        let nodes = match self.node_count.saturating_sub(listed) {
            0 => names,
            others => format!("{names} and {others} more"),
        };

        match self.kind {
            NoticeKind::DistributionSupportEnded => {
                format!(
                    "Support for {subject} ended on {day}, so upgrade or replace {nodes} (see {UPGRADE_GUIDE})."
                )
            }
            NoticeKind::DistributionSupportEnding => {
                format!("Support for {subject} on {nodes} ends on {day} (see {UPGRADE_GUIDE}).")
            }
            NoticeKind::DistributionSupportUnknown => {
                format!("The end of support for {subject} on {nodes} is unknown.")
            }
            NoticeKind::KubernetesSupportEnded => {
                format!("Support for Kubernetes {subject} ended in {month}.")
            }
            NoticeKind::KubernetesSupportEnding => {
                format!("Support for Kubernetes {subject} ends in {month}.")
            }
            NoticeKind::K3sPatchAvailable => format!("k3s {subject} is available for {nodes}."),
            NoticeKind::K3sPatchUnknown => format!(
                "The latest patch of k3s {subject} is unknown, because its release channel is \
                 unreachable. Allow HTTPS to update.k3s.io, or check the k3s releases manually."
            ),
        }
    }

    /// Returns the command that resolves the notice, or `None` if smartup has no such command.
    pub fn command(&self) -> Option<String> {
        let target = match self.kind {
            NoticeKind::K3sPatchAvailable => self.subject.as_str(),
            NoticeKind::KubernetesSupportEnded | NoticeKind::KubernetesSupportEnding => "stable",
            _ => return None,
        };
        Some(format!("smartup upgrade --to {target}"))
    }

    /// Returns true if a distribution provides no more fixes. The end of support for Kubernetes is only a
    /// note, because the hosts still get their fixes.
    pub fn needs_action(&self) -> bool {
        self.kind == NoticeKind::DistributionSupportEnded
    }

    /// Returns true if the support has already ended.
    pub fn has_ended(&self) -> bool {
        matches!(
            self.kind,
            NoticeKind::DistributionSupportEnded | NoticeKind::KubernetesSupportEnded
        )
    }

    /// Returns true if the notice only reports missing information. Such a notice can be permanent.
    pub fn is_unknown(&self) -> bool {
        matches!(
            self.kind,
            NoticeKind::K3sPatchUnknown | NoticeKind::DistributionSupportUnknown
        )
    }
}

/// Returns the end of support for Kubernetes 1.`minor`. Kubernetes has a release every four months,
/// and 1.36 ends on 2027-06-28 (kubernetes.io/releases). Actual dates differ by up to a month.
fn kubernetes_support_end(minor: u64) -> Option<Timestamp> {
    let releases = i64::try_from(minor).ok()? - 36;
    let months = Span::new().try_months(releases.checked_mul(4)?).ok()?;
    let end = jiff::civil::date(2027, 6, 28).checked_add(months).ok()?;
    Some(end.to_zoned(TimeZone::UTC).ok()?.timestamp())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(date: &str) -> Timestamp {
        format!("{date}T00:00:00Z").parse().unwrap()
    }

    fn node<'a>(name: &'a str, k3s: &str) -> NodeReleases<'a> {
        NodeReleases {
            node: name,
            k3s: k3s.parse().ok(),
            distribution: None,
        }
    }

    #[test]
    fn the_end_of_support_is_announced_90_days_ahead_and_then_needs_action() {
        let debian = Distribution {
            name: "Debian 11".into(),
            support_end: Some(Time(day("2026-08-31"))),
        };
        let nodes = ["h1", "h2", "h3", "h4"].map(|name| NodeReleases {
            distribution: Some(&debian),
            ..node(name, "")
        });
        let notice = |today| Notice::of_support(&nodes, day(today)).pop();

        assert_eq!(notice("2026-06-01"), None);
        assert!(!notice("2026-06-02").unwrap().needs_action());
        assert!(!notice("2026-08-30").unwrap().needs_action());

        let ended = notice("2026-08-31").unwrap();
        assert!(ended.needs_action());
        insta::assert_snapshot!(ended.text(), @"Support for Debian 11 ended on 2026-08-31, so upgrade or replace h1, h2, h3 and 1 more (see docs/guides/updates/release-upgrade.md).");
    }

    #[test]
    fn the_oldest_kubernetes_version_counts_and_a_missing_date_is_unknown() {
        let undated = Distribution {
            name: "SLES 15".into(),
            support_end: None,
        };
        let server = NodeReleases {
            distribution: Some(&undated),
            ..node("h1", "v1.36.1+k3s1")
        };
        let notices = Notice::of_support(&[server, node("h2", "v1.35.1+k3s1")], day("2026-12-31"));

        assert_eq!(notices.len(), 2);
        assert_eq!(notices[0].kind, NoticeKind::KubernetesSupportEnding);
        assert_eq!(notices[0].date, Some(Time(day("2027-02-28"))));
        assert_eq!(notices[0].nodes, ["h2"]);
        assert!(notices[1].is_unknown() && !notices[1].needs_action());
    }

    #[test]
    fn an_unreachable_release_channel_has_advice() {
        let notice = Notice::of_k3s_patch(&[node("h1", "v1.36.5+k3s1")], &[]).unwrap();
        insta::assert_snapshot!(notice.text(), @"The latest patch of k3s 1.36 is unknown, because its release channel is unreachable. Allow HTTPS to update.k3s.io, or check the k3s releases manually.");
    }

    #[test]
    fn a_patch_release_is_available_current_or_unknown() {
        let nodes = [node("h1", "v1.36.5+k3s1"), node("h2", "v1.36.3+k3s1")];
        let latest = ["v1.36.5+k3s1", "v1.37.1+k3s1"].map(|v| v.parse::<K3sVersion>().unwrap());

        let notice = Notice::of_k3s_patch(&nodes, &latest).unwrap();
        assert_eq!(notice.nodes, ["h2"]);
        let command = notice.command().unwrap();
        assert_eq!(command, "smartup upgrade --to v1.36.5+k3s1");

        assert_eq!(Notice::of_k3s_patch(&nodes[..1], &latest), None);
        assert!(Notice::of_k3s_patch(&nodes, &[]).unwrap().is_unknown());
        assert_eq!(Notice::of_k3s_patch(&[node("h1", "")], &[]), None);
    }
}
