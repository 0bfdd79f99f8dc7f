//! Builds the overview of the status page, with one health card per cluster component. This module
//! does no I/O.

use config::shorten_list;
use jiff::{SignedDuration, Timestamp};
use kubernetes::Quorum;
use templates::status_page::{HealthCard, PageVerdict, Severity};
use updates_api::api::{BUDGETS_RESPECTED, EtcdReport, NOTIFICATIONS_DELIVERED, Phase};
use updates_api::time_format::{in_utc, time_ago};
use updates_planner::{EtcdState, EtcdVoter};

use super::super::observed::ObservedCluster;

/// The number of days before a k3s certificate expires below which the status page shows a warning.
/// The operator starts the renewal 80 days before the expiry.
const CERTIFICATE_WARNING_DAYS: i64 = 60;
/// The number of days before a k3s certificate expires below which the status page shows a critical
/// state. The alert `SmartupCertificatesExpiring` uses the same threshold.
const CERTIFICATE_CRITICAL_DAYS: i64 = 30;
/// The maximum number of node names on a health card of the status page.
const MAX_NAMES: usize = 5;

/// The severity, the headline and the detail text of a health card on the status page.
type CardState = (Severity, String, String);

/// Returns all health cards of the status page in display order. smartup manages the API address, the
/// certificates and the snapshots only on k3s.
pub(super) fn health_cards(
    cluster: &ObservedCluster,
    etcd: &EtcdState,
    now: Timestamp,
) -> Vec<HealthCard> {
    let mut cards = vec![("Nodes", nodes_card(cluster))];
    if cluster.is_other_distribution() {
        cards.push(("etcd", reported_etcd_card(cluster)));
    } else {
        cards.extend([
            ("etcd", etcd_card(etcd)),
            api_address_card(cluster),
            ("Certificates", certificates_card(cluster, now)),
            ("etcd snapshots", snapshots_card(cluster, now)),
        ]);
    }

    cards
        .into_iter()
        .map(|(title, (severity, headline, detail))| HealthCard {
            title,
            severity,
            headline,
            detail,
        })
        .collect()
}

fn unknown(reason: &str) -> CardState {
    (Severity::Unknown, "Unknown".into(), reason.into())
}

fn nodes_card(cluster: &ObservedCluster) -> CardState {
    let nodes = &cluster.nodes;
    let down: Vec<_> = nodes
        .iter()
        .filter(|(_, node)| !node.ready)
        .map(|(name, _)| name)
        .collect();
    let headline = format!("{} of {} ready", nodes.len() - down.len(), nodes.len());

    if down.is_empty() {
        let servers = nodes.values().filter(|node| node.server).count();
        let detail = format!(
            "Server nodes: {servers}. Agent nodes: {}.",
            nodes.len() - servers
        );
        return (Severity::Ok, headline, detail);
    }

    let is_planned = down
        .iter()
        .all(|node| cluster.phase_of(node) == Some(Phase::Rebooting));
    let names = shorten_list(&down, MAX_NAMES, ", ");
    if is_planned {
        (Severity::Ok, headline, format!("Rebooting: {names}."))
    } else {
        (Severity::Critical, headline, format!("Not ready: {names}."))
    }
}

/// Returns the verdict, with its findings and with the conditions that no finding covers.
pub(super) fn verdict(cluster: &ObservedCluster) -> PageVerdict {
    let status = cluster.manager.as_ref().map(|manager| &manager.status);
    let Some((status, overview)) = status.and_then(|s| Some((s, s.overview.as_ref()?))) else {
        return PageVerdict {
            severity: Severity::Unknown,
            text: "The patch status is unknown, because no UpdateManager has a status.".into(),
            action: "Run `smartup enable-updates`.".into(),
            findings: Vec::new(),
        };
    };

    let unmet = status.conditions.iter().filter(|c| {
        c.status != "True"
            && [BUDGETS_RESPECTED, NOTIFICATIONS_DELIVERED].contains(&c.type_.as_str())
    });
    let findings = overview.findings.iter().map(|f| overview.describe(f));
    let action = overview.next_action();
    let summary = &status.summary;

    PageVerdict {
        severity: match action {
            Some(_) => Severity::Critical,
            None if summary.unchecked > 0 => Severity::Unknown,
            None if summary.with_all_fixes < summary.nodes => Severity::Warning,
            None => Severity::Ok,
        },
        text: overview.verdict.clone(),
        action: action.map_or_default(|action| action.remedy.clone()),
        findings: findings
            .chain(unmet.map(|c| format!("{}: {}.", c.reason, c.message)))
            .collect(),
    }
}

/// Shows the members that the update agents of the control plane report.
fn reported_etcd_card(cluster: &ObservedCluster) -> CardState {
    let reports = || {
        let servers = cluster.server_reports();
        servers.filter_map(|(node, status)| Some((node, status.etcd.as_ref()?)))
    };
    let members = EtcdReport::combine(reports().map(|(_, report)| report));
    if members.is_empty() {
        let failure = reports().find_map(|(node, report)| Some((node, report.error.as_ref()?)));
        return match failure {
            Some((node, error)) => unknown(&format!("{node} cannot list the members: {error}.")),
            None => unknown("No node has reported the members of etcd."),
        };
    }

    let names: Vec<_> = members.iter().map(|member| &member.name).collect();
    let names = shorten_list(&names, MAX_NAMES, ", ");
    let voters = members.into_iter().map(|member| EtcdVoter {
        node: member.name,
        healthy: member.healthy,
    });
    let (severity, headline, detail) = etcd_card(&EtcdState::Voters(voters.collect()));
    (severity, headline, format!("Members: {names}. {detail}"))
}

fn etcd_card(etcd: &EtcdState) -> CardState {
    let voters = match etcd {
        EtcdState::Voters(voters) => voters,
        EtcdState::External => return unknown("The cluster does not use embedded etcd."),
        EtcdState::Unknown => {
            return unknown(
                "Cannot check the etcd members. Run smartup status --local on a server.",
            );
        }
    };

    let down: Vec<_> = voters
        .iter()
        .filter(|v| !v.healthy)
        .map(|v| &v.node)
        .collect();
    let quorum = Quorum {
        voters: voters.len(),
        healthy: voters.len() - down.len(),
    };
    let headline = format!(
        "{} of {} healthy",
        quorum.healthy,
        config::pluralize(quorum.voters, "member")
    );

    let (severity, tolerance) = match quorum.healthy.checked_sub(quorum.needed()) {
        None => (Severity::Critical, "etcd has lost quorum.".into()),
        Some(0) => (
            Severity::Warning,
            "etcd cannot tolerate a member failure.".into(),
        ),
        Some(spare) => (
            Severity::Ok,
            format!(
                "etcd can tolerate {}.",
                config::pluralize(spare, "member failure")
            ),
        ),
    };

    if down.is_empty() {
        return (severity, headline, tolerance);
    }
    let detail = format!(
        "Unhealthy: {}. {tolerance}",
        shorten_list(&down, MAX_NAMES, ", ")
    );
    (severity.max(Severity::Warning), headline, detail)
}

/// Returns the title and the state of the status page's card for the API address. The card shows
/// the API endpoint if a server reports an endpoint, and the VIP otherwise.
fn api_address_card(cluster: &ObservedCluster) -> (&'static str, CardState) {
    let endpoint = cluster
        .server_reports()
        .find_map(|(_, report)| report.api_endpoint.clone());
    let Some(url) = endpoint else {
        return ("Virtual IP", vip_card(cluster));
    };
    let detail = "The operator does not monitor the endpoint. To check it, run smartup doctor.";
    ("API endpoint", (Severity::Ok, url, detail.into()))
}

fn vip_card(cluster: &ObservedCluster) -> CardState {
    let holders: Vec<_> = cluster
        .server_reports()
        .filter(|(_, report)| report.has_vip)
        .map(|(node, _)| node)
        .collect();

    let (severity, detail) = match holders.len() {
        0 => {
            return unknown(
                "No server reports that it holds the VIP. If the cluster uses a VIP and this \
                 persists, run smartup doctor.",
            );
        }
        1 => (
            Severity::Ok,
            "After a failover, this page can take a minute to show which server holds the VIP.",
        ),
        _ => (
            Severity::Warning,
            "More than one server reports the VIP. This is normal right after a failover. If it \
             persists, run smartup doctor.",
        ),
    };
    (
        severity,
        format!("Held by {}", holders.join(" and ")),
        detail.into(),
    )
}

fn certificates_card(cluster: &ObservedCluster, now: Timestamp) -> CardState {
    let expiries = cluster
        .reports()
        .filter_map(|(node, report)| Some((report.certificates_expire_at.as_ref()?.0, node)));
    let Some((expiry, node)) = expiries.min() else {
        return unknown(
            "No node has reported the expiry date of its k3s certificates to the \
            operator yet.",
        );
    };

    let days = expiry.duration_since(now).as_hours() / 24;
    let headline = if expiry > now {
        format!("Valid for {}", config::pluralize(days, "day"))
    } else {
        "Expired".into()
    };
    let detail = format!(
        "Earliest expiry: {} on {node}.",
        expiry.strftime("%Y-%m-%d")
    );

    let severity = match days {
        ..CERTIFICATE_CRITICAL_DAYS => Severity::Critical,
        CERTIFICATE_CRITICAL_DAYS..CERTIFICATE_WARNING_DAYS => Severity::Warning,
        _ => return (Severity::Ok, headline, detail),
    };
    (
        severity,
        headline,
        format!("{detail} For renewal instructions, run smartup doctor --local on that node."),
    )
}

fn snapshots_card(cluster: &ObservedCluster, now: Timestamp) -> CardState {
    const ADVICE: &str = "To check each backup target, run smartup doctor --local on a server.";
    if cluster.server_reports().next().is_none() {
        return unknown("No server has reported yet.");
    }

    let Some(snapshots) = cluster.stored_snapshots(now) else {
        let detail = "To keep snapshots outside the cluster, write a cluster config with snapshots.targets, \
             and run smartup apply.";
        return (
            Severity::Warning,
            "No backups scheduled".into(),
            detail.into(),
        );
    };
    let Some(newest) = &snapshots.newest else {
        return (
            Severity::Critical,
            "No snapshot on all backup targets".into(),
            ADVICE.into(),
        );
    };

    let headline = match now.duration_since(newest.0) {
        age if age.as_mins() < 0 => format!("Last backup dated {}", in_utc(newest.0)),
        age => format!("Last backup {}", time_ago(age)),
    };
    if snapshots.is_overdue(now) {
        return (
            Severity::Critical,
            headline,
            format!("The next backup is overdue. {ADVICE}"),
        );
    }

    let interval = SignedDuration::from_secs(snapshots.interval_seconds.into());
    (
        Severity::Ok,
        headline,
        format!("Scheduled every {interval:#}."),
    )
}
