//! Installs a good kernel, and measures the cost for applications with one replica.

use std::thread;

use anyhow::{Result, anyhow, ensure};
use integration::clock::now;
use integration::report::{NOT_MEASURED, Table, median_f64, row};
use integration::requests::PodRequest;

use super::incident::Incident;
use super::results::{Failures, Outcome};
use super::updater::{Side, Updater};
use super::{IncidentFlags, create_cluster, hosts, rollout, updater_of, workloads};
use crate::applications::scene::{NODES, Scene};
use crate::binary::Binary;
use crate::run_all::run_all;

/// The result of one rollout with one tool.
#[derive(Debug)]
pub struct Night {
    side: Side,
    /// The sum over all stateless applications and all clients.
    failed_requests: f64,
    /// The number of seconds in which a request to the application with a local volume failed.
    downtime_seconds: f64,
    rollout_seconds: f64,
}

/// Measures one rollout on a new cluster per side, and adds the measurements to `results`.
///
/// # Errors
/// Fails if a cluster cannot be created, or if a rollout does not finish. The other side still
/// runs.
pub fn measure(
    binary: &Binary,
    kured: Option<&Binary>,
    flags: &IncidentFlags,
    results: &mut Vec<Night>,
) -> Result<()> {
    let measure_side = |side: Side| -> Result<Option<Night>> {
        let Some(updater) = updater_of(side, binary, kured) else {
            return Ok(None);
        };
        let (_name_server, scene) = create_cluster(binary, updater.as_ref())?;
        roll_out(&scene, updater.as_ref())
            .map(Some)
            .inspect_err(|_| scene.print_diagnostics())
    };

    let sides = flags.incident_sides.iter().copied();
    if !flags.parallel_sides {
        return run_all(sides, |side| {
            results.extend(measure_side(side)?);
            Ok(())
        });
    }

    thread::scope(|scope| {
        let threads: Vec<_> = sides
            .clone()
            .map(|side| scope.spawn(move || measure_side(side)))
            .collect();
        let mut threads = threads.into_iter();
        run_all(sides, |_| {
            if let Some(thread) = threads.next() {
                let night = thread.join().map_err(|_| anyhow!("the thread panicked"))?;
                results.extend(night?);
            }
            Ok(())
        })
    })
}

fn roll_out(scene: &Scene, updater: &dyn Updater) -> Result<Night> {
    let side = updater.side();
    workloads::create_for_night(scene)?;
    hosts::publish(&scene.lab, Incident::Good)?;
    updater.prepare(scene, Incident::Good)?;
    let nodes = scene.record(NODES)?;
    let earlier_requests = rollout::wait_until_idle(scene, updater)?.requests;

    eprintln!("{}: starting the rollout", side.title());
    let start = now();
    updater.start(scene)?;
    let ending = rollout::follow(scene, updater, Incident::Good, start, &earlier_requests);
    ensure!(
        ending.outcome == Outcome::Installed,
        "the rollout did not install the kernel on all nodes: {ending:?}"
    );
    // An outage can outlast the rollout.
    scene.wait_until_stable()?;

    let period = start..now();
    let mut requests = rollout::counted_requests(scene, &nodes, start)?;
    requests.retain(|request| request.error.is_some());
    let (database, stateless): (Vec<PodRequest>, Vec<PodRequest>) = requests
        .into_iter()
        .partition(|request| request.check == workloads::DATABASE_SERVICE);
    for request in stateless.iter().take(20) {
        let offset = request.sent_at.saturating_sub(start);
        eprintln!("  {}: failed at {offset:.1?}: {request:?}", side.title());
    }

    let downtime = Failures::count(&database, &period).seconds;
    Ok(Night {
        side,
        failed_requests: u32::try_from(stateless.len())?.into(),
        downtime_seconds: u32::try_from(downtime)?.into(),
        rollout_seconds: ending.at.saturating_sub(start).as_secs_f64(),
    })
}

/// Returns a table with the medians of all runs, and with the ratio of smartup to the other tools.
pub fn table(results: &[Night]) -> Table {
    let cells = |title: &str, unit: &str, value: fn(&Night) -> f64| {
        let [smartup, kured] = [Side::Smartup, Side::Kured].map(|side| {
            let nights = results.iter().filter(|night| night.side == side);
            let values: Vec<f64> = nights.map(value).collect();
            (!values.is_empty()).then(|| median_f64(&values))
        });
        let text = |median: Option<f64>| {
            median.map_or_else(
                || NOT_MEASURED.to_owned(),
                |median| format!("{median:.0}{unit}"),
            )
        };
        let ratio = match (smartup, kured) {
            (Some(smartup), Some(kured)) if kured > 0.0 => format!("{:.2}", smartup / kured),
            _ => "-".to_owned(),
        };
        row([title, &text(smartup), &text(kured), &ratio])
    };

    Table {
        title: "Good kernel",
        head: row([
            "Measurement",
            Side::Smartup.title(),
            Side::Kured.title(),
            "Ratio",
        ]),
        rows: vec![
            cells("Failed requests to stateless applications", "", |night| {
                night.failed_requests
            }),
            cells("Downtime with a local volume", " s", |night| {
                night.downtime_seconds
            }),
            cells("Duration of the rollout", " s", |night| {
                night.rollout_seconds
            }),
        ],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn night(side: Side, failed_requests: f64) -> Night {
        Night {
            side,
            failed_requests,
            downtime_seconds: 0.0,
            rollout_seconds: 300.0,
        }
    }

    #[test]
    fn a_ratio_needs_both_sides_and_a_positive_divisor() {
        let results = [night(Side::Smartup, 10.0), night(Side::Kured, 200.0)];
        let rows = table(&results).rows;
        assert_eq!(rows[0][1..], ["10", "200", "0.05"]);
        assert_eq!(rows[1][1..], ["0 s", "0 s", "-"]);

        let rows = table(&results[..1]).rows;
        assert_eq!(rows[2][1..], ["300 s", NOT_MEASURED, "-"]);
    }
}
