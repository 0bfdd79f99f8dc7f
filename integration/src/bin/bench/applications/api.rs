//! Reaches the Kubernetes API with curl from the lab's probe, which no fault of a host affects.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::api::save_credentials;
use integration::clock::now;
use integration::{Host, Probe, until};
use serde_json::Value;

use super::history::{Event, text};
use crate::cluster;

const REQUEST_TIMEOUT_SECONDS: u64 = 5;
/// The time for which a change is retried. The time covers a restart of k3s on a busy machine.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// The lifetime of a watch. A watch on a failed server can hang for this time.
const WATCH_SECONDS: u64 = 30;

/// A client of the Kubernetes API with the administrator's credentials.
#[derive(Debug, Clone)]
pub struct Api {
    probe: Probe,
    credentials: Arc<tempfile::TempDir>,
    address: SocketAddr,
}

impl Api {
    /// Creates a client that uses the VIP, with the credentials from `server`.
    pub fn new(probe: &Probe, server: &Host) -> Result<Self> {
        let credentials = tempfile::tempdir()?;
        save_credentials(server, credentials.path())?;
        Ok(Self {
            probe: probe.clone(),
            credentials: Arc::new(credentials),
            address: cluster::api(),
        })
    }

    pub fn on(&self, server: &Host) -> Self {
        Self {
            address: SocketAddr::new(server.ipv4().into(), self.address.port()),
            ..self.clone()
        }
    }

    /// Sends one request, and returns the body of the response. A `PATCH` is a JSON merge patch.
    pub fn send(&self, method: &str, path: &str, body: Option<&Value>) -> Result<String> {
        let mut curl = self.curl(path, REQUEST_TIMEOUT_SECONDS);
        curl.args(["--request", method]);
        if let Some(body) = body {
            let header = match method {
                "PATCH" => "Content-Type: application/merge-patch+json",
                _ => "Content-Type: application/json",
            };
            curl.args(["--header", header, "--data-binary", &body.to_string()]);
        }

        let output = curl.output().context("cannot run curl")?;
        let response = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(
            output.status.success(),
            "{method} {}{path}: {} {response}",
            self.address,
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(response)
    }

    /// Sends a request until the request succeeds. The request must be safe to repeat.
    pub fn change(&self, method: &str, path: &str, body: Option<&Value>) -> Result<()> {
        until("the API accepts a change", RETRY_TIMEOUT, || {
            self.send(method, path, body).map(|_| Some(()))
        })
    }

    /// Reads the object at `path`, without retries.
    pub fn get(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.send("GET", path, None)?)?)
    }

    /// Reads the items of the list at `path`, without retries.
    pub fn list(&self, path: &str) -> Result<Vec<Value>> {
        self.get(path)?["items"]
            .as_array()
            .cloned()
            .with_context(|| format!("the API returned no list for {path}"))
    }

    fn curl(&self, path: &str, timeout_seconds: u64) -> Command {
        let file = |name: &str| self.credentials.path().join(name);
        let mut curl = self.probe.command(["curl", "--silent", "--show-error"]);
        curl.args(["--fail-with-body", "--no-buffer", "--noproxy", "*"])
            .args(["--connect-timeout", "2", "--max-time"])
            .arg(timeout_seconds.to_string())
            .arg("--cacert")
            .arg(file("server-ca.crt"))
            .arg("--cert")
            .arg(file("client-admin.crt"))
            .arg("--key")
            .arg(file("client-admin.key"))
            .arg(format!("https://{}{path}", self.address))
            .stdin(Stdio::null());
        curl
    }
}

/// The versions of the watched objects, by resource version and UID.
type Versions = Mutex<BTreeMap<(u64, String), Event>>;

/// Records the changes of a collection until the value is dropped. The recorder watches every
/// server, so that a failed server neither hides nor delays a change.
#[derive(Debug)]
pub struct Recorder(Arc<Versions>);

impl Recorder {
    /// Starts watching `path` on `servers`, and waits for the first object.
    ///
    /// # Errors
    /// Fails if the collection is empty or unreadable.
    pub fn start(api: &Api, servers: &[Host], path: &'static str) -> Result<Self> {
        let recorder = Self(Arc::default());
        // Different lifetimes keep the watches from reconnecting at the same time.
        for (seconds, server) in (WATCH_SECONDS..).step_by(7).zip(servers) {
            let (api, versions) = (api.on(server), Arc::downgrade(&recorder.0));
            std::thread::spawn(move || {
                while versions.strong_count() > 0 {
                    if watch(&api, path, seconds, &versions).is_err() {
                        std::thread::sleep(Duration::from_secs(1));
                    }
                }
            });
        }

        until(&format!("the watch of {path}"), RETRY_TIMEOUT, || {
            Ok((!recorder.events().is_empty()).then_some(()))
        })?;
        Ok(recorder)
    }

    /// Returns the recorded changes in the order in which etcd stored the changes.
    pub fn events(&self) -> Vec<Event> {
        let versions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        versions.values().cloned().collect()
    }
}

/// Runs one watch, which starts with the current version of every object.
fn watch(api: &Api, path: &str, seconds: u64, versions: &Weak<Versions>) -> Result<()> {
    let path = format!("{path}?watch=1&timeoutSeconds={seconds}");
    let mut curl = api.curl(&path, seconds + REQUEST_TIMEOUT_SECONDS);
    let mut child = curl.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let stdout = child.stdout.take().context("no pipe from curl")?;

    for line in BufReader::new(stdout).lines().map_while(Result::ok) {
        let Some(versions) = versions.upgrade() else {
            child.kill()?;
            break;
        };
        // An error has no resource version, and the last line of a broken watch is incomplete.
        if let Some((key, event)) = parse(&line) {
            let mut versions = versions.lock().unwrap_or_else(PoisonError::into_inner);
            versions.entry(key).or_insert(event);
        }
    }

    ensure!(child.wait()?.success(), "the watch failed");
    Ok(())
}

fn parse(line: &str) -> Option<((u64, String), Event)> {
    let at = now();
    let mut change: Value = serde_json::from_str(line).ok()?;
    let object = change.get_mut("object")?.take();
    let version = text(&object["metadata"]["resourceVersion"]).parse().ok()?;
    let key = (version, text(&object["metadata"]["uid"]).to_owned());
    let event = Event {
        at,
        is_deleted: change["type"] == "DELETED",
        object: Arc::new(object),
    };
    Some((key, event))
}
