//! A client that continuously reads and writes through the API address, and records the results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::api::{Api, REQUEST_TIMEOUT, save_credentials};
use crate::clock::now;
use crate::outage::{Request, all_succeeded_for, longest_pause};
use crate::{Host, Probe};

/// The default time between two reads, and between two writes, of the test client for the
/// Kubernetes API.
pub const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// The result of a request that creates a `ConfigMap`.
#[derive(Debug, Clone)]
pub struct Write {
    pub name: String,
    /// The start time of the write, and whether the API acknowledged the write.
    pub request: Request,
    /// The time at which the API write succeeded or failed, according to [`crate::clock`].
    pub completed_at: Duration,
    /// The reason why the write failed, or `None` if the write succeeded.
    pub error: Option<String>,
}

/// A background client that sends writes and reads at a fixed interval, without waiting for earlier
/// requests. Each write creates a `ConfigMap`. The reads do not depend on etcd. Dropping the value
/// stops the client.
#[derive(Debug)]
pub struct Writes {
    /// The Kubernetes namespace in which the test client creates a `ConfigMap` for each write.
    namespace: String,
    stopped: Arc<AtomicBool>,
    all: Arc<Mutex<Vec<Write>>>,
    reads: Arc<Mutex<Vec<Request>>>,
    thread: Option<JoinHandle<()>>,
}

impl Writes {
    /// Starts sending requests from the probe to `api`, with the administrator's credentials from
    /// `server`.
    pub fn start(probe: &Probe, server: &Host, api: SocketAddr) -> Result<Self> {
        Self::start_every(WRITE_INTERVAL, probe, server, api)
    }

    /// Like [`Writes::start`], but verifies the certificate for `server_name` instead of the IP
    /// address of `api`.
    pub fn start_with_server_name(
        probe: &Probe,
        server: &Host,
        api: SocketAddr,
        server_name: &str,
    ) -> Result<Self> {
        Self::spawn(WRITE_INTERVAL, probe, server, api, server_name)
    }

    /// Like [`Writes::start`], but with a custom `interval` between two writes. Each request costs
    /// the client and the server a TLS handshake.
    pub fn start_every(
        interval: Duration,
        probe: &Probe,
        server: &Host,
        api: SocketAddr,
    ) -> Result<Self> {
        Self::spawn(interval, probe, server, api, &api.ip().to_string())
    }

    fn spawn(
        interval: Duration,
        probe: &Probe,
        server: &Host,
        api: SocketAddr,
        server_name: &str,
    ) -> Result<Self> {
        // Each API address gets a separate namespace.
        let namespace = format!("writes-{}", api.ip()).replace(['.', ':'], "-");
        server.run(["k3s", "kubectl", "create", "namespace", &namespace])?;
        let directory = tempfile::tempdir()?;
        save_credentials(server, directory.path())?;
        let api = Api::with_server_name(api, server_name, directory.path())?;
        let (stopped, all, reads) = (Arc::<AtomicBool>::default(), Arc::default(), Arc::default());
        let client = Client {
            namespace: namespace.clone(),
            interval,
            probe: probe.clone(),
            api,
            stopped: stopped.clone(),
            all: Arc::clone(&all),
            reads: Arc::clone(&reads),
        };
        let thread = std::thread::spawn(move || {
            if let Err(error) = client.run() {
                eprintln!("the API client failed: {error:#}");
            }
        });
        Ok(Self {
            namespace,
            stopped,
            all,
            reads,
            thread: Some(thread),
        })
    }

    /// Returns the completed read requests, which the API server handles without etcd.
    pub fn read_requests(&self) -> Vec<Request> {
        self.reads.lock().map_or_default(|reads| reads.clone())
    }

    /// Returns all completed writes, both successful and failed.
    pub fn all(&self) -> Vec<Write> {
        self.all.lock().map_or_default(|all| all.clone())
    }

    /// Returns the start time and success of each completed write.
    pub fn write_requests(&self) -> Vec<Request> {
        self.all().into_iter().map(|write| write.request).collect()
    }

    /// Returns the longest time in `from..until` during which no write was acknowledged. The time
    /// includes writes that waited for a new etcd leader and then succeeded.
    pub fn longest_pause(&self, from: Duration, until: Duration) -> Duration {
        let acknowledged = self
            .all()
            .into_iter()
            .filter(|write| write.request.succeeded);
        longest_pause(acknowledged.map(|write| write.completed_at), from, until)
    }

    /// Returns the number of failed writes for each error message, counting the writes that were
    /// sent at or after `since`.
    pub fn failure_reasons(&self, since: Duration) -> BTreeMap<String, usize> {
        let mut reasons = BTreeMap::new();
        for reason in self
            .all()
            .into_iter()
            .filter(|write| write.request.sent_at >= since)
            .filter_map(|write| write.error)
        {
            *reasons.entry(reason).or_default() += 1;
        }
        reasons
    }

    /// Verifies on `server` that every acknowledged write is stored. Fails if a write was lost.
    pub fn verify_persisted(&self, server: &Host) -> Result<()> {
        // Read the writes before listing the objects, because a later write can be missing from the
        // list.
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
        let existing: BTreeSet<&str> = listed
            .lines()
            .filter_map(|line| line.strip_prefix("configmap/"))
            .collect();
        let lost: Vec<&str> = written
            .iter()
            .filter(|w| w.request.succeeded && !existing.contains(&*w.name))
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

    /// Returns whether all writes succeeded during the last `period`, and that period started after
    /// `since`.
    pub fn succeeded_for(&self, period: Duration, since: Duration) -> bool {
        now() >= since + period + REQUEST_TIMEOUT
            && all_succeeded_for(&self.write_requests(), period, REQUEST_TIMEOUT, now())
    }
}

impl Drop for Writes {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// The state of the thread that sends the API reads and writes. The client needs a dedicated
/// thread, because only that thread enters the probe's network namespace.
struct Client {
    namespace: String,
    interval: Duration,
    probe: Probe,
    api: Api,
    stopped: Arc<AtomicBool>,
    all: Arc<Mutex<Vec<Write>>>,
    reads: Arc<Mutex<Vec<Request>>>,
}

impl Client {
    fn run(&self) -> Result<()> {
        self.probe.enter_network()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("cannot start tokio")?;
        runtime.block_on(async {
            let mut tick = tokio::time::interval(self.interval);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
            for n in 0_u64.. {
                tick.tick().await;
                if self.stopped.load(Ordering::Relaxed) {
                    break;
                }
                tokio::spawn(read(self.api.clone(), self.reads.clone()));
                let objects = format!("/api/v1/namespaces/{}/configmaps", self.namespace);
                tokio::spawn(write(self.api.clone(), objects, n, self.all.clone()));
            }
        });
        Ok(())
    }
}

async fn read(api: Api, reads: Arc<Mutex<Vec<Request>>>) {
    let sent_at = now();
    let succeeded = api.send("GET", "/version", "").await.is_ok();
    if let Ok(mut reads) = reads.lock() {
        reads.push(Request { sent_at, succeeded });
    }
}

async fn write(api: Api, objects: String, n: u64, all: Arc<Mutex<Vec<Write>>>) {
    let (sent_at, name) = (now(), format!("write-{n:07}"));
    let body = format!(
        r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"{name}"}},"data":{{"n":"{n}"}}}}"#
    );
    let result = api.send("POST", &objects, &body).await;
    if let Ok(mut all) = all.lock() {
        let error = result.err().map(|error| error.root_cause().to_string());
        all.push(Write {
            name,
            request: Request {
                sent_at,
                succeeded: error.is_none(),
            },
            completed_at: now(),
            error,
        });
    }
}
