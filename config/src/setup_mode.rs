//! The modes in which smartup sets up a host.

use serde::{Deserialize, Serialize};

/// Selects how a setup combines its options with the settings that the host already has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SetupMode {
    /// The options are incomplete, as in `init`, `join` and a restore. An omitted option keeps the
    /// value of an earlier run.
    #[default]
    Merge,
    /// The options come from cluster.yaml and are complete. An omitted option selects the default.
    Apply,
    /// Like [`Self::Apply`], but an existing node keeps its k3s settings.
    Adopt,
}

impl SetupMode {
    /// Returns true if the options come from cluster.yaml.
    pub fn is_declarative(self) -> bool {
        self != Self::Merge
    }

    /// Returns true if the options replace the k3s settings and the variables of earlier runs.
    pub fn replaces_k3s_settings(self) -> bool {
        self == Self::Apply
    }
}
