//! `soak` injects random faults, one at a time, into a cluster that runs applications and receives
//! continuous writes. See `docs/reference/measurements.md`.

mod fault;
mod report;
mod site;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, ValueEnum as _};
use integration::clock::now;
use integration::outage::{longest, shared};
use integration::writes::WRITE_INTERVAL;
use integration::{SeededRng, until};

use fault::{Case, Fault};
use report::{Report, Round};
use site::Site;

/// The maximum time for which writes may fail after a fault is injected, and after the fault is
/// reverted.
const WRITES_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum time after a fault is reverted until exactly one host holds the VIP.
const SINGLE_HOLDER_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum time until a partitioned server releases the VIP. The server releases the VIP after
/// 16 failures of the full health check, which runs once per second. The timeout doubles that time
/// for a busy machine.
const VIP_RELEASE_TIMEOUT: Duration = Duration::from_secs(32);
/// The maximum time from reverting a fault until the cluster is healthy. The applications then get
/// the same time for their replicas, and again for their Services.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);
/// The time for which all writes must succeed before writes count as recovered.
const STABLE_PERIOD: Duration = Duration::from_secs(2);
/// The time by which the measurement starts before a fault, because the fault can interrupt a write
/// that is already in progress.
const MARGIN: Duration = Duration::from_millis(200);

/// Inject random faults into a cluster of three servers and one agent node, and check after each
/// fault that the applications recover and that no data is lost
#[derive(Debug, Parser)]
#[command(
    name = "soak",
    after_help = "Examples:\n  soak --minutes 2\n  soak --seed 42 --faults power,freeze --least 20 --most 60"
)]
struct Cli {
    /// Number of minutes during which new faults start
    #[arg(long, default_value_t = 20)]
    minutes: u64,
    /// Seed that determines the faults, their order, their hosts and their durations
    /// [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Inject only these faults (comma-separated)
    #[arg(long, value_name = "FAULT", value_delimiter = ',', default_values_t = Fault::value_variants().to_vec())]
    faults: Vec<Fault>,
    /// Minimum duration of a fault that must be reverted
    #[arg(long, value_name = "SECONDS", default_value_t = 4)]
    least: u64,
    /// Maximum duration of a fault that must be reverted
    #[arg(long, value_name = "SECONDS", default_value_t = 20)]
    most: u64,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let seed = cli.seed.unwrap_or_else(|| now().subsec_nanos().into());
    eprintln!("soak --seed {seed}");
    match soak(&cli, seed) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}\nhint: to repeat the same faults, run soak --seed {seed}");
            ExitCode::FAILURE
        }
    }
}

fn soak(cli: &Cli, seed: u64) -> Result<()> {
    ensure!(
        cli.least <= cli.most,
        "--least {} is greater than --most {}",
        cli.least,
        cli.most
    );
    let site = Site::create()?;
    let (start, mut report) = (now(), Report::new(seed));
    let (mut rng, mut remaining) = (SeededRng::new(seed), Vec::new());
    let mut result = Ok(());
    while result.is_ok() && now() < start + Duration::from_secs(60 * cli.minutes) {
        if remaining.is_empty() {
            // Every kind of fault occurs once before any kind repeats.
            remaining.clone_from(&cli.faults);
        }
        let fault = rng.take(&mut remaining).context("no fault is selected")?;
        let case = Case::draw(fault, site.cluster(), &mut rng);
        let duration = Duration::from_secs(cli.least + rng.below(1 + cli.most - cli.least));
        eprintln!(
            "{:>5.0} s  {case}",
            now().saturating_sub(start).as_secs_f64()
        );
        let from = now();
        let outcome = round(&site, &case, duration);
        site.print_observations(from);
        result = outcome.with_context(|| format!("{case}")).map(|round| {
            eprintln!("         {round}");
            report.add(fault, round);
        });
    }
    result = result.and_then(|()| site.check_hosts_unchanged());
    report.record_writes(&site.writes.all());
    // Print the measurements even if the test failed.
    print!("{}", report.text(now().saturating_sub(start)));
    result.inspect_err(|_| site.print_logs())
}

/// Injects and reverts one fault, checks all invariants, and returns the measurements. A persistent
/// fault remains for at least `duration`.
fn round(site: &Site, case: &Case<'_>, duration: Duration) -> Result<Round> {
    let injected_at = now();
    case.inject()?;
    until(
        "writes succeed through the VIP during the fault",
        WRITES_TIMEOUT,
        || {
            Ok(site
                .writes
                .succeeded_for(STABLE_PERIOD, injected_at)
                .then_some(()))
        },
    )?;
    if case.fault.is_persistent() {
        if case.fault.requires_single_vip_holder() {
            site.wait_for_single_vip_holder(VIP_RELEASE_TIMEOUT)?;
        }
        std::thread::sleep((injected_at + duration).saturating_sub(now()));
    }
    case.revert()?;
    let reverted_at = now();
    site.wait_for_single_vip_holder(SINGLE_HOLDER_TIMEOUT)?;
    until(
        "writes succeed through the VIP after the fault",
        WRITES_TIMEOUT,
        || {
            Ok(site
                .writes
                .succeeded_for(STABLE_PERIOD, reverted_at)
                .then_some(()))
        },
    )?;
    site.wait_until_healthy(RECOVERY_TIMEOUT)?;
    let healthy_at = now();
    site.wait_for_applications(RECOVERY_TIMEOUT)?;
    site.check_no_lost_writes()?;
    site.wait_until_converged()?;
    // The measurement includes the final checks, so that no time between two faults is omitted.
    let (from, to) = (injected_at.saturating_sub(MARGIN), now());
    Ok(Round {
        no_reads: longest(&site.writes.read_requests(), WRITE_INTERVAL, from, to),
        no_writes: longest(&site.writes.write_requests(), WRITE_INTERVAL, from, to),
        shared: shared(&site.watch.changes(), injected_at, to),
        recovery: healthy_at.saturating_sub(reverted_at),
    })
}
