//! Detects the host's firewalls, and selects the firewall that smartup configures.

use config::FirewallMode;
use strum::Display;
use system::{Error, Host, LoadState, Result};

use crate::firewalld::UNIT;
use crate::hints::suggest_no_firewall;
use crate::{firewalld::offline, mask, ufw};

/// The name of the step that adds the firewall rules, with both firewalld and ufw.
pub(crate) const RULES_STEP: &str = "firewall rules";

/// A host firewall that smartup can configure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display)]
#[strum(serialize_all = "lowercase")]
pub enum Backend {
    /// firewalld, version 0.9 or later.
    Firewalld,
    Ufw,
}

impl Backend {
    /// Returns the firewall to configure on this host, if any.
    pub(crate) async fn detect(host: &Host, mode: FirewallMode) -> Result<Option<Self>> {
        let firewalld_runs = host.systemd.is_running(UNIT).await?;
        let ufw_is_active = ufw::is_active(host).await?;
        Ok(Self::select(mode, firewalld_runs, ufw_is_active))
    }

    fn select(mode: FirewallMode, firewalld_runs: bool, ufw_is_active: bool) -> Option<Self> {
        match mode {
            FirewallMode::None => None,
            FirewallMode::Auto if !firewalld_runs => ufw_is_active.then_some(Self::Ufw),
            FirewallMode::Auto | FirewallMode::Firewalld => Some(Self::Firewalld),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FirewalldStatus {
    Absent,
    /// The firewalld unit is active or starting.
    Running,
    /// The firewalld unit is stopped but enabled, so firewalld starts at the next boot.
    Stopped,
    /// The firewalld unit is stopped and disabled, so firewalld does not start at the next boot.
    Disabled,
    /// The administrator masked the firewalld unit. A mask that smartup created does not count.
    Masked,
}

impl FirewalldStatus {
    pub async fn of(host: &Host) -> Result<Self> {
        // This query is cheaper than the complete state, and covers the usual case.
        if host.systemd.is_running(UNIT).await? {
            return Ok(Self::Running);
        }
        let unit = host.systemd.unit_state(UNIT).await?;
        Ok(if unit.is_running() {
            Self::Running
        } else if unit.load == LoadState::Masked && !mask::is_ours(host)? {
            Self::Masked
        } else if !offline::is_installed(host)? {
            Self::Absent
        } else if unit.is_enabled() {
            Self::Stopped
        } else {
            Self::Disabled
        })
    }
}

/// Returns the `Refused` error for a host on which the administrator masked firewalld
/// ([`FirewalldStatus::Masked`]).
pub(crate) fn masked_error() -> Error {
    let error = Error::refused(format!("cannot start firewalld: {UNIT} is masked"))
        .hint(format!("run `systemctl unmask {UNIT}`"));
    suggest_no_firewall(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mode_and_the_active_firewalls_select_the_backend() {
        let (firewalld, ufw) = (Some(Backend::Firewalld), Some(Backend::Ufw));
        for (mode, expected) in [
            (FirewallMode::Auto, [None, firewalld, ufw, firewalld]),
            (FirewallMode::Firewalld, [firewalld; 4]),
            (FirewallMode::None, [None; 4]),
        ] {
            let hosts = [(false, false), (true, false), (false, true), (true, true)];
            let selected = hosts.map(|(runs, active)| Backend::select(mode, runs, active));
            assert_eq!(selected, expected, "{mode}");
        }
    }
}
