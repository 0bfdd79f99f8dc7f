//! The journal records for changes to the firewall.

use serde::{Deserialize, Serialize};
use system::{Context as _, FileState, Host, Result, UndoRecord};

use crate::FirewallRule;

/// The component name that identifies the journal entries of this crate ([`UndoRecord::Other`]).
pub const JOURNAL_COMPONENT: &str = "firewall";

/// A firewall change that the journal records, so that `smartup reset` can revert the change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub(crate) enum FirewallChange {
    /// A rule was added to a firewalld zone.
    Add {
        zone: String,
        rule: FirewallRule,
        /// True if the rule was added to the runtime configuration.
        runtime: bool,
        permanent: bool,
        /// True if the rule came from `firewall.allow` or from a CNI plugin.
        optional: bool,
        /// The number of firewall rules that smartup had removed before adding this rule. The
        /// number distinguishes repeated additions in the journal. See
        /// [`ChangeHistory::generation`].
        generation: usize,
    },
    /// A rule was added to ufw.
    Ufw {
        /// The arguments of the `ufw` command that added the rule, separated by spaces.
        command: String,
        /// The required firewall rule that the `ufw` command implements.
        rule: FirewallRule,
        /// True if the rule came from `firewall.allow` or from a CNI plugin.
        optional: bool,
        /// The number of firewall rules that smartup had removed before adding this rule. The
        /// number distinguishes repeated additions in the journal. See
        /// [`ChangeHistory::generation`].
        generation: usize,
    },
    /// A firewall rule that smartup had added was removed, because the rule was no longer required.
    /// `addition` is the change that added the rule.
    Removed { addition: Box<FirewallChange> },
    /// The node filter was installed, so a reset must delete the filter's nftables table.
    NodeFilter,
    /// The firewalld unit was masked, so that firewalld cannot start before SSH is allowed.
    Mask,
    /// firewalld is about to write the files of a zone. Contains the previous state of the files.
    Zone(ZoneFiles),
}

impl FirewallChange {
    pub fn to_record(&self) -> Result<UndoRecord> {
        let data = serde_json::to_value(self)
            .context("cannot add a firewall change to smartup's change record")?;
        Ok(UndoRecord::Other {
            component: JOURNAL_COMPONENT.to_owned(),
            data,
        })
    }

    /// Decodes the data of a journal record of this crate.
    pub fn from_data(data: &serde_json::Value) -> Result<Self> {
        Self::deserialize(data).context("cannot parse a firewall change in smartup's change record")
    }
}

/// The firewall changes in the journal, oldest first.
pub(crate) struct ChangeHistory(pub Vec<FirewallChange>);

impl ChangeHistory {
    /// Reads the changes from the journal. Fails on an invalid record, because the records
    /// distinguish smartup's rules from the administrator's rules.
    pub fn of(host: &Host) -> Result<Self> {
        let mut changes = Vec::new();
        for entry in host.journal.entries() {
            if let UndoRecord::Other { component, data } = &entry.undo
                && component == JOURNAL_COMPONENT
            {
                changes.push(FirewallChange::from_data(data)?);
            }
        }
        Ok(Self(changes))
    }

    /// Returns the number of firewall rule removals in the journal. The journal drops duplicate
    /// entries, so an addition records this number to differ from an earlier addition of the same
    /// rule.
    pub fn generation(&self) -> usize {
        self.0
            .iter()
            .filter(|change| matches!(change, FirewallChange::Removed { .. }))
            .count()
    }

    /// Returns true if smartup has already removed the rule that `change` added.
    pub fn was_removed(&self, change: &FirewallChange) -> bool {
        self.0.iter().any(
            |other| matches!(other, FirewallChange::Removed { addition } if **addition == *change),
        )
    }
}

/// The files of a firewalld zone before smartup changed the zone. `None` means that the file did
/// not exist. Without a zone file, the defaults of firewalld apply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ZoneFiles {
    pub zone: String,
    pub current: Option<FileState>,
    pub backup: Option<FileState>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stored_journal_entry_loads_whole() {
        for (sample, data) in integration_formats::journal_data("firewall") {
            sample.assert_part_whole(&data, &FirewallChange::from_data(&data).unwrap());
        }
    }
}
