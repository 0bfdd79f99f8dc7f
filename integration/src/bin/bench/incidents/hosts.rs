//! Publishes and inspects the test packages on the lab hosts.

use anyhow::Result;
use integration::{Lab, until};
use serde::Deserialize;

use super::incident::{Incident, LATE_FAULT_DELAY};
use crate::applications::scene::WAIT_TIMEOUT;

const SCRIPT_PATH: &str = "/usr/local/bin/incident";

/// The state of the published version on one host, independent of the tool that is measured.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
pub struct HostState {
    /// The version is installed, but might still wait for a boot.
    pub is_installed: bool,
    /// The version is in effect. A late fault might not have started yet.
    pub is_active: bool,
    /// The version has been in effect at any time.
    pub was_active: bool,
}

/// Installs the script that imitates the faults.
pub fn set_up(lab: &Lab) -> Result<()> {
    let script = include_str!("../../../../fixtures/incidents/incident.sh");
    for host in lab.hosts() {
        host.write(SCRIPT_PATH, 0o755, script)?;
        host.run([SCRIPT_PATH, "setup"])?;
    }
    Ok(())
}

/// Adds the update of `incident` to the repository of every host.
pub fn publish(lab: &Lab, incident: Incident) -> Result<()> {
    let delay = LATE_FAULT_DELAY.as_secs().to_string();
    for host in lab.hosts() {
        // A check for updates can hold the lock of dpkg.
        until("the update is published", WAIT_TIMEOUT, || {
            host.run([SCRIPT_PATH, "publish", incident.package(), &delay])
                .map(Some)
        })?;
    }
    Ok(())
}

/// Ends the fault, and removes the update from the repositories. Waits for hosts that reboot.
pub fn withdraw(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        until("the update is withdrawn", WAIT_TIMEOUT, || {
            host.run([SCRIPT_PATH, "withdraw"]).map(Some)
        })?;
    }
    Ok(())
}

/// Returns the state of every host. Fails while a host reboots.
pub fn states(lab: &Lab) -> Result<Vec<HostState>> {
    lab.hosts()
        .iter()
        .map(|host| Ok(serde_json::from_str(&host.run([SCRIPT_PATH, "status"])?)?))
        .collect()
}

pub fn refresh_package_lists(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        host.run(["apt-get", "-qq", "update"])?;
    }
    Ok(())
}
