//! The interface of the tools that the benchmark compares.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;

use super::incident::Incident;
use crate::applications::scene::Scene;

/// A tool that the benchmark measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Side {
    /// The smartup operator, in a maintenance window
    Smartup,
    /// `smartup updates run --all`, outside a maintenance window
    RunAll,
    /// unattended-upgrades with kured
    Kured,
    /// A script that only installs, drains, reboots and uncordons
    Script,
}

impl Side {
    pub fn title(self) -> &'static str {
        match self {
            Self::Smartup => "smartup",
            Self::RunAll => "smartup updates run --all",
            Self::Kured => "unattended-upgrades with kured",
            Self::Script => "script without checks",
        }
    }
}

/// The status that a tool reports about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// A description of each operation that is in progress on a node.
    pub operations: Vec<String>,
    /// The nodes that the tool still watches after their update.
    pub watched: Vec<String>,
    /// The versions that are withheld until a trial or a person decides.
    pub suspects: Vec<String>,
    pub bans: Vec<String>,
    /// The reason and start time of each request for action by a person.
    pub requests: BTreeSet<String>,
}

/// A tool that installs updates and reboots nodes.
pub trait Updater {
    fn side(&self) -> Side;

    /// Installs the tool, and gives every host an empty apt repository.
    fn install(&self, scene: &Scene) -> Result<()>;

    /// Keeps the tool from installing further updates until [`Updater::start`].
    fn suspend(&self, scene: &Scene) -> Result<()>;

    /// Lets the tool find the published update, and discards the results of earlier incidents.
    fn prepare(&self, scene: &Scene, incident: Incident) -> Result<()>;

    fn start(&self, scene: &Scene) -> Result<()>;

    /// Reads the status without retries.
    fn status(&self, scene: &Scene) -> Result<Status>;

    /// Returns the time after which the benchmark ends the rollout.
    fn time_limit(&self, incident: Incident) -> Duration;
}
