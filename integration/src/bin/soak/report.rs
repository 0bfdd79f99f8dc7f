//! Collects the measurements of the soak test, and formats the report.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use integration::report::{Table, gap, spread};
use integration::writes::{WRITE_INTERVAL, Write};

use crate::fault::Fault;

/// The downtime and recovery time that the soak test measured for one injected fault.
#[derive(Debug, Clone, Copy)]
pub struct Round {
    /// The longest time without an API response through the VIP, from this fault until the next
    /// fault.
    pub no_reads: Duration,
    /// The longest continuous time for which API writes failed, from this fault until the next
    /// fault.
    pub no_writes: Duration,
    /// The total time for which more than one host held the VIP, from this fault until the next
    /// fault.
    pub shared: Duration,
    /// The time from reverting the fault until the cluster was healthy again.
    pub recovery: Duration,
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            no_reads,
            no_writes,
            shared,
            recovery,
        } = self;
        write!(
            f,
            "no reads {no_reads:.1?}, no writes {no_writes:.1?}, VIP on two servers {shared:.2?}, recovered in {recovery:.1?}"
        )
    }
}

/// The soak test's report, with the measurements of all faults so far.
#[derive(Debug)]
pub struct Report {
    seed: u64,
    rounds: BTreeMap<Fault, Vec<Round>>,
    attempted: usize,
    acknowledged: usize,
}

impl Report {
    /// Creates an empty report for a run with the given random seed.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            rounds: BTreeMap::new(),
            attempted: 0,
            acknowledged: 0,
        }
    }

    /// Adds the measurements of a fault to the soak test's report. The caller has verified that no
    /// acknowledged write is missing.
    pub fn add(&mut self, fault: Fault, round: Round) {
        self.rounds.entry(fault).or_default().push(round);
    }

    /// Records the numbers of attempted and acknowledged writes of the entire run.
    pub fn record_writes(&mut self, writes: &[Write]) {
        self.attempted = writes.len();
        self.acknowledged = writes
            .iter()
            .filter(|write| write.request.succeeded)
            .count();
    }

    /// Returns the report as Markdown. `elapsed` is the duration of the run.
    pub fn text(&self, elapsed: Duration) -> String {
        let all: Vec<Round> = self.rounds.values().flatten().copied().collect();
        let row = |title: &str, rounds: &[Round]| {
            let times = |of: fn(&Round) -> Duration| rounds.iter().map(of).collect::<Vec<_>>();
            vec![
                title.to_owned(),
                rounds.len().to_string(),
                gap(&times(|r| r.no_reads)),
                gap(&times(|r| r.no_writes)),
                gap(&times(|r| r.shared)),
                spread(&times(|r| r.recovery)),
            ]
        };
        let mut rows: Vec<Vec<String>> = self
            .rounds
            .iter()
            .map(|(fault, rounds)| row(fault.title(), rounds))
            .collect();
        rows.push(row("all", &all));
        let head = [
            "Fault",
            "Count",
            "API unavailable",
            "Writes unavailable",
            "VIP on two servers",
            "Recovery",
        ]
        .map(str::to_owned)
        .to_vec();
        let minutes = elapsed.as_secs_f64() / 60.0;
        format!(
            "{}\nSeed {}, {minutes:.0} minutes, {} faults. {} writes, one every {} ms. {} were acknowledged.\n",
            Table {
                title: "Random faults",
                head,
                rows
            }
            .text(true),
            self.seed,
            all.len(),
            self.attempted,
            WRITE_INTERVAL.as_millis(),
            self.acknowledged,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use integration::outage::Request;

    #[test]
    fn the_report_has_a_row_for_each_fault_and_a_total() {
        let mut report = Report::new(7);
        for (fault, no_reads) in [(Fault::Power, 400), (Fault::Cut, 0), (Fault::Power, 600)] {
            let ms = Duration::from_millis;
            report.add(
                fault,
                Round {
                    no_reads: ms(no_reads),
                    no_writes: ms(2 * no_reads),
                    shared: ms(0),
                    recovery: ms(9000),
                },
            );
        }
        let write = |succeeded| Write {
            name: "w".into(),
            request: Request {
                sent_at: Duration::ZERO,
                succeeded,
            },
            completed_at: Duration::ZERO,
            error: None,
        };
        report.record_writes(&[write(true), write(false), write(true)]);
        assert_eq!(
            report.text(Duration::from_secs(130)),
            "## Random faults

| Fault | Count | API unavailable | Writes unavailable | VIP on two servers | Recovery |
|---|---|---|---|---|---|
| power cut | 2 | 0.60 (0.40-0.60) s | 1.20 (0.80-1.20) s | none | 9.00 s |
| partition between two hosts | 1 | none | none | none | 9.00 s |
| all | 3 | 0.40 (0.00-0.60) s | 0.80 (0.00-1.20) s | none | 9.00 s |

Seed 7, 2 minutes, 3 faults. 3 writes, one every 100 ms. 2 were acknowledged.
"
        );
    }
}
