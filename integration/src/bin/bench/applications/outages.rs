//! Cuts the power or stops k3s on the worst server, and measures the outages on the other servers.

use std::time::Duration;

use anyhow::{Context as _, Result};
use integration::Host;
use integration::clock::now;
use integration::requests::{CLIENT_TIMEOUT, PodRequest, from_clients};

use super::results::{Measurement, Outage};
use super::scene::{DNS, KUBERNETES, Scene, WEB};
use super::{scheduling, worst_server};

/// The period without failed requests that ends an outage.
const QUIET_PERIOD: Duration = Duration::from_secs(10);
/// The minimum duration of a power cut. Requests could fail again when the next controller manager
/// takes over, which happens after about 17 s.
const MIN_POWER_CUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Cuts the power of the worst server, and measures the outages of DNS and of `web` for at most
/// `limit`. The server stays off.
pub fn cut_power(scene: &Scene, limit: Duration) -> Result<[(Measurement, Outage); 2]> {
    let victim = worst_server::arrange(scene)?;
    let survivors = survivors(scene, victim);

    eprintln!("  cutting the power of {}", victim.name());
    let start = now();
    victim.power_cut()?;
    std::thread::sleep(MIN_POWER_CUT);
    wait_for_recovery(&survivors, &[DNS, WEB], start + limit, || true)?;

    let [dns, web] = outages(&survivors, [DNS, WEB], start)?;
    print_daemon_logs(&survivors, start);
    Ok([(Measurement::Dns, dns), (Measurement::Service, web)])
}

/// Stops k3s on the worst server, and measures the outages of the API and of the scheduler for at
/// most `limit`. k3s stays stopped.
pub fn stop_k3s(scene: &Scene, limit: Duration) -> Result<[(Measurement, Outage); 2]> {
    let victim = worst_server::arrange(scene)?;
    // The clients on the victim do not count, because its kube-proxy stops together with k3s.
    let survivors = survivors(scene, victim);
    let api = scene
        .api
        .on(survivors.first().context("no other server exists")?);
    let pods = scene.record(scheduling::PODS)?;

    scheduling::create_pods_during(&api, || {
        std::thread::sleep(POLL_INTERVAL);
        eprintln!("  stopping k3s on {}", victim.name());
        let start = now();
        victim.run(["systemctl", "stop", "k3s-server"])?;
        let stopped_at = now();
        eprintln!("  k3s stopped in {:.1?}", stopped_at.saturating_sub(start));

        // The scheduler works again when it has bound every pod up to the first pod after the stop.
        let is_scheduling = || {
            let bindings = scheduling::bindings(&pods.events());
            let first_pending = bindings.iter().find(|(_, bound_at)| bound_at.is_none());
            let last_bound = bindings
                .keys()
                .rfind(|at| first_pending.is_none_or(|(pending, _)| *at < pending));
            last_bound.is_some_and(|at| *at > stopped_at)
        };
        std::thread::sleep(QUIET_PERIOD);
        wait_for_recovery(&survivors, &[KUBERNETES], start + limit, is_scheduling)?;

        let (bindings, end) = (scheduling::bindings(&pods.events()), now());
        let delays = bindings
            .iter()
            .map(|(requested_at, bound_at)| bound_at.unwrap_or(end).saturating_sub(*requested_at));
        let delay = Outage {
            duration: delays.max().context("no pod was created")?,
            is_lower_bound: !is_scheduling(),
        };

        let [connections] = outages(&survivors, [KUBERNETES], start)?;
        Ok([
            (Measurement::Api, connections),
            (Measurement::Scheduling, delay),
        ])
    })
}

fn survivors<'a>(scene: &'a Scene, victim: &Host) -> Vec<&'a Host> {
    scene
        .lab
        .hosts()
        .iter()
        .filter(|host| host.name() != victim.name())
        .collect()
}

/// Returns the start of the period in which no request may have failed, if an outage has ended.
fn quiet_since() -> Duration {
    now().saturating_sub(QUIET_PERIOD + CLIENT_TIMEOUT)
}

/// Waits until `condition` is true and the requests to `services` succeed, or until `deadline`.
fn wait_for_recovery(
    hosts: &[&Host],
    services: &[&str],
    deadline: Duration,
    condition: impl Fn() -> bool,
) -> Result<()> {
    let fails = |request: &PodRequest| {
        request.error.is_some() && services.contains(&request.check.as_str())
    };
    while now() < deadline
        && (from_clients(hosts, quiet_since())?.iter().any(fails) || !condition())
    {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns the outage of each of `services` after a fault at `start`, and prints the details.
fn outages<const N: usize>(
    hosts: &[&Host],
    services: [&str; N],
    start: Duration,
) -> Result<[Outage; N]> {
    // The fault can also break a request that is in progress.
    let all = from_clients(hosts, start.saturating_sub(CLIENT_TIMEOUT))?;
    let quiet_since = quiet_since();

    Ok(services.map(|service| {
        let sent = || all.iter().filter(|request| request.check == service);
        let failed = sent().filter(|request| request.error.is_some());
        let mut times: Vec<Duration> = failed.map(|request| request.sent_at).collect();
        times.sort_unstable();

        let offset = |time: &Duration| time.as_secs_f64() - start.as_secs_f64();
        let period = times.first().zip(times.last());
        let details = period.map_or_else(String::new, |(first, last)| {
            format!(", from {:+.2} s to {:+.2} s", offset(first), offset(last))
        });
        let (failed, total) = (times.len(), sent().count());
        eprintln!("  {service}: {failed} of {total} requests failed{details}");

        Outage {
            duration: period.map_or(Duration::ZERO, |(first, last)| last.saturating_sub(*first)),
            is_lower_bound: times.last().is_some_and(|last| *last >= quiet_since),
        }
    }))
}

/// Prints what smartup's daemon on `hosts` has logged since a fault at `start`.
fn print_daemon_logs(hosts: &[&Host], start: Duration) {
    eprintln!("  the fault started at [{:.3}]", start.as_secs_f64());
    let script = format!(
        "journalctl --quiet --unit smartup-node --output short-monotonic --since=-{}s |
         head -n 8",
        now().saturating_sub(start).as_secs() + 1
    );
    for host in hosts {
        match host.sh(&script) {
            Ok(log) => eprint!("{log}"),
            Err(error) => eprintln!("warning: {error:#}"),
        }
    }
}
