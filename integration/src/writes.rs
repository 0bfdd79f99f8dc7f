//! A client that continuously reads and writes through the API address, and records the results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::api::{Api, PATIENCE, save_credentials};
use crate::clock::now;
use crate::outage::{Get, is_fine_for, longest_pause};
use crate::{Host, Probe};

/// From one question, and one write, to the next, where nobody wants them closer.
pub const GAP: Duration = Duration::from_millis(100);

/// One write.
#[derive(Debug, Clone)]
pub struct Write {
    /// The object's name.
    pub name: String,
    /// When, and whether it was acknowledged.
    pub get: Get,
    /// When that was known.
    pub ended: Duration,
    /// Why not.
    pub why: Option<String>,
}

/// A stream of writes, each of a new `ConfigMap`, and of questions that need no etcd, whatever
/// became of those before. It ends with this value.
#[derive(Debug)]
pub struct Writes {
    /// Where the objects are.
    namespace: String,
    over: Arc<AtomicBool>,
    all: Arc<Mutex<Vec<Write>>>,
    questions: Arc<Mutex<Vec<Get>>>,
    thread: Option<JoinHandle<()>>,
}

impl Writes {
    /// Begins to write, from a place that is none of the hosts, with the credentials of a server's
    /// administrator.
    pub fn start(probe: &Probe, server: &Host, api: SocketAddr) -> Result<Self> {
        Self::start_every(GAP, probe, server, api)
    }

    /// Like [`Writes::start`], but verifies the certificate for `server_name` instead of the IP
    /// address of `api`.
    pub fn start_with_server_name(
        probe: &Probe,
        server: &Host,
        api: SocketAddr,
        server_name: &str,
    ) -> Result<Self> {
        Self::spawn(GAP, probe, server, api, server_name)
    }

    /// The same with another time between two writes: each costs both sides a TLS handshake.
    pub fn start_every(
        gap: Duration,
        probe: &Probe,
        server: &Host,
        api: SocketAddr,
    ) -> Result<Self> {
        Self::spawn(gap, probe, server, api, &api.ip().to_string())
    }

    fn spawn(
        gap: Duration,
        probe: &Probe,
        server: &Host,
        api: SocketAddr,
        server_name: &str,
    ) -> Result<Self> {
        // one for each address that is written through
        let namespace = format!("writes-{}", api.ip()).replace(['.', ':'], "-");
        server.run(["k3s", "kubectl", "create", "namespace", &namespace])?;
        let folder = tempfile::tempdir()?;
        save_credentials(server, folder.path())?;
        let api = Api::with_server_name(api, server_name, folder.path())?;
        let (over, all, questions) = (Arc::<AtomicBool>::default(), Arc::default(), Arc::default());
        let client = Client {
            namespace: namespace.clone(),
            gap,
            probe: probe.clone(),
            api,
            over: over.clone(),
            all: Arc::clone(&all),
            questions: Arc::clone(&questions),
        };
        let thread = std::thread::spawn(move || {
            if let Err(error) = client.run() {
                eprintln!("the client ended: {error:#}");
            }
        });
        Ok(Self {
            namespace,
            over,
            all,
            questions,
            thread: Some(thread),
        })
    }

    /// What the API server was asked that it answers by itself.
    pub fn questions(&self) -> Vec<Get> {
        self.questions
            .lock()
            .map(|questions| questions.clone())
            .unwrap_or_default()
    }

    /// All that have come to an end.
    pub fn all(&self) -> Vec<Write> {
        self.all.lock().map(|all| all.clone()).unwrap_or_default()
    }

    /// The same as questions and answers.
    pub fn gets(&self) -> Vec<Get> {
        self.all().into_iter().map(|write| write.get).collect()
    }

    /// The longest time in `from..until` in which no write was acknowledged: what waited for a new
    /// leader and was then accepted counts too.
    pub fn longest_pause(&self, from: Duration, until: Duration) -> Duration {
        let acknowledged = self.all().into_iter().filter(|write| write.get.answered);
        longest_pause(acknowledged.map(|write| write.ended), from, until)
    }

    /// Why writes since then were not acknowledged, and how many.
    pub fn why_not(&self, since: Duration) -> BTreeMap<String, usize> {
        let mut reasons = BTreeMap::new();
        for why in self
            .all()
            .into_iter()
            .filter(|write| write.get.asked >= since)
            .filter_map(|write| write.why)
        {
            *reasons.entry(why).or_default() += 1;
        }
        reasons
    }

    /// Fails unless every write that was acknowledged is there, asked on this server.
    pub fn are_kept(&self, server: &Host) -> Result<()> {
        // before the list: what is acknowledged later need not be in it
        let written = self.all();
        let listed = server.run([
            "k3s",
            "kubectl",
            "-n",
            &self.namespace,
            "get",
            "configmaps",
            "-o",
            "name",
        ])?;
        let there: BTreeSet<&str> = listed
            .lines()
            .filter_map(|line| line.strip_prefix("configmap/"))
            .collect();
        let lost: Vec<&str> = written
            .iter()
            .filter(|w| w.get.answered && !there.contains(&*w.name))
            .map(|w| &*w.name)
            .collect();
        ensure!(
            lost.is_empty(),
            "{} acknowledged writes are lost: {}",
            lost.len(),
            lost.join(" ")
        );
        Ok(())
    }

    /// Whether all writes of a while were acknowledged, and none of them is from before `since`.
    pub fn go_well_for(&self, time: Duration, since: Duration) -> bool {
        now() >= since + time + PATIENCE && is_fine_for(&self.gets(), time, PATIENCE, now())
    }
}

impl Drop for Writes {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// The same in a thread of its own: only there the network is the probe's.
struct Client {
    namespace: String,
    gap: Duration,
    probe: Probe,
    api: Api,
    over: Arc<AtomicBool>,
    all: Arc<Mutex<Vec<Write>>>,
    questions: Arc<Mutex<Vec<Get>>>,
}

impl Client {
    fn run(&self) -> Result<()> {
        self.probe.enter_network()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("cannot start tokio")?;
        runtime.block_on(async {
            let mut tick = tokio::time::interval(self.gap);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
            for n in 0_u64.. {
                tick.tick().await;
                if self.over.load(Ordering::Relaxed) {
                    break;
                }
                tokio::spawn(ask(self.api.clone(), self.questions.clone()));
                let objects = format!("/api/v1/namespaces/{}/configmaps", self.namespace);
                tokio::spawn(write(self.api.clone(), objects, n, self.all.clone()));
            }
        });
        Ok(())
    }
}

async fn ask(api: Api, questions: Arc<Mutex<Vec<Get>>>) {
    let asked = now();
    let answered = api.ask("GET", "/version", "").await.is_ok();
    if let Ok(mut questions) = questions.lock() {
        questions.push(Get { asked, answered });
    }
}

async fn write(api: Api, objects: String, n: u64, all: Arc<Mutex<Vec<Write>>>) {
    let (asked, name) = (now(), format!("write-{n:07}"));
    let body = format!(
        r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"{name}"}},"data":{{"n":"{n}"}}}}"#
    );
    let answer = api.ask("POST", &objects, &body).await;
    if let Ok(mut all) = all.lock() {
        let why = answer.err().map(|error| error.root_cause().to_string());
        all.push(Write {
            name,
            get: Get {
                asked,
                answered: why.is_none(),
            },
            ended: now(),
            why,
        });
    }
}
