//! The result of a reboot check.

use serde::{Deserialize, Serialize};

/// The result of checking whether a host requires a reboot. `Unknown` is distinct from `No`, and
/// never triggers a reboot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RebootStatus {
    /// The host requires a reboot for the given reason.
    Yes(String),
    /// The host does not require a reboot.
    No,
    /// The reboot requirement cannot be determined for the given reason.
    Unknown(String),
}
