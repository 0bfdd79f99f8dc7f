//! `smartup apply` for three servers and an agent, beside k3s started by hand and beside Ansible:
//! each on new hosts.

use std::time::Duration;

use anyhow::Result;
use integration::report::{NOT_MEASURED, Table, mebibytes, middle, row, spread};
use integration::{Lab, LabSpec};

use crate::ansible::{Playbook, lay_out};
use crate::binary::Binary;
use crate::by_hand;
use crate::cluster::{Crew, median_time};
use crate::control::Control;
use crate::course::{Course, follow};
use crate::memory::Peak;

/// A first run on new hosts, and the same again.
#[derive(Debug, Clone, Copy)]
pub struct Runs {
    /// How the first one went.
    pub first: Course,
    /// How long it takes when nothing is to be changed.
    pub again: Duration,
    /// The control side's memory in the first run.
    pub memory: Peak,
}

/// What one run of the bench has shown.
#[derive(Debug, Clone, Copy)]
pub struct Applied {
    /// `smartup apply`.
    pub ours: Runs,
    /// k3s by hand: what nobody can go below who leaves k3s alone.
    pub floor: Course,
    /// Ansible, where it could be had.
    pub ansible: Option<Runs>,
}

/// Makes the same cluster three times.
pub fn measure(binary: &Binary, playbook: Option<&Playbook>) -> Result<Applied> {
    let ours = with_lab(|lab| {
        let control = Control::new(lab)?;
        let file = control.cluster_file(&Crew::of(lab), "")?;
        twice(lab, &control, || control.apply(binary, &file))
    })?;
    eprintln!("smartup apply: {ours:.2?}");
    let floor = with_lab(|lab| {
        by_hand::prepare(lab)?;
        Ok(follow(&Crew::of(lab), || by_hand::start(&Crew::of(lab)))?.0)
    })?;
    eprintln!("by hand: {floor:.2?}");
    let ansible = |playbook: &Playbook| {
        let runs = with_lab(|lab| {
            let control = Control::new(lab)?;
            lay_out(&control, &Crew::of(lab))?;
            twice(lab, &control, || playbook.run(&control))
        })?;
        eprintln!("ansible: {runs:.2?}");
        Ok::<_, anyhow::Error>(runs)
    };
    Ok(Applied {
        ours,
        floor,
        ansible: playbook.map(ansible).transpose()?,
    })
}

fn with_lab<T>(measure: impl FnOnce(&Lab) -> Result<T>) -> Result<T> {
    let lab = Lab::up(&LabSpec::hosts(4).without_smartup())?;
    measure(&lab)
}

fn twice(lab: &Lab, control: &Control<'_>, command: impl Fn() -> Result<()>) -> Result<Runs> {
    let (first, memory) = follow(&Crew::of(lab), || control.peak_memory(&command))?;
    let again = median_time(command)?;
    Ok(Runs {
        first,
        again,
        memory,
    })
}

/// Returns a table with a column for each installation method.
pub fn table(applied: &[Applied]) -> Table {
    let ours: Vec<&Runs> = applied.iter().map(|a| &a.ours).collect();
    let ansible: Vec<&Runs> = applied.iter().filter_map(|a| a.ansible.as_ref()).collect();
    let times = |runs: &[&Runs], of: &dyn Fn(&Runs) -> Duration| {
        let times: Vec<Duration> = runs.iter().copied().map(of).collect();
        if times.is_empty() {
            NOT_MEASURED.to_owned()
        } else {
            spread(&times)
        }
    };
    let line = |name: &str, of: fn(&Course) -> Duration| {
        let manual: Vec<Duration> = applied.iter().map(|a| of(&a.floor)).collect();
        row([
            name,
            &spread(&manual),
            &times(&ansible, &|run| of(&run.first)),
            &times(&ours, &|run| of(&run.first)),
        ])
    };
    let memory = |name: &str, of: fn(&Runs) -> u64| {
        let peak = |runs: &[&Runs]| {
            let peak = runs.iter().copied().map(of).max();
            peak.map_or_else(|| NOT_MEASURED.to_owned(), mebibytes)
        };
        row([name, "", &peak(&ansible), &peak(&ours)])
    };
    let ratios: Vec<f64> = applied
        .iter()
        .map(|a| a.ours.first.api.div_duration_f64(a.floor.api))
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
                &format!("{:.2}", middle(&ratios)),
            ]),
            line("All nodes Ready", |c| c.nodes),
            line("Total duration", |c| c.end),
            line("… excluding k3s service starts", |c| c.beside_units),
            line("… also excluding waits for nodes", |c| c.own),
            row([
                "Second run, without changes",
                "",
                &times(&ansible, &|run| run.again),
                &times(&ours, &|run| run.again),
            ]),
            memory("Peak memory, largest process", |run| run.memory.largest),
            memory("Peak memory, all processes", |run| run.memory.together),
        ],
    }
}
