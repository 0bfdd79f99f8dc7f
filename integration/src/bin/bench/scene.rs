//! A cluster with its clients, on which the effects of a fault are measured.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::clock::now;
use integration::outage::{longest, shared, taken};
use integration::watch::Watch;
use integration::writes::Writes;
use integration::{Host, Lab, until};

use crate::ask::{Asked, GAP};
use crate::cluster::{api, settle, vip};
use crate::fault::Fault;
use crate::load::{busy_threads, keep_busy};
use crate::side::{Setup, Side};

/// The length of the period with CPU load, in which the VIP must not move.
pub const BUSY_DURATION: Duration = Duration::from_secs(120);
/// How long a fault lasts at least, so that "two holders" can be compared.
const LEAST: Duration = Duration::from_secs(8);
/// How long the client must be content before a fault, or its end, counts as over.
const CALM: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(90);
/// A question that was asked just before the fault may be lost in it.
const MARGIN: Duration = Duration::from_millis(200);
const STEADY_LIMIT: Duration = Duration::from_secs(120);

/// What was seen of a fault, or of its end.
#[derive(Debug, Clone)]
pub struct Seen {
    /// How long the API was unavailable.
    pub outage: Duration,
    /// The longest gap between two acknowledged writes.
    pub no_writes: Duration,
    /// How long two hosts held the VIP at once.
    pub shared: Duration,
    /// Who took the VIP (`+h2`) or gave it away (`-h1`), and how many seconds after the fault.
    pub moves: Vec<String>,
}

impl std::fmt::Display for Seen {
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

/// A fault and its end.
#[derive(Debug, Clone)]
pub struct Failover {
    /// From the fault on.
    pub fault: Seen,
    /// From its end on.
    pub end: Seen,
}

/// A period with CPU load and without a fault.
#[derive(Debug, Clone, Copy)]
pub struct BusyPeriod {
    /// How often a server claimed the VIP.
    pub moves: u32,
    /// The longest downtime of reads.
    pub outage: Duration,
}

/// A cluster of three servers, with clients that read and write through the VIP.
#[derive(Debug)]
pub struct Scene {
    side: Side,
    asked: Asked,
    writes: Writes,
    watch: Watch,
    /// The last field, so that the clients stop before the lab is removed.
    lab: Lab,
}

impl Scene {
    /// Creates the cluster, starts the clients, and waits until the cluster is healthy.
    pub fn start(setup: &Setup<'_>) -> Result<Self> {
        let lab = setup.create_cluster()?;
        let server = lab.host("h1")?;
        let scene = Self {
            side: setup.side,
            asked: Asked::start(&lab, server, api())?,
            writes: Writes::start(lab.probe(), server, api())?,
            watch: Watch::start(lab.hosts(), IpAddr::V4(vip())),
            lab,
        };
        scene.steady()?;
        Ok(scene)
    }

    /// Causes a fault on the server that holds the VIP, and ends the fault after the failover.
    ///
    /// # Errors
    /// Fails if the API stays unavailable, or if the cluster does not become healthy again.
    pub fn fail(&self, fault: Fault) -> Result<Failover> {
        let holder = self.steady()?;
        let begun = now();
        fault.begin(holder, self.side.unit())?;
        let seen = self.seen(begun, LEAST)?;
        let ended = now();
        fault.finish(holder, self.side.unit())?;
        self.steady()?;
        Ok(Failover {
            fault: seen,
            end: self.seen(ended, LEAST)?,
        })
    }

    /// Keeps all CPU cores busy for [`BUSY_DURATION`].
    pub fn run_busy(&self) -> Result<BusyPeriod> {
        let (begun, end) = (now(), now() + BUSY_DURATION);
        keep_busy(busy_threads(), BUSY_DURATION);
        // Wait for the results of the last requests.
        std::thread::sleep(CALM);
        Ok(BusyPeriod {
            moves: u32::try_from(taken(&self.watch.changes(), begun, end))?,
            outage: longest(&self.asked.gets(), GAP, begun, end),
        })
    }

    /// Waits until the client has been content for a while, at least as long after `from` as is
    /// said, and tells what it saw since then.
    fn seen(&self, from: Duration, least: Duration) -> Result<Seen> {
        let is_over = || {
            now() >= from + least
                && self.asked.is_fine_for(CALM)
                && self.writes.go_well_for(CALM, from)
        };
        let over = until(
            "the API serves reads and writes through the VIP",
            LIMIT,
            || Ok(is_over().then_some(())),
        );
        over.with_context(|| format!("{}: holders: {:?}", self.side.name(), self.watch.holders()))?;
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
        Ok(Seen {
            outage: longest(&self.asked.gets(), GAP, from.saturating_sub(MARGIN), to),
            no_writes: self.writes.longest_pause(from.saturating_sub(MARGIN), to),
            shared: shared(&changes, from, to),
            moves: moves.collect(),
        })
    }

    /// Waits until every server is ready, one server holds the VIP, and the other servers could
    /// take over. Returns the server that holds the VIP.
    fn steady(&self) -> Result<&Host> {
        settle(self.lab.hosts())?;
        let holder = until("one active and two standby servers", STEADY_LIMIT, || {
            std::thread::sleep(Duration::from_millis(100));
            let holders = self.watch.holders();
            let [holder] = holders.as_slice() else {
                bail!("these servers hold the VIP: {holders:?}");
            };
            self.side.check_steady(self.lab.hosts(), holder)?;
            ensure!(
                self.asked.is_fine_for(CALM),
                "the API is not continuously available"
            );
            Ok(Some(holder.clone()))
        })?;
        self.lab.host(&holder)
    }
}
