//! Names of snapshots in stores: whose, and when.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

const SUFFIX: &str = ".tar.age";
const TIME: &str = "%Y%m%dT%H%M%SZ";

/// Name of a snapshot in a store, as in `3f9a0c1b-20261222T183342Z-node1.tar.age`. By name they are
/// in the order of their clusters, then of their times.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredName {
    /// The first 8 hexadecimal digits of the SHA-256 of the cluster's authority: several clusters
    /// may share a store.
    pub cluster: String,
    /// Time at which it was taken.
    pub taken: Timestamp,
    /// Node that took it.
    pub node: String,
}

impl fmt::Display for StoredName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let taken = self.taken.strftime(TIME);
        write!(f, "{}-{taken}-{}{SUFFIX}", self.cluster, self.node)
    }
}

/// Text that is no name of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("is no name of a snapshot in a store, as in 3f9a0c1b-20261222T183342Z-node1")]
pub struct NotStored;

impl FromStr for StoredName {
    type Err = NotStored;

    /// The suffix may be left out.
    fn from_str(text: &str) -> Result<Self, NotStored> {
        let text = text.strip_suffix(SUFFIX).unwrap_or(text);
        let mut parts = text.splitn(3, '-');
        let mut next = || parts.next().ok_or(NotStored);
        let (cluster, taken, node) = (next()?, next()?, next()?);
        let is_digits = cluster.len() == 8 && cluster.bytes().all(|b| b.is_ascii_hexdigit());
        // one that is still on its way has more behind the suffix
        let is_whole = !node.is_empty() && !node.contains(SUFFIX);
        if !is_digits || !is_whole || !node.chars().all(is_node_name_char) {
            return Err(NotStored);
        }
        let taken = DateTime::strptime(TIME, taken).map_err(|_| NotStored)?;
        let taken = taken.to_zoned(TimeZone::UTC).map_err(|_| NotStored)?;
        Ok(Self {
            cluster: cluster.to_owned(),
            taken: taken.timestamp(),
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
        let text = "3f9a0c1b-20261222T183342Z-node-1.example.tar.age";
        let name: StoredName = text.parse().unwrap();
        assert_eq!(name.taken.to_string(), "2026-12-22T18:33:42Z");
        assert_eq!(name.node, "node-1.example");
        assert_eq!(name.to_string(), text);
        assert_eq!(text.trim_end_matches(SUFFIX).parse(), Ok(name));
        for other in [
            "",
            "README",
            "3f9a0c1b-20261222T183342Z-",
            "3f9a0c1b-20261322T183342Z-node1.tar.age",
            "3f9a0c1b-20261222T183342Z-a/b.tar.age",
            "3f9a0c1b-20261222T183342Z-node1.tar.age.part",
            "smartup-h1-1797964423",
        ] {
            assert!(other.parse::<StoredName>().is_err(), "{other}");
        }
    }
}
