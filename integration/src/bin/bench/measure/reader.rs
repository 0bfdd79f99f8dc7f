//! A client on the lab's probe host that requests the Kubernetes API through the VIP every 20 ms,
//! without waiting for earlier requests.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use integration::api::{Api, REQUEST_TIMEOUT, save_credentials};
use integration::clock::now;
use integration::outage::{Request, all_succeeded_for};
use integration::{Host, Lab};

pub const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// Probe the Kubernetes API (internal)
#[derive(Debug, Args)]
pub struct ProbeArgs {
    /// Address of the Kubernetes API
    address: SocketAddr,
    /// Directory that contains the CA certificate, the client certificate and the client key
    directory: PathBuf,
}

impl ProbeArgs {
    /// Sends requests until the process is killed. Prints the line `MICROSECONDS ok` or
    /// `MICROSECONDS ERROR` for each request, where the number is the start time of the request.
    pub fn run(self) -> Result<()> {
        let api = Api::new(self.address, &self.directory)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("cannot start tokio")?;
        runtime.block_on(async {
            let mut tick = tokio::time::interval(REQUEST_INTERVAL);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
            loop {
                tick.tick().await;
                let api = api.clone();
                tokio::spawn(async move {
                    let sent_at = now();
                    // The API server serves this path without querying etcd.
                    let result = api
                        .send("GET", "/version", "")
                        .await
                        .map_or_else(|error| format!("{error:#}"), |()| "ok".to_owned());
                    if writeln!(std::io::stdout().lock(), "{} {result}", sent_at.as_micros())
                        .is_err()
                    {
                        std::process::exit(0); // The parent process has closed the pipe.
                    }
                });
            }
        })
    }
}

/// A handle to the client process that probes the API. Dropping the handle kills the process.
#[derive(Debug)]
pub struct ReadClient {
    client: Child,
    requests: Arc<Mutex<Vec<Request>>>,
    _directory: tempfile::TempDir,
}

impl ReadClient {
    pub fn start(lab: &Lab, server: &Host, api: SocketAddr) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        save_credentials(server, directory.path())?;
        let executable =
            std::env::current_exe().context("cannot determine the path of this binary")?;
        let mut command = lab.probe().command([
            executable.as_os_str(),
            "ask".as_ref(),
            api.to_string().as_ref(),
            directory.path().as_os_str(),
        ]);
        let mut client = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start the client")?;
        let stdout = client.stdout.take().context("no pipe from the client")?;
        let requests = Arc::new(Mutex::new(Vec::new()));
        let list = requests.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if let (Some(request), Ok(mut list)) = (parse(&line), list.lock()) {
                    list.push(request);
                }
            }
        });
        Ok(Self {
            client,
            requests,
            _directory: directory,
        })
    }

    /// Returns all requests that have succeeded or failed so far.
    pub fn requests(&self) -> Vec<Request> {
        self.requests
            .lock()
            .map_or_default(|requests| requests.clone())
    }

    /// Returns true if all requests succeeded during the last `period`, ignoring recent requests
    /// that can still succeed.
    pub fn all_succeeded_for(&self, period: Duration) -> bool {
        all_succeeded_for(&self.requests(), period, REQUEST_TIMEOUT, now())
    }
}

impl Drop for ReadClient {
    fn drop(&mut self) {
        // The process may already have exited when the lab was removed.
        let _ = self.client.kill();
        let _ = self.client.wait();
    }
}

fn parse(line: &str) -> Option<Request> {
    let (sent_at, result) = line.split_once(' ')?;
    Some(Request {
        sent_at: Duration::from_micros(sent_at.parse().ok()?),
        succeeded: result == "ok",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_time_and_the_result_of_a_request() {
        let request = parse("1500 ok").unwrap();
        assert_eq!(
            (request.sent_at, request.succeeded),
            (Duration::from_micros(1500), true)
        );
        assert!(
            !parse("1500 no connection: deadline has elapsed")
                .unwrap()
                .succeeded
        );
        assert!(parse("").is_none());
    }
}
