//! The results of the failover benchmark, with their tables.

use std::collections::BTreeMap;
use std::time::Duration;

use integration::report::{NOT_MEASURED, Table, gap, median_and_worst, row};

use crate::vip::fault::Fault;
use crate::vip::scene::{BUSY_DURATION, BusyPeriod, Failover, Impact};
use crate::vip::side::Side;

/// The results of all repetitions of one fault with one VIP implementation.
#[derive(Debug, Default)]
pub struct Series {
    /// The measurements of the repetitions of a fault after which the cluster became healthy again.
    pub recovered: Vec<Failover>,
    /// The number of repetitions of a fault after which the cluster did not recover.
    pub unrecovered: u32,
}

/// The failover results of one VIP implementation.
#[derive(Debug, Default)]
pub struct SideResults {
    /// The results of the repetitions of each fault, for one VIP implementation.
    pub faults: BTreeMap<Fault, Series>,
    /// The measurements of the periods with CPU load and without a fault, which reveal false
    /// failovers.
    pub busy: Vec<BusyPeriod>,
}

/// The failover results of all measured VIP implementations.
pub type FailoverResults = BTreeMap<Side, SideResults>;

impl Series {
    fn cell(&self, time: impl Fn(&Failover) -> Duration) -> String {
        let times: Vec<Duration> = self.recovered.iter().map(time).collect();
        let times = median_and_worst(&times);
        match self.unrecovered {
            0 => times,
            count => format!("{times} ({count} without recovery)"),
        }
    }
}

impl SideResults {
    fn false_failovers(&self) -> Option<u32> {
        (!self.busy.is_empty()).then(|| self.busy.iter().map(|period| period.moves).sum())
    }
}

fn series(results: &FailoverResults, side: Side, fault: Fault) -> Option<&Series> {
    results.get(&side)?.faults.get(&fault)
}

/// Returns the tables for read downtime, write downtime, the time with the VIP on two servers, and
/// false failovers.
pub fn tables(results: &FailoverResults) -> Vec<Table> {
    vec![
        event_table("Reads unavailable (median / worst)", results, |impact| {
            impact.outage
        }),
        event_table(
            "Longest gap between writes (median / worst)",
            results,
            |impact| impact.no_writes,
        ),
        event_table("VIP on two servers (median / worst)", results, |impact| {
            impact.shared
        }),
        busy_table(results),
    ]
}

/// Returns a report table with a column for each VIP implementation, and rows for each fault and
/// its recovery.
fn event_table(
    title: &'static str,
    results: &FailoverResults,
    time: fn(&Impact) -> Duration,
) -> Table {
    let line = |name: String, fault: Fault, event: fn(&Failover) -> &Impact| -> Vec<String> {
        let cell = |side: Side| {
            series(results, side, fault).map_or_else(
                || NOT_MEASURED.to_owned(),
                |series| series.cell(|failover| time(event(failover))),
            )
        };
        std::iter::once(name).chain(Side::ALL.map(cell)).collect()
    };
    let mut rows = Vec::new();
    for fault in Fault::ALL {
        rows.push(line(fault.name().to_owned(), fault, |f| &f.fault));
        rows.push(line(format!("… {}", fault.recovery_name()), fault, |f| {
            &f.end
        }));
    }
    Table {
        title,
        head: std::iter::once("Event on the server that holds the VIP")
            .chain(Side::ALL.map(Side::name))
            .map(str::to_owned)
            .collect(),
        rows,
    }
}

fn busy_table(results: &FailoverResults) -> Table {
    let rows = results.iter().filter_map(|(side, results)| {
        let moves = results.false_failovers()?;
        let outages: Vec<Duration> = results.busy.iter().map(|period| period.outage).collect();
        Some(row([
            side.name(),
            &format!("{} × {} s", outages.len(), BUSY_DURATION.as_secs()),
            &moves.to_string(),
            &gap(&outages),
        ]))
    });
    Table {
        title: "False failovers with two busy threads per core",
        head: row(["Side", "Duration", "VIP moves", "Reads unavailable"]),
        rows: rows.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn results(outages_ms: &[u64], unrecovered: u32) -> FailoverResults {
        let impact = |milliseconds| Impact {
            outage: Duration::from_millis(milliseconds),
            no_writes: Duration::ZERO,
            shared: Duration::ZERO,
            moves: Vec::new(),
        };
        let failover = |milliseconds: &u64| Failover {
            fault: impact(*milliseconds),
            end: impact(0),
        };
        let series = Series {
            recovered: outages_ms.iter().map(failover).collect(),
            unrecovered,
        };
        let side = SideResults {
            faults: BTreeMap::from([(Fault::Stopped, series)]),
            busy: Vec::new(),
        };
        BTreeMap::from([(Side::Smartup, side)])
    }

    #[test]
    fn a_missing_recovery_is_visible_in_the_table() {
        let results = results(&[250, 2000, 500], 1);
        assert_eq!(
            tables(&results)[0].rows[0][1..],
            [
                NOT_MEASURED,
                "0.50 / 2.00 s (1 without recovery)",
                NOT_MEASURED
            ]
        );
    }
}
