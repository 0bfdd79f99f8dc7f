//! The updates of the benchmark. `fixtures/incidents/incident.sh` implements their faults.

use std::time::Duration;

use clap::ValueEnum;

/// The time from a boot until the late fault starts. The health checks of the update must pass
/// within this time, so that only the watch can detect the fault.
pub const LATE_FAULT_DELAY: Duration = Duration::from_secs(120);

/// An update with the symptom of one class of incidents. The incidents run in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Incident {
    /// The pod network fails after the installation
    Immediate,
    /// Pods cannot reach the name server of the hosts
    Path,
    /// Running pods work, but no pod with a `subPath` mount starts
    Latent,
    /// A file gets the wrong owner, so ready pods return errors
    WrongResults,
    /// The update has no fault, and requires a reboot
    Good,
    /// A shared volume cannot be mounted after the reboot
    Volumes,
    /// The pod network fails some minutes after the reboot
    Late,
}

impl Incident {
    pub fn title(self) -> &'static str {
        match self {
            Self::Immediate => "Immediate failure",
            Self::Path => "Network path",
            Self::Latent => "Latent fault",
            Self::WrongResults => "Wrong results",
            Self::Good => "Good update",
            Self::Volumes => "Volumes",
            Self::Late => "Late failure",
        }
    }

    /// Returns the name of the test package, which selects the fault on a host.
    pub fn package(self) -> &'static str {
        match self {
            Self::Immediate => "incident-immediate",
            Self::Path => "incident-path",
            Self::Latent => "incident-latent",
            Self::WrongResults => "incident-wrong-results",
            Self::Good => "linux-modules-good",
            Self::Volumes => "linux-modules-volumes",
            Self::Late => "linux-modules-late",
        }
    }

    /// Returns true if the update takes effect with the next boot.
    pub fn needs_reboot(self) -> bool {
        self.package().starts_with("linux-modules-")
    }

    /// Returns false only for the good update.
    pub fn has_fault(self) -> bool {
        self != Self::Good
    }
}
