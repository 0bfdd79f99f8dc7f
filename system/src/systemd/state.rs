//! The states of a systemd unit (org.freedesktop.systemd1(5)).

use serde::{Deserialize, Serialize};
use strum::{Display, EnumString};

/// The `ActiveState` of a unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display, EnumString)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ActiveState {
    Active,
    Reloading,
    /// The unit is starting, or is waiting for an automatic restart.
    Activating,
    Deactivating,
    /// The unit is stopped, or does not exist.
    Inactive,
    /// The unit is stopped after a failure.
    Failed,
    /// Any other state, such as `maintenance`. The unit counts as neither running nor stopped.
    Unknown,
}

impl ActiveState {
    pub(super) fn parse(state: &str) -> Self {
        state.parse().unwrap_or(Self::Unknown)
    }

    /// Returns true if the unit is active, reloading or activating.
    pub fn is_running(self) -> bool {
        matches!(self, Self::Active | Self::Reloading | Self::Activating)
    }

    /// Returns true if the unit is inactive or has failed.
    pub fn is_stopped(self) -> bool {
        matches!(self, Self::Inactive | Self::Failed)
    }
}

/// The `LoadState` of a unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum LoadState {
    Loaded,
    NotFound,
    Masked,
    /// Any other state, such as `bad-setting`.
    Other,
}

/// The `UnitFileState` of a unit, as `systemctl is-enabled` prints it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum UnitFileState {
    Enabled,
    /// The unit is enabled until the next boot.
    EnabledRuntime,
    /// The unit has no `[Install]` section, so the unit cannot be enabled or disabled.
    Static,
    Alias,
    /// The unit file is a symbolic link to a file outside the search path.
    Linked,
    /// Any other state, such as `disabled` or `masked`, or a unit without a unit file.
    NotEnabled,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_state_is_neither_running_nor_stopped() {
        let state = ActiveState::parse("maintenance");
        assert!(!state.is_running() && !state.is_stopped());
    }
}
