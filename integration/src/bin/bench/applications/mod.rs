//! Measures from client pods what applications notice when a node fails, stops or reboots.

pub(crate) mod api;
pub(crate) mod history;
mod outages;
pub(crate) mod results;
mod rollout;
pub(crate) mod scene;
mod scheduling;
mod worst_server;

use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum, value_parser};

use crate::binary::Binary;
use crate::run_all::run_all;
use results::ApplicationResults;
use scene::{Scene, Side};

/// The flags of the benchmark `applications`.
#[derive(Debug, Args)]
pub struct Flags {
    /// Scenarios of the applications benchmark (comma-separated)
    #[arg(
        long,
        value_name = "SCENARIO",
        value_delimiter = ',',
        default_value = "power-cut,stop,rollout"
    )]
    scenarios: Vec<Scenario>,
    /// Configurations to compare in the applications benchmark (comma-separated)
    #[arg(
        long,
        value_name = "SIDE",
        value_delimiter = ',',
        default_value = "smartup,plain"
    )]
    application_sides: Vec<Side>,
    /// Number of repetitions of each scenario in the applications benchmark
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    samples: u32,
    /// Time after which the applications benchmark ends an outage, and reports a lower bound
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 600,
        value_parser = value_parser!(u64).range(30..)
    )]
    max_outage: u64,
}

/// An event whose effect on applications is measured. The scenarios run in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// The worst server loses power
    PowerCut,
    /// k3s is stopped on the worst server
    Stop,
    /// The operator drains and reboots all servers
    Rollout,
}

/// Runs the selected scenarios on one cluster of three servers, first with smartup's availability
/// features and then without the features. Adds each sample to `results`.
///
/// # Errors
/// Fails if the cluster cannot be created, or if a scenario fails. The other scenarios still run.
pub fn measure(binary: &Binary, flags: &Flags, results: &mut ApplicationResults) -> Result<()> {
    let scene = Scene::create(binary)?;
    let max_outage = Duration::from_secs(flags.max_outage);
    let steps = Side::value_variants()
        .iter()
        .flat_map(|side| {
            Scenario::value_variants()
                .iter()
                .map(move |step| (*side, *step))
        })
        .filter(|(side, _)| flags.application_sides.contains(side))
        .filter(|(_, scenario)| flags.scenarios.contains(scenario));

    let mut has_operator = false;
    let mut sample = |side: Side, scenario: Scenario| -> Result<()> {
        scene.restore(side)?;
        match scenario {
            Scenario::PowerCut => {
                results.add_outages(side, outages::cut_power(&scene, max_outage)?);
            }
            Scenario::Stop => results.add_outages(side, outages::stop_k3s(&scene, max_outage)?),
            Scenario::Rollout => {
                if !has_operator {
                    rollout::enable_operator(&scene, binary)?;
                    has_operator = true;
                }
                results.add_rollout(side, rollout::reboot_all(&scene, binary)?);
            }
        }
        Ok(())
    };

    run_all(steps, |(side, scenario)| {
        (1..=flags.samples).try_for_each(|number| {
            eprintln!("{side:?}: {scenario:?} {number}/{}", flags.samples);
            sample(side, scenario).inspect_err(|_| scene.print_diagnostics())
        })
    })
}
