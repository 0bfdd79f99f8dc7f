//! Counts the members in the database of a stopped etcd.
//!
//! etcd's config file is no substitute, because k3s lists the members there only for the first start.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader};

use system::{Context as _, Result};

use crate::{K3sHost, paths};

/// Returns the number of members that the local database names, including the local member. A
/// removed member counts until etcd has reused the pages with its record.
pub(crate) fn count_stored_members(k3s: &K3sHost) -> Result<usize> {
    let path = paths::etcd(k3s).join("member/snap/db");
    k3s.fs
        .open(&path)
        .and_then(|file| count_members(BufReader::new(file)))
        .context(format!("cannot read {}", path.display()))
}

/// etcd stores each member as JSON (`Member` in `server/etcdserver/api/membership/member.go`).
fn count_members(database: impl BufRead) -> io::Result<usize> {
    let mut ids = BTreeSet::new();
    for fields in database.split(b'{') {
        ids.extend(member_id(&fields?));
    }
    Ok(ids.len())
}

fn member_id(fields: &[u8]) -> Option<u64> {
    let value = fields.strip_prefix(br#""id":"#)?;
    let (digits, rest) = value.split_at(value.iter().position(|byte| *byte == b',')?);
    if !rest.starts_with(br#","peerURLs":"#) {
        return None;
    }

    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The records have the format of `member/snap/db` in etcd 3.4.23. That file has several copies of
    /// each record, and a member that has not started has no name.
    #[test]
    fn counts_each_stored_member_once() {
        let first =
            r#"{"id":10276657743932975437,"peerURLs":["https://10.0.0.11:2380"],"name":"a"}"#;
        let learner = r#"{"id":72,"peerURLs":["https://10.0.0.12:2380"],"isLearner":true}"#;
        let other = r#"{"id":3,"title":"A dashboard in a ConfigMap"}"#;
        let count = |records: &[&str]| count_members(records.join("\0").as_bytes()).unwrap();

        assert_eq!(count(&[other]), 0);
        assert_eq!(count(&[first, other, first]), 1);
        assert_eq!(count(&[first, first, learner]), 2);
    }
}
