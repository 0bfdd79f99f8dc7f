//! Results of a drill, as data and for people.

use std::collections::BTreeSet;

use fleet::drill::DrillFault;
use lifecycle::format_table;
use serde::Serialize;

use super::outage::OutageTime;

/// One fault, and what came of it. Times in milliseconds, counted from when it began.
#[derive(Debug, Clone, Serialize)]
pub struct FaultReport {
    /// Fault that was made to happen.
    pub fault: DrillFault,
    /// False if the cluster has an endpoint.
    #[serde(skip)]
    pub has_vip: bool,
    /// The server on which the fault was injected.
    pub server: String,
    /// The host from which the API was asked; None = none could ask.
    pub probed_from: Option<String>,
    /// The time during which no API server responded through the VIP or the endpoint.
    pub api_downtime: Option<OutageTime>,
    /// The time during which writes failed, because the API was unavailable or etcd had no leader.
    pub write_downtime: Option<OutageTime>,
    /// The time during which several servers held the VIP. `None` without a VIP, or if a server
    /// that held the VIP could not be observed until the end.
    pub split_brain_ms: Option<i64>,
    /// By how much that may be wrong.
    pub split_brain_error_ms: i64,
    /// Moves of the VIP.
    pub transitions: Vec<VipTransition>,
    /// Time after which the cluster was whole again; None = not within the time given.
    pub recovery_ms: Option<i64>,
    /// Problems that were left then.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

/// The VIP came, or went.
#[derive(Debug, Clone, Serialize)]
pub struct VipTransition {
    /// Time after the fault began.
    pub after_ms: i64,
    /// Which server.
    pub host: String,
    /// True if it has it from then on.
    pub holds_vip: bool,
}

impl FaultReport {
    /// True if the API came back and the cluster is whole.
    pub fn is_good(&self) -> bool {
        self.recovery_ms.is_some()
            && [self.api_downtime, self.write_downtime]
                .iter()
                .all(|a| a.is_some_and(|a| a.recovered))
    }

    /// Holders of the VIP in the end, as far as was seen.
    fn last_holders(&self) -> String {
        let mut holders = BTreeSet::from([self.server.as_str()]);
        for t in &self.transitions {
            if t.holds_vip {
                holders.insert(&t.host)
            } else {
                holders.remove(t.host.as_str())
            };
        }
        // one that could not be watched has not told that it let it go
        if self.split_brain_ms.is_none() && holders.len() > 1 {
            holders.remove(self.server.as_str());
        }
        if holders.is_empty() {
            "none".to_owned()
        } else {
            holders.into_iter().collect::<Vec<_>>().join(", ")
        }
    }

    /// Returns the cells of the table row, each with the title of its column.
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
        if self.has_vip {
            let split_brain = match self.split_brain_ms {
                None => "unknown".to_owned(),
                Some(0) => "none".to_owned(),
                Some(ms) => format_figure(ms, self.split_brain_error_ms),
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

/// A table, and below it what it has no room for.
pub fn in_words(all: &[FaultReport]) -> String {
    let first = all.iter().take(1).flat_map(FaultReport::cells);
    let head: Vec<&str> = first.map(|(title, _)| title).collect();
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
            .map(|h| format!(" The API was probed from {h}."))
            .unwrap_or_default();
        text.push(format!("{}: {summary}.{from}", r.fault));
        text.extend(r.problems.iter().map(|t| format!("  unhealthy: {t}")));
    }
    text.join("\n")
}

fn describe_outage(away: Option<OutageTime>) -> String {
    match away {
        None => "unknown".to_owned(),
        Some(OutageTime { count: 0, .. }) => "none".to_owned(),
        Some(a) => {
            let more = if a.count > 1 {
                format!(", {} outages", a.count)
            } else {
                String::new()
            };
            let end = if a.recovered { "" } else { ", NOT RECOVERED" };
            format!("{}{more}{end}", format_figure(a.longest_ms, a.error_ms))
        }
    }
}

/// Formats a figure with its error: `2.36 ±0.02 s`.
fn format_figure(ms: i64, error: i64) -> String {
    format!("{} ±{} s", format_seconds(ms), format_seconds(error))
}

/// With two places.
fn format_seconds(ms: i64) -> String {
    let hundredths = (ms + 5) / 10;
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rehearsal(fault: DrillFault) -> FaultReport {
        let away = |longest_ms, count, recovered| {
            Some(OutageTime {
                longest_ms,
                error_ms: 24,
                total_ms: longest_ms * 2,
                count,
                recovered,
            })
        };
        let turn = |after_ms, host: &str, holds_vip| VipTransition {
            after_ms,
            host: host.into(),
            holds_vip,
        };
        FaultReport {
            fault,
            has_vip: true,
            server: "h1".into(),
            probed_from: Some("h4".into()),
            api_downtime: away(104, 1, true),
            write_downtime: away(0, 0, true),
            split_brain_ms: Some(0),
            split_brain_error_ms: 7,
            transitions: vec![turn(12, "h1", false), turn(96, "h2", true)],
            recovery_ms: Some(9400),
            problems: Vec::new(),
        }
    }

    #[test]
    fn for_people() {
        let bad = FaultReport {
            api_downtime: Some(OutageTime {
                longest_ms: 25_000,
                error_ms: 20,
                total_ms: 25_100,
                count: 2,
                recovered: false,
            }),
            write_downtime: None,
            probed_from: None,
            split_brain_ms: Some(40),
            transitions: Vec::new(),
            recovery_ms: None,
            problems: vec!["h1: k3s-server.service is failed (failed)".into()],
            ..rehearsal(DrillFault::FreezeK3s)
        };
        let unknown = FaultReport {
            split_brain_ms: None,
            transitions: vec![],
            ..rehearsal(DrillFault::Reboot)
        };
        assert_eq!(
            [rehearsal(DrillFault::KillK3s).is_good(), bad.is_good()],
            [true, false]
        );
        insta::assert_snapshot!(in_words(&[rehearsal(DrillFault::StopKeepalived), bad, unknown]), @"
        FAULT             VIP BEFORE   VIP AFTER   API DOWNTIME                              WRITE DOWNTIME   SPLIT BRAIN    RECOVERY
        stop-keepalived   h1           h2          0.10 ±0.02 s                              none             none           9 s
        freeze-k3s        h1           h1          25.00 ±0.02 s, 2 outages, NOT RECOVERED   unknown          0.04 ±0.01 s   NOT RECOVERED
        reboot            h1           h1          0.10 ±0.02 s                              none             unknown        9 s

        stop-keepalived: h1 released the VIP after 0.01 s, h2 acquired the VIP after 0.10 s. The API was probed from h4.
        freeze-k3s: no VIP failover was observed.
          unhealthy: h1: k3s-server.service is failed (failed)
        reboot: no VIP failover was observed. h1 was unreachable for part of the test. The API was probed from h4.
        ");
    }

    #[test]
    fn a_report_for_an_endpoint_omits_the_vip() {
        let report = FaultReport {
            has_vip: false,
            split_brain_ms: None,
            transitions: Vec::new(),
            ..rehearsal(DrillFault::KillK3s)
        };
        let data = serde_json::to_value(&report).unwrap();
        assert_eq!(data.get("split_brain_ms"), Some(&serde_json::Value::Null));
        insta::assert_snapshot!(in_words(&[report]), @"
        FAULT      SERVER   API DOWNTIME   WRITE DOWNTIME   RECOVERY
        kill-k3s   h1       0.10 ±0.02 s   none             9 s

        kill-k3s: the fault was injected on h1. The API was probed from h4.
        ");
    }

    #[test]
    fn who_has_it_in_the_end() {
        let turn = |host: &str, holds_vip| VipTransition {
            after_ms: 0,
            host: host.into(),
            holds_vip,
        };
        let of = |transitions, split_brain_ms| {
            FaultReport {
                split_brain_ms,
                transitions,
                ..rehearsal(DrillFault::LinkDown)
            }
            .last_holders()
        };
        let there_and_back = vec![
            turn("h1", false),
            turn("h2", true),
            turn("h3", true),
            turn("h3", false),
        ];
        assert_eq!(of(there_and_back, Some(5)), "h2");
        assert_eq!(
            of(vec![turn("h2", true)], None),
            "h2",
            "the first one was not seen any more"
        );
        assert_eq!(of(vec![turn("h2", true)], Some(900)), "h1, h2");
        assert_eq!(of(vec![turn("h1", false)], Some(0)), "none");
    }

    #[test]
    fn for_machines() {
        let data = serde_json::to_value(rehearsal(DrillFault::StopKeepalived)).unwrap();
        assert_eq!(data["fault"], "stop-keepalived");
        assert_eq!(data["api_downtime"]["longest_ms"], 104);
        assert_eq!(data["transitions"][1]["host"], "h2");
        assert!(data.get("problems").is_none());
    }
}
