//! Names of snapshots in stores: whose, and when.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

const SUFFIX: &str = ".tar.age";
const TIME: &str = "%Y%m%dT%H%M%SZ";

/// The name of a snapshot in a backup location, for example
/// `3f9a0c1b7d2e4a60-20261222T183342Z-node1.tar.age`. The first 16 digits are the cluster and the
/// lineage. Values sort by cluster, then by time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredName {
    /// Eight hexadecimal digits that identify the cluster by its CA and its API address.
    pub cluster: String,
    /// Time at which it was taken.
    pub taken: Timestamp,
    /// Eight hexadecimal digits that change with every restore. The lineage distinguishes a
    /// restored copy of a cluster from the original.
    pub lineage: String,
    /// Node that took it.
    pub node: String,
}

impl fmt::Display for StoredName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let taken = self.taken.strftime(TIME);
        let (cluster, lineage, node) = (&self.cluster, &self.lineage, &self.node);
        write!(f, "{cluster}{lineage}-{taken}-{node}{SUFFIX}")
    }
}

/// Text that is no name of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a backup name such as 3f9a0c1b7d2e4a60-20261222T183342Z-node1")]
pub struct NotStored;

impl FromStr for StoredName {
    type Err = NotStored;

    /// The suffix may be left out.
    fn from_str(text: &str) -> Result<Self, NotStored> {
        let text = text.strip_suffix(SUFFIX).unwrap_or(text);
        let mut parts = text.splitn(3, '-');
        let mut next = || parts.next().ok_or(NotStored);
        let (digits, taken, node) = (next()?, next()?, next()?);
        let is_digits = digits.len() == 16 && digits.bytes().all(|b| b.is_ascii_hexdigit());
        // one that is still on its way has more behind the suffix
        let is_whole = !node.is_empty() && !node.contains(SUFFIX);
        if !is_digits || !is_whole || !node.chars().all(is_node_name_char) {
            return Err(NotStored);
        }
        let taken = DateTime::strptime(TIME, taken).map_err(|_| NotStored)?;
        let taken = taken.to_zoned(TimeZone::UTC).map_err(|_| NotStored)?;
        let (cluster, lineage) = digits.split_at(8);
        Ok(Self {
            cluster: cluster.to_owned(),
            taken: taken.timestamp(),
            lineage: lineage.to_owned(),
            node: node.to_owned(),
        })
    }
}

/// True if a node's name may have this character.
fn is_node_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '.'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_come_back_and_nothing_else_does() {
        let text = "3f9a0c1b7d2e4a60-20261222T183342Z-node-1.example.tar.age";
        let name: StoredName = text.parse().unwrap();
        assert_eq!(name.taken.to_string(), "2026-12-22T18:33:42Z");
        assert_eq!(name.cluster, "3f9a0c1b");
        assert_eq!(name.lineage, "7d2e4a60");
        assert_eq!(name.node, "node-1.example");
        assert_eq!(name.to_string(), text);
        assert_eq!(text.trim_end_matches(SUFFIX).parse(), Ok(name));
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
