//! Names of snapshots in backup locations. A name identifies the cluster, the time and the node.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

const SUFFIX: &str = ".tar.age";
/// Follows the node name if the test restore failed. A node name cannot contain an underscore.
const UNVERIFIED: &str = "_unverified";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// The name of a snapshot in a backup location, for example
/// `3f9a0c1b7d2e4a60-20261222T183342Z-node1.tar.age`. The first 16 digits are the cluster and the
/// lineage. Values sort by cluster, then by time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredName {
    /// Eight hexadecimal digits that identify the cluster by its CA.
    pub cluster: String,
    /// The time at which the snapshot was taken.
    pub taken: Timestamp,
    /// The backup lineage: eight hexadecimal digits that change with every restore. The lineage
    /// distinguishes a restored copy of a cluster from the original.
    pub lineage: String,
    pub node: String,
    /// True if the snapshot passed the test restore.
    pub verified: bool,
}

impl fmt::Display for StoredName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let taken = self.taken.strftime(TIME_FORMAT);
        let cluster = &self.cluster;
        let lineage = &self.lineage;
        let node = &self.node;
        let mark = if self.verified { "" } else { UNVERIFIED };
        write!(f, "{cluster}{lineage}-{taken}-{node}{mark}{SUFFIX}")
    }
}

/// The error for a string that is not a valid name of a snapshot in a backup target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a backup name such as 3f9a0c1b7d2e4a60-20261222T183342Z-node1")]
pub struct InvalidStoredName;

impl FromStr for StoredName {
    type Err = InvalidStoredName;

    /// Parses a snapshot name. The `.tar.age` suffix is optional.
    fn from_str(text: &str) -> Result<Self, InvalidStoredName> {
        let text = text.strip_suffix(SUFFIX).unwrap_or(text);
        let unverified = text.strip_suffix(UNVERIFIED);
        let mut parts = unverified.unwrap_or(text).splitn(3, '-');
        let mut next = || parts.next().ok_or(InvalidStoredName);

        let digits = next()?;
        let taken = next()?;
        let node = next()?;

        let is_digits = digits.len() == 16 && digits.bytes().all(|b| b.is_ascii_hexdigit());
        // An upload in progress has an additional suffix after `.tar.age`.
        let is_complete = !node.is_empty() && !node.contains(SUFFIX);
        if !is_digits || !is_complete || !node.chars().all(is_node_name_char) {
            return Err(InvalidStoredName);
        }

        let taken = DateTime::strptime(TIME_FORMAT, taken)
            .map_err(|_| InvalidStoredName)?
            .to_zoned(TimeZone::UTC)
            .map_err(|_| InvalidStoredName)?;
        let (cluster, lineage) = digits.split_at(8);
        Ok(Self {
            cluster: cluster.to_owned(),
            taken: taken.timestamp(),
            lineage: lineage.to_owned(),
            node: node.to_owned(),
            verified: unverified.is_none(),
        })
    }
}

fn is_node_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '.'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_valid_names_and_rejects_other_names() {
        let text = "3f9a0c1b7d2e4a60-20261222T183342Z-node-1.example.tar.age";
        let name: StoredName = text.parse().unwrap();
        assert_eq!(name.taken.to_string(), "2026-12-22T18:33:42Z");
        assert_eq!(name.cluster, "3f9a0c1b");
        assert_eq!(name.lineage, "7d2e4a60");
        assert_eq!(name.node, "node-1.example");
        assert_eq!(name.to_string(), text);
        assert_eq!(text.trim_end_matches(SUFFIX).parse(), Ok(name));

        let text = "3f9a0c1b7d2e4a60-20261222T183342Z-h1_unverified.tar.age";
        let name: StoredName = text.parse().unwrap();
        assert!(!name.verified && name.node == "h1");
        assert_eq!(name.to_string(), text);

        for other in [
            "",
            "README",
            "3f9a0c1b-20261222T183342Z-node1.tar.age",
            "3f9a0c1b7d2e4a60-20261222T183342Z-",
            "3f9a0c1b7d2e4a60-20261322T183342Z-node1.tar.age",
            "3f9a0c1b7d2e4a60-20261222T183342Z-a/b.tar.age",
            "3f9a0c1b7d2e4a60-20261222T183342Z-node1.tar.age.part",
            "smartup-h1-1797964423",
        ] {
            assert!(other.parse::<StoredName>().is_err(), "{other}");
        }
    }
}
