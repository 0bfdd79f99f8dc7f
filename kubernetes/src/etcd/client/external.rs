use std::fs;
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use tokio::net::TcpSocket;

use super::*;
use crate::transport::connector::NetworkConnector;
use crate::transport::grpc::GrpcEndpoint;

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
