//! `bench` compares smartup with other tools on lab hosts. See
//! `docs/reference/measurements.md`.

mod applications;
mod apply;
mod binary;
mod cluster;
mod control;
mod crowd;
mod election;
mod fleet;
mod idle;
mod incidents;
mod local;
mod measure;
mod operator;
mod peers;
mod provision;
mod run_all;
mod upgrade;
mod vip;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand, ValueEnum, value_parser};
use integration::report::Table;

use binary::Binary;
use measure::reader::ProbeArgs;
use peers::ansible::Playbook;
use peers::unattended_upgrades;
use run_all::run_all;
use vip::fault::Fault;
use vip::side::Side;

/// Benchmark smartup on lab hosts
#[derive(Debug, Parser)]
#[command(
    name = "bench",
    after_help = "Examples:\n  bench --markdown\n  bench --only failover --sides stock,smartup --repeat 3"
)]
struct Cli {
    /// Number of runs. Each run uses new hosts
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    /// Benchmarks to run (comma-separated)
    #[arg(
        long,
        value_name = "PART",
        value_delimiter = ',',
        default_value = "idle,failover,crowd,election,check"
    )]
    only: Vec<Part>,
    /// Number of repetitions of each fault in the failover benchmark
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10,
        value_parser = value_parser!(u32).range(1..)
    )]
    repeat: u32,
    /// VIP implementations to compare in the failover benchmark (comma-separated)
    #[arg(
        long,
        value_name = "SIDE",
        value_delimiter = ',',
        default_value = "smartup,stock,kube-vip"
    )]
    sides: Vec<Side>,
    /// Faults of the failover benchmark (comma-separated)
    #[arg(
        long,
        value_name = "FAULT",
        value_delimiter = ',',
        default_value = "stopped,power,frozen,partition,cable,killed,hung,server-hung"
    )]
    faults: Vec<Fault>,
    /// Static kured binary for the idle, incidents and night benchmarks. Without this flag, kured is not measured
    #[arg(long, value_name = "PATH")]
    kured: Option<PathBuf>,
    /// kube-vip binary for the failover benchmark. Without this flag, kube-vip is not measured
    #[arg(long, value_name = "PATH")]
    kube_vip: Option<PathBuf>,
    #[command(flatten)]
    fleet: fleet::FleetArgs,
    #[command(flatten)]
    commands: fleet::commands::CommandArgs,
    #[command(flatten)]
    applications: applications::Flags,
    #[command(flatten)]
    incidents: incidents::IncidentFlags,
    /// Print the results as Markdown
    #[arg(long)]
    markdown: bool,
    #[command(subcommand)]
    command: Option<Cmd>,
}

#[derive(Debug, Subcommand)]
enum Cmd {
    #[command(hide = true)]
    Ask(ProbeArgs),
}

/// A benchmark. The benchmarks run in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// CPU use of the health checks, and memory of the update agent
    Idle,
    /// API downtime when the server that holds the VIP fails
    Failover,
    /// Unchanged `apply` on 100 hosts
    Crowd,
    /// Write downtime when the etcd leader loses power, for each etcd timing
    Election,
    /// Check for 300 package updates, compared with `unattended-upgrade --dry-run`
    Check,
    /// `apply` on four hosts, compared with a manual k3s installation and with Ansible
    Apply,
    /// `upgrade` of three servers, compared with a manual `systemctl restart`
    Upgrade,
    /// Complete rollout with health checks on 100 and 1,000 simulated nodes
    Fleet,
    /// CPU time and memory of the commands, the status page and the metrics on up to 1,000 simulated nodes
    Commands,
    /// Outages of DNS and Services after a power cut, a stop of k3s and a rolling reboot
    Applications,
    /// Effects of bad updates on applications, compared with unattended-upgrades and kured
    Incidents,
    /// Duration and cost of the rollout of a good kernel, compared with unattended-upgrades and kured
    Night,
}

/// The binaries that the benchmarks run. All binaries are read before the first benchmark, so that
/// a wrong path fails immediately.
#[derive(Debug)]
struct Binaries {
    current: Binary,
    baseline: Option<Binary>,
    kured: Option<Binary>,
    kube_vip: Option<Binary>,
}

/// The accumulated results of all runs of all benchmarks.
#[derive(Debug, Default)]
struct Results {
    idle: Vec<idle::Idle>,
    failovers: vip::results::FailoverResults,
    crowds: Vec<crowd::Crowd>,
    elections: election::WriteOutages,
    checks: Vec<unattended_upgrades::CheckTimes>,
    applies: Vec<apply::ApplyResults>,
    upgrades: Vec<upgrade::UpgradeResults>,
    fleets: Vec<fleet::Rollout>,
    commands: fleet::commands::CommandResults,
    applications: applications::results::ApplicationResults,
    incidents: Vec<incidents::results::Measurement>,
    nights: Vec<incidents::night::Night>,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let result = match cli.command {
        Some(Cmd::Ask(args)) => args.run(),
        None => bench(&cli),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn bench(cli: &Cli) -> Result<()> {
    let binaries = Binaries {
        current: Binary::find()?,
        baseline: (cli.commands.baseline.as_deref().map(Binary::read)).transpose()?,
        kured: cli.kured.as_deref().map(Binary::read).transpose()?,
        kube_vip: cli.kube_vip.as_deref().map(Binary::read).transpose()?,
    };
    let mut parts = Part::value_variants().to_vec();
    parts.retain(|part| cli.only.contains(part));
    let mut results = Results::default();
    let steps = (0..cli.runs).flat_map(|_| parts.iter().copied());
    let outcome = run_all(steps, |part| {
        eprintln!("starting the benchmark {part:?}");
        let outcome = results.measure(part, cli, &binaries);
        eprint!("{}", results.report(&[part], cli.markdown));
        outcome
    });
    print!("{}", results.report(&parts, cli.markdown));
    outcome
}

impl Results {
    fn measure(&mut self, part: Part, cli: &Cli, binaries: &Binaries) -> Result<()> {
        let current = &binaries.current;
        match part {
            Part::Idle => {
                let kured = binaries.kured.as_ref();
                self.idle.push(idle::measure(current, kured)?);
            }
            Part::Failover => vip::failover::measure(
                current,
                binaries.kube_vip.as_ref(),
                &cli.sides,
                &cli.faults,
                cli.repeat,
                &mut self.failovers,
            )?,
            Part::Crowd => self.crowds.push(crowd::measure(current)?),
            Part::Election => election::measure(current, &mut self.elections)?,
            Part::Check => self.checks.push(unattended_upgrades::measure(current)?),
            Part::Apply => {
                let playbook = Playbook::find()
                    .inspect_err(|error| eprintln!("warning: skipping Ansible: {error:#}"))
                    .ok();
                self.applies
                    .push(apply::measure(current, playbook.as_ref())?);
            }
            Part::Upgrade => self.upgrades.push(upgrade::measure(current)?),
            Part::Applications => {
                applications::measure(current, &cli.applications, &mut self.applications)?;
            }
            Part::Incidents => {
                let kured = binaries.kured.as_ref();
                incidents::measure(current, kured, &cli.incidents, &mut self.incidents)?;
            }
            Part::Night => {
                let kured = binaries.kured.as_ref();
                incidents::night::measure(current, kured, &cli.incidents, &mut self.nights)?;
            }
            Part::Fleet => fleet::measure(current, &cli.fleet, &mut self.fleets)?,
            Part::Commands => {
                let baseline = binaries.baseline.as_ref();
                fleet::commands::measure(current, baseline, &cli.commands, &mut self.commands)?;
            }
        }
        Ok(())
    }

    /// Renders the result tables of the benchmarks in `parts`. Omits empty tables.
    fn report(&self, parts: &[Part], markdown: bool) -> String {
        let texts: Vec<String> = parts
            .iter()
            .flat_map(|part| self.tables(*part))
            .filter(|table| !table.rows.is_empty())
            .map(|table| table.text(markdown))
            .collect();
        texts.join("\n")
    }

    fn tables(&self, part: Part) -> Vec<Table> {
        match part {
            Part::Idle => vec![idle::table(&self.idle)],
            Part::Failover => vip::results::tables(&self.failovers),
            Part::Crowd => vec![crowd::table(&self.crowds)],
            Part::Check => vec![unattended_upgrades::table(&self.checks)],
            Part::Fleet => vec![fleet::table(&self.fleets)],
            Part::Commands => vec![self.commands.table()],
            Part::Applications => self.applications.tables(),
            Part::Incidents => incidents::tables(&self.incidents),
            Part::Night => incidents::night::tables(&self.nights),
            Part::Election if !self.elections.iter().any(Vec::is_empty) => {
                vec![election::table(&self.elections)]
            }
            Part::Apply if !self.applies.is_empty() => vec![apply::table(&self.applies)],
            Part::Upgrade if !self.upgrades.is_empty() => vec![upgrade::table(&self.upgrades)],
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_select_five_benchmarks_and_all_sides() {
        let mut cli = Cli::try_parse_from(["bench"]).unwrap();
        assert_eq!(cli.only, Part::value_variants()[..5]);
        cli.sides.sort();
        assert_eq!(cli.sides, Side::ALL);
        assert_eq!(cli.faults, Fault::ALL);
    }
}
