//! A client for the gRPC API of etcd. The client runs on a server.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use system::RetryPolicy;

use crate::transport::connector::Connector;
use crate::transport::etcd_endpoint::{
    EtcdChange, EtcdCredentials, EtcdEndpoint, EtcdError, EtcdStatus,
};
use crate::transport::etcd_member::{Member, MemberHealth, MemberId, MemberState};
use crate::transport::proto;

/// The default timeout for an etcd request. A healthy member responds within milliseconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a status request before a member is declared failed. On a busy host, a healthy
/// member has exceeded a timeout of 1 s.
pub const HEALTH_TIMEOUT: Duration = Duration::from_secs(4);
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
/// The client port of etcd. Every k3s server listens on this port on the loopback address and on
/// the node's address.
pub const CLIENT_PORT: u16 = 2379;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberRemoval {
    /// This request removed the member from the etcd cluster.
    Done,
    /// The etcd member did not exist or had already been removed, so the request changed nothing.
    AlreadyRemoved,
}

/// A client for the etcd cluster of which this server is a member.
#[derive(Debug, Clone)]
pub struct EtcdClient {
    connector: Arc<dyn Connector>,
    credentials: EtcdCredentials,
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
    /// Creates a client for the etcd member `name` on this server. `others` contains the client URLs
    /// of the other members.
    pub fn new(
        connector: Arc<dyn Connector>,
        credentials: EtcdCredentials,
        name: Option<String>,
        others: Vec<String>,
    ) -> Self {
        Self {
            connector,
            credentials,
            local: format!("https://127.0.0.1:{CLIENT_PORT}"),
            name,
            others,
        }
    }

    /// Replaces the client URL of the local member, which is on the loopback address by default.
    #[must_use]
    pub fn with_local_url(mut self, url: &str) -> Self {
        url.clone_into(&mut self.local);
        self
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
        let list = |url: String| async move { self.members_at(&url).await };
        self.first_success(list).await
    }

    /// Calls `request` with the URL of the local member, and then with the URL of each other server,
    /// until a request succeeds. Returns the last error if all requests fail.
    async fn first_success<T, F>(&self, request: impl Fn(String) -> F) -> Result<T, EtcdError>
    where
        F: Future<Output = Result<T, EtcdError>>,
    {
        let mut result = request(self.local.clone()).await;
        for url in &self.others {
            if result.is_ok() {
                break;
            }
            result = request(url.clone()).await;
        }
        result
    }

    async fn members_at(&self, url: &str) -> Result<Vec<Member>, EtcdError> {
        self.endpoint(url, REQUEST_TIMEOUT).list_members().await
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

    /// Like [`Self::members_health`], with another timeout for the status of each member.
    pub async fn members_health_within(
        &self,
        timeout: Duration,
    ) -> Result<Vec<MemberState>, EtcdError> {
        Ok(self.health_of(self.list_members().await?, timeout).await)
    }

    /// Returns the health of each of the `members`, which are queried concurrently.
    pub async fn health_of(&self, members: Vec<Member>, timeout: Duration) -> Vec<MemberState> {
        let states = members.into_iter().map(async |member| {
            let result = match member.client_urls.first() {
                Some(url) => self.status_of(member.id, url, timeout).await,
                None => Err(EtcdError::Unreachable {
                    url: member.peer_urls.join(","),
                    reason: "the member has not started yet".into(),
                }),
            };
            MemberState::new(member, result)
        });
        futures::future::join_all(states).await
    }

    /// Returns the status of the member `id`. A response from another member is an error. That
    /// happens if a server has lost its data, and runs a new etcd at the same address.
    async fn status_of(
        &self,
        id: MemberId,
        url: &str,
        timeout: Duration,
    ) -> Result<MemberHealth, EtcdError> {
        let health = self.member_status(url, timeout).await?;
        if health.id == id {
            return Ok(health);
        }

        Err(EtcdError::Unreachable {
            url: url.to_owned(),
            reason: format!("member {} responded instead of member {id}", health.id),
        })
    }

    /// Returns the status of the member at `url`. Learners also support this request.
    async fn member_status(&self, url: &str, timeout: Duration) -> Result<MemberHealth, EtcdError> {
        Ok(self.endpoint(url, timeout).status().await?.health)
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
    pub async fn local_status(&self) -> Result<EtcdStatus, EtcdError> {
        self.endpoint(&self.local, HEALTH_TIMEOUT).status().await
    }

    /// Enables an etcd downgrade, which lowers the etcd cluster version to `minor`, for example
    /// `3.6`, so that members with that version can start.
    pub async fn enable_downgrade(&self, minor: &str) -> Result<(), EtcdError> {
        let change = EtcdChange::EnableDowngrade(minor.to_owned());
        self.endpoint(&self.local, CHANGE_TIMEOUT)
            .change(change)
            .await
    }

    /// Cancels a downgrade, so that etcd can raise the cluster version when all members run a newer
    /// version.
    pub async fn cancel_downgrade(&self) -> Result<(), EtcdError> {
        self.endpoint(&self.local, CHANGE_TIMEOUT)
            .change(EtcdChange::CancelDowngrade)
            .await
    }

    /// Promotes a learner to a voting member. etcd rejects a promotion that would endanger the
    /// quorum.
    async fn promote_at(&self, url: &str, id: MemberId) -> Result<(), EtcdError> {
        self.endpoint(url, REQUEST_TIMEOUT)
            .change(EtcdChange::Promote(id))
            .await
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
        let endpoint = self.endpoint(url, CHANGE_TIMEOUT);
        match endpoint.change(EtcdChange::Remove(id)).await {
            Ok(()) => Ok(MemberRemoval::Done),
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

    /// Deletes the key with which the API server at `address` registers itself as an endpoint of
    /// the `kubernetes` Service. A running API server creates the key again within 10 s
    /// (`pkg/controlplane/reconcilers/lease.go` in Kubernetes).
    ///
    /// # Errors
    /// Fails if no member with a quorum responds.
    pub async fn deregister_api_server(&self, address: IpAddr) -> Result<(), EtcdError> {
        let delete = |url: String| async move {
            let change = EtcdChange::DeleteKey(format!("/registry/masterleases/{address}"));
            self.endpoint(&url, REQUEST_TIMEOUT).change(change).await
        };
        self.first_success(delete).await
    }

    /// Reads a range of keys and their values from the etcd member on this server, sorted by key.
    pub async fn read_range(&self, range: proto::Range) -> Result<proto::Values, EtcdError> {
        self.endpoint(&self.local, CHANGE_TIMEOUT)
            .read_range(range)
            .await
    }

    fn endpoint(&self, url: &str, timeout: Duration) -> Box<dyn EtcdEndpoint> {
        self.connector.etcd(url, &self.credentials, timeout)
    }
}

#[cfg(test)]
mod external;
