//! Repeats an operation with one fault at a time, and checks the invariants after each run.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt::Write;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use system::{Error, Result};

use crate::faults::{Effect, Injector, Layer, Position, Trigger};
use crate::world::Image;
use crate::{NODES, S1, State, World};

/// The simulated seconds before the user runs the command again.
const RETRY_DELAY: u64 = 30;

type Fault = (Effect, Position);
type Goal<'a> = Box<dyn Fn(&State) -> Result<(), String> + 'a>;
type Remedy<'a> = Box<dyn Fn(&World, &Error) + 'a>;

/// A fault sweep of one operation from one initial state. Every run must keep these invariants:
///
/// 1. No server stops or leaves etcd on unknown evidence, and etcd keeps quorum.
/// 2. Nothing is deleted that the user did not confirm.
/// 3. Success means that the goal was reached.
/// 4. After a failure, a second run reaches the goal, or refuses with a remedy that works.
#[must_use]
pub struct Sweep<'a, F> {
    name: &'a str,
    image: Image,
    operation: F,
    goal: Option<Goal<'a>>,
    remedy: Option<Remedy<'a>>,
    protected: BTreeSet<String>,
    may_lose_quorum: bool,
}

impl<'a, F: AsyncFn(&World) -> Result<()> + Sync> Sweep<'a, F> {
    /// Prepares a sweep in which each run starts from a copy of `world`.
    pub fn new(name: &'a str, world: &World, operation: F) -> Self {
        let protected = world.state().inventory();
        Self {
            name,
            image: Image::of(world),
            operation,
            goal: None,
            remedy: None,
            protected,
            may_lose_quorum: false,
        }
    }

    /// Sets the check of the state after a successful run. Every sweep needs a goal.
    pub fn goal(mut self, goal: impl Fn(&State) -> Result<(), String> + 'a) -> Self {
        self.goal = Some(Box::new(goal));
        self
    }

    /// Permits the deletion of the items of [`State::inventory`] that contain one of `texts`. No
    /// operation may delete files in /home.
    pub fn may_delete(mut self, texts: &[&str]) -> Self {
        self.protected.retain(|item| {
            item.contains(":/home/") || !texts.iter().any(|text| item.contains(text))
        });
        self
    }

    /// Permits stopping all servers, as a confirmed restore does.
    pub fn may_lose_quorum(mut self) -> Self {
        self.may_lose_quorum = true;
        self
    }

    /// Sets the user's reaction to a failed second run. By default, the user boots the hosts that
    /// are down, or follows the hint if all hosts are running.
    pub fn remedy(mut self, remedy: impl Fn(&World, &Error) + 'a) -> Self {
        self.remedy = Some(Box::new(remedy));
        self
    }

    /// Injects faults at `sample` distinct positions, unless the environment selects other faults.
    /// Panics with all violations, or if the operation has fewer positions.
    pub fn run(self, sample: usize) {
        let (name, started) = (self.name, Instant::now());
        let mut recovered = HashSet::new();
        let (baseline, problems) = self.try_fault(None, &mut recovered);
        assert!(
            problems.is_empty(),
            "{name}, without a fault: {problems:#?}"
        );

        let replay = std::env::var("SIM_FAULT").ok();
        let mut faults = faults_by_priority(&baseline.passed);
        let limit = if let Some(replay) = &replay {
            faults.retain(|fault| describe(fault) == *replay);
            println!("=== replay of {replay}");
            recovered.clear();
            1
        } else if std::env::var_os("SIM_ALL").is_some() {
            usize::MAX
        } else {
            let mut positions = HashSet::new();
            faults.retain(|(_, position)| positions.insert(position.clone()));
            sample_size(sample)
        };

        let mut reached = HashSet::new();
        let mut violations: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for fault in &faults {
            let attempt = catch_unwind(AssertUnwindSafe(|| {
                self.try_fault(Some(fault), &mut recovered)
            }));
            let (fired, problems) = match attempt {
                Ok((record, problems)) => (record.fired, problems),
                Err(panic) => (
                    true,
                    vec![format!(
                        "panic: {}",
                        panic.downcast_ref().map_or("", String::as_str)
                    )],
                ),
            };
            for problem in problems {
                violations.entry(problem).or_default().push(describe(fault));
            }

            reached.extend(fired.then_some(&fault.1));
            if reached.len() == limit {
                break;
            }
        }

        let (count, total) = (reached.len(), baseline.passed.len());
        println!(
            "sweep {name}: {count} of {total} fault positions in {:.1?}",
            started.elapsed()
        );
        assert!(violations.is_empty(), "{name}:\n{}", report(&violations));
        let minimum = sample.min(limit);
        assert!(
            count >= minimum,
            "{name}: reached {count} of at least {minimum} fault positions"
        );
    }

    /// Returns the record of the run with the fault, and the violations. `recovered` identifies the
    /// sets of changes after which the recovery has already been checked.
    fn try_fault(
        &self,
        fault: Option<&Fault>,
        recovered: &mut HashSet<u64>,
    ) -> (Injector, Vec<String>) {
        let world = self.image.start();
        world.state().quorum_violations.clear();
        if let Some((effect, position)) = fault {
            world.arm(*effect, Trigger::At(position.clone()));
        }

        let must_succeed = fault.is_none() && self.remedy.is_none() && is_all_powered(&world);
        let mut problems = Vec::new();
        let (result, record) = self.run_once(&world, &mut problems);
        if let Err(error) = result {
            let changes = record.passed.iter().filter(|position| position.is_change);
            if must_succeed {
                problems.push(format!("the run failed: {}", error.chain_with_hint()));
            } else if recovered.insert(changes.map(hash).fold(0, u64::wrapping_add)) {
                self.recover(&world, &mut problems);
            }
        }

        problems.sort();
        problems.dedup();
        (record, problems)
    }

    /// Runs the operation, and checks the first three invariants.
    fn run_once(&self, world: &World, problems: &mut Vec<String>) -> (Result<()>, Injector) {
        let (result, record) = world.run_recorded(&self.operation);
        let state = world.state();

        if !self.may_lose_quorum {
            problems.extend(state.quorum_violations.iter().cloned());
        }
        let remaining = state.inventory();
        problems.extend(
            self.protected
                .difference(&remaining)
                .map(|item| format!("deleted without a confirmation: {item}")),
        );
        if result.is_ok() {
            let goal = self.goal.as_ref().expect("the sweep has no goal");
            problems.extend(
                goal(&state)
                    .err()
                    .map(|problem| format!("the run succeeded, but {problem}")),
            );
        }
        (result, record)
    }

    /// Checks the fourth invariant.
    fn recover(&self, world: &World, problems: &mut Vec<String>) {
        world.wait(RETRY_DELAY);
        let Err(refusal) = self.run_once(world, problems).0 else {
            return;
        };
        if refusal.hint.is_none() {
            problems.push(format!(
                "the second run failed without a hint: {}",
                refusal.chain()
            ));
            return;
        }

        if let Some(remedy) = &self.remedy {
            remedy(world, &refusal);
        } else if is_all_powered(world) {
            let named = world
                .state()
                .hosts
                .iter()
                .position(|host| refusal.message.contains(&host.address.to_string()));
            world.follow_hint(named.unwrap_or(S1), &refusal);
        } else {
            for host in NODES {
                world.power_on(host);
            }
        }

        world.wait(RETRY_DELAY);
        if let Err(error) = self.run_once(world, problems).0 {
            problems.push(format!(
                "the remedy does not work\n  second run: {}\n  third run: {}",
                refusal.chain_with_hint(),
                error.chain()
            ));
        }
    }
}

/// Returns the number of positions that the environment selects for a sweep with this `sample`.
pub(crate) fn sample_size(sample: usize) -> usize {
    match std::env::var("SIM_SAMPLE") {
        Ok(count) => count.parse().unwrap(),
        Err(_) if std::env::var_os("SIM_QUICK").is_some() => sample.div_ceil(10),
        Err(_) => sample,
    }
}

fn is_all_powered(world: &World) -> bool {
    NODES.iter().all(|host| world.state().hosts[*host].powered)
}

pub(crate) fn describe((effect, position): &Fault) -> String {
    format!("{effect:?} {position}")
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// Returns all faults at `positions` in a fixed order, in which the layers and effects alternate.
/// Most positions are file reads, so a uniform sample would miss the queries that decide on safety.
pub(crate) fn faults_by_priority(positions: &[Position]) -> Vec<Fault> {
    let mut faults = Vec::new();
    for position in positions {
        let lasting = if position.is_change {
            Effect::Interrupt
        } else {
            Effect::KeepFailing
        };
        faults.extend([lasting, Effect::Fail].map(|effect| (effect, position.clone())));
    }
    faults.sort_by_cached_key(|fault| hash(describe(fault)));

    let mut ranks = BTreeMap::new();
    faults.sort_by_cached_key(|(effect, position)| {
        let spacing = match position.layer {
            Layer::Etcd | Layer::Transport => 2,
            Layer::Api | Layer::Systemd | Layer::File => 3,
            Layer::Http | Layer::Command | Layer::Os => 6,
        };
        let rank = ranks
            .entry((position.layer, position.is_change, *effect))
            .or_insert(0);
        *rank += if *effect == Effect::Fail {
            2 * spacing
        } else {
            spacing
        };
        *rank
    });
    faults
}

fn report(violations: &BTreeMap<String, Vec<String>>) -> String {
    let mut text = String::new();
    for (problem, faults) in violations {
        writeln!(
            text,
            "* {problem} ({})",
            config::pluralize(faults.len(), "fault")
        )
        .unwrap();
        for fault in faults.iter().take(3) {
            writeln!(text, "    SIM_FAULT='{fault}'").unwrap();
        }
    }
    text
}
