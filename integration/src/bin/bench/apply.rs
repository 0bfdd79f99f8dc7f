//! Compares `smartup apply` with a manual k3s installation and with Ansible. Each method creates a
//! cluster of three servers and one agent node on new hosts.

use std::time::Duration;

use anyhow::Result;
use integration::report::{NOT_MEASURED, Table, mebibytes, median_f64, row, spread};
use integration::{Lab, LabSpec};

use crate::binary::Binary;
use crate::cluster::{ClusterHosts, median_time};
use crate::control::Control;
use crate::measure::memory::Peak;
use crate::measure::timeline::{Timeline, record_timeline};
use crate::peers::ansible::{Playbook, write_playbook};
use crate::peers::manual;

/// The measurements of one installation tool: a first run on new hosts, and repeated runs without
/// changes.
#[derive(Debug, Clone, Copy)]
pub struct Runs {
    /// The timeline of the installation tool's first run, which creates the cluster.
    pub first: Timeline,
    /// The median duration of a repeated run of the installation tool, which changes nothing.
    pub rerun: Duration,
    /// The peak memory on the control host during the first run.
    pub memory: Peak,
}

/// The results of one benchmark run for all installation methods.
#[derive(Debug, Clone, Copy)]
pub struct ApplyResults {
    /// The time and memory measurements of creating the cluster with `smartup apply`.
    pub smartup: Runs,
    /// The timeline of the manual installation, which is the lower bound for any tool that does not
    /// modify k3s.
    pub manual: Timeline,
    /// The time and memory measurements of creating the cluster with Ansible, or `None` if Ansible
    /// is not available.
    pub ansible: Option<Runs>,
}

/// Creates the same cluster with each installation method. Skips Ansible if `playbook` is `None`.
pub fn measure(binary: &Binary, playbook: Option<&Playbook>) -> Result<ApplyResults> {
    let smartup = with_lab(|lab| {
        let control = Control::new(lab)?;
        let file = control.cluster_file(&ClusterHosts::of(lab), "")?;
        measure_runs(lab, &control, || control.apply(binary, &file))
    })?;
    eprintln!("smartup apply: {smartup:.2?}");
    let manual = with_lab(|lab| {
        manual::prepare(lab)?;
        Ok(record_timeline(&ClusterHosts::of(lab), || {
            manual::start(&ClusterHosts::of(lab))
        })?
        .0)
    })?;
    eprintln!("manual installation: {manual:.2?}");
    let ansible = |playbook: &Playbook| {
        let runs = with_lab(|lab| {
            let control = Control::new(lab)?;
            write_playbook(&control, &ClusterHosts::of(lab))?;
            measure_runs(lab, &control, || playbook.run(&control))
        })?;
        eprintln!("ansible: {runs:.2?}");
        Ok::<_, anyhow::Error>(runs)
    };
    Ok(ApplyResults {
        smartup,
        manual,
        ansible: playbook.map(ansible).transpose()?,
    })
}

fn with_lab<T>(measure: impl FnOnce(&Lab) -> Result<T>) -> Result<T> {
    let lab = Lab::up(&LabSpec::hosts(4).without_smartup())?;
    measure(&lab)
}

fn measure_runs(
    lab: &Lab,
    control: &Control<'_>,
    command: impl Fn() -> Result<()>,
) -> Result<Runs> {
    let (first, memory) =
        record_timeline(&ClusterHosts::of(lab), || control.peak_memory(&command))?;
    let rerun = median_time(command)?;
    Ok(Runs {
        first,
        rerun,
        memory,
    })
}

/// Returns a table with a column for each installation method.
pub fn table(results: &[ApplyResults]) -> Table {
    let smartup: Vec<&Runs> = results.iter().map(|a| &a.smartup).collect();
    let ansible: Vec<&Runs> = results.iter().filter_map(|a| a.ansible.as_ref()).collect();
    let times = |runs: &[&Runs], of: &dyn Fn(&Runs) -> Duration| {
        let times: Vec<Duration> = runs.iter().copied().map(of).collect();
        if times.is_empty() {
            NOT_MEASURED.to_owned()
        } else {
            spread(&times)
        }
    };
    let line = |name: &str, of: fn(&Timeline) -> Duration| {
        let manual: Vec<Duration> = results.iter().map(|a| of(&a.manual)).collect();
        row([
            name,
            &spread(&manual),
            &times(&ansible, &|run| of(&run.first)),
            &times(&smartup, &|run| of(&run.first)),
        ])
    };
    let memory = |name: &str, of: fn(&Runs) -> u64| {
        let peak = |runs: &[&Runs]| {
            runs.iter()
                .copied()
                .map(of)
                .max()
                .map_or_else(|| NOT_MEASURED.to_owned(), mebibytes)
        };
        row([name, "", &peak(&ansible), &peak(&smartup)])
    };
    let ratios: Vec<f64> = results
        .iter()
        .map(|a| a.smartup.first.api.div_duration_f64(a.manual.api))
        .collect();
    Table {
        title: "Creating a cluster of three servers and an agent node",
        head: row(["Measurement", "Manual", "Ansible", "`smartup apply`"]),
        rows: vec![
            line("All API servers ready", |c| c.api),
            row([
                "… relative to the manual installation",
                "1",
                "",
                &format!("{:.2}", median_f64(&ratios)),
            ]),
            line("All nodes Ready", |c| c.nodes),
            line("Total duration", |c| c.end),
            line("… excluding k3s service starts", |c| c.excluding_units),
            line("… also excluding waits for nodes", |c| c.overhead),
            row([
                "Second run, without changes",
                "",
                &times(&ansible, &|run| run.rerun),
                &times(&smartup, &|run| run.rerun),
            ]),
            memory("Peak memory, largest process", |run| run.memory.largest),
            memory("Peak memory, all processes", |run| run.memory.combined),
        ],
    }
}
