//! Installs updates that imitate public incidents, and measures the effects on applications. See
//! `docs/concepts/bad-updates.md`.

mod hosts;
mod incident;
mod name_server;
mod peer;
pub(crate) mod results;
mod rollout;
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
use smartup::Smartup;
use updater::{Side, Updater};

/// The flags of the benchmark `incidents`.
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

    run_all(flags.incident_sides.iter().copied(), |side| {
        match (side, kured) {
            (Side::Smartup, _) => measure_side(binary, &Smartup { binary }, &incidents, results),
            (Side::Kured, Some(kured)) => {
                measure_side(binary, &Peer { kured }, &incidents, results)
            }
            (Side::Kured, None) => {
                eprintln!("warning: skipping unattended-upgrades with kured; hint: pass --kured");
                Ok(())
            }
        }
    })
}

fn measure_side(
    binary: &Binary,
    updater: &impl Updater,
    incidents: &[Incident],
    results: &mut Vec<Measurement>,
) -> Result<()> {
    let lab = Lab::up(
        &LabSpec::hosts(3)
            .with_fastest_kubernetes()
            .without_smartup(),
    )?;
    let _name_server = NameServer::start(&lab)?;
    let scene = Scene::without_applications(lab, binary)?;
    updater
        .install(&scene)
        .inspect_err(|_| scene.print_diagnostics())?;
    hosts::set_up(&scene.lab)?;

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
