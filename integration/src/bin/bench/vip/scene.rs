//! A cluster with its clients, on which the effects of a fault are measured.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::clock::now;
use integration::outage::{longest, shared, taken};
use integration::watch::Watch;
use integration::writes::Writes;
use integration::{Host, Lab, until};

use crate::cluster::{api, vip, wait_for_servers};
use crate::measure::load::{busy_threads, keep_busy};
use crate::measure::reader::{REQUEST_INTERVAL, ReadClient};
use crate::vip::fault::Fault;
use crate::vip::side::{Setup, Side};

/// The length of the period with CPU load, in which the VIP must not move.
pub const BUSY_DURATION: Duration = Duration::from_secs(120);
/// The minimum duration of a fault, which makes the time with the VIP on two servers comparable
/// between runs.
const MIN_FAULT_DURATION: Duration = Duration::from_secs(8);
/// The time for which all requests must succeed before the cluster counts as recovered.
const STABLE_PERIOD: Duration = Duration::from_secs(2);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// The time by which the measurement starts before a fault, because the fault can interrupt a
/// request that is already in progress.
const MARGIN: Duration = Duration::from_millis(200);
const STEADY_TIMEOUT: Duration = Duration::from_secs(120);

/// The effects of a fault, or of reverting a fault, on the clients and the VIP.
#[derive(Debug, Clone)]
pub struct Impact {
    /// The longest continuous time for which API reads through the VIP failed.
    pub outage: Duration,
    /// The longest gap between two acknowledged writes.
    pub no_writes: Duration,
    /// How long two hosts held the VIP at once.
    pub shared: Duration,
    /// The VIP changes, each with the number of seconds since the event. `+h2` means that h2
    /// acquired the VIP, and `-h1` means that h1 released the VIP.
    pub moves: Vec<String>,
}

impl std::fmt::Display for Impact {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            outage,
            no_writes,
            shared,
            moves,
        } = self;
        write!(
            f,
            "no reads {outage:.2?}, no writes {no_writes:.2?}, VIP on two servers {shared:.2?} [{}]",
            moves.join(" ")
        )
    }
}

/// The measurements of one fault and of the recovery from that fault.
#[derive(Debug, Clone)]
pub struct Failover {
    /// The effects after the fault was injected.
    pub fault: Impact,
    /// The effects after the fault was reverted.
    pub end: Impact,
}

/// A period with CPU load and without a fault.
#[derive(Debug, Clone, Copy)]
pub struct BusyPeriod {
    /// The number of times that a server acquired the VIP during the period with CPU load.
    pub moves: u32,
    /// The longest downtime of API reads during the period with CPU load.
    pub outage: Duration,
}

/// A cluster of three servers, with clients that read and write through the VIP.
#[derive(Debug)]
pub struct Scene {
    side: Side,
    reads: ReadClient,
    writes: Writes,
    watch: Watch,
    /// The lab that runs the cluster. This field is last, so that the clients stop before the lab
    /// is removed.
    lab: Lab,
}

impl Scene {
    /// Creates the cluster, starts the clients, and waits until the cluster is healthy.
    pub fn start(setup: &Setup<'_>) -> Result<Self> {
        let lab = setup.create_cluster()?;
        let server = lab.host("h1")?;
        let scene = Self {
            side: setup.side,
            reads: ReadClient::start(&lab, server, api())?,
            writes: Writes::start(lab.probe(), server, api())?,
            watch: Watch::start(lab.hosts(), IpAddr::V4(vip())),
            lab,
        };
        scene.wait_until_steady()?;
        Ok(scene)
    }

    /// Causes a fault on the server that holds the VIP, and ends the fault after the failover.
    ///
    /// # Errors
    /// Fails if the API stays unavailable, or if the cluster does not become healthy again.
    pub fn fail(&self, fault: Fault) -> Result<Failover> {
        let holder = self.wait_until_steady()?;
        let injected_at = now();
        fault.inject(holder, self.side.unit())?;
        let impact = self.measure_impact(injected_at, MIN_FAULT_DURATION)?;
        let reverted_at = now();
        fault.revert(holder, self.side.unit())?;
        self.wait_until_steady()?;
        Ok(Failover {
            fault: impact,
            end: self.measure_impact(reverted_at, MIN_FAULT_DURATION)?,
        })
    }

    /// Keeps all CPU cores busy for [`BUSY_DURATION`], and returns the number of VIP moves and the
    /// longest read downtime in that period.
    pub fn run_busy(&self) -> Result<BusyPeriod> {
        let (start, end) = (now(), now() + BUSY_DURATION);
        keep_busy(busy_threads(), BUSY_DURATION);
        // Wait for the results of the last requests.
        std::thread::sleep(STABLE_PERIOD);
        Ok(BusyPeriod {
            moves: u32::try_from(taken(&self.watch.changes(), start, end))?,
            outage: longest(&self.reads.requests(), REQUEST_INTERVAL, start, end),
        })
    }

    /// Waits until at least `min_duration` has passed since `from` and requests have succeeded for
    /// [`STABLE_PERIOD`]. Returns the effects that were observed since `from`.
    fn measure_impact(&self, from: Duration, min_duration: Duration) -> Result<Impact> {
        let is_recovered = || {
            now() >= from + min_duration
                && self.reads.all_succeeded_for(STABLE_PERIOD)
                && self.writes.succeeded_for(STABLE_PERIOD, from)
        };
        let result = until(
            "the API serves reads and writes through the VIP",
            RECOVERY_TIMEOUT,
            || Ok(is_recovered().then_some(())),
        );
        result.with_context(|| {
            format!(
                "{}: servers with the VIP: {:?}",
                self.side.name(),
                self.watch.holders()
            )
        })?;
        let (to, changes) = (now(), self.watch.changes());
        let moves = changes
            .iter()
            .filter(|change| change.at >= from)
            .map(|change| {
                let sign = if change.holds { '+' } else { '-' };
                format!(
                    "{sign}{} {:.2}",
                    change.host,
                    change.at.saturating_sub(from).as_secs_f64()
                )
            });
        Ok(Impact {
            outage: longest(
                &self.reads.requests(),
                REQUEST_INTERVAL,
                from.saturating_sub(MARGIN),
                to,
            ),
            no_writes: self.writes.longest_pause(from.saturating_sub(MARGIN), to),
            shared: shared(&changes, from, to),
            moves: moves.collect(),
        })
    }

    /// Waits until every server is ready, one server holds the VIP, and the other servers could
    /// take over. Returns the server that holds the VIP.
    fn wait_until_steady(&self) -> Result<&Host> {
        wait_for_servers(self.lab.hosts())?;
        let holder = until("one active and two standby servers", STEADY_TIMEOUT, || {
            std::thread::sleep(Duration::from_millis(100));
            let holders = self.watch.holders();
            let [holder] = holders.as_slice() else {
                bail!("these servers hold the VIP: {holders:?}");
            };
            self.side.check_steady(self.lab.hosts(), holder)?;
            ensure!(
                self.reads.all_succeeded_for(STABLE_PERIOD),
                "the API is not continuously available"
            );
            Ok(Some(holder.clone()))
        })?;
        self.lab.host(&holder)
    }
}
