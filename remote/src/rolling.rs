//! The rolling runner, which visits the hosts of a cluster in a safe order.
//!
//! Servers are visited one at a time, and the server that holds the VIP is the last server. Agent
//! nodes are visited in batches.

use config::Role;
use system::{Error, Result};
use tokio_util::sync::CancellationToken;

/// The properties of a host that determine the position of the host in a rollout.
pub trait RollingHost {
    /// Returns the name that identifies the host in the error messages of a rollout.
    fn name(&self) -> &str;
    fn role(&self) -> Role;
    fn holds_vip(&self) -> bool;
}

/// The strategy of a rollout, which determines the order of servers and agent nodes, and whether a
/// failed host stops the rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strategy {
    /// Servers come first. A failed server stops the rollout, but a failed agent node does not.
    Restart,
    /// Servers come first, and the first agent node is visited alone. Any failure stops the rollout.
    Canary,
    /// Agent nodes come first. No failure stops the rollout.
    Teardown,
}

/// The outcome of a rollout for one host: done, failed or skipped.
#[derive(Debug)]
pub enum Outcome<T> {
    /// The rollout operation succeeded on the host, and returned the contained value.
    Done(T),
    /// The rollout operation failed on the host with the contained error.
    Failed(Error),
    /// The rollout stopped before reaching the host, for the given reason.
    Skipped(String),
}

/// The settings of a rolling operation, which visits servers one at a time and agent nodes in
/// batches.
///
/// # Examples
/// ```
/// use config::Role;
/// use remote::rolling::{RollingHost, Rollout, Strategy};
/// use tokio_util::sync::CancellationToken;
///
/// struct Node(&'static str, Role);
///
/// impl RollingHost for Node {
///     fn name(&self) -> &str { self.0 }
///     fn role(&self) -> Role { self.1 }
///     fn holds_vip(&self) -> bool { self.0 == "server1" }
/// }
///
/// let nodes = [
///     Node("agent1", Role::Agent),
///     Node("agent2", Role::Agent),
///     Node("server1", Role::Server),
///     Node("server2", Role::Server),
/// ];
/// let stop = CancellationToken::new();
/// let rollout = Rollout { strategy: Strategy::Restart, parallel: 2, stop };
/// let batches: Vec<Vec<&str>> = rollout
///     .batches(&nodes)
///     .iter()
///     .map(|batch| batch.iter().map(|node| node.0).collect())
///     .collect();
///
/// // The servers restart one at a time, and the server that holds the VIP is the last server.
/// assert_eq!(batches, [vec!["server2"], vec!["server1"], vec!["agent1", "agent2"]]);
/// ```
#[derive(Debug, Clone)]
pub struct Rollout {
    /// The order in which the rollout visits the hosts, and the failures that stop the rollout.
    pub strategy: Strategy,
    /// The maximum number of agent nodes in a batch.
    pub parallel: usize,
    /// The token that interrupts the rollout. No further batch starts after the token is canceled.
    pub stop: CancellationToken,
}

/// Returns the sort key of a host in a rollout. The order is the servers without the VIP, the
/// server that holds the VIP, and then the agent nodes.
pub fn position(role: Role, holds_vip: bool) -> impl Ord {
    (role == Role::Agent, role == Role::Server && holds_vip)
}

impl Rollout {
    /// Groups the hosts into the batches of the rollout, in execution order. Hosts with the same
    /// [`position`] keep their relative order.
    pub fn batches<'a, H: RollingHost>(
        &self,
        hosts: impl IntoIterator<Item = &'a H>,
    ) -> Vec<Vec<&'a H>> {
        let mut hosts: Vec<&H> = hosts.into_iter().collect();
        hosts.sort_by_key(|host| position(host.role(), host.holds_vip()));

        let (servers, agents) = hosts.split_at(hosts.partition_point(|h| h.role() == Role::Server));
        let canaries = usize::from(self.strategy == Strategy::Canary).min(agents.len());
        let (canaries, agents) = agents.split_at(canaries);

        let servers = servers.chunks(1);
        let agents = canaries
            .chunks(1)
            .chain(agents.chunks(self.parallel.max(1)));
        match self.strategy {
            Strategy::Teardown => agents.chain(servers).map(<[_]>::to_vec).collect(),
            _ => servers.chain(agents).map(<[_]>::to_vec).collect(),
        }
    }

    /// Calls `visit` for each host, batch by batch, and skips the remaining hosts if the rollout
    /// stops. Returns one outcome per host, in the order of the batches.
    pub async fn run<'a, H: RollingHost + 'a, T>(
        &self,
        hosts: impl IntoIterator<Item = &'a H>,
        visit: impl AsyncFn(&'a H) -> Result<T>,
    ) -> Vec<(&'a H, Outcome<T>)> {
        let mut outcomes = Vec::new();
        let mut stopped: Option<String> = None;

        for batch in self.batches(hosts) {
            if self.stop.is_cancelled() {
                stopped.get_or_insert_with(|| "the command was interrupted".into());
            }
            if let Some(reason) = &stopped {
                let skipped = |host| (host, Outcome::Skipped(reason.clone()));
                outcomes.extend(batch.into_iter().map(skipped));
                continue;
            }

            let results = futures::future::join_all(batch.iter().map(|&host| visit(host))).await;
            for (host, result) in batch.into_iter().zip(results) {
                if result.is_err() && self.stops_after_failure_of(host.role()) {
                    let reason = || format!("{} failed, which stops the rollout", host.name());
                    stopped.get_or_insert_with(reason);
                }
                outcomes.push((host, result.map_or_else(Outcome::Failed, Outcome::Done)));
            }
        }

        outcomes
    }

    fn stops_after_failure_of(&self, role: Role) -> bool {
        match self.strategy {
            Strategy::Restart => role == Role::Server,
            Strategy::Canary => true,
            Strategy::Teardown => false,
        }
    }
}

/// Returns the values of a rollout in which every host succeeded.
///
/// # Errors
/// Lists every host that failed or was skipped, with the hint of the first failure. The error has
/// the kind of the first failure if no host succeeded, and is a plain failure otherwise.
pub fn require_all<H: RollingHost, T>(outcomes: Vec<(&H, Outcome<T>)>) -> Result<Vec<T>> {
    let mut values = Vec::new();
    let mut lines = Vec::new();
    let mut first = None;

    for (host, outcome) in outcomes {
        match outcome {
            Outcome::Done(value) => values.push(value),
            Outcome::Skipped(reason) => {
                lines.push(format!("{}: not started: {reason}", host.name()));
            }
            Outcome::Failed(error) => {
                lines.push(format!("{}: {}", host.name(), error.chain()));
                first.get_or_insert(error);
            }
        }
    }

    if lines.is_empty() {
        return Ok(values);
    }

    let mut error = Error::failed(lines.join("\n"));
    if let Some(first) = first {
        error.hint = first.hint;
        if values.is_empty() {
            error.kind = first.kind;
        }
    }
    Err(error)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// A name that starts with `s` is a server, and a name that ends with `*` holds the VIP.
    impl RollingHost for &str {
        fn name(&self) -> &str {
            self
        }

        fn role(&self) -> Role {
            if self.starts_with('s') {
                Role::Server
            } else {
                Role::Agent
            }
        }

        fn holds_vip(&self) -> bool {
            self.ends_with('*')
        }
    }

    const HOSTS: [&str; 7] = ["a1", "s1*", "s2", "a2", "s3", "a3", "a4"];

    fn rollout(strategy: Strategy) -> Rollout {
        Rollout {
            strategy,
            parallel: 2,
            stop: CancellationToken::new(),
        }
    }

    /// Returns the hosts that succeed if `failing` fails.
    async fn succeeded(rollout: &Rollout, failing: &str) -> String {
        let visit = async |host: &&str| {
            if *host == failing {
                return Err(Error::failed("k3s does not start"));
            }
            Ok(())
        };
        let outcomes = rollout.run(&HOSTS, visit).await;
        assert_eq!(outcomes.len(), HOSTS.len());
        outcomes
            .iter()
            .filter(|(_, o)| matches!(o, Outcome::Done(())))
            .map(|(host, _)| **host)
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn the_vip_holder_is_the_last_server_and_agents_form_batches() {
        for (strategy, expected) in [
            (Strategy::Restart, "s2 s3 s1* a1+a2 a3+a4"),
            (Strategy::Canary, "s2 s3 s1* a1 a2+a3 a4"),
            (Strategy::Teardown, "a1+a2 a3+a4 s2 s3 s1*"),
        ] {
            let batches = rollout(strategy).batches(&HOSTS).into_iter();
            let names =
                |batch: Vec<&&str>| batch.into_iter().copied().collect::<Vec<_>>().join("+");
            assert_eq!(batches.map(names).collect::<Vec<_>>().join(" "), expected);
        }
    }

    #[tokio::test]
    async fn the_strategy_determines_which_failures_stop_the_rollout() {
        for (strategy, failing, expected) in [
            (Strategy::Restart, "s3", "s2"),
            (Strategy::Restart, "a1", "s2 s3 s1* a2 a3 a4"),
            (Strategy::Canary, "a1", "s2 s3 s1*"),
            (Strategy::Canary, "a2", "s2 s3 s1* a1 a3"),
            (Strategy::Teardown, "s2", "a1 a2 a3 a4 s3 s1*"),
        ] {
            assert_eq!(succeeded(&rollout(strategy), failing).await, expected);
        }
        let interrupted = rollout(Strategy::Teardown);
        interrupted.stop.cancel();
        assert_eq!(succeeded(&interrupted, "").await, "");
    }

    #[tokio::test]
    async fn parallel_limits_the_concurrent_visits() {
        let (running, peak) = (Cell::new(0), Cell::new(0));
        let visit = async |_: &&str| {
            running.set(running.get() + 1);
            peak.set(peak.get().max(running.get()));
            tokio::task::yield_now().await;
            running.set(running.get() - 1);
            Ok(())
        };
        rollout(Strategy::Restart).run(&HOSTS, visit).await;
        assert_eq!(peak.get(), 2);
    }

    #[tokio::test]
    async fn a_failed_agent_fails_the_command() {
        let visit = async |host: &&str| match *host {
            "a2" => Err(Error::refused("the host is locked")),
            _ => Ok(()),
        };
        let outcomes = rollout(Strategy::Restart).run(&HOSTS, visit).await;
        let error = require_all(outcomes).unwrap_err();
        assert_eq!(error.message, "a2: the host is locked");
        assert_eq!(error.kind.exit_code(), 1);
    }
}
