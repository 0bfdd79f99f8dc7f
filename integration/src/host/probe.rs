//! The probe, which is a client on the lab network.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use anyhow::Result;

use super::command::{Outcome, Running, create_command_cgroup};
use crate::layout::{Address, LabLayout};
use crate::sandbox::cgroup::Hierarchies;
use crate::sandbox::{net, nspawn};
use crate::util::run::feed;

/// A client on the lab network that is not a host and has no operating system. Commands in the
/// probe run on the machine, in a network namespace of the lab.
#[derive(Debug, Clone)]
pub struct Probe {
    layout: Arc<LabLayout>,
    groups: Hierarchies,
}

impl Probe {
    pub(crate) fn new(layout: Arc<LabLayout>, groups: Hierarchies) -> Self {
        Self { layout, groups }
    }

    /// Builds a command that runs on the machine, in the probe's network namespace.
    pub fn command<S: AsRef<std::ffi::OsStr>>(&self, argv: impl IntoIterator<Item = S>) -> Command {
        self.enter(&self.group(), argv)
    }

    pub fn ipv4(&self) -> std::net::Ipv4Addr {
        Address::probe().v4
    }

    /// Moves only the calling thread into the probe's network namespace.
    pub fn enter_network(&self) -> Result<()> {
        net::enter_probe(&self.layout)
    }

    fn group(&self) -> PathBuf {
        self.groups.lab(&self.layout.id).join("probe")
    }

    fn enter<S: AsRef<std::ffi::OsStr>>(
        &self,
        group: &std::path::Path,
        argv: impl IntoIterator<Item = S>,
    ) -> Command {
        let mut command =
            nspawn::command_in_cgroups(&group.join("cgroup.procs").display().to_string());
        let inside = net::inside_probe(&self.layout);
        command
            .arg(inside.get_program())
            .args(inside.get_args())
            .args(argv);
        command
    }

    /// Runs a command in the probe. Returns the exit code and output, even if the exit code is
    /// not 0.
    pub fn exec<S: AsRef<std::ffi::OsStr>>(
        &self,
        argv: impl IntoIterator<Item = S>,
    ) -> Result<Outcome> {
        Ok(Outcome::new(&feed(&mut self.command(argv), b"")?))
    }

    pub fn spawn<S: AsRef<std::ffi::OsStr>>(
        &self,
        argv: impl IntoIterator<Item = S>,
    ) -> Result<Running> {
        let group = create_command_cgroup(&self.group())?;
        Running::start(self.enter(&group, argv), group)
    }
}
