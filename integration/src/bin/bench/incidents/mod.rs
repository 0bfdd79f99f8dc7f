//! Installs updates that imitate public incidents, and measures the effects on applications. See
//! `docs/reference/measurements.md`.

mod hosts;
mod incident;
mod name_server;
pub(crate) mod night;
mod peer;
mod profile;
pub(crate) mod results;
mod rollout;
mod script;
mod smartup;
mod updater;
mod workloads;

use anyhow::Result;
use clap::{Args, ValueEnum as _};
use integration::report::{Table, row};
use integration::{Lab, LabSpec};

use crate::applications::scene::Scene;
use crate::binary::Binary;
use crate::run_all::run_all;
use incident::{Incident, LATE_FAULT_DELAY};
use name_server::NameServer;
use peer::Peer;
use results::Measurement;
use script::Script;
use smartup::Smartup;
use updater::{Side, Updater};

/// The flags of the benchmarks `incidents` and `night`.
#[derive(Debug, Args)]
pub struct IncidentFlags {
    /// Updates of the incidents benchmark (comma-separated)
    #[arg(
        long,
        value_name = "INCIDENT",
        value_delimiter = ',',
        default_value = "immediate,path,latent,wrong-results,good,volumes,late"
    )]
    incidents: Vec<Incident>,
    /// Tools to compare in the incidents benchmark (comma-separated)
    #[arg(
        long,
        value_name = "SIDE",
        value_delimiter = ',',
        default_value = "smartup,kured"
    )]
    incident_sides: Vec<Side>,
    /// Tools to compare in the night benchmark (comma-separated)
    #[arg(
        long,
        value_name = "SIDE",
        value_delimiter = ',',
        default_value = "run-all,kured,smartup,script"
    )]
    night_sides: Vec<Side>,
    /// Run the clusters of the night benchmark at the same time. The clusters then compete for the CPU cores
    #[arg(long)]
    parallel_sides: bool,
}

/// Runs the selected incidents on one cluster per side. Prints each measurement immediately, and
/// adds the measurement to `results`.
///
/// # Errors
/// Fails if a cluster cannot be created, or if an incident cannot be measured. The other sides and
/// incidents still run.
pub fn measure(
    binary: &Binary,
    kured: Option<&Binary>,
    flags: &IncidentFlags,
    results: &mut Vec<Measurement>,
) -> Result<()> {
    // A cluster can install each update only once.
    let mut incidents = Incident::value_variants().to_vec();
    incidents.retain(|incident| flags.incidents.contains(incident));

    run_all(
        flags.incident_sides.iter().copied(),
        |side| match updater_of(side, binary, kured) {
            Some(updater) => measure_side(binary, updater.as_ref(), &incidents, results),
            None => Ok(()),
        },
    )
}

/// Prints a warning and returns `None` if the binary of the tool is missing.
fn updater_of<'a>(
    side: Side,
    binary: &'a Binary,
    kured: Option<&'a Binary>,
) -> Option<Box<dyn Updater + 'a>> {
    match (side, kured) {
        (Side::Smartup | Side::RunAll, _) => Some(Box::new(Smartup {
            binary,
            is_requested: side == Side::RunAll,
        })),
        (Side::Script, _) => Some(Box::new(Script)),
        (Side::Kured, Some(kured)) => Some(Box::new(Peer::new(kured))),
        (Side::Kured, None) => {
            eprintln!("warning: skipping unattended-upgrades with kured; hint: pass --kured");
            None
        }
    }
}

/// Creates a cluster of three servers without applications, and installs `updater`.
fn create_cluster(binary: &Binary, updater: &dyn Updater) -> Result<(NameServer, Scene)> {
    let lab = Lab::up(
        &LabSpec::hosts(3)
            .with_fastest_kubernetes()
            .without_smartup(),
    )?;
    let name_server = NameServer::start(&lab)?;
    let scene = Scene::without_applications(lab, binary)?;
    updater
        .install(&scene)
        .inspect_err(|_| scene.print_diagnostics())?;
    hosts::set_up(&scene.lab)?;
    Ok((name_server, scene))
}

fn measure_side(
    binary: &Binary,
    updater: &dyn Updater,
    incidents: &[Incident],
    results: &mut Vec<Measurement>,
) -> Result<()> {
    let (_name_server, scene) = create_cluster(binary, updater)?;
    run_all(incidents.iter().copied(), |incident| {
        eprintln!("{}: {}", updater.side().title(), incident.title());
        let measurement = rollout::measure(&scene, updater, incident)
            .inspect_err(|_| scene.print_diagnostics())?;
        eprint!(
            "{}",
            results::table(std::slice::from_ref(&measurement)).text(false)
        );
        results.push(measurement);
        Ok(())
    })
}

pub fn tables(results: &[Measurement]) -> Vec<Table> {
    if results.is_empty() {
        return Vec::new();
    }

    let delay = format!("{} s after the boot", LATE_FAULT_DELAY.as_secs());
    let late_fault = row(["Start of the late fault", &delay, "minutes to hours"]);
    let settings = Table {
        title: "Shortened settings",
        head: row(["Setting", "In this benchmark", "Normally"]),
        rows: [smartup::settings(), peer::settings(), vec![late_fault]].concat(),
    };
    vec![results::table(results), settings]
}
