//! Injects faults that do not kill a node into a busy cluster, and verifies that smartup's
//! withdrawals of endpoints are harmless.

mod fault;
mod verdict;

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::clock::now;
use integration::report::{Table, row};
use integration::requests::{CLIENT_TIMEOUT, PodRequest, from_clients};
use integration::{Host, until};

use super::Flags;
use super::history::evictions;
use super::scene::{KUBERNETES, NODES, PODS, SLICES, Scene, Side, WAIT_TIMEOUT};
use crate::binary::Binary;
use fault::{FAULTS, Injection, Kind};
use verdict::{Cause, Evidence};

/// Three servers and one agent node.
const NODE_COUNT: u8 = 4;
/// The minimum time between two faults, in which a late withdrawal can start.
const PAUSE: Duration = Duration::from_secs(8);
/// The time to wait for a healthy cluster after a fault. A withdrawal may last for 60 s.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// The number of violations that the report prints.
const MAX_PRINTED: usize = 60;

/// The table rows of all runs of the false alarm test.
#[derive(Debug, Default)]
pub struct FalseAlarms(Vec<Vec<String>>);

impl FalseAlarms {
    /// Runs the test on a new cluster, and records one row for each fault.
    ///
    /// # Errors
    /// Fails if the cluster cannot be created. A violation causes an error only at the end.
    pub fn measure(&mut self, binary: &Binary, flags: &Flags) -> Result<()> {
        let scene = Scene::create(binary, NODE_COUNT)?;
        self.test(&scene, Duration::from_secs(flags.minutes * 60))
            .inspect_err(|_| scene.print_diagnostics())
    }

    fn test(&mut self, scene: &Scene, duration: Duration) -> Result<()> {
        scene.restore(Side::Smartup)?;
        scene.wait_until_stable()?;
        let hosts: Vec<&Host> = scene.lab.hosts().iter().collect();
        let (pods, slices) = (scene.record(PODS)?, scene.record(SLICES)?);
        let nodes = scene.record(NODES)?;
        let evidence_of =
            |faults| Evidence::new(faults, &nodes.events(), &pods.events(), &slices.events());

        // At the normal priority, the loops starve k3s on a small machine, and few faults run.
        let busy_loops = hosts
            .iter()
            .map(|host| host.spawn(["nice", "sh", "-c", "while :; do :; done"]))
            .collect::<Result<Vec<_>>>()?;

        let start = now();
        let mut faults = Vec::new();
        while now() < start + duration {
            // A second fault during an outage of a server would cost etcd its quorum.
            let description = "all servers are ready";
            if warn(until(description, RECOVERY_TIMEOUT, || {
                std::thread::sleep(Duration::from_secs(1));
                scene.check_servers().map(Some)
            })) {
                continue;
            }

            let injection = plan(&hosts, faults.len()).context("the lab has too few hosts")?;
            let period = inject(scene, &injection)?;
            std::thread::sleep(PAUSE);
            warn(scene.wait_until_healthy(RECOVERY_TIMEOUT));

            faults.push((injection, period.clone()));
            let evidence = evidence_of(faults.clone());
            warn(print_progress(&hosts, &evidence, start, period.start));
        }

        drop(busy_loops);
        warn(scene.wait_until_healthy(WAIT_TIMEOUT));
        std::thread::sleep(CLIENT_TIMEOUT);
        let evidence = evidence_of(faults);
        let (requests, mut violations) = read_requests(&hosts, start);
        self.0.extend(rows(&evidence, &requests));

        violations.extend(find_violations(&evidence, &requests, start));
        for (deployment, count) in evictions(&pods.events()) {
            violations.push(format!("{count} pods of {deployment} were deleted"));
        }
        warn(print_logged_withdrawals(scene));
        for violation in violations.iter().take(MAX_PRINTED) {
            eprintln!("violation: {violation}");
        }
        ensure!(violations.is_empty(), "{} violations", violations.len());
        Ok(())
    }

    /// Returns the report table, with one row for each fault.
    pub fn table(&self) -> Table {
        Table {
            title: "False alarms: withdrawn pods and failed requests",
            head: row([
                "Fault",
                "Runs",
                "Withdrawals",
                "Requests",
                "Failed: fault",
                "Failed: other",
                "In a withdrawal: excused",
                "In a withdrawal: unexcused",
            ]),
            rows: self.0.clone(),
        }
    }
}

/// Prints the error of a step that must not end the test. Returns true if the step failed.
fn warn(result: Result<()>) -> bool {
    result
        .map_err(|error| eprintln!("warning: {error:#}"))
        .is_err()
}

/// Returns the fault with this sequence number. In each round, a fault affects another node.
fn plan(hosts: &[&Host], number: usize) -> Option<Injection> {
    let round = number / FAULTS.len();
    let victim = number % FAULTS.len() + round;
    let peer = victim + 1 + round % (hosts.len() - 1);
    let name = |index: usize| Some(hosts.get(index % hosts.len())?.name().to_owned());
    Some(Injection {
        fault: *FAULTS.get(number % FAULTS.len())?,
        victim: name(victim)?,
        peer: name(peer)?,
    })
}

/// Starts and ends a fault, and returns the period of the fault. Only warns if a command fails.
fn inject(scene: &Scene, injection: &Injection) -> Result<Range<Duration>> {
    let victim = scene.lab.host(&injection.victim)?;
    let mut servers = scene.servers().iter();
    let is_server = servers.any(|server| server.name() == victim.name());
    let unit = if is_server { "k3s-server" } else { "k3s-agent" };
    let set = |active: bool| {
        warn(until("the fault starts or ends", WAIT_TIMEOUT, || {
            let hosts = scene.lab.hosts();
            injection.set(active, victim, unit, hosts).map(Some)
        }));
    };

    let start = now();
    set(true);
    std::thread::sleep(injection.duration());
    set(false);
    Ok(start..now())
}

/// Returns the requests to pods since `since`, and a description of each client without requests.
/// The requests to the API do not count, because a withdrawal affects only pods.
fn read_requests(hosts: &[&Host], since: Duration) -> (Vec<PodRequest>, Vec<String>) {
    let (mut all, mut problems) = (Vec::new(), Vec::new());
    for host in hosts {
        match from_clients(&[*host], since) {
            Ok(requests) => all.extend(requests),
            Err(error) => problems.push(format!("{error:#}")),
        }
    }
    all.retain(|request| request.check != KUBERNETES);
    (all, problems)
}

/// Counts the failed requests for each cause, in the order of the table columns.
fn count_failures<'a>(
    evidence: &Evidence,
    requests: impl IntoIterator<Item = &'a PodRequest>,
) -> [usize; 4] {
    let causes = requests.into_iter();
    let causes: Vec<Cause> = causes.filter_map(|sent| evidence.cause(sent)).collect();
    [Cause::Fault, Cause::Other, Cause::Excused, Cause::Unexcused]
        .map(|column| causes.iter().filter(|cause| **cause == column).count())
}

/// Prints the effects of the fault that started at `since`.
fn print_progress(
    hosts: &[&Host],
    evidence: &Evidence,
    start: Duration,
    since: Duration,
) -> Result<()> {
    let (injection, _) = evidence.fault_before(since).context("no fault started")?;
    let (requests, problems) = read_requests(hosts, since.saturating_sub(CLIENT_TIMEOUT));
    let [fault, other, excused, unexcused] = count_failures(evidence, &requests);
    eprintln!(
        "{:.0?}: {} on {}: of {} requests, {fault} failed because of the fault and {other} for \
         other reasons; in a withdrawal, {excused} failures are excused and {unexcused} are not",
        since.saturating_sub(start),
        injection.fault,
        injection.victim,
        requests.len()
    );

    for withdrawal in &evidence.withdrawals {
        let Range { start: from, end } = withdrawal.period;
        if from >= since {
            eprintln!(
                "  {} on {} was withdrawn after {:.1?} for {:.1?}",
                withdrawal.service,
                withdrawal.node,
                from.saturating_sub(since),
                end.min(now()).saturating_sub(from)
            );
        }
    }
    for (_, problem) in evidence.lost_local_pods(&requests) {
        eprintln!("  {problem}");
    }
    ensure!(problems.is_empty(), "{}", problems.join("; "));
    Ok(())
}

/// Returns one table row for each fault. A run includes the time until the next fault.
fn rows(evidence: &Evidence, requests: &[PodRequest]) -> Vec<Vec<String>> {
    let rows = FAULTS.iter().map(|fault| {
        let follows = |time: Duration| {
            let last = evidence.fault_before(time);
            last.is_some_and(|(injection, _)| injection.fault == *fault)
        };
        let runs = evidence
            .faults
            .iter()
            .filter(|(run, _)| run.fault == *fault);
        let withdrawals = evidence.withdrawals.iter();
        let withdrawals = withdrawals.filter(|withdrawal| follows(withdrawal.period.start));
        let sent = requests.iter();
        let sent: Vec<_> = sent
            .filter(|request| follows(request.sent_at + CLIENT_TIMEOUT))
            .collect();

        let counts = [runs.count(), withdrawals.count(), sent.len()]
            .into_iter()
            .chain(count_failures(evidence, sent));
        std::iter::once(fault.to_string())
            .chain(counts.map(|count| count.to_string()))
            .collect()
    });
    rows.collect()
}

fn find_violations(evidence: &Evidence, requests: &[PodRequest], start: Duration) -> Vec<String> {
    let unexcused = requests
        .iter()
        .filter(|request| evidence.cause(request) == Some(Cause::Unexcused))
        .map(|request| {
            let error = request.error.as_deref().unwrap_or_default();
            let problem = format!("{} failed on {}: {error}", request.check, request.node);
            (request.sent_at, problem)
        });
    let harmful = evidence.harmful_withdrawals().into_iter();
    let problems = harmful
        .chain(evidence.lost_local_pods(requests))
        .chain(unexcused);
    let mut violations: Vec<String> = problems
        .map(|(at, problem)| {
            let fault = evidence.fault_before(at).map(|(injection, _)| injection);
            format!("{:.1?}: {problem}; {fault:?}", at.saturating_sub(start))
        })
        .collect();

    let is_forced = evidence.withdrawals.iter().any(|withdrawal| {
        let fault = evidence.fault_before(withdrawal.period.start);
        fault.is_some_and(|(injection, _)| injection.fault.0 == Kind::ProbesBlocked)
    });
    if !is_forced {
        violations.push("blocked probes caused no withdrawal, so the test is void".to_owned());
    }
    violations
}

/// Prints how often each server logged a withdrawal, as a cross-check of the recorded withdrawals.
fn print_logged_withdrawals(scene: &Scene) -> Result<()> {
    for server in scene.servers() {
        let log = server.sh("journalctl --unit smartup-node-filter --output cat")?;
        let count = log.matches("withdrew the endpoints of").count();
        eprintln!("{} logged {count} withdrawals of a node", server.name());
    }
    Ok(())
}
