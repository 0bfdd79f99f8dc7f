//! Changes to the firewall, as the journal has them.

use engine::{Context as _, FileState, Host, Result, UndoRecord};
use serde::{Deserialize, Serialize};

use crate::FirewallRule;

/// The name under which this crate's entries are in the journal ([`UndoRecord::Other`]).
pub const BY: &str = "firewall";

/// Change to the firewall that is to be taken back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub(crate) enum FirewallChange {
    /// A rule was added to a zone.
    Add {
        zone: String,
        rule: FirewallRule,
        /// Configuration where the rule was missing.
        runtime: bool,
        permanent: bool,
        /// True if the rule came from `firewall.allow` or from a CNI plugin.
        optional: bool,
        /// See [`ChangeHistory::generation`].
        generation: usize,
    },
    /// A rule was added to ufw.
    Ufw {
        /// The arguments of `ufw`, separated by spaces.
        command: String,
        /// The rule that required the command.
        rule: FirewallRule,
        /// True if the rule came from `firewall.allow` or from a CNI plugin.
        optional: bool,
        /// See [`ChangeHistory::generation`].
        generation: usize,
    },
    /// The rule of an earlier addition was removed, because the rule was no longer required.
    Removed { addition: Box<FirewallChange> },
    /// The node filter was installed.
    NodeFilter,
    /// The unit was masked until ssh is let in.
    Mask,
    /// A zone's files are about to be written by firewalld.
    Zone(ZoneFiles),
}

impl FirewallChange {
    pub fn to_record(&self) -> Result<UndoRecord> {
        let data = serde_json::to_value(self)
            .context("cannot add a firewall change to smartup's change record")?;
        Ok(UndoRecord::Other {
            component: BY.to_owned(),
            data,
        })
    }

    /// This crate's own among the journal's entries.
    pub fn from_record(undo: &UndoRecord) -> Option<Self> {
        match undo {
            UndoRecord::Other { component, data } if component == BY => {
                Self::deserialize(data).ok()
            }
            _ => None,
        }
    }
}

/// The firewall changes in the journal, oldest first.
pub(crate) struct ChangeHistory(pub Vec<FirewallChange>);

impl ChangeHistory {
    pub fn of(host: &Host) -> Self {
        let entries = host.journal.entries();
        let changes = entries
            .iter()
            .filter_map(|entry| FirewallChange::from_record(&entry.undo));
        Self(changes.collect())
    }

    /// Returns the number of removals. The journal drops duplicate entries, so an addition records
    /// this number to differ from an earlier addition of the same rule.
    pub fn generation(&self) -> usize {
        self.0
            .iter()
            .filter(|change| matches!(change, FirewallChange::Removed { .. }))
            .count()
    }

    /// True if smartup has already removed the rule that `change` added.
    pub fn was_removed(&self, change: &FirewallChange) -> bool {
        self.0.iter().any(
            |other| matches!(other, FirewallChange::Removed { addition } if **addition == *change),
        )
    }
}

/// A zone's files before it was changed; None = there was none, and firewalld's own holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ZoneFiles {
    pub zone: String,
    pub current: Option<FileState>,
    pub backup: Option<FileState>,
}
