//! Installs a good kernel, and measures the duration of the rollout and the cost for applications with one replica.

use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::ValueEnum as _;
use integration::clock::now;
use integration::report::{NOT_MEASURED, Table, median_f64, row};
use integration::requests::PodRequest;

use super::incident::Incident;
use super::profile::{self, Profile};
use super::results::{Failures, Outcome};
use super::updater::{Side, Updater};
use super::{IncidentFlags, create_cluster, hosts, rollout, updater_of, workloads};
use crate::applications::scene::{NODES, Scene};
use crate::binary::Binary;
use crate::run_all::run_all;

const NODE_UPDATES: &str = "/apis/maintenance.virtuozzo.io/v1/nodeupdates";

/// The result of one rollout with one tool.
#[derive(Debug)]
pub struct Night {
    side: Side,
    /// The sum over all stateless applications and all clients.
    failed_requests: f64,
    /// The number of seconds in which a request to the application with a local volume failed.
    downtime_seconds: f64,
    rollout_seconds: f64,
    profile: Profile,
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

    let sides = flags.night_sides.iter().copied();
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
    let recorder = match side {
        Side::Smartup | Side::RunAll => Some(scene.record(NODE_UPDATES)?),
        Side::Kured | Side::Script => None,
    };
    let earlier_requests = rollout::wait_until_idle(scene, updater)?.requests;

    eprintln!("{}: starting the rollout", side.title());
    let start = now();
    updater.start(scene)?;
    let ending = rollout::follow(scene, updater, Incident::Good, start, &earlier_requests);
    ensure!(
        ending.outcome == Outcome::Installed,
        "the rollout did not install the kernel on all nodes: {ending:?}"
    );

    // The watches show the end more precisely than the polls of `follow`.
    let events = recorder.map_or_default(|recorder| recorder.events());
    let profile = Profile::of(&nodes.events(), &events, &(start..ending.at));
    let end = profile
        .end()
        .context("the watches have recorded no update")?;
    eprint!("{}", profile.timeline(start).text(false));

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
        rollout_seconds: end.saturating_sub(start).as_secs_f64(),
        profile,
    })
}

/// Returns the medians of all runs: a summary, and the time of each phase.
pub fn tables(results: &[Night]) -> Vec<Table> {
    let profiles: Vec<_> = results
        .iter()
        .map(|night| (night.side, &night.profile))
        .collect();
    vec![summary(results), profile::table(&profiles)]
}

fn summary(results: &[Night]) -> Table {
    let values = |side: Side, value: fn(&Night) -> f64| -> Vec<f64> {
        let nights = results.iter().filter(|night| night.side == side);
        nights.map(value).collect()
    };
    let of_kured = values(Side::Kured, |night| night.rollout_seconds);

    let mut rows = Vec::new();
    for &side in Side::value_variants() {
        let durations = values(side, |night| night.rollout_seconds);
        if durations.is_empty() {
            continue;
        }

        let ratio = if of_kured.is_empty() {
            NOT_MEASURED.to_owned()
        } else {
            format!("{:.2}", median_f64(&durations) / median_f64(&of_kured))
        };
        rows.push(row([
            side.title(),
            &describe(&durations, " s"),
            &ratio,
            &describe(&values(side, |night| night.failed_requests), ""),
            &describe(&values(side, |night| night.downtime_seconds), " s"),
        ]));
    }

    Table {
        title: "Good kernel",
        head: row([
            "Side",
            "Duration of the rollout",
            "Ratio to kured",
            "Failed requests to stateless applications",
            "Downtime with a local volume",
        ]),
        rows,
    }
}

/// Formats the median, and each run if there are several. The median would hide a single run with failed requests.
fn describe(runs: &[f64], unit: &str) -> String {
    let median = format!("{:.0}{unit}", median_f64(runs));
    if runs.len() < 2 {
        return median;
    }

    let each: Vec<_> = runs.iter().map(|run| format!("{run:.0}")).collect();
    format!("{median} ({})", each.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn night(side: Side, failed_requests: f64, rollout_seconds: f64) -> Night {
        Night {
            side,
            failed_requests,
            downtime_seconds: 0.0,
            rollout_seconds,
            profile: Profile::default(),
        }
    }

    #[test]
    fn the_ratio_compares_the_median_with_kured() {
        let results = [
            night(Side::RunAll, 0.0, 100.0),
            night(Side::RunAll, 7.0, 400.0),
            night(Side::RunAll, 0.0, 150.0),
            night(Side::Kured, 200.0, 300.0),
        ];
        let rows = summary(&results).rows;
        assert_eq!(
            rows[0][1..4],
            ["150 s (100, 400, 150)", "0.50", "0 (0, 7, 0)"]
        );
        assert_eq!(rows[1][1..], ["300 s", "1.00", "200", "0 s"]);

        let rows = summary(&results[..1]).rows;
        assert_eq!(rows.len(), 1);
        assert_eq!(rows[0][1..3], ["100 s", NOT_MEASURED]);
    }
}
