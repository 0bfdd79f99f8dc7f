//! Steps, plans and runs: check → apply → check again.

use std::collections::BTreeSet;

use async_trait::async_trait;
use tokio::time::Instant;

use crate::{Error, Host, Result, RunEvent, StateChange, StepOutcome, audit_changes};

/// The result of comparing the host with the desired state of a step.
///
/// # Examples
/// ```
/// use system::{StateChange, StepState};
///
/// assert_eq!(StepState::from_changes(Vec::new()), StepState::InSync);
///
/// let changes = vec![StateChange::new("create /etc/example")];
/// assert_eq!(StepState::from_changes(changes), StepState::drifted("create /etc/example"));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepState {
    InSync,
    /// The host needs the listed changes to reach the desired state. The list is never empty.
    Drifted(Vec<StateChange>),
}

impl StepState {
    /// Returns `InSync` if `changes` is empty, and `Drifted` otherwise.
    pub fn from_changes(changes: Vec<StateChange>) -> Self {
        if changes.is_empty() {
            Self::InSync
        } else {
            Self::Drifted(changes)
        }
    }

    pub fn drifted(description: impl Into<String>) -> Self {
        Self::Drifted(vec![StateChange::new(description)])
    }

    /// Returns the state of a step that only has to wait. See [`StateChange::wait`].
    pub fn waiting(summary: impl Into<String>, reason: Option<&str>) -> Self {
        Self::Drifted(vec![StateChange::wait(summary, reason)])
    }
}

/// An idempotent unit of configuration that checks and applies one part of a host's desired state.
#[async_trait(?Send)]
pub trait Step {
    /// Returns a short name that is unique within a plan, for example
    /// `file /etc/sysctl.d/90-smartup.conf`.
    fn name(&self) -> String;

    /// Compares the host with the desired state, without changing anything. The check must also
    /// work in a dry run, in which earlier steps have not been applied.
    async fn check(&self, host: &Host) -> Result<StepState>;

    /// Replaces [`Self::check`] in a dry run, which writes no restart markers. `marked` contains the
    /// units that earlier steps would have marked for a restart or reload.
    ///
    /// By default, a drifted step adds its [`Self::affected_unit`]. A step that restarts or reloads
    /// a unit removes that unit instead.
    async fn preview(&self, host: &Host, marked: &mut BTreeSet<String>) -> Result<StepState> {
        let state = self.check(host).await?;
        if state != StepState::InSync {
            marked.extend(self.affected_unit().map(str::to_owned));
        }
        Ok(state)
    }

    /// Changes the host to the desired state. Writes a journal entry before each change.
    ///
    /// The method must be safe to run again after a crash.
    async fn apply(&self, host: &Host) -> Result<()>;

    /// Returns the systemd unit that is restarted or reloaded if this step changes anything, or
    /// `None` if there is no such unit.
    fn affected_unit(&self) -> Option<&str> {
        None
    }

    /// Returns the maximum number of times that the step is applied while the subsequent check
    /// reports drift. The default is 2.
    ///
    /// The check can fail transiently, for example if the API is unavailable while the VIP moves. A
    /// step that only waits can allow more attempts. Each attempt starts the step's wait again.
    fn max_attempts(&self) -> usize {
        2
    }
}

#[derive(Default)]
pub struct StepPlan(pub Vec<Box<dyn Step>>);

impl StepPlan {
    pub fn push(&mut self, step: impl Step + 'static) {
        self.0.push(Box::new(step));
    }

    /// Adds all steps of `other` at the end of this plan.
    pub fn append(&mut self, other: StepPlan) {
        self.0.extend(other.0);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunMode {
    /// Only checks each step, and does not change the host.
    DryRun,
    /// Checks each step, applies the step if needed, and verifies the result.
    Apply,
}

/// The numbers of changed and unchanged steps of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RunSummary {
    /// The number of steps that found the host in the desired state.
    pub unchanged: usize,
    /// The number of steps that changed the host, or would change the host in a dry run.
    pub changed: usize,
}

/// A run of steps. The caller can split the run into several plans and do other work between the
/// plans.
pub struct StepRun<'a> {
    host: &'a Host,
    mode: RunMode,
    total: usize,
    started_steps: usize,
    summary: RunSummary,
    /// The units that a dry run would have marked for a restart or reload.
    marked: BTreeSet<String>,
}

impl<'a> StepRun<'a> {
    pub fn new(host: &'a Host, mode: RunMode, total: usize) -> Self {
        Self {
            host,
            mode,
            total,
            started_steps: 0,
            summary: RunSummary::default(),
            marked: BTreeSet::new(),
        }
    }

    /// Resumes an earlier run, whose completed steps are summarized in `done`.
    pub fn resume_after(done: RunSummary, host: &'a Host, mode: RunMode, total: usize) -> Self {
        Self {
            host,
            mode,
            total,
            started_steps: done.changed + done.unchanged,
            summary: done,
            marked: BTreeSet::new(),
        }
    }

    pub fn summary(&self) -> RunSummary {
        self.summary
    }

    /// Runs the steps of `plan` in order, and stops at the first failure.
    ///
    /// # Errors
    /// Fails if a step fails, or if a step still reports drift after being applied. The error names
    /// the step. Also fails if the user interrupts the run.
    pub async fn run_part(&mut self, plan: &StepPlan) -> Result<()> {
        for step in &plan.0 {
            self.run_step(step.as_ref()).await?;
        }
        Ok(())
    }

    async fn run_step(&mut self, step: &dyn Step) -> Result<()> {
        let host = self.host;
        let total = self.total;
        if host.stop.is_cancelled() {
            return Err(Error::failed(format!(
                "interrupted after {} of {total} steps",
                self.started_steps
            ))
            .hint("run the same command again to resume"));
        }

        self.started_steps += 1;
        let name = step.name();
        host.reporter.report(RunEvent::StepStarted {
            step: name.clone(),
            index: self.started_steps,
            total,
        });

        let start_time = Instant::now();
        let result = run_step(step, host, self.mode, &mut self.marked).await;
        let duration_ms = u64::try_from(start_time.elapsed().as_millis()).unwrap_or(u64::MAX);

        let (outcome, changes) = match &result {
            Ok((outcome, changes)) => (*outcome, changes.clone()),
            Err(_) => (StepOutcome::Failed, Vec::new()),
        };
        host.reporter.report(RunEvent::StepDone {
            step: name.clone(),
            outcome,
            changes,
            duration_ms,
        });

        match result {
            Ok((StepOutcome::Unchanged, _)) => self.summary.unchanged += 1,
            Ok(_) => self.summary.changed += 1,
            Err(e) => {
                let kind = e.kind;
                let reason = e.reason;
                let mut e = e.within(format!("step '{name}' failed"));
                e.kind = kind;
                e.reason = reason;
                return Err(e);
            }
        }
        Ok(())
    }
}

async fn run_step(
    step: &dyn Step,
    host: &Host,
    mode: RunMode,
    marked: &mut BTreeSet<String>,
) -> Result<(StepOutcome, Vec<StateChange>)> {
    let is_dry_run = mode == RunMode::DryRun || host.dry_run.is_active();
    let state = if is_dry_run {
        step.preview(host, marked).await?
    } else {
        step.check(host).await?
    };

    let changes = match state {
        StepState::InSync => return Ok((StepOutcome::Unchanged, Vec::new())),
        StepState::Drifted(changes) => changes,
    };
    if is_dry_run {
        return Ok((StepOutcome::WouldChange, changes));
    }

    audit_changes(host);

    let mut remaining = Vec::new();
    for _ in 0..step.max_attempts() {
        step.apply(host).await?;
        match step.check(host).await? {
            StepState::InSync => return Ok((StepOutcome::Changed, changes)),
            StepState::Drifted(drift) => remaining = drift,
        }
    }

    let remaining: Vec<_> = remaining.into_iter().map(|c| c.description).collect();
    Err(Error::failed(format!(
        "the changes were applied but did not take effect: {}",
        remaining.join("; ")
    ))
    .hint(
        "check whether a configuration management tool or another process reverts the changes. \
         Then run the command again",
    ))
}
/// Applies the plans in order as a single run.
///
/// # Errors
/// Fails under the same conditions as [`StepRun::run_part`].
pub async fn run_plans(host: &Host, plans: &[&StepPlan]) -> Result<()> {
    let mut run = StepRun::new(host, RunMode::Apply, plans.iter().map(|p| p.0.len()).sum());
    for plan in plans {
        run.run_part(plan).await?;
    }
    Ok(())
}
