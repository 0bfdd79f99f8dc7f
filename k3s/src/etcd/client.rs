//! A client for the gRPC API of etcd. The client runs on a server and uses the client certificate
//! of k3s.

use std::fmt;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use engine::RetryPolicy;
use serde::Serialize;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::paths;

/// The default timeout for an etcd request. A healthy member responds within milliseconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a status request before a member is declared failed. On a busy host, a healthy
/// member has exceeded a timeout of 1 s.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for the status of each member in a report that is only displayed. The timeout is
/// short, so that a failed member does not delay the report.
const DISPLAY_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay after which a request is also sent to another member if the local member has not
/// responded.
const HEDGE_DELAY: Duration = Duration::from_millis(200);
/// The timeout for etcd requests that remove a member or change the downgrade state, which a
/// majority of the members must write to disk first. Reads of key ranges also use this timeout.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a removal is retried while etcd reports [`EtcdError::Unhealthy`]. etcd reports that
/// error for 5 s after a member has reconnected, and this timeout adds a margin of 3 s.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// The delay between the attempts within [`RECONNECT_TIMEOUT`].
const RECONNECT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum size of an etcd response in bytes. A response can contain a page of Secrets of up to
/// 1 MiB each.
const MAX_MESSAGE_SIZE: usize = 64 << 20;
/// The client port of etcd. Every k3s server listens on this port on the loopback address and on
/// the node's address.
const CLIENT_PORT: u16 = 2379;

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

/// An entry in the member list of etcd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The ID of the etcd member.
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberHealth {
    /// The ID of the etcd member.
    pub id: MemberId,
    /// The etcd version that the member runs.
    pub version: String,
    /// The size of the database on disk, in bytes.
    pub db_size: u64,
    /// The number of bytes of the database that are in use. A defragmentation frees the rest.
    pub db_size_in_use: u64,
    /// The ID of the etcd leader according to the reporting member. `None` if the member has no
    /// leader.
    pub leader: Option<MemberId>,
    /// The current Raft index that the etcd member reports.
    pub raft_index: u64,
    /// True if the member is a learner (non-voting member).
    pub learner: bool,
    /// The alarms and other errors that the member reports, for example `NOSPACE`.
    pub errors: Vec<String>,
}

/// The version information of the etcd member on this server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalStatus {
    /// The etcd version that the member runs.
    pub(crate) version: String,
    /// The storage version of the member's data, for example `3.6.0`. Empty before etcd 3.6.
    pub(crate) storage_version: String,
    /// True while a downgrade is enabled, which keeps the cluster version low enough for older
    /// members.
    pub(crate) downgrade_enabled: bool,
}

/// An etcd member and the result of its health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberState {
    /// The ID of the etcd member.
    pub id: MemberId,
    /// The name of the etcd member. Empty until the member has started for the first time.
    pub name: String,
    /// The host part of the etcd member's first peer URL. An IPv6 address keeps its brackets.
    pub address: String,
    /// True if the member is a learner (non-voting member).
    pub learner: bool,
    /// True if the etcd member reports itself as the leader.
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

    pub(crate) fn new(member: Member, result: Result<MemberHealth, EtcdError>) -> Self {
        let address = member
            .peer_urls
            .first()
            .map(|url| host_of(url).to_owned())
            .unwrap_or_default();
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

/// The result of removing a member from etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberRemoval {
    /// This request removed the member from the etcd cluster.
    Done,
    /// The etcd member did not exist or had already been removed, so the request changed nothing.
    AlreadyRemoved,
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
        /// The error message from etcd.
        reason: String,
    },
}

impl EtcdError {
    /// Classifies a gRPC error by its message (api/v3rpc/rpctypes/error.go in etcd), because
    /// several etcd errors share the same status code.
    fn from_status(url: &str, status: &Status) -> Self {
        let url = url.to_owned();
        match status.message() {
            m if m.contains("can only promote a learner member which is in sync with leader") => {
                Self::NotInSync
            }
            m if m.contains("can only promote a learner member") => Self::NotALearner,
            m if m.contains("rpc not supported for learner") => Self::UnsupportedByLearner { url },
            m if m.contains("member not found") => Self::NoSuchMember { url },
            m if m.contains("unhealthy cluster") => Self::Unhealthy { url },
            m if m.contains("not enough started members") => Self::TooFewWouldRemain { url },
            m if m.starts_with("etcdserver:") => Self::Refused {
                url,
                reason: m.to_owned(),
            },
            m => match status.code() {
                Code::DeadlineExceeded | Code::Cancelled => Self::Unreachable {
                    url,
                    reason: "the request timed out".into(),
                },
                Code::Unavailable | Code::Unknown => Self::Unreachable {
                    url,
                    reason: root_cause(status),
                },
                code => Self::Refused {
                    url,
                    reason: format!("{m} ({code})"),
                },
            },
        }
    }
}

impl From<EtcdError> for engine::Error {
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
                "check that k3s is running on that server and that the firewall allows 2379/tcp",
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

/// Returns the message of the innermost cause of a transport error. The message of the outer error
/// is too generic.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }
    match deepest.downcast_ref::<Status>() {
        Some(status) => status.message().to_owned(),
        None => deepest.to_string(),
    }
}

/// A client for the etcd cluster of which this server is a member.
#[derive(Debug, Clone)]
pub struct EtcdClient {
    tls: ClientTlsConfig,
    /// The client URL of the etcd member on this server, with the loopback address.
    local: String,
    /// The name of the etcd member on this server. `None` until etcd has started on this server for
    /// the first time.
    name: Option<String>,
    /// The client URLs of the other servers. These URLs are used if the local member is a learner,
    /// or has just joined and does not respond yet.
    others: Vec<String>,
}

impl EtcdClient {
    /// Creates a client for the local etcd member. The client uses the certificate that k3s
    /// maintains for the API server.
    ///
    /// # Errors
    /// Returns [`EtcdError::NoCertificate`] until k3s has written the certificate.
    pub fn connect_local() -> Result<Self, EtcdError> {
        let tls = paths::data().join("server/tls/etcd");
        let (ca, certificate, key) = (
            read_certificate(&tls.join("server-ca.crt"))?,
            read_certificate(&tls.join("client.crt"))?,
            read_certificate(&tls.join("client.key"))?,
        );
        let local = format!("https://127.0.0.1:{CLIENT_PORT}");
        let InitialCluster { name, others } = InitialCluster::read(&paths::etcd().join("config"))?;
        Ok(Self {
            tls: client_tls(&ca, &certificate, &key),
            local,
            name,
            others,
        })
    }

    /// Adds servers that the client queries if the local member does not respond.
    #[must_use]
    pub fn with_fallback_servers(mut self, servers: impl Iterator<Item = IpAddr>) -> Self {
        let urls = servers.map(|s| format!("https://{}", SocketAddr::new(s, CLIENT_PORT)));
        self.others.extend(urls);
        self
    }

    /// Lists the etcd members. Queries the local member first, and falls back to the other servers,
    /// for example if the local member is a learner.
    ///
    /// # Errors
    /// Fails if no server returns the member list.
    pub async fn list_members(&self) -> Result<Vec<Member>, EtcdError> {
        let mut result = self.members_at(&self.local).await;
        for url in &self.others {
            if result.is_ok() {
                break;
            }
            result = self.members_at(url).await;
        }
        result
    }

    async fn members_at(&self, url: &str) -> Result<Vec<Member>, EtcdError> {
        let list: proto::MemberList = self
            .call_method(
                url,
                "/etcdserverpb.Cluster/MemberList",
                proto::Empty {},
                REQUEST_TIMEOUT,
            )
            .await?;
        Ok(list.members.into_iter().map(Member::from).collect())
    }

    /// Returns the health of each etcd member. All members are queried concurrently, with a timeout
    /// of 4 s.
    ///
    /// # Errors
    /// Fails if the member list is unavailable. A member that does not respond is reported as
    /// unhealthy and causes no error.
    pub async fn members_health(&self) -> Result<Vec<MemberState>, EtcdError> {
        self.members_health_within(HEALTH_TIMEOUT).await
    }

    async fn members_health_within(
        &self,
        timeout: Duration,
    ) -> Result<Vec<MemberState>, EtcdError> {
        let members = self.list_members().await?;
        let states = members.into_iter().map(async |member| {
            let result = match member.client_urls.first() {
                Some(url) => self.member_status(url, timeout).await,
                None => Err(EtcdError::Unreachable {
                    url: member.peer_urls.join(","),
                    reason: "the member has not started yet".into(),
                }),
            };
            MemberState::new(member, result)
        });
        Ok(futures::future::join_all(states).await)
    }

    /// Returns the status of the member at `url`. Learners also support this request.
    async fn member_status(&self, url: &str, timeout: Duration) -> Result<MemberHealth, EtcdError> {
        let status: proto::Status = self
            .call_method(
                url,
                "/etcdserverpb.Maintenance/Status",
                proto::Empty {},
                timeout,
            )
            .await?;
        Ok(status.into())
    }

    /// Returns true if the etcd member on this server responds within 4 s. Unlike
    /// [`EtcdClient::list_members`], this function never falls back to another member.
    pub async fn is_local_responsive(&self) -> bool {
        self.member_status(&self.local, HEALTH_TIMEOUT)
            .await
            .is_ok()
    }

    /// Returns the etcd version, the storage version and the downgrade state of the etcd member on
    /// this server.
    pub(crate) async fn local_status(&self) -> Result<LocalStatus, EtcdError> {
        let status: proto::Status = self
            .call_method(
                &self.local,
                "/etcdserverpb.Maintenance/Status",
                proto::Empty {},
                REQUEST_TIMEOUT,
            )
            .await?;
        Ok(LocalStatus {
            version: status.version,
            storage_version: status.storage_version,
            downgrade_enabled: status.downgrade.is_some_and(|d| d.enabled),
        })
    }

    /// Enables an etcd downgrade, which lowers the etcd cluster version to `minor`, for example
    /// `3.6`, so that members with that version can start.
    pub(crate) async fn enable_downgrade(&self, minor: &str) -> Result<(), EtcdError> {
        self.downgrade(proto::Downgrade::ENABLE, minor).await
    }

    /// Cancels a downgrade, so that etcd can raise the cluster version when all members run a newer
    /// version.
    pub(crate) async fn cancel_downgrade(&self) -> Result<(), EtcdError> {
        self.downgrade(proto::Downgrade::CANCEL, "").await
    }

    async fn downgrade(&self, action: i32, version: &str) -> Result<(), EtcdError> {
        let message = proto::Downgrade {
            action,
            version: version.to_owned(),
        };
        let _: proto::Empty = self
            .call_method(
                &self.local,
                "/etcdserverpb.Maintenance/Downgrade",
                message,
                CHANGE_TIMEOUT,
            )
            .await?;
        Ok(())
    }

    /// Promotes a learner to a voting member. etcd rejects a promotion that would endanger the
    /// quorum.
    async fn promote_at(&self, url: &str, id: MemberId) -> Result<(), EtcdError> {
        let _: proto::MemberList = self
            .call_method(
                url,
                "/etcdserverpb.Cluster/MemberPromote",
                proto::Promote { id: id.0 },
                REQUEST_TIMEOUT,
            )
            .await?;
        Ok(())
    }

    /// Permanently removes a member from etcd. A running member exits, and its data must be deleted
    /// before the server can join again.
    ///
    /// Use [`Quorum::may_remove`](crate::Quorum::may_remove) to check whether the cluster tolerates
    /// the removal. etcd also performs its own check.
    ///
    /// # Errors
    /// Returns [`EtcdError::Unhealthy`] if the removal would still endanger the quorum after 8 s of
    /// retries. Returns [`EtcdError::TooFewWouldRemain`] for the last member. Returns
    /// [`EtcdError::Unreachable`] if no member responds, which also happens without a quorum.
    pub async fn remove_member(&self, id: MemberId) -> Result<MemberRemoval, EtcdError> {
        RetryPolicy::every(RECONNECT_RETRY_DELAY)
            .with_timeout(RECONNECT_TIMEOUT)
            .run(
                || self.remove_at_any_member(id),
                |error| matches!(error, EtcdError::Unhealthy { .. }),
            )
            .await
    }

    async fn remove_at_any_member(&self, id: MemberId) -> Result<MemberRemoval, EtcdError> {
        let members = self.list_members().await?;
        // The other members are tried first, because the removed member can exit before it
        // responds.
        let others = members
            .iter()
            .filter(|m| m.id != id && !m.learner)
            .filter_map(|m| m.client_urls.first());
        let mut result = Err(EtcdError::Unreachable {
            url: self.local.clone(),
            reason: "no member was contacted".into(),
        });
        for url in others.chain([&self.local]) {
            result = self.remove_at(url, id).await;
            if !matches!(
                result,
                Err(EtcdError::UnsupportedByLearner { .. } | EtcdError::Unreachable { .. })
            ) {
                break;
            }
        }
        result
    }

    async fn remove_at(&self, url: &str, id: MemberId) -> Result<MemberRemoval, EtcdError> {
        let result: Result<proto::MemberList, _> = self
            .call_method(
                url,
                "/etcdserverpb.Cluster/MemberRemove",
                proto::Remove { id: id.0 },
                CHANGE_TIMEOUT,
            )
            .await;
        match result {
            Ok(_) => Ok(MemberRemoval::Done),
            Err(EtcdError::NoSuchMember { .. }) => Ok(MemberRemoval::AlreadyRemoved),
            Err(e) => Err(e),
        }
    }

    /// Returns true if this server is a voting member of etcd.
    ///
    /// # Errors
    /// Fails if no member responds.
    pub async fn is_local_voter(&self) -> Result<bool, EtcdError> {
        // The request is hedged, because a joining member does not respond for several seconds. See
        // `promote_local`.
        let hedged = async {
            tokio::time::sleep(HEDGE_DELAY).await;
            self.members_at(self.others.first()?).await.ok()
        };
        let members = tokio::select! {
            members = self.list_members() => members?,
            Some(members) = hedged => members,
        };
        Ok(self.local_member(&members).is_some_and(|own| !own.learner))
    }

    /// Returns the local member from `members`. Returns `None` until the local member has started
    /// and published its name.
    fn local_member<'a>(&self, members: &'a [Member]) -> Option<&'a Member> {
        members.iter().find(|m| Some(&m.name) == self.name.as_ref())
    }

    /// Promotes the local member if the member is a learner that has caught up. Returns true if the
    /// local member is now a voting member. Call this method repeatedly while k3s starts, because
    /// k3s itself checks for learners only every 15 s.
    ///
    /// The other servers are queried first. Since etcd 3.6, a new member usually does not respond
    /// for 5 s plus two election timeouts. The member waits for a message that its initial copy of
    /// the data already contains (`publishV3` in etcd's server/etcdserver/server.go).
    ///
    /// # Errors
    /// Fails if no member responds.
    pub async fn promote_local(&self) -> Result<bool, EtcdError> {
        let mut result = Ok(false);
        for url in self.others.iter().chain([&self.local]) {
            result = self.promote_through(url).await;
            if !matches!(
                result,
                Err(EtcdError::UnsupportedByLearner { .. } | EtcdError::Unreachable { .. })
            ) {
                break;
            }
        }
        result
    }

    async fn promote_through(&self, url: &str) -> Result<bool, EtcdError> {
        let members = self.members_at(url).await?;
        let Some(own) = self.local_member(&members) else {
            return Ok(false);
        };
        if !own.learner {
            return Ok(true);
        }
        match self.promote_at(url, own.id).await {
            Ok(()) | Err(EtcdError::NotALearner) => Ok(true),
            Err(EtcdError::NotInSync) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Reads a range of keys and their values from the etcd member on this server, sorted by key.
    pub(crate) async fn read_range(&self, range: proto::Range) -> Result<proto::Values, EtcdError> {
        self.call_method(&self.local, "/etcdserverpb.KV/Range", range, CHANGE_TIMEOUT)
            .await
    }

    async fn call_method<Q, A>(
        &self,
        url: &str,
        path: &'static str,
        message: Q,
        timeout: Duration,
    ) -> Result<A, EtcdError>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let unreachable = |reason: String| EtcdError::Unreachable {
            url: url.to_owned(),
            reason,
        };
        let endpoint = Endpoint::from_shared(url.to_owned()).and_then(|e| {
            e.connect_timeout(timeout)
                .timeout(timeout)
                .tls_config(self.tls.clone())
        });
        let endpoint = endpoint.map_err(|e| unreachable(root_cause(&e)))?;
        let call = async {
            let channel: Channel = endpoint
                .connect()
                .await
                .map_err(|e| unreachable(root_cause(&e)))?;
            let mut grpc =
                tonic::client::Grpc::new(channel).max_decoding_message_size(MAX_MESSAGE_SIZE);
            grpc.ready()
                .await
                .map_err(|e| unreachable(root_cause(&e)))?;
            let codec = ProstCodec::<Q, A>::default();
            let result = grpc
                .unary(
                    Request::new(message),
                    PathAndQuery::from_static(path),
                    codec,
                )
                .await;
            result
                .map(tonic::Response::into_inner)
                .map_err(|status| EtcdError::from_status(url, &status))
        };
        // The outer timeout covers the whole request, because the connect timeout excludes the TLS
        // handshake.
        let started = std::time::Instant::now();
        let result = tokio::time::timeout(timeout, call)
            .await
            .unwrap_or_else(|_| {
                Err(unreachable(format!(
                    "no response within {}s",
                    timeout.as_secs()
                )))
            });
        let method = path.rsplit('/').next().unwrap_or_default();
        if !matches!(method, "MemberList" | "Range" | "Status") {
            let error = result.as_ref().err().map(ToString::to_string);
            let duration = started.elapsed();
            tracing::debug!(
                method,
                url,
                error,
                ?duration,
                "sent a write request to etcd"
            );
        }
        result
    }
}

/// Returns the health of each member of this server's etcd cluster. A member that does not respond
/// within 4 s is unhealthy.
///
/// # Errors
/// Fails if this host has not joined a cluster as a server, or if the member list is unavailable.
pub async fn etcd_members() -> engine::Result<Vec<MemberState>> {
    Ok(EtcdClient::connect_local()?.members_health().await?)
}

/// Returns the health of each etcd member, with a timeout of 1 s instead of the 4 s of
/// [`etcd_members`]. Do not base a decision on the result, because a busy member can appear
/// unhealthy.
///
/// # Errors
/// Fails if this host has not joined a cluster as a server, or if the member list is unavailable.
pub async fn etcd_members_for_display() -> engine::Result<Vec<MemberState>> {
    let client = EtcdClient::connect_local()?;
    Ok(client.members_health_within(DISPLAY_TIMEOUT).await?)
}

fn client_tls(ca: &str, certificate: &str, key: &str) -> ClientTlsConfig {
    ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(ca))
        .identity(Identity::from_pem(certificate, key))
}

fn read_certificate(path: &Path) -> Result<String, EtcdError> {
    fs::read_to_string(path).map_err(|e| match e.kind() {
        std::io::ErrorKind::NotFound => EtcdError::NoCertificate {
            path: path.to_owned(),
        },
        _ => EtcdError::Unusable {
            path: path.to_owned(),
            reason: e.to_string(),
        },
    })
}

/// The member name and the other members in the etcd config file that k3s writes on this server.
/// The file is the only way for a learner to find the other members, because a learner rejects
/// member list requests.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct InitialCluster {
    name: Option<String>,
    /// The client URLs of the other members.
    others: Vec<String>,
}

impl InitialCluster {
    /// Reads the etcd config file. Returns no name and no members if the file does not exist yet.
    fn read(config: &Path) -> Result<Self, EtcdError> {
        match fs::read_to_string(config) {
            Ok(text) => Self::parse(&text).map_err(|reason| EtcdError::Unusable {
                path: config.to_owned(),
                reason,
            }),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(e) => Err(EtcdError::Unusable {
                path: config.to_owned(),
                reason: e.to_string(),
            }),
        }
    }

    pub(crate) fn parse(config: &str) -> Result<Self, String> {
        #[derive(serde::Deserialize)]
        struct EtcdConfig {
            #[serde(default, rename = "initial-cluster")]
            cluster: String,
            name: Option<String>,
        }
        let EtcdConfig { cluster, name } =
            serde_saphyr::from_str(config).map_err(|e| e.to_string())?;
        let members = cluster
            .split(',')
            .filter_map(|member| member.split_once('='));
        let others = members.filter(|(member_name, _)| Some(*member_name) != name.as_deref());
        let others = others
            .map(|(_, url)| format!("https://{}:{CLIENT_PORT}", host_of(url)))
            .collect();
        Ok(Self { name, others })
    }
}

/// Returns the host part of a URL. An IPv6 address keeps its brackets.
fn host_of(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let end = if rest.starts_with('[') {
        rest.find(']').map_or(rest.len(), |i| i + 1)
    } else {
        rest.find([':', '/']).unwrap_or(rest.len())
    };
    &rest[..end]
}

impl From<proto::Member> for Member {
    fn from(m: proto::Member) -> Self {
        Self {
            id: MemberId(m.id),
            name: m.name,
            peer_urls: m.peer_urls,
            client_urls: m.client_urls,
            learner: m.learner,
        }
    }
}

impl From<proto::Status> for MemberHealth {
    fn from(s: proto::Status) -> Self {
        Self {
            id: MemberId(s.header.map_or(0, |h| h.member_id)),
            version: s.version,
            db_size: u64::try_from(s.db_size).unwrap_or(0),
            db_size_in_use: u64::try_from(s.db_size_in_use).unwrap_or(0),
            leader: (s.leader != 0).then_some(MemberId(s.leader)),
            raft_index: s.raft_index,
            learner: s.learner,
            errors: s.errors,
        }
    }
}

/// The subset of etcd's protobuf messages (rpc.proto, kv.proto) that this crate uses. The tags must
/// match the definitions in etcd.
pub(crate) mod proto {
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Range {
        #[prost(bytes = "vec", tag = "1")]
        pub key: Vec<u8>,
        #[prost(bytes = "vec", tag = "2")]
        pub end: Vec<u8>,
        #[prost(int64, tag = "3")]
        pub limit: i64,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Values {
        #[prost(message, repeated, tag = "2")]
        pub values: Vec<KeyValue>,
        #[prost(bool, tag = "3")]
        pub more: bool,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct KeyValue {
        #[prost(bytes = "vec", tag = "1")]
        pub key: Vec<u8>,
        #[prost(bytes = "vec", tag = "5")]
        pub value: Vec<u8>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Empty {}

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Header {
        #[prost(uint64, tag = "2")]
        pub member_id: u64,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Member {
        #[prost(uint64, tag = "1")]
        pub id: u64,
        #[prost(string, tag = "2")]
        pub name: String,
        #[prost(string, repeated, tag = "3")]
        pub peer_urls: Vec<String>,
        #[prost(string, repeated, tag = "4")]
        pub client_urls: Vec<String>,
        #[prost(bool, tag = "5")]
        pub learner: bool,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct MemberList {
        #[prost(message, repeated, tag = "2")]
        pub members: Vec<Member>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Promote {
        #[prost(uint64, tag = "1")]
        pub id: u64,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Remove {
        #[prost(uint64, tag = "1")]
        pub id: u64,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Status {
        #[prost(message, optional, tag = "1")]
        pub header: Option<Header>,
        #[prost(string, tag = "2")]
        pub version: String,
        #[prost(int64, tag = "3")]
        pub db_size: i64,
        #[prost(uint64, tag = "4")]
        pub leader: u64,
        #[prost(uint64, tag = "5")]
        pub raft_index: u64,
        #[prost(string, repeated, tag = "8")]
        pub errors: Vec<String>,
        #[prost(int64, tag = "9")]
        pub db_size_in_use: i64,
        #[prost(bool, tag = "10")]
        pub learner: bool,
        #[prost(string, tag = "11")]
        pub storage_version: String,
        #[prost(message, optional, tag = "13")]
        pub downgrade: Option<DowngradeInfo>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct DowngradeInfo {
        #[prost(bool, tag = "1")]
        pub enabled: bool,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct Downgrade {
        #[prost(int32, tag = "1")]
        pub action: i32,
        #[prost(string, tag = "2")]
        pub version: String,
    }

    impl Downgrade {
        pub const ENABLE: i32 = 1;
        pub const CANCEL: i32 = 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_other_members_from_the_etcd_config() {
        let yaml = "advertise-client-urls: https://10.0.0.12:2379\nheartbeat-interval: 500\n\
                    initial-cluster: h1-1a2b3c4d=https://10.0.0.11:2380,h2-5e6f7a8b=https://10.0.0.12:2380\n\
                    initial-cluster-state: existing\nname: h2-5e6f7a8b\npeer-transport-security:\n  client-cert-auth: true\n";
        let initial = InitialCluster::parse(yaml).unwrap();
        assert_eq!(
            (initial.name.as_deref(), initial.others),
            (
                Some("h2-5e6f7a8b"),
                vec!["https://10.0.0.11:2379".to_owned()]
            )
        );
        let json = r#"{"name": "a", "initial-cluster": "a=https://[fd00::1]:2380,b=https://[fd00::2]:2380"}"#;
        assert_eq!(
            InitialCluster::parse(json).unwrap().others,
            ["https://[fd00::2]:2379"]
        );
        assert!(
            InitialCluster::parse("name: h1-1a2b3c4d\n")
                .unwrap()
                .others
                .is_empty()
        );
        assert!(InitialCluster::parse("name: [").is_err());
    }

    #[test]
    fn classifies_etcd_errors_by_message() {
        let classify = |code, text: &str| EtcdError::from_status("u", &Status::new(code, text));
        let sync = "etcdserver: can only promote a learner member which is in sync with leader";
        assert!(matches!(
            classify(Code::FailedPrecondition, sync),
            EtcdError::NotInSync
        ));
        assert!(matches!(
            classify(
                Code::FailedPrecondition,
                "etcdserver: can only promote a learner member"
            ),
            EtcdError::NotALearner
        ));
        assert!(matches!(
            classify(
                Code::Unavailable,
                "etcdserver: rpc not supported for learner"
            ),
            EtcdError::UnsupportedByLearner { .. }
        ));
        assert!(matches!(
            classify(Code::Unavailable, "etcdserver: no leader"),
            EtcdError::Refused { .. }
        ));
        assert!(matches!(
            classify(Code::NotFound, "etcdserver: member not found"),
            EtcdError::NoSuchMember { .. }
        ));
        assert!(matches!(
            classify(Code::Unavailable, "etcdserver: unhealthy cluster"),
            EtcdError::Unhealthy { .. }
        ));
        let few = "etcdserver: re-configuration failed due to not enough started members";
        assert!(matches!(
            classify(Code::FailedPrecondition, few),
            EtcdError::TooFewWouldRemain { .. }
        ));
        assert!(matches!(
            classify(Code::DeadlineExceeded, "timeout"),
            EtcdError::Unreachable { .. }
        ));
    }
}

#[cfg(test)]
mod external {
    use std::net::TcpListener;
    use std::process::{Child, Command, Stdio};
    use std::time::Instant;

    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    };
    use tokio::net::TcpSocket;

    use super::*;

    /// A test CA, and one certificate that all members and clients share.
    struct TestPki {
        dir: tempfile::TempDir,
        ca: String,
        certificate: String,
        key: String,
    }

    impl TestPki {
        fn new() -> Self {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let ca_key = KeyPair::generate().unwrap();
            let ca = params.self_signed(&ca_key).unwrap();
            let issuer = Issuer::from_params(&params, ca_key);
            let mut params =
                CertificateParams::new(["127.0.0.1".to_owned(), "localhost".to_owned()]).unwrap();
            params.extended_key_usages = vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::ClientAuth,
            ];
            let key = KeyPair::generate().unwrap();
            let certificate = params.signed_by(&key, &issuer).unwrap();
            let pki = Self {
                dir: tempfile::tempdir().unwrap(),
                ca: ca.pem(),
                certificate: certificate.pem(),
                key: key.serialize_pem(),
            };
            for (name, text) in [
                ("ca.crt", &pki.ca),
                ("all.crt", &pki.certificate),
                ("all.key", &pki.key),
            ] {
                fs::write(pki.dir.path().join(name), text).unwrap();
            }
            pki
        }

        fn client(&self, local: &Process, others: &[&Process]) -> EtcdClient {
            let others = others.iter().map(|m| m.client.clone()).collect();
            let tls = client_tls(&self.ca, &self.certificate, &self.key);
            EtcdClient {
                tls,
                local: local.client.clone(),
                name: Some(local.name.to_owned()),
                others,
            }
        }
    }

    /// Reserves a port for the lifetime of the returned socket. etcd can still listen on the port,
    /// because both sockets set `SO_REUSEADDR`. Until then, connections are refused.
    fn reserve_port() -> TcpSocket {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket
    }

    /// A real etcd process, which is killed on drop.
    struct Process {
        name: &'static str,
        client: String,
        peer: String,
        /// True if etcd rejects membership changes that could lose the quorum, as in k3s.
        strict: bool,
        child: Option<Child>,
        _ports: [TcpSocket; 2],
    }

    impl Process {
        fn new(name: &'static str) -> Self {
            let (client, peer) = (reserve_port(), reserve_port());
            Self {
                name,
                client: format!("https://{}", client.local_addr().unwrap()),
                peer: format!("https://{}", peer.local_addr().unwrap()),
                strict: false,
                child: None,
                _ports: [client, peer],
            }
        }

        /// Starts etcd as a member of the cluster of `others`. Creates a new cluster if `others` is
        /// empty.
        fn start(&mut self, pki: &TestPki, others: &[&Process]) {
            let dir = pki.dir.path();
            let own = (self.name, self.peer.as_str());
            let all = others
                .iter()
                .map(|o| (o.name, o.peer.as_str()))
                .chain([own]);
            let cluster: Vec<String> = all.map(|(name, peer)| format!("{name}={peer}")).collect();
            let mut command = Command::new("etcd");
            command
                .args(["--name", self.name, "--data-dir"])
                .arg(dir.join(self.name));
            for listen in ["--listen-client-urls", "--advertise-client-urls"] {
                command.args([listen, &self.client]);
            }
            for listen in ["--listen-peer-urls", "--initial-advertise-peer-urls"] {
                command.args([listen, &self.peer]);
            }
            for kind in ["", "peer-"] {
                command.arg(format!("--{kind}client-cert-auth"));
                for (flag, file) in [
                    ("trusted-ca-file", "ca.crt"),
                    ("cert-file", "all.crt"),
                    ("key-file", "all.key"),
                ] {
                    command.arg(format!("--{kind}{flag}")).arg(dir.join(file));
                }
            }
            command.args([
                "--initial-cluster",
                &cluster.join(","),
                "--initial-cluster-state",
            ]);
            command.arg(if others.is_empty() { "new" } else { "existing" });
            // Without the strict check, two members can join in succession without a 5 s delay.
            command.arg(format!("--strict-reconfig-check={}", self.strict));
            command.args([
                "--unsafe-no-fsync",
                "--heartbeat-interval=50",
                "--election-timeout=500",
            ]);
            let log = fs::File::create(dir.join(format!("{}.log", self.name))).unwrap();
            let child = command
                .stdin(Stdio::null())
                .stdout(log.try_clone().unwrap())
                .stderr(log)
                .spawn();
            self.child = Some(child.expect("the tests need etcd (Debian: etcd-server)"));
        }

        fn signal(&self, signal: &str) {
            let pid = self.child.as_ref().unwrap().id().to_string();
            assert!(
                Command::new("kill")
                    .args([signal, &pid])
                    .status()
                    .unwrap()
                    .success()
            );
        }

        fn stop(&mut self) {
            if let Some(mut child) = self.child.take() {
                child.kill().unwrap();
                child.wait().unwrap();
            }
        }
    }

    impl Drop for Process {
        fn drop(&mut self) {
            self.stop();
        }
    }

    async fn until<T>(description: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
        let started = Instant::now();
        loop {
            if let Some(value) = probe().await {
                return value;
            }
            assert!(
                started.elapsed() < Duration::from_secs(30),
                "{description}: not within 30 s"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct MemberAdd {
        #[prost(string, repeated, tag = "1")]
        peer_urls: Vec<String>,
        #[prost(bool, tag = "2")]
        learner: bool,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct MemberAdded {
        #[prost(message, optional, tag = "2")]
        member: Option<proto::Member>,
    }

    async fn add_learner(etcd: &EtcdClient, process: &Process) -> MemberId {
        let add = MemberAdd {
            peer_urls: vec![process.peer.clone()],
            learner: true,
        };
        let added: MemberAdded = etcd
            .call_method(
                &etcd.local,
                "/etcdserverpb.Cluster/MemberAdd",
                add,
                REQUEST_TIMEOUT,
            )
            .await
            .unwrap();
        MemberId(added.member.unwrap().id)
    }

    #[tokio::test]
    #[ignore = "requires etcd; `make e2e` runs this test"]
    async fn a_learner_is_promoted_through_another_server() {
        let pki = TestPki::new();
        let (mut a, mut b, mut c) = (Process::new("a"), Process::new("b"), Process::new("c"));
        a.start(&pki, &[]);
        let first = pki.client(&a, &[]);
        until("a is the leader", async || {
            first
                .members_health()
                .await
                .ok()
                .filter(|m| m[0].kind() == "leader" && m[0].is_healthy())
        })
        .await;
        assert!(first.promote_local().await.unwrap() && first.is_local_voter().await.unwrap());
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let unresponsive = EtcdClient {
            local: format!("https://{}", listener.local_addr().unwrap()),
            ..pki.client(&a, &[&a])
        };
        let timeout = REQUEST_TIMEOUT.mul_f32(0.95);
        let votes = tokio::time::timeout(timeout, unresponsive.is_local_voter());
        assert!(votes.await.unwrap().unwrap());
        let own = first.list_members().await.unwrap()[0].id;
        assert!(matches!(
            first.promote_at(&a.client, own).await,
            Err(EtcdError::NotALearner)
        ));

        let id = add_learner(&first, &b).await;
        assert!(
            matches!(
                first.promote_at(&a.client, id).await,
                Err(EtcdError::NotInSync)
            ),
            "the learner has not started"
        );
        let report = first.members_health().await.unwrap();
        let unstarted = report.iter().find(|m| m.id == id).unwrap();
        assert!(
            unstarted.health().contains("has not started") && unstarted.kind() == "learner",
            "{unstarted:?}"
        );

        b.start(&pki, &[&a]);
        let second = pki.client(&b, &[&a]);
        until("b responds", async || {
            second.member_status(&b.client, REQUEST_TIMEOUT).await.ok()
        })
        .await;
        assert!(
            matches!(
                second.members_at(&b.client).await,
                Err(EtcdError::UnsupportedByLearner { .. })
            ),
            "a learner cannot list the members"
        );
        assert_eq!(
            second.list_members().await.unwrap().len(),
            2,
            "the client falls back to a voting member"
        );
        let alone = pki.client(&b, &[]);
        assert!(
            matches!(
                alone.promote_at(&b.client, id).await,
                Err(EtcdError::UnsupportedByLearner { .. })
            ),
            "a learner cannot promote itself"
        );
        assert!(!second.is_local_voter().await.unwrap());
        until("b is a voting member", async || {
            second.promote_local().await.ok()?.then_some(())
        })
        .await;
        assert!(
            second.is_local_voter().await.unwrap() && second.promote_local().await.unwrap(),
            "the request is idempotent"
        );

        add_learner(&first, &c).await;
        c.start(&pki, &[&a, &b]);
        let third = pki.client(&c, &[&a, &b]);
        until("c is a voting member", async || {
            third.promote_local().await.ok()?.then_some(())
        })
        .await;
        let states = until("all are healthy", async || {
            let states = third.members_health().await.ok()?;
            states.iter().all(MemberState::is_healthy).then_some(states)
        })
        .await;
        let mut names: Vec<_> = states.iter().map(|m| m.name.as_str()).collect();
        names.sort_unstable();
        assert_eq!(names, ["a", "b", "c"]);
        assert_eq!(states.iter().filter(|m| m.kind() == "leader").count(), 1);
        assert!(states.iter().all(|m| {
            m.address == "127.0.0.1"
                && m.status
                    .as_ref()
                    .is_some_and(|h| h.db_size > 0 && h.version.starts_with("3."))
        }));

        b.stop();
        let states = third.members_health().await.unwrap();
        let dead = states.iter().find(|m| m.name == "b").unwrap();
        assert!(!dead.is_healthy() && dead.status.is_none(), "{dead:?}");
        a.stop();
        // Without a quorum, etcd still lists its members and reports that it has no leader.
        let state = until("c has no leader", async || {
            third
                .members_health()
                .await
                .ok()?
                .into_iter()
                .find(|m| m.name == "c" && !m.is_healthy())
        })
        .await;
        assert!(state.health().contains("no leader"), "{}", state.health());
    }

    #[tokio::test]
    #[ignore = "requires etcd; `make e2e` runs this test"]
    async fn removes_running_and_stopped_members_but_not_the_last_member() {
        let pki = TestPki::new();
        let (mut a, mut b, mut c) = (Process::new("a"), Process::new("b"), Process::new("c"));
        a.strict = true;
        a.start(&pki, &[]);
        let first = pki.client(&a, &[]);
        let own = until("a responds", async || first.list_members().await.ok()).await[0].id;
        assert!(
            matches!(
                first.remove_member(own).await,
                Err(EtcdError::TooFewWouldRemain { .. })
            ),
            "the last member cannot be removed"
        );
        a.stop();
        a.strict = false;
        a.start(&pki, &[]);
        until("a is the leader", async || {
            first
                .members_health()
                .await
                .ok()
                .filter(|m| m[0].is_healthy())
        })
        .await;

        let stopped_id = add_learner(&first, &b).await;
        b.start(&pki, &[&a]);
        let second = pki.client(&b, &[&a]);
        until("b is a voting member", async || {
            second.promote_local().await.ok()?.then_some(())
        })
        .await;
        let running_id = add_learner(&first, &c).await;
        c.start(&pki, &[&a, &b]);
        let third = pki.client(&c, &[&a, &b]);
        until("c is a voting member", async || {
            third.promote_local().await.ok()?.then_some(())
        })
        .await;

        b.stop();
        // For 5 s after this restart, a rejects the removal of the running member c.
        a.stop();
        a.strict = true;
        a.start(&pki, &[]);
        let removed = until("the stopped member is removed", async || {
            first.remove_member(stopped_id).await.ok()
        })
        .await;
        assert_eq!(removed, MemberRemoval::Done);
        assert_eq!(
            first.remove_member(stopped_id).await.unwrap(),
            MemberRemoval::AlreadyRemoved,
            "the request is idempotent"
        );
        assert_eq!(
            third.remove_member(running_id).await.unwrap(),
            MemberRemoval::Done,
            "a running member removes itself through another member"
        );
        let remaining: Vec<_> = first
            .list_members()
            .await
            .unwrap()
            .into_iter()
            .map(|m| m.name)
            .collect();
        assert_eq!(remaining, ["a"]);

        // If c was the leader, requests that a forwards to c before the next election are lost.
        until("a is the leader again", async || {
            first.members_health().await.ok().filter(|m| m[0].leader)
        })
        .await;
        let id = add_learner(&first, &Process::new("d")).await;
        assert_eq!(
            first.remove_member(id).await.unwrap(),
            MemberRemoval::Done,
            "a learner that has never started"
        );
    }

    #[tokio::test]
    #[ignore = "requires etcd; `make e2e` runs this test"]
    async fn a_member_that_stalls_for_two_seconds_is_healthy() {
        let pki = TestPki::new();
        let (mut a, mut b) = (Process::new("a"), Process::new("b"));
        a.start(&pki, &[]);
        let client = pki.client(&a, &[]);
        let healthy_members = async || {
            let members = client.members_health().await.unwrap_or_default();
            members.iter().filter(|m| m.is_healthy()).count()
        };
        until("a is healthy", async || {
            (healthy_members().await == 1).then_some(())
        })
        .await;
        // A learner can stall without causing an election.
        add_learner(&client, &b).await;
        b.start(&pki, &[&a]);
        until("b is healthy", async || {
            (healthy_members().await == 2).then_some(())
        })
        .await;

        b.signal("-STOP");
        let (healthy, ()) = tokio::join!(healthy_members(), async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            b.signal("-CONT");
        });
        assert_eq!(healthy, 2);
    }

    #[tokio::test]
    #[ignore = "requires etcd; `make e2e` runs this test"]
    async fn unresponsive_and_untrusted_members_are_unreachable() {
        let pki = TestPki::new();
        let mut a = Process::new("a");
        let client = pki.client(&a, &[]);
        let refused = client.list_members().await.unwrap_err();
        assert!(
            matches!(&refused, EtcdError::Unreachable { reason, .. } if reason.contains("refused")),
            "{refused}"
        );
        a.start(&pki, &[]);
        until("a responds", async || client.list_members().await.ok()).await;
        let untrusted = TestPki::new().client(&a, &[]);
        let e = untrusted.list_members().await.unwrap_err();
        assert!(
            matches!(&e, EtcdError::Unreachable { reason, .. } if reason.contains("certificate")),
            "{e}"
        );

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut hung = Process::new("hung");
        hung.client = format!("https://{}", listener.local_addr().unwrap());
        let started = Instant::now();
        assert!(matches!(
            pki.client(&hung, &[]).list_members().await,
            Err(EtcdError::Unreachable { .. })
        ));
        assert!(
            started.elapsed() < REQUEST_TIMEOUT * 2,
            "{:?}",
            started.elapsed()
        );
        assert_eq!(
            pki.client(&hung, &[&a]).list_members().await.unwrap().len(),
            1,
            "another server is queried"
        );
    }
}
