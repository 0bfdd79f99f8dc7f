//! The requests that smartup sends to a single etcd member, and their errors.

use std::fmt;
use std::path::PathBuf;

use async_trait::async_trait;

use crate::transport::etcd_member::{Member, MemberHealth, MemberId};
use crate::transport::proto;

/// The client URL of a single etcd member. Each method sends one request, without a retry.
#[async_trait]
pub trait EtcdEndpoint: Send + Sync {
    /// Lists the members. The request needs no quorum, but a learner rejects the request.
    async fn list_members(&self) -> Result<Vec<Member>, EtcdError>;

    /// Returns the status of this member. Learners also support this request.
    async fn status(&self) -> Result<EtcdStatus, EtcdError>;

    /// Reads a range of keys and their values, sorted by key.
    async fn read_range(&self, range: proto::Range) -> Result<proto::Values, EtcdError>;

    /// Changes the cluster. The request needs quorum.
    async fn change(&self, change: EtcdChange) -> Result<(), EtcdError>;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EtcdChange {
    Promote(MemberId),
    /// Removes a member permanently.
    Remove(MemberId),
    /// Lowers the cluster version to a minor version, for example `3.6`.
    EnableDowngrade(String),
    /// Lets the cluster version follow the versions of the members again.
    CancelDowngrade,
    /// Deletes a single key. A missing key is not an error.
    DeleteKey(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdStatus {
    /// The version, the leader and the alarms that the member reports.
    pub health: MemberHealth,
    /// The storage version of the member's data, for example `3.6.0`. Empty before etcd 3.6.
    pub storage_version: String,
    /// True while a downgrade is enabled, which keeps the cluster version low enough for older
    /// members.
    pub downgrade_enabled: bool,
}

/// The PEM files with which a client authenticates etcd and itself. An `http` URL needs none.
#[derive(Clone, Default)]
pub struct EtcdCredentials {
    /// The CA certificate that signs the certificates of the members.
    pub ca: String,
    pub certificate: String,
    pub key: String,
}

impl fmt::Debug for EtcdCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdCredentials").finish_non_exhaustive()
    }
}

/// An error of an etcd request, classified by the cases that callers handle differently.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    /// k3s has not fetched the etcd certificates yet, because k3s has never started or has not
    /// reached the cluster.
    #[error("this server has no etcd client certificate yet: {path} does not exist")]
    NoCertificate {
        /// The path of the missing etcd certificate or key file.
        path: PathBuf,
    },
    /// A certificate, key or config file of etcd is unreadable or invalid.
    #[error("cannot use {path}: {reason}")]
    Unusable {
        /// The path of the etcd certificate, key or config file that is unreadable or invalid.
        path: PathBuf,
        /// The reason why the etcd certificate, key or config file is unusable.
        reason: String,
    },
    /// The connection to the etcd member failed, or the request timed out.
    #[error("etcd at {url} is unreachable: {reason}")]
    Unreachable {
        /// The client URL of the unreachable etcd member, or its peer URLs if the member has not
        /// started yet.
        url: String,
        /// The reason why the etcd member is unreachable, for example a connection error or a
        /// timeout.
        reason: String,
    },
    /// The learner cannot be promoted until it has caught up with the leader.
    #[error("the etcd learner is not in sync with the leader yet")]
    NotInSync,
    /// The member to promote is not a learner, for example because another client has already
    /// promoted the member.
    #[error("the etcd member is not a learner")]
    NotALearner,
    /// The request went to a learner. A learner serves only requests about itself.
    #[error("etcd at {url} is a learner and does not support this request")]
    UnsupportedByLearner {
        /// The client URL of the etcd learner that does not support the request.
        url: String,
    },
    /// The requested member does not exist or has been removed.
    #[error("etcd at {url} has no member with the requested ID")]
    NoSuchMember {
        /// The client URL of the etcd member that reported that the requested member does not
        /// exist.
        url: String,
    },
    /// A membership change could lose the quorum, because too few members have been connected to
    /// each other for the last 5 s (`HealthInterval` in etcd's server/etcdserver/server.go).
    #[error(
        "etcd at {url} rejected the request: unhealthy cluster (too few members have been \
         connected for the last 5s)"
    )]
    Unhealthy {
        /// The client URL of the etcd member that rejected the membership change because the
        /// cluster is unhealthy.
        url: String,
    },
    /// Too few started members would remain to form a quorum after the membership change.
    #[error("etcd at {url} rejected the request: too few started members would remain")]
    TooFewWouldRemain {
        /// The client URL of the etcd member that rejected the membership change because too few
        /// started members would remain.
        url: String,
    },
    /// etcd rejected the request for a reason that no other variant covers.
    #[error("etcd at {url} rejected the request: {reason}")]
    Refused {
        /// The client URL of the etcd member that rejected the request.
        url: String,
        reason: String,
    },
}

impl From<EtcdError> for system::Error {
    fn from(e: EtcdError) -> Self {
        let hint = match &e {
            EtcdError::NoCertificate { .. } => {
                Some("run the command on a server that has joined the cluster")
            }
            EtcdError::Unhealthy { .. } => Some(
                "try again in a few seconds. If the error persists, find the unreachable members \
                 with `smartup status` and repair them",
            ),
            EtcdError::Unreachable { .. } => Some(
                "check that etcd is running on that server and that the firewall allows 2379/tcp",
            ),
            _ => None,
        };

        let error = Self::failed(e.to_string());
        match hint {
            Some(hint) => error.hint(hint),
            None => error,
        }
    }
}
