//! The members of etcd, and the results of their health checks.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The ID of an etcd member, which is unique in the cluster. Displayed in hexadecimal, as in etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MemberId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl Serialize for MemberId {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for MemberId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        u64::from_str_radix(&String::deserialize(deserializer)?, 16)
            .map(Self)
            .map_err(serde::de::Error::custom)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: MemberId,
    /// The member name, which k3s forms from the hostname and eight hexadecimal digits. Empty until
    /// the member has started for the first time.
    pub name: String,
    /// The URLs at which the other etcd members reach this member.
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach this member. Empty until the member has started for the
    /// first time.
    pub client_urls: Vec<String>,
    /// True if the member is a learner. A learner does not vote and does not count toward the
    /// quorum.
    pub learner: bool,
}

/// The status that an etcd member reports about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberHealth {
    pub id: MemberId,
    pub version: String,
    /// The size of the database on disk, in bytes.
    pub db_size: u64,
    /// The number of bytes of the database that are in use. A defragmentation frees the rest.
    pub db_size_in_use: u64,
    /// The ID of the etcd leader according to the reporting member. `None` if the member has no
    /// leader.
    pub leader: Option<MemberId>,
    pub raft_index: u64,
    pub learner: bool,
    /// The alarms and other errors that the member reports, for example `NOSPACE`.
    pub errors: Vec<String>,
}

/// An etcd member and the result of its health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberState {
    pub id: MemberId,
    /// The name of the etcd member. Empty until the member has started for the first time.
    pub name: String,
    /// The host part of the etcd member's first peer URL. An IPv6 address keeps its brackets.
    pub address: String,
    pub learner: bool,
    pub leader: bool,
    /// The status that the etcd member reported about itself. `None` if the member did not respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<MemberHealth>,
    /// The reason why the etcd member is unhealthy. `None` if the member is healthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl MemberState {
    /// Returns true if the etcd member responded, has a leader and reports no errors.
    pub fn is_healthy(&self) -> bool {
        self.error.is_none()
    }

    /// Returns the role of the member: `leader`, `voter` or `learner`.
    pub fn kind(&self) -> &'static str {
        match (self.learner, self.leader) {
            (true, _) => "learner",
            (false, true) => "leader",
            (false, false) => "voter",
        }
    }

    /// Returns the health of the etcd member as text: `healthy`, or `unhealthy` followed by the
    /// reason.
    pub fn health(&self) -> String {
        self.error.as_ref().map_or_else(
            || "healthy".to_owned(),
            |reason| format!("unhealthy: {reason}"),
        )
    }

    /// Returns the IP address of the member, or `None` if its peer URL has a DNS name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.address.trim_matches(['[', ']']).parse().ok()
    }

    /// Combines an entry of the member list with the result of a status request to that member.
    pub fn new(member: Member, result: Result<MemberHealth, impl fmt::Display>) -> Self {
        let address = member
            .peer_urls
            .first()
            .map_or_default(|url| host_of(url).to_owned());
        let (status, error) = match result {
            Ok(h) if !h.errors.is_empty() => (Some(h.clone()), Some(h.errors.join("; "))),
            Ok(h) if h.leader.is_none() => (Some(h), Some("the member has no leader".to_owned())),
            Ok(h) => (Some(h), None),
            Err(e) => (None, Some(e.to_string())),
        };
        let leader = status.as_ref().is_some_and(|h| h.leader == Some(h.id));
        Self {
            id: member.id,
            name: member.name,
            address,
            learner: member.learner,
            leader,
            status,
            error,
        }
    }
}

/// Returns the host part of a URL. An IPv6 address keeps its brackets.
pub fn host_of(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let end = if rest.starts_with('[') {
        rest.find(']').map_or(rest.len(), |i| i + 1)
    } else {
        rest.find([':', '/']).unwrap_or(rest.len())
    };
    &rest[..end]
}

#[cfg(test)]
mod tests {
    use serde::de::value::{Error, StrDeserializer};

    use super::*;

    fn state(peer_url: &str, leader: Option<u64>, learner: bool) -> MemberState {
        let id = MemberId(1);
        let member = Member {
            id,
            name: String::new(),
            peer_urls: vec![peer_url.into()],
            client_urls: Vec::new(),
            learner,
        };
        let health = MemberHealth {
            id,
            version: String::new(),
            db_size: 0,
            db_size_in_use: 0,
            leader: leader.map(MemberId),
            raft_index: 0,
            learner,
            errors: Vec::new(),
        };
        MemberState::new(member, Ok::<_, &str>(health))
    }

    #[test]
    fn an_id_is_hexadecimal() {
        assert_eq!(MemberId(255).to_string(), "ff");
        assert_eq!(
            MemberId::deserialize(StrDeserializer::<Error>::new("ff")),
            Ok(MemberId(255))
        );
    }

    #[test]
    fn the_address_comes_from_the_peer_url() {
        for (url, address, ip) in [
            ("https://10.0.0.1:2380", "10.0.0.1", "10.0.0.1"),
            ("https://[fd00::1]:2380", "[fd00::1]", "fd00::1"),
            ("https://etcd/", "etcd", ""),
        ] {
            let member = state(url, None, false);
            assert_eq!(member.address, address);
            assert_eq!(member.ip(), ip.parse().ok());
        }
    }

    #[test]
    fn describes_the_role_and_the_health() {
        for (leader, learner, kind, health) in [
            (Some(1), false, "leader", "healthy"),
            (Some(2), true, "learner", "healthy"),
            (None, false, "voter", "unhealthy: the member has no leader"),
        ] {
            let member = state("", leader, learner);
            assert_eq!((member.kind(), member.health().as_str()), (kind, health));
        }
    }
}
