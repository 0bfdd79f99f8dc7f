//! etcd on a server, over its own gRPC API with k3s's client certificate.

use std::fmt;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::paths;

/// etcd answers within milliseconds; a member that needs longer than this cannot be counted on.
const LIMIT: Duration = Duration::from_secs(2);
/// The same for one member among several, so that a dead one does not hold up the others' report.
const HEALTH_LIMIT: Duration = Duration::from_secs(1);
/// The same before a member is called dead: on a busy host a sound one has missed 1 s.
const PATIENT_LIMIT: Duration = Duration::from_secs(4);
/// Time after which another member is asked as well, while this one has not answered.
const HEDGE_DELAY: Duration = Duration::from_millis(200);
/// A change of the membership has to reach a majority's disks first.
const CHANGE_LIMIT: Duration = Duration::from_secs(5);
/// An answer may have as many bytes: a page of Secrets, of which each has 1 MiB at most.
const MESSAGE_LIMIT: usize = 64 << 20;
/// Port where k3s's etcd takes clients: on loopback and on the node's address, of every server.
const CLIENT_PORT: u16 = 2379;

/// A member's number, unique in its cluster; shown in hexadecimal as etcd does.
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

/// A member as the cluster knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Id of the member.
    pub id: MemberId,
    /// Name, in k3s the host's and eight hexadecimal digits; empty until it has started for the
    /// first time.
    pub name: String,
    /// URLs where other members reach it.
    pub peer_urls: Vec<String>,
    /// URLs where clients reach it; empty until it has started for the first time.
    pub client_urls: Vec<String>,
    /// True if it only listens: it has no vote, and is not counted for the quorum.
    pub learner: bool,
}

/// Health of a member, as it says itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberHealth {
    /// Id of the member.
    pub id: MemberId,
    /// etcd's version.
    pub version: String,
    /// The database's size on disk, in bytes.
    pub db_size: u64,
    /// Size of what is in use; the rest is freed by a defragmentation.
    pub db_size_in_use: u64,
    /// The member that it takes for the leader; None = it sees none.
    pub leader: Option<MemberId>,
    /// Index up to which its log has come.
    pub raft_index: u64,
    /// True if it only listens.
    pub learner: bool,
    /// Alarms and the like (`NOSPACE`).
    pub errors: Vec<String>,
}

/// Versions of this server's own member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnStatus {
    /// etcd's version.
    pub(crate) version: String,
    /// Version of its data, as in `3.6.0`; empty before etcd 3.6.
    pub(crate) storage_version: String,
    /// True while the cluster's version is kept down for older members.
    pub(crate) downgrades: bool,
}

/// A member, and how it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberState {
    /// Id of the member.
    pub id: MemberId,
    /// Name; empty until it has started for the first time.
    pub name: String,
    /// The host part of its peer URL.
    pub address: String,
    /// True if it only listens.
    pub learner: bool,
    /// True if it says that it is the leader.
    pub leader: bool,
    /// The status that the member reported. `None` if the member did not respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<MemberHealth>,
    /// The reason why the member is unhealthy. `None` if the member is healthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl MemberState {
    /// True if it answered, sees a leader and reports no error.
    pub fn is_healthy(&self) -> bool {
        self.error.is_none()
    }

    /// `leader`, `voter` or `learner`.
    pub fn kind(&self) -> &'static str {
        match (self.learner, self.leader) {
            (true, _) => "learner",
            (false, true) => "leader",
            (false, false) => "voter",
        }
    }

    /// `healthy`, or why not.
    pub fn health(&self) -> String {
        self.error
            .as_ref()
            .map_or_else(|| "healthy".to_owned(), |why| format!("unhealthy: {why}"))
    }

    pub(crate) fn new(member: Member, answer: Result<MemberHealth, EtcdError>) -> Self {
        let address = member
            .peer_urls
            .first()
            .map(|url| host_of(url).to_owned())
            .unwrap_or_default();
        let (status, error) = match answer {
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

/// Result of taking a member out of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberRemoval {
    /// The member was taken out just now.
    Done,
    /// The member was not there (any more).
    WasGone,
}

/// Error of etcd, as far as callers decide by it.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    /// k3s has not fetched the certificates yet: it was never started, or it has not reached the
    /// cluster.
    #[error("this server has no etcd client certificate yet: {path} does not exist")]
    NoCertificate {
        /// The file that is missing.
        path: PathBuf,
    },
    /// A file of k3s's that cannot be used.
    #[error("cannot use {path}: {why}")]
    Unusable {
        /// The file.
        path: PathBuf,
        /// Reason.
        why: String,
    },
    /// Nobody answers there, or not in time.
    #[error("etcd at {url} is unreachable: {why}")]
    Unreachable {
        /// The client URL.
        url: String,
        /// Reason.
        why: String,
    },
    /// A learner cannot be promoted before it has caught up.
    #[error("the etcd learner is not in sync with the leader yet")]
    NotInSync,
    /// Only a learner can be promoted: somebody was faster.
    #[error("the etcd member is not a learner")]
    NotALearner,
    /// A learner answers nothing but questions about itself.
    #[error("etcd at {url} is a learner and does not support this request")]
    AskedALearner {
        /// The client URL.
        url: String,
    },
    /// There is no such member, or not any more.
    #[error("etcd at {url} has no member with the requested ID")]
    NoSuchMember {
        /// The client URL.
        url: String,
    },
    /// Too few members have been connected to each other for the last 5 s (`HealthInterval` in
    /// etcd's server/etcdserver/server.go), so that a change of the membership could cost the
    /// quorum.
    #[error(
        "etcd at {url} rejected the request: unhealthy cluster (too few members have been \
         connected for the last 5s)"
    )]
    Unhealthy {
        /// The client URL.
        url: String,
    },
    /// Those that would remain have not all been started, and could not make a quorum.
    #[error("etcd at {url} rejected the request: too few started members would remain")]
    TooFewWouldRemain {
        /// The client URL.
        url: String,
    },
    /// etcd refuses for another reason, in its own words.
    #[error("etcd at {url} rejected the request: {why}")]
    Refused {
        /// The client URL.
        url: String,
        /// Text of the error.
        why: String,
    },
}

impl EtcdError {
    /// etcd tells its errors apart by their texts (api/v3rpc/rpctypes/error.go); the codes are
    /// shared by several.
    fn from_status(url: &str, status: &Status) -> Self {
        let url = url.to_owned();
        match status.message() {
            m if m.contains("can only promote a learner member which is in sync with leader") => {
                Self::NotInSync
            }
            m if m.contains("can only promote a learner member") => Self::NotALearner,
            m if m.contains("rpc not supported for learner") => Self::AskedALearner { url },
            m if m.contains("member not found") => Self::NoSuchMember { url },
            m if m.contains("unhealthy cluster") => Self::Unhealthy { url },
            m if m.contains("not enough started members") => Self::TooFewWouldRemain { url },
            m if m.starts_with("etcdserver:") => Self::Refused {
                url,
                why: m.to_owned(),
            },
            m => match status.code() {
                Code::DeadlineExceeded | Code::Cancelled => Self::Unreachable {
                    url,
                    why: "the request timed out".into(),
                },
                Code::Unavailable | Code::Unknown => Self::Unreachable {
                    url,
                    why: error_causes(status),
                },
                code => Self::Refused {
                    url,
                    why: format!("{m} ({code})"),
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

/// Causes that lie under a transport error, whose own text says next to nothing.
fn error_causes(error: &(dyn std::error::Error + 'static)) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }
    match deepest.downcast_ref::<Status>() {
        Some(status) => status.message().to_owned(),
        None => deepest.to_string(),
    }
}

/// etcd as this host can reach it.
#[derive(Debug, Clone)]
pub struct EtcdClient {
    tls: ClientTlsConfig,
    /// This server's own.
    local: String,
    /// This server's name as a member; None until its etcd has been started for the first time.
    name: Option<String>,
    /// Other servers' client URLs, for what a learner cannot answer, and one that has just joined
    /// does not.
    others: Vec<String>,
}

impl EtcdClient {
    /// etcd of this server, with the certificate that k3s keeps for its own API server.
    ///
    /// # Errors
    /// [`EtcdError::NoCertificate`] until k3s has written it.
    pub fn connect_here() -> Result<Self, EtcdError> {
        let tls = paths::data().join("server/tls/etcd");
        let (ca, certificate, key) = (
            read_certificate(&tls.join("server-ca.crt"))?,
            read_certificate(&tls.join("client.crt"))?,
            read_certificate(&tls.join("client.key"))?,
        );
        let local = format!("https://127.0.0.1:{CLIENT_PORT}");
        let StartedBeside { name, others } = StartedBeside::read(&paths::etcd().join("config"))?;
        Ok(Self {
            tls: client_tls(&ca, &certificate, &key),
            local,
            name,
            others,
        })
    }

    /// The same, which asks these servers as well where this one does not answer.
    #[must_use]
    pub fn beside(mut self, servers: impl Iterator<Item = IpAddr>) -> Self {
        let urls = servers.map(|s| format!("https://{}", SocketAddr::new(s, CLIENT_PORT)));
        self.others.extend(urls);
        self
    }

    /// The cluster's members, asked here; of other servers where this one is a learner.
    ///
    /// # Errors
    /// When none of them answers that.
    pub async fn list_members(&self) -> Result<Vec<Member>, EtcdError> {
        let mut answer = self.members_at(&self.local).await;
        for url in &self.others {
            if answer.is_ok() {
                break;
            }
            answer = self.members_at(url).await;
        }
        answer
    }

    async fn members_at(&self, url: &str) -> Result<Vec<Member>, EtcdError> {
        let list: proto::MemberList = self
            .call_method(
                url,
                "/etcdserverpb.Cluster/MemberList",
                proto::Nothing {},
                LIMIT,
            )
            .await?;
        Ok(list.members.into_iter().map(Member::from).collect())
    }

    /// Each member and how it is, all asked at the same time.
    ///
    /// # Errors
    /// When the members cannot be told; one that does not answer is no error but in the report.
    pub async fn members_health(&self) -> Result<Vec<MemberState>, EtcdError> {
        self.members_health_within(HEALTH_LIMIT).await
    }

    async fn members_health_within(&self, limit: Duration) -> Result<Vec<MemberState>, EtcdError> {
        let members = self.list_members().await?;
        let states = members.into_iter().map(async |member| {
            let answer = match member.client_urls.first() {
                Some(url) => self.member_status(url, limit).await,
                None => Err(EtcdError::Unreachable {
                    url: member.peer_urls.join(","),
                    why: "the member has not started yet".into(),
                }),
            };
            MemberState::new(member, answer)
        });
        Ok(futures::future::join_all(states).await)
    }

    /// Status of one member; a learner answers as well.
    async fn member_status(&self, url: &str, limit: Duration) -> Result<MemberHealth, EtcdError> {
        let status: proto::Status = self
            .call_method(
                url,
                "/etcdserverpb.Maintenance/Status",
                proto::Nothing {},
                limit,
            )
            .await?;
        Ok(status.into())
    }

    /// Returns true if the etcd member on this server responds within 4 s. Unlike
    /// [`EtcdClient::list_members`], this function never falls back to another member.
    pub async fn responds_here(&self) -> bool {
        self.member_status(&self.local, PATIENT_LIMIT).await.is_ok()
    }

    /// Status of this server's own member.
    pub(crate) async fn status_here(&self) -> Result<OwnStatus, EtcdError> {
        let status: proto::Status = self
            .call_method(
                &self.local,
                "/etcdserverpb.Maintenance/Status",
                proto::Nothing {},
                LIMIT,
            )
            .await?;
        Ok(OwnStatus {
            version: status.version,
            storage_version: status.storage_version,
            downgrades: status.downgrade.is_some_and(|d| d.enabled),
        })
    }

    /// Lowers the cluster's version to `minor` (`3.6`), so that members of it can start.
    pub(crate) async fn enable_downgrade(&self, minor: &str) -> Result<(), EtcdError> {
        self.downgrade(proto::Downgrade::ENABLE, minor).await
    }

    /// Ends that: the version may rise again when all members are newer.
    pub(crate) async fn cancel_downgrade(&self) -> Result<(), EtcdError> {
        self.downgrade(proto::Downgrade::CANCEL, "").await
    }

    async fn downgrade(&self, action: i32, version: &str) -> Result<(), EtcdError> {
        let message = proto::Downgrade {
            action,
            version: version.to_owned(),
        };
        let _: proto::Nothing = self
            .call_method(
                &self.local,
                "/etcdserverpb.Maintenance/Downgrade",
                message,
                CHANGE_LIMIT,
            )
            .await?;
        Ok(())
    }

    /// Gives a learner a vote. etcd itself refuses that as long as it would endanger the quorum.
    async fn promote_at(&self, url: &str, id: MemberId) -> Result<(), EtcdError> {
        let _: proto::MemberList = self
            .call_method(
                url,
                "/etcdserverpb.Cluster/MemberPromote",
                proto::Promote { id: id.0 },
                LIMIT,
            )
            .await?;
        Ok(())
    }

    /// Takes a member out of the cluster for ever. It ends by itself if it runs, and must lose its
    /// data before it may join again. Whether the others bear that is
    /// [`Quorum::may_remove`](crate::Quorum::may_remove)'s to say; etcd checks as well.
    ///
    /// # Errors
    /// [`EtcdError::Unhealthy`] when a quorum is at stake, which may pass;
    /// [`EtcdError::TooFewWouldRemain`] when it is the last one; [`EtcdError::Unreachable`] when
    /// nobody answers, also for want of a quorum.
    pub async fn remove_member(&self, id: MemberId) -> Result<MemberRemoval, EtcdError> {
        let members = self.list_members().await?;
        // the one that goes is asked last: it may end before it has answered
        let others = members
            .iter()
            .filter(|m| m.id != id && !m.learner)
            .filter_map(|m| m.client_urls.first());
        let mut answer = Err(EtcdError::Unreachable {
            url: self.local.clone(),
            why: "no member was contacted".into(),
        });
        for url in others.chain([&self.local]) {
            answer = self.remove_at(url, id).await;
            if !matches!(
                answer,
                Err(EtcdError::AskedALearner { .. } | EtcdError::Unreachable { .. })
            ) {
                break;
            }
        }
        answer
    }

    async fn remove_at(&self, url: &str, id: MemberId) -> Result<MemberRemoval, EtcdError> {
        let answer: Result<proto::MemberList, _> = self
            .call_method(
                url,
                "/etcdserverpb.Cluster/MemberRemove",
                proto::Remove { id: id.0 },
                CHANGE_LIMIT,
            )
            .await;
        match answer {
            Ok(_) => Ok(MemberRemoval::Done),
            Err(EtcdError::NoSuchMember { .. }) => Ok(MemberRemoval::WasGone),
            Err(e) => Err(e),
        }
    }

    /// True if this server has a vote.
    ///
    /// # Errors
    /// When no member answers.
    pub async fn votes_here(&self) -> Result<bool, EtcdError> {
        // a hedged request: a joiner is silent for seconds ([`EtcdClient::promote_here`])
        let of_another = async {
            tokio::time::sleep(HEDGE_DELAY).await;
            self.members_at(self.others.first()?).await.ok()
        };
        let members = tokio::select! {
            members = self.list_members() => members?,
            Some(members) = of_another => members,
        };
        Ok(self.own_member(&members).is_some_and(|own| !own.learner))
    }

    /// This server among `members`; None until its etcd has started and told them its name.
    fn own_member<'a>(&self, members: &'a [Member]) -> Option<&'a Member> {
        members.iter().find(|m| Some(&m.name) == self.name.as_ref())
    }

    /// Gives this server its vote as soon as it can have one, and answers whether it has it now.
    /// Meant to be asked again and again while k3s starts, which itself looks for learners only
    /// every 15 s.
    ///
    /// The others are asked first: since etcd 3.6 a new member mostly answers nobody for its first
    /// 5 s and two election timeouts, as it waits for a message that its first copy of the data
    /// contains already (`publishV3` in etcd's server/etcdserver/server.go).
    ///
    /// # Errors
    /// When no member answers (yet).
    pub async fn promote_here(&self) -> Result<bool, EtcdError> {
        let mut answer = Ok(false);
        for url in self.others.iter().chain([&self.local]) {
            answer = self.promote_through(url).await;
            if !matches!(
                answer,
                Err(EtcdError::AskedALearner { .. } | EtcdError::Unreachable { .. })
            ) {
                break;
            }
        }
        answer
    }

    async fn promote_through(&self, url: &str) -> Result<bool, EtcdError> {
        let members = self.members_at(url).await?;
        let Some(own) = self.own_member(&members) else {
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

    /// Asks this server's etcd for the values of keys, in their order: from one on, up to the end.
    pub(crate) async fn read_range(&self, range: proto::Range) -> Result<proto::Values, EtcdError> {
        self.call_method(&self.local, "/etcdserverpb.KV/Range", range, CHANGE_LIMIT)
            .await
    }

    async fn call_method<Q, A>(
        &self,
        url: &str,
        path: &'static str,
        message: Q,
        limit: Duration,
    ) -> Result<A, EtcdError>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let unreachable = |why: String| EtcdError::Unreachable {
            url: url.to_owned(),
            why,
        };
        let endpoint = Endpoint::from_shared(url.to_owned()).and_then(|e| {
            e.connect_timeout(limit)
                .timeout(limit)
                .tls_config(self.tls.clone())
        });
        let endpoint = endpoint.map_err(|e| unreachable(error_causes(&e)))?;
        let asked = async {
            let channel: Channel = endpoint
                .connect()
                .await
                .map_err(|e| unreachable(error_causes(&e)))?;
            let mut grpc =
                tonic::client::Grpc::new(channel).max_decoding_message_size(MESSAGE_LIMIT);
            grpc.ready()
                .await
                .map_err(|e| unreachable(error_causes(&e)))?;
            let codec = ProstCodec::<Q, A>::default();
            let answer = grpc
                .unary(
                    Request::new(message),
                    PathAndQuery::from_static(path),
                    codec,
                )
                .await;
            answer
                .map(tonic::Response::into_inner)
                .map_err(|status| EtcdError::from_status(url, &status))
        };
        // over all of it: the connection's own limit leaves the TLS handshake out
        tokio::time::timeout(limit, asked)
            .await
            .unwrap_or_else(|_| {
                Err(unreachable(format!(
                    "no response within {}s",
                    limit.as_secs()
                )))
            })
    }
}

/// Each member of this server's etcd and how it is.
///
/// # Errors
/// When the host is no server of a cluster yet, or the members cannot be told.
pub async fn etcd_members() -> engine::Result<Vec<MemberState>> {
    Ok(EtcdClient::connect_here()?.members_health().await?)
}

/// As [`etcd_members`], but each member has 4 s to answer, not 1 s: for a verdict on it.
///
/// # Errors
/// As [`etcd_members`].
pub async fn etcd_members_patiently() -> engine::Result<Vec<MemberState>> {
    let client = EtcdClient::connect_here()?;
    Ok(client.members_health_within(PATIENT_LIMIT).await?)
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
            why: e.to_string(),
        },
    })
}

/// Name with which, and members beside which, this server's etcd was started. k3s writes etcd's
/// configuration file itself, and a learner can find the others in no other way: it answers no
/// question about them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct StartedBeside {
    name: Option<String>,
    /// Client URLs.
    others: Vec<String>,
}

impl StartedBeside {
    /// From etcd's configuration file; nobody where there is none yet.
    fn read(config: &Path) -> Result<Self, EtcdError> {
        match fs::read_to_string(config) {
            Ok(text) => Self::parse(&text).map_err(|why| EtcdError::Unusable {
                path: config.to_owned(),
                why,
            }),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(e) => Err(EtcdError::Unusable {
                path: config.to_owned(),
                why: e.to_string(),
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
        let others = members.filter(|(of, _)| Some(*of) != name.as_deref());
        let others = others
            .map(|(_, url)| format!("https://{}:{CLIENT_PORT}", host_of(url)))
            .collect();
        Ok(Self { name, others })
    }
}

/// The host part of a URL, IPv6 addresses with their brackets.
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

/// etcd's messages (rpc.proto, kv.proto), as far as they are read here; the numbers are the
/// protocol.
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
    pub struct Nothing {}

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
    fn the_others_are_in_the_configuration_that_k3s_writes() {
        let yaml = "advertise-client-urls: https://10.0.0.12:2379\nheartbeat-interval: 500\n\
                    initial-cluster: h1-1a2b3c4d=https://10.0.0.11:2380,h2-5e6f7a8b=https://10.0.0.12:2380\n\
                    initial-cluster-state: existing\nname: h2-5e6f7a8b\npeer-transport-security:\n  client-cert-auth: true\n";
        let beside = StartedBeside::parse(yaml).unwrap();
        assert_eq!(
            (beside.name.as_deref(), beside.others),
            (
                Some("h2-5e6f7a8b"),
                vec!["https://10.0.0.11:2379".to_owned()]
            )
        );
        let json = r#"{"name": "a", "initial-cluster": "a=https://[fd00::1]:2380,b=https://[fd00::2]:2380"}"#;
        assert_eq!(
            StartedBeside::parse(json).unwrap().others,
            ["https://[fd00::2]:2379"]
        );
        assert!(
            StartedBeside::parse("name: h1-1a2b3c4d\n")
                .unwrap()
                .others
                .is_empty()
        );
        assert!(StartedBeside::parse("name: [").is_err());
    }

    #[test]
    fn errors_are_told_apart_by_what_etcd_says() {
        let of = |code, text: &str| EtcdError::from_status("u", &Status::new(code, text));
        let sync = "etcdserver: can only promote a learner member which is in sync with leader";
        assert!(matches!(
            of(Code::FailedPrecondition, sync),
            EtcdError::NotInSync
        ));
        assert!(matches!(
            of(
                Code::FailedPrecondition,
                "etcdserver: can only promote a learner member"
            ),
            EtcdError::NotALearner
        ));
        assert!(matches!(
            of(
                Code::Unavailable,
                "etcdserver: rpc not supported for learner"
            ),
            EtcdError::AskedALearner { .. }
        ));
        assert!(matches!(
            of(Code::Unavailable, "etcdserver: no leader"),
            EtcdError::Refused { .. }
        ));
        assert!(matches!(
            of(Code::NotFound, "etcdserver: member not found"),
            EtcdError::NoSuchMember { .. }
        ));
        assert!(matches!(
            of(Code::Unavailable, "etcdserver: unhealthy cluster"),
            EtcdError::Unhealthy { .. }
        ));
        let few = "etcdserver: re-configuration failed due to not enough started members";
        assert!(matches!(
            of(Code::FailedPrecondition, few),
            EtcdError::TooFewWouldRemain { .. }
        ));
        assert!(matches!(
            of(Code::DeadlineExceeded, "timeout"),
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

    /// A CA, and a certificate that serves as everyone's.
    struct Trust {
        dir: tempfile::TempDir,
        ca: String,
        certificate: String,
        key: String,
    }

    impl Trust {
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
            let trust = Self {
                dir: tempfile::tempdir().unwrap(),
                ca: ca.pem(),
                certificate: certificate.pem(),
                key: key.serialize_pem(),
            };
            for (name, text) in [
                ("ca.crt", &trust.ca),
                ("all.crt", &trust.certificate),
                ("all.key", &trust.key),
            ] {
                fs::write(trust.dir.path().join(name), text).unwrap();
            }
            trust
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

    /// A port that the kernel gives to nobody else while the socket lives. etcd can listen there,
    /// since both set `SO_REUSEADDR`; until it does, connections are refused.
    fn reserve_port() -> TcpSocket {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket
    }

    /// A real etcd, which ends with this value.
    struct Process {
        name: &'static str,
        client: String,
        peer: String,
        /// Whether it refuses changes of the membership that could cost the quorum, as k3s's does.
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

        /// Starts it beside `others`; without any it makes a cluster of its own.
        fn start(&mut self, trust: &Trust, others: &[&Process]) {
            let dir = trust.dir.path();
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
            // two servers may join one after the other without the five seconds in between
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

    async fn until<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
        let began = Instant::now();
        loop {
            if let Some(value) = probe().await {
                return value;
            }
            assert!(
                began.elapsed() < Duration::from_secs(30),
                "{what}: not within 30 s"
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

    async fn add_learner(etcd: &EtcdClient, of: &Process) -> MemberId {
        let add = MemberAdd {
            peer_urls: vec![of.peer.clone()],
            learner: true,
        };
        let added: MemberAdded = etcd
            .call_method(&etcd.local, "/etcdserverpb.Cluster/MemberAdd", add, LIMIT)
            .await
            .unwrap();
        MemberId(added.member.unwrap().id)
    }

    #[tokio::test]
    #[ignore = "requires etcd; `make e2e` runs this test"]
    async fn a_learner_gets_its_vote_through_another_server() {
        let trust = Trust::new();
        let (mut a, mut b, mut c) = (Process::new("a"), Process::new("b"), Process::new("c"));
        a.start(&trust, &[]);
        let first = trust.client(&a, &[]);
        until("a leads", async || {
            first
                .members_health()
                .await
                .ok()
                .filter(|m| m[0].kind() == "leader" && m[0].is_healthy())
        })
        .await;
        assert!(first.promote_here().await.unwrap() && first.votes_here().await.unwrap());
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let unheard = EtcdClient {
            local: format!("https://{}", silent.local_addr().unwrap()),
            ..trust.client(&a, &[&a])
        };
        let before_it_is_given_up = LIMIT.mul_f32(0.95);
        let votes = tokio::time::timeout(before_it_is_given_up, unheard.votes_here());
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
            "it has not even started"
        );
        let report = first.members_health().await.unwrap();
        let unstarted = report.iter().find(|m| m.id == id).unwrap();
        assert!(
            unstarted.health().contains("has not started") && unstarted.kind() == "learner",
            "{unstarted:?}"
        );

        b.start(&trust, &[&a]);
        let second = trust.client(&b, &[&a]);
        until("b answers", async || {
            second.member_status(&b.client, LIMIT).await.ok()
        })
        .await;
        assert!(
            matches!(
                second.members_at(&b.client).await,
                Err(EtcdError::AskedALearner { .. })
            ),
            "a learner does not know"
        );
        assert_eq!(
            second.list_members().await.unwrap().len(),
            2,
            "but the others do"
        );
        let alone = trust.client(&b, &[]);
        assert!(
            matches!(
                alone.promote_at(&b.client, id).await,
                Err(EtcdError::AskedALearner { .. })
            ),
            "nor can it promote itself"
        );
        assert!(!second.votes_here().await.unwrap());
        until("b has a vote", async || {
            second.promote_here().await.ok()?.then_some(())
        })
        .await;
        assert!(
            second.votes_here().await.unwrap() && second.promote_here().await.unwrap(),
            "twice does no harm"
        );

        add_learner(&first, &c).await;
        c.start(&trust, &[&a, &b]);
        let third = trust.client(&c, &[&a, &b]);
        until("c has a vote", async || {
            third.promote_here().await.ok()?.then_some(())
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
        // without a quorum etcd still says who its members are, and that it is alone
        let state = until("c sees no leader", async || {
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
    async fn a_member_is_taken_out_dead_or_alive_but_not_the_last_one() {
        let trust = Trust::new();
        let (mut a, mut b, mut c) = (Process::new("a"), Process::new("b"), Process::new("c"));
        a.strict = true;
        a.start(&trust, &[]);
        let first = trust.client(&a, &[]);
        let own = until("a answers", async || first.list_members().await.ok()).await[0].id;
        assert!(
            matches!(
                first.remove_member(own).await,
                Err(EtcdError::TooFewWouldRemain { .. })
            ),
            "it is the only one"
        );
        a.stop();
        a.strict = false;
        a.start(&trust, &[]);
        until("a leads", async || {
            first
                .members_health()
                .await
                .ok()
                .filter(|m| m[0].is_healthy())
        })
        .await;

        let gone = add_learner(&first, &b).await;
        b.start(&trust, &[&a]);
        let second = trust.client(&b, &[&a]);
        until("b has a vote", async || {
            second.promote_here().await.ok()?.then_some(())
        })
        .await;
        let leaving = add_learner(&first, &c).await;
        c.start(&trust, &[&a, &b]);
        let third = trust.client(&c, &[&a, &b]);
        until("c has a vote", async || {
            third.promote_here().await.ok()?.then_some(())
        })
        .await;

        b.stop();
        let removed = until("a dead one is taken out", async || {
            first.remove_member(gone).await.ok()
        })
        .await;
        assert_eq!(removed, MemberRemoval::Done);
        assert_eq!(
            first.remove_member(gone).await.unwrap(),
            MemberRemoval::WasGone,
            "twice does no harm"
        );
        assert_eq!(
            third.remove_member(leaving).await.unwrap(),
            MemberRemoval::Done,
            "one that is alive takes itself out through another"
        );
        let left: Vec<_> = first
            .list_members()
            .await
            .unwrap()
            .into_iter()
            .map(|m| m.name)
            .collect();
        assert_eq!(left, ["a"]);

        // c may have been the leader: what a forwards to it until the election is lost
        until("a leads again", async || {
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
    async fn who_does_not_answer_is_given_up_and_who_is_not_trusted_is_not_believed() {
        let trust = Trust::new();
        let mut a = Process::new("a");
        let nobody = trust.client(&a, &[]);
        let refused = nobody.list_members().await.unwrap_err();
        assert!(
            matches!(&refused, EtcdError::Unreachable { why, .. } if why.contains("refused")),
            "{refused}"
        );
        a.start(&trust, &[]);
        until("a answers", async || nobody.list_members().await.ok()).await;
        let stranger = Trust::new().client(&a, &[]);
        let e = stranger.list_members().await.unwrap_err();
        assert!(
            matches!(&e, EtcdError::Unreachable { why, .. } if why.contains("certificate")),
            "{e}"
        );

        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut hung = Process::new("hung");
        hung.client = format!("https://{}", silent.local_addr().unwrap());
        let began = Instant::now();
        assert!(matches!(
            trust.client(&hung, &[]).list_members().await,
            Err(EtcdError::Unreachable { .. })
        ));
        assert!(began.elapsed() < LIMIT * 2, "{:?}", began.elapsed());
        assert_eq!(
            trust
                .client(&hung, &[&a])
                .list_members()
                .await
                .unwrap()
                .len(),
            1,
            "another server is queried"
        );
    }
}
