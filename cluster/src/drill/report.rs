//! The results of a drill, as serializable data and as text.

use std::collections::BTreeSet;

use config::format_table;
use remote::drill::DrillFault;
use serde::Serialize;

use super::outage::OutageTime;
use super::service_outage::ServiceReport;

/// The note that keeps a reader from taking the effect of a milder fault for that of a dead node.
const DEAD_NODE_NOTE: &str = "Only the fault link-down shows how a dead node affects applications.";

/// The result of an injected fault. Times are in milliseconds, relative to the start of the fault.
#[derive(Debug, Clone, Serialize)]
pub struct FaultReport {
    /// The fault that the drill injected, for example killing k3s or rebooting the server.
    pub fault: DrillFault,
    /// True if the cluster of the drill has a VIP, and false if the cluster has an external
    /// endpoint.
    #[serde(skip)]
    pub has_vip: bool,
    /// The name of the server on which the drill injected the fault.
    pub server: String,
    /// The name of the host whose probes measured the reported API downtime, or `None` if no host
    /// reported a probe.
    pub probed_from: Option<String>,
    /// The time during which no API server responded through the VIP or the endpoint, or `None` if
    /// no host reported a probe.
    pub api_downtime: Option<OutageTime>,
    /// The time during which writes to the Kubernetes API failed, because the API was unavailable
    /// or etcd had no leader. `None` if no host reported a write probe.
    pub write_downtime: Option<OutageTime>,
    /// The failed lookups through the Service `kube-dns`.
    pub dns: ServiceReport,
    /// The failed requests through the Service `kubernetes`, which pods use to reach the API.
    pub api_service: ServiceReport,
    /// The time during which several servers held the VIP, in milliseconds. `None` without a VIP,
    /// or if a server that held the VIP could not be observed until the end.
    pub split_brain_ms: Option<i64>,
    /// The measurement error of `split_brain_ms`, in milliseconds.
    pub split_brain_error_ms: i64,
    /// The changes of the VIP holder, in chronological order.
    pub transitions: Vec<VipTransition>,
    /// The time from the start of the fault until the cluster was healthy again, in milliseconds.
    /// `None` if the cluster did not recover within the timeout.
    pub recovery_ms: Option<i64>,
    /// The health problems of the cluster that remained when the wait for the recovery from the
    /// fault timed out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

/// An event in which a server acquired or released the VIP.
#[derive(Debug, Clone, Serialize)]
pub struct VipTransition {
    /// The time from the start of the fault until the server acquired or released the VIP, in
    /// milliseconds.
    pub after_ms: i64,
    /// The name of the server that acquired or released the VIP.
    pub host: String,
    /// True if the server acquired the VIP, and false if the server released the VIP.
    pub holds_vip: bool,
}

impl FaultReport {
    /// Returns true if the API became available again and the cluster recovered.
    pub fn has_recovered(&self) -> bool {
        self.recovery_ms.is_some()
            && [self.api_downtime, self.write_downtime]
                .iter()
                .all(|a| a.is_some_and(|a| a.recovered))
    }

    /// Returns the names of the servers that held the VIP at the end, according to the observed
    /// transitions.
    fn last_holders(&self) -> String {
        let mut holders = BTreeSet::from([self.server.as_str()]);
        for t in &self.transitions {
            if t.holds_vip {
                holders.insert(&t.host)
            } else {
                holders.remove(t.host.as_str())
            };
        }
        // An unreachable server could not report that it released the VIP.
        if self.split_brain_ms.is_none() && holders.len() > 1 {
            holders.remove(self.server.as_str());
        }
        if holders.is_empty() {
            "none".to_owned()
        } else {
            holders.into_iter().collect::<Vec<_>>().join(", ")
        }
    }

    /// Returns the cells of the fault's row in the table of drill results, each with the title of
    /// its column.
    fn cells(&self) -> Vec<(&'static str, String)> {
        let mut cells = vec![("fault", self.fault.to_string())];
        if self.has_vip {
            cells.push(("VIP before", self.server.clone()));
            cells.push(("VIP after", self.last_holders()));
        } else {
            cells.push(("server", self.server.clone()));
        }

        cells.push(("API downtime", describe_outage(self.api_downtime)));
        cells.push(("write downtime", describe_outage(self.write_downtime)));
        cells.extend(
            self.services()
                .map(|(title, report)| (title, describe_service(report))),
        );

        if self.has_vip {
            let split_brain = match self.split_brain_ms {
                None => "unknown".to_owned(),
                Some(0) => "none".to_owned(),
                Some(ms) => format_measurement(ms, self.split_brain_error_ms),
            };
            cells.push(("split brain", split_brain));
        }

        let recovery = match self.recovery_ms {
            Some(ms) => format!("{} s", (ms + 500) / 1000),
            None => "NOT RECOVERED".to_owned(),
        };
        cells.push(("recovery", recovery));
        cells
    }

    fn services(&self) -> [(&'static str, &ServiceReport); 2] {
        [("DNS", &self.dns), ("API Service", &self.api_service)]
    }

    /// Returns the lines with the facts about the Services that the table omits.
    fn service_notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for (title, report) in self.services() {
            notes.extend(
                report
                    .not_measured
                    .iter()
                    .map(|reason| format!("  {title} not measured from {reason}")),
            );

            if let Some(outage) = report.outage.as_ref().filter(|o| o.failed_after_fault > 0) {
                let count = outage.failed_after_fault;
                notes.push(format!(
                    "  {title} requests that failed after the fault: {count}"
                ));
            }
        }
        notes
    }

    /// Describes how the VIP moved during the fault.
    fn describe_failover(&self) -> String {
        let moves: Vec<String> = self
            .transitions
            .iter()
            .map(|t| {
                format!(
                    "{} {} the VIP after {} s",
                    t.host,
                    if t.holds_vip { "acquired" } else { "released" },
                    format_seconds(t.after_ms)
                )
            })
            .collect();
        let moves = if moves.is_empty() {
            "no VIP failover was observed".to_owned()
        } else {
            moves.join(", ")
        };

        if self.split_brain_ms.is_none() {
            let server = &self.server;
            format!("{moves}. {server} was unreachable for part of the test")
        } else {
            moves
        }
    }
}

/// Formats a table with a row for each fault, followed by the failover details and the remaining
/// problems.
pub fn format_reports(all: &[FaultReport]) -> String {
    let head: Vec<&str> = all
        .iter()
        .take(1)
        .flat_map(FaultReport::cells)
        .map(|(title, _)| title)
        .collect();
    let rows = all
        .iter()
        .map(|r| r.cells().into_iter().map(|(_, cell)| cell).collect());
    let mut text = vec![format_table(&head, rows.collect()), String::new()];

    for r in all {
        let summary = if r.has_vip {
            r.describe_failover()
        } else {
            format!("the fault was injected on {}", r.server)
        };
        let from = r
            .probed_from
            .as_deref()
            .map_or_default(|h| format!(" The API was probed from {h}."));
        text.push(format!("{}: {summary}.{from}", r.fault));
        text.extend(r.service_notes());
        text.extend(r.problems.iter().map(|t| format!("  unhealthy: {t}")));
    }

    if all.iter().any(|r| r.fault != DrillFault::LinkDown) {
        text.push(format!("\n{DEAD_NODE_NOTE}"));
    }
    text.join("\n")
}

/// Formats the outage of a Service with the share of the requests that failed during the outage,
/// for example `3.20 s (31%)`.
fn describe_service(report: &ServiceReport) -> String {
    let Some(outage) = &report.outage else {
        return "not measured".to_owned();
    };
    if outage.failed == 0 {
        return "none".to_owned();
    }

    let bound = if outage.lower_bound { "at least " } else { "" };
    let percent = (100 * outage.failed / outage.requests.max(1)).max(1);
    format!(
        "{bound}{} s ({percent}%)",
        format_seconds(outage.duration_ms)
    )
}

fn describe_outage(outage: Option<OutageTime>) -> String {
    match outage {
        None => "unknown".to_owned(),
        Some(OutageTime { count: 0, .. }) => "none".to_owned(),
        Some(a) => {
            let more = if a.count > 1 {
                format!(", {} outages", a.count)
            } else {
                String::new()
            };
            let end = if a.recovered { "" } else { ", NOT RECOVERED" };
            format!(
                "{}{more}{end}",
                format_measurement(a.longest_ms, a.error_ms)
            )
        }
    }
}

/// Formats a duration with its measurement error, for example `2.36 ±0.02 s`.
fn format_measurement(ms: i64, error: i64) -> String {
    format!("{} ±{} s", format_seconds(ms), format_seconds(error))
}

/// Formats milliseconds as seconds with two decimal places.
fn format_seconds(ms: i64) -> String {
    let hundredths = (ms + 5) / 10;
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drill::service_outage::ServiceOutage;

    fn service_report(duration_ms: i64, failed: usize, lower_bound: bool) -> ServiceReport {
        ServiceReport {
            outage: Some(ServiceOutage {
                duration_ms,
                lower_bound,
                requests: 16,
                failed,
                failed_after_fault: usize::from(lower_bound),
                ..ServiceOutage::default()
            }),
            not_measured: Vec::new(),
        }
    }

    fn sample_report(fault: DrillFault) -> FaultReport {
        let outage = |longest_ms, count, recovered| {
            Some(OutageTime {
                longest_ms,
                error_ms: 24,
                total_ms: longest_ms * 2,
                count,
                recovered,
            })
        };
        let transition = |after_ms, host: &str, holds_vip| VipTransition {
            after_ms,
            host: host.into(),
            holds_vip,
        };
        FaultReport {
            fault,
            has_vip: true,
            server: "h1".into(),
            probed_from: Some("h4".into()),
            api_downtime: outage(104, 1, true),
            write_downtime: outage(0, 0, true),
            dns: service_report(0, 0, false),
            api_service: service_report(3200, 5, false),
            split_brain_ms: Some(0),
            split_brain_error_ms: 7,
            transitions: vec![transition(12, "h1", false), transition(96, "h2", true)],
            recovery_ms: Some(9400),
            problems: Vec::new(),
        }
    }

    #[test]
    fn formats_reports_as_text() {
        let bad = FaultReport {
            api_downtime: Some(OutageTime {
                longest_ms: 25_000,
                error_ms: 20,
                total_ms: 25_100,
                count: 2,
                recovered: false,
            }),
            write_downtime: None,
            dns: ServiceReport {
                outage: None,
                not_measured: vec!["h2: before the fault, timed out".into()],
            },
            api_service: service_report(8000, 16, true),
            probed_from: None,
            split_brain_ms: Some(40),
            transitions: Vec::new(),
            recovery_ms: None,
            problems: vec!["h1: k3s-server.service is failed (failed)".into()],
            ..sample_report(DrillFault::FreezeK3s)
        };
        let unknown = FaultReport {
            split_brain_ms: None,
            transitions: vec![],
            ..sample_report(DrillFault::Reboot)
        };
        assert_eq!(
            [
                sample_report(DrillFault::KillK3s).has_recovered(),
                bad.has_recovered()
            ],
            [true, false]
        );
        insta::assert_snapshot!(format_reports(&[sample_report(DrillFault::StopKeepalived), bad, unknown]), @"
        FAULT             VIP BEFORE   VIP AFTER   API DOWNTIME                              WRITE DOWNTIME   DNS            API SERVICE              SPLIT BRAIN    RECOVERY
        stop-keepalived   h1           h2          0.10 ±0.02 s                              none             none           3.20 s (31%)             none           9 s
        freeze-k3s        h1           h1          25.00 ±0.02 s, 2 outages, NOT RECOVERED   unknown          not measured   at least 8.00 s (100%)   0.04 ±0.01 s   NOT RECOVERED
        reboot            h1           h1          0.10 ±0.02 s                              none             none           3.20 s (31%)             unknown        9 s

        stop-keepalived: h1 released the VIP after 0.01 s, h2 acquired the VIP after 0.10 s. The API was probed from h4.
        freeze-k3s: no VIP failover was observed.
          DNS not measured from h2: before the fault, timed out
          API Service requests that failed after the fault: 1
          unhealthy: h1: k3s-server.service is failed (failed)
        reboot: no VIP failover was observed. h1 was unreachable for part of the test. The API was probed from h4.

        Only the fault link-down shows how a dead node affects applications.
        ");
    }

    #[test]
    fn a_report_for_an_endpoint_omits_the_vip() {
        let report = FaultReport {
            has_vip: false,
            split_brain_ms: None,
            transitions: Vec::new(),
            ..sample_report(DrillFault::KillK3s)
        };
        let data = serde_json::to_value(&report).unwrap();
        assert_eq!(data.get("split_brain_ms"), Some(&serde_json::Value::Null));
        insta::assert_snapshot!(format_reports(&[report]), @"
        FAULT      SERVER   API DOWNTIME   WRITE DOWNTIME   DNS    API SERVICE    RECOVERY
        kill-k3s   h1       0.10 ±0.02 s   none             none   3.20 s (31%)   9 s

        kill-k3s: the fault was injected on h1. The API was probed from h4.

        Only the fault link-down shows how a dead node affects applications.
        ");
    }

    #[test]
    fn finds_the_final_vip_holders() {
        let transition = |host: &str, holds_vip| VipTransition {
            after_ms: 0,
            host: host.into(),
            holds_vip,
        };
        let holders_after = |transitions, split_brain_ms| {
            FaultReport {
                split_brain_ms,
                transitions,
                ..sample_report(DrillFault::LinkDown)
            }
            .last_holders()
        };
        let with_brief_takeover = vec![
            transition("h1", false),
            transition("h2", true),
            transition("h3", true),
            transition("h3", false),
        ];
        assert_eq!(holders_after(with_brief_takeover, Some(5)), "h2");
        assert_eq!(
            holders_after(vec![transition("h2", true)], None),
            "h2",
            "the original server was unreachable"
        );
        assert_eq!(
            holders_after(vec![transition("h2", true)], Some(900)),
            "h1, h2"
        );
        assert_eq!(
            holders_after(vec![transition("h1", false)], Some(0)),
            "none"
        );
    }

    #[test]
    fn serializes_a_report() {
        let data = serde_json::to_value(sample_report(DrillFault::StopKeepalived)).unwrap();
        assert_eq!(data["fault"], "stop-keepalived");
        assert_eq!(data["api_downtime"]["longest_ms"], 104);
        assert_eq!(data["api_service"]["outage"]["duration_ms"], 3200);
        assert_eq!(data["transitions"][1]["host"], "h2");
        assert!(data.get("problems").is_none());
    }
}
