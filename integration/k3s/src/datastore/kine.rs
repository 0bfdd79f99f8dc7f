//! Runs kine, which implements the etcd API on SQLite for a server without an etcd cluster.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use tokio::process::Command;

use crate::datastore::etcd::Client;
use crate::info;
use crate::layout::Layout;
use crate::process;

/// The URL of kine. Only the API server on this host uses the URL.
pub const ENDPOINT: &str = "https://127.0.0.1:12379";
/// The SQLite connection parameters (kine's `drivers/sqlite`, `DefaultParams`).
const PARAMETERS: &str = "_journal_mode=WAL&_busy_timeout=30000&_synchronous=NORMAL&_txlock=immediate&_stmt_cache_size=20&cache=shared";
/// The timeout for kine to start. kine usually responds within two seconds.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The output of `etcdctl get -w json`.
#[derive(Deserialize)]
struct RangeResponse {
    #[serde(default)]
    kvs: Vec<Pair>,
}

#[derive(Deserialize)]
struct Pair {
    key: String,
    value: String,
}

fn file(layout: &Layout) -> PathBuf {
    layout.db("state.db")
}

fn command(layout: &Layout) -> Command {
    let tls = |name: &str| layout.tls(name).display().to_string();
    let mut command = process::command(process::kubernetes("kine"));
    command.args([
        format!(
            "--endpoint=sqlite://{}?{PARAMETERS}",
            file(layout).display()
        ),
        "--listen-address=tcp://127.0.0.1:12379".into(),
        "--metrics-bind-address=0".into(),
        format!("--server-cert-file={}", tls("etcd/server-client.crt")),
        format!("--server-key-file={}", tls("etcd/server-client.key")),
        format!("--trusted-ca-file={}", tls("etcd/server-ca.crt")),
    ]);
    command
}

/// Starts kine, which runs until k3s exits.
///
/// # Errors
/// Fails if kine cannot be started.
pub fn start(layout: &Layout) -> Result<()> {
    process::component("kine", command(layout), None)
}

/// Copies the data from SQLite to etcd, as k3s does when a SQLite server initializes an etcd
/// cluster. Renames the database file to `state.db.migrated`.
///
/// # Errors
/// Fails if kine or etcd fails, or if the file cannot be renamed.
pub async fn migrate(layout: &Layout, etcd: &Client) -> Result<()> {
    let file = file(layout);
    if !file.exists() {
        return Ok(());
    }
    info!("Migrating content from sqlite to etcd");
    let mut kine = command(layout).kill_on_drop(true).spawn()?;
    let response = read_all(layout).await?;
    for pair in response.kvs {
        let key = String::from_utf8(BASE64.decode(&pair.key)?)?;
        etcd.put(&key, &BASE64.decode(&pair.value)?).await?;
    }
    kine.kill().await?;
    let mut kept = file.clone().into_os_string();
    kept.push(".migrated");
    std::fs::rename(&file, kept).context("failed to move state.db away")
}

/// Reads all Kubernetes objects from kine. Retries for up to 30 s until kine responds.
async fn read_all(layout: &Layout) -> Result<RangeResponse> {
    let tls = |flag: &str, name: &str| format!("--{flag}={}", layout.tls(name).display());
    let arguments = [
        format!("--endpoints={ENDPOINT}"),
        tls("cacert", "etcd/server-ca.crt"),
        tls("cert", "etcd/client.crt"),
        tls("key", "etcd/client.key"),
        "--write-out=json".into(),
        "get".into(),
        "--prefix".into(),
        "/registry/".into(),
    ];
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let deadline = tokio::time::Instant::now() + STARTUP_TIMEOUT;
    loop {
        match process::run(process::kubernetes("etcdctl"), &arguments).await {
            Ok(stdout) => return serde_json::from_str(&stdout).context("invalid etcdctl output"),
            Err(e) if tokio::time::Instant::now() > deadline => {
                return Err(anyhow!("kine is not responding: {e:#}"));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
        }
    }
}
