//! A client for the gRPC API of etcd. The client runs on a server and uses the client certificate
//! of k3s.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use config::Role;
use k3s_safety::member::host_of;
pub use k3s_safety::member::{Member, MemberHealth, MemberId, MemberState};
use system::{Machine, RetryPolicy};

use crate::connector::Connector;
pub use crate::etcd::endpoint::EtcdError;
use crate::etcd::endpoint::{EtcdChange, EtcdCredentials, EtcdEndpoint, EtcdStatus};
pub(crate) use crate::etcd::proto;
use crate::{K3sHost, NodeInfo, paths};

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
/// The client port of etcd. Every k3s server listens on this port on the loopback address and on
/// the node's address.
pub const CLIENT_PORT: u16 = 2379;

/// The result of removing a member from etcd.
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
    /// Creates a client for the local etcd member. The client uses the certificate that k3s
    /// maintains for the API server.
    ///
    /// # Errors
    /// Returns [`EtcdError::NoCertificate`] until k3s has written the certificate.
    pub fn connect_local(k3s: &K3sHost) -> Result<Self, EtcdError> {
        let tls = paths::data(k3s).join("server/tls/etcd");
        let credentials = EtcdCredentials {
            ca: read_certificate(k3s, &tls.join("server-ca.crt"))?,
            certificate: read_certificate(k3s, &tls.join("client.crt"))?,
            key: read_certificate(k3s, &tls.join("client.key"))?,
        };

        let config = paths::etcd(k3s).join("config");
        let InitialCluster { name, others } = InitialCluster::read(k3s, &config)?;
        Ok(Self {
            connector: Arc::clone(k3s.connector()),
            credentials,
            local: format!("https://127.0.0.1:{CLIENT_PORT}"),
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

    async fn members_health_within(
        &self,
        timeout: Duration,
    ) -> Result<Vec<MemberState>, EtcdError> {
        let members = self.list_members().await?;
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
        Ok(futures::future::join_all(states).await)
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
    pub(crate) async fn local_status(&self) -> Result<EtcdStatus, EtcdError> {
        self.endpoint(&self.local, HEALTH_TIMEOUT).status().await
    }

    /// Enables an etcd downgrade, which lowers the etcd cluster version to `minor`, for example
    /// `3.6`, so that members with that version can start.
    pub(crate) async fn enable_downgrade(&self, minor: &str) -> Result<(), EtcdError> {
        let change = EtcdChange::EnableDowngrade(minor.to_owned());
        self.endpoint(&self.local, CHANGE_TIMEOUT)
            .change(change)
            .await
    }

    /// Cancels a downgrade, so that etcd can raise the cluster version when all members run a newer
    /// version.
    pub(crate) async fn cancel_downgrade(&self) -> Result<(), EtcdError> {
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
    pub(crate) async fn read_range(&self, range: proto::Range) -> Result<proto::Values, EtcdError> {
        self.endpoint(&self.local, CHANGE_TIMEOUT)
            .read_range(range)
            .await
    }

    fn endpoint(&self, url: &str, timeout: Duration) -> Box<dyn EtcdEndpoint> {
        self.connector.etcd(url, &self.credentials, timeout)
    }
}

/// Returns the health of each member of this server's etcd cluster. A member that does not respond
/// within 4 s is unhealthy. If the local member can be down, use [`etcd_members_via`].
///
/// # Errors
/// Fails if this host has not joined a cluster as a server, or if the member list is unavailable.
pub async fn etcd_members(k3s: &K3sHost) -> system::Result<Vec<MemberState>> {
    Ok(EtcdClient::connect_local(k3s)?.members_health().await?)
}

/// Like [`etcd_members`], but queries the servers among `nodes` if the local member does not
/// respond.
///
/// # Errors
/// Fails if this host has not joined a cluster as a server, or if no server returns the member list.
pub async fn etcd_members_via(
    k3s: &K3sHost,
    nodes: &[NodeInfo],
) -> system::Result<Vec<MemberState>> {
    let servers = nodes.iter().filter(|node| node.role == Role::Server);
    let client = EtcdClient::connect_local(k3s)?
        .with_fallback_servers(servers.filter_map(|node| node.address.parse().ok()));
    Ok(client.members_health().await?)
}

/// Returns the health of each etcd member, with a timeout of 1 s instead of the 4 s of
/// [`etcd_members`]. Do not base a decision on the result, because a busy member can appear
/// unhealthy.
///
/// # Errors
/// Fails if this host has not joined a cluster as a server, or if the member list is unavailable.
pub async fn etcd_members_for_display(k3s: &K3sHost) -> system::Result<Vec<MemberState>> {
    let client = EtcdClient::connect_local(k3s)?;
    Ok(client.members_health_within(DISPLAY_TIMEOUT).await?)
}

fn read_certificate(machine: &Machine, path: &Path) -> Result<String, EtcdError> {
    machine.fs.read_to_string(path).map_err(|e| match e.kind() {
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
/// member list requests. k3s lists the other members only until its first restart (`ETCD.Start` in
/// k3s's `pkg/etcd/etcd.go`).
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct InitialCluster {
    name: Option<String>,
    /// The client URLs of the other members.
    others: Vec<String>,
}

impl InitialCluster {
    /// Reads the etcd config file. Returns no name and no members if the file does not exist yet.
    fn read(machine: &Machine, config: &Path) -> Result<Self, EtcdError> {
        match machine.fs.read_to_string(config) {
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
}

#[cfg(test)]
mod external {
    use std::fs;
    use std::net::TcpListener;
    use std::process::{Child, Command, Stdio};
    use std::time::Instant;

    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    };
    use tokio::net::TcpSocket;

    use super::*;
    use crate::connector::NetworkConnector;
    use crate::etcd::grpc::GrpcEndpoint;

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
            EtcdClient {
                connector: Arc::new(NetworkConnector),
                credentials: EtcdCredentials {
                    ca: self.ca.clone(),
                    certificate: self.certificate.clone(),
                    key: self.key.clone(),
                },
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
        let added: MemberAdded = GrpcEndpoint::new(&etcd.local, &etcd.credentials, REQUEST_TIMEOUT)
            .call("/etcdserverpb.Cluster/MemberAdd", add)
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
