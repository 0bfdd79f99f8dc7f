//! The `k3s server` command.

use crate::client::Remote;
use crate::control_plane::{ControlPlane, LOOPBACK};
use crate::datastore::bootstrap as keys;
use crate::datastore::etcd::{self, Etcd, Members};
use crate::datastore::{kine, snapshot};
use crate::encryption;
use crate::layout::{Layout, directory, write};
use crate::node::loadbalancer::{self, LoadBalancer};
use crate::node::nodes;
use crate::options::cli::{DEFAULT_KUBECONFIG, Parsed};
use crate::options::cluster_config::ClusterConfig;
use crate::options::settings::{Node, component_args, token};
use crate::proxy::Proxy;
use crate::security::identity::{Verifier, server_tls};
use crate::security::passwd::Passwords;
use crate::security::pki::{BOOTSTRAP, Sans, ensure_server};
use crate::security::serving::ServingCertificate;
use crate::security::token::Token;
use crate::security::{kubeconfig, passwd};
use crate::server_state::ServerState;
use crate::supervisor::{Supervisor, listen};
use crate::{agent, error, info, manifests, notify, warning};
use anyhow::{Context as _, Result, anyhow, bail};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

/// The time between two warnings while the server waits for kube-apiserver.
const API_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The way in which a starting server obtains its datastore.
enum Datastore {
    /// etcd is already initialized on this host, so the server ignores the flags for creating or
    /// joining a cluster.
    Existing,
    New,
    Join(Box<Remote>),
    /// The server uses SQLite, because no etcd cluster was requested. Other servers cannot join.
    Sqlite,
}

/// Runs `k3s server` in the stand-in until the process exits.
///
/// # Errors
/// Fails in the cases in which a real k3s server logs `level=fatal` and exits with code 1.
pub async fn run(flags: &Parsed, args: &[String]) -> Result<()> {
    let node = Node::new(flags).await?;
    let layout = &node.layout;
    let cluster = ClusterConfig::new(flags, node.ip)?;
    let port = cluster.port;
    let server_token = token(flags, "token", "token-file")?;
    let agent_token = token(flags, "agent-token", "agent-token-file")?;
    let bind = flags
        .one("bind-address")
        .map(str::parse::<IpAddr>)
        .transpose()
        .context("invalid bind-address")?;
    let advertise = flags
        .one("advertise-address")
        .map(str::parse::<IpAddr>)
        .transpose()
        .context("invalid advertise-address")?;
    info!("Starting k3s {} (1d4adb03)", crate::release::name());
    prepare_directories(layout)?;
    let reset = flags.is("cluster-reset");
    check_reset(layout, reset, flags)?;

    let datastore = bootstrap(layout, flags, &cluster, server_token.as_deref(), reset)
        .await
        .map_err(|e| anyhow!("starting kubernetes: preparing server: {e:#}"))?;
    let (api_names, members) = sans(&node, flags, advertise, &cluster)?;
    ensure_server(layout, &Sans::new(&api_names), &members)
        .context("starting kubernetes: preparing server")?;
    let mut etcd = match datastore {
        Datastore::Sqlite => None,
        _ => Some(Etcd::new(
            layout,
            &node.name,
            node.ip,
            flags.many("etcd-arg"),
        )?),
    };
    if let (Datastore::Existing, Some(etcd), false) = (&datastore, &etcd, reset) {
        resume(layout, etcd, server_token.as_deref()).await?;
    }
    let passwords = passwd::ensure(layout, server_token.as_deref(), agent_token.as_deref())?;
    passwd::write_tokens(layout, &passwords)?;
    if reset && let Some(etcd) = etcd.as_mut() {
        return reset_cluster(
            layout,
            etcd,
            flags.one("cluster-reset-restore-path"),
            &passwords,
        )
        .await;
    }
    let plane = ControlPlane {
        layout,
        advertise: advertise.unwrap_or(node.ip),
        cluster: &cluster,
        etcd: match etcd {
            Some(_) => etcd::ENDPOINT,
            None => kine::ENDPOINT,
        },
    };
    plane.kubeconfigs()?;
    // A witness runs no API server. Like an agent node, a witness sends API requests to the other
    // servers through the load balancer.
    let load_balancer = if flags.is("disable-apiserver") {
        let url = flags
            .one("server")
            .context("--server is required with --disable-apiserver")?;
        Some((LoadBalancer::start(layout, url).await?, url.to_owned()))
    } else {
        None
    };
    let witness = load_balancer.is_some();
    let api = if witness {
        format!("https://{}", loadbalancer::ADDRESS)
    } else {
        format!("https://127.0.0.1:{port}")
    };
    write_kubeconfig(layout, flags, &api)?;
    let kube = if witness {
        kubeconfig::client(Path::new(flags.one("write-kubeconfig").unwrap_or_default())).await?
    } else {
        kubeconfig::client(&layout.cred("admin.kubeconfig")).await?
    };
    let verifier = Verifier::new(&std::fs::read(layout.tls("client-ca.crt"))?)?;
    let serving = ServingCertificate::new(layout, &api_names)?;
    let tls = server_tls(verifier.clone(), serving.clone())?;
    let state = ServerState {
        layout: layout.clone(),
        passwords: RwLock::new(passwords.clone()),
        etcd: etcd.clone(),
        node: node.name.clone(),
        kube: kube.clone(),
    };
    let supervisor = Arc::new(Supervisor {
        state,
        proxy: Proxy::new(layout, format!("{LOOPBACK}:{port}"))?,
        config: serde_json::to_value(&cluster)?,
        ready: AtomicBool::new(false),
        verifier,
    });
    tokio::spawn(supervisor.clone().serve(listen(bind, port)?, tls));

    if !flags.is("disable-agent") {
        let (node, args, secret) = (node.clone(), args.to_vec(), passwords.node.clone());
        let node_token = Token::long(
            "node",
            &secret,
            &std::fs::read(layout.tls("server-ca.crt"))?,
        );
        tokio::spawn(async move {
            if let Err(e) = agent::run(node, &api, load_balancer, &node_token, &args, || {}).await {
                crate::log::fatal(&format!("{e:#}"));
            }
        });
    }
    // The other servers receive the encryption config with the bootstrap data that is saved below.
    let encryption = encryption::arguments(layout, flags)?;
    if let Some(etcd) = &etcd {
        start_etcd(etcd, &datastore).await?;
        etcd.wait_until_voter().await?;
        kine::migrate(layout, etcd.client()).await?;
        if let Err(e) = keys::save(layout, etcd.client(), &passwords.server).await {
            warning!("Failed to save bootstrap data: {e:#}");
        }
        tokio::spawn(etcd.clone().manage_learners());
    } else {
        kine::start(layout)?;
    }
    if witness {
        tokio::spawn(serving.share(kube.clone()));
        info!("k3s is up and running");
        notify::ready().context("cannot notify systemd")?;
        nodes::run_controller(kube, node.name, etcd, true).await;
        return Ok(());
    }
    plane
        .api_server(&[encryption, component_args(flags, "kube-apiserver-arg")].concat())
        .await?;
    wait_for(&kube, "/livez/ping").await;
    supervisor.ready.store(true, Ordering::Relaxed);
    // As in a real k3s, systemd is notified 1.5 to 2 s before /readyz succeeds.
    info!("k3s is up and running");
    notify::ready().context("cannot notify systemd")?;
    // The controller manager and the scheduler exit without their RBAC roles, which the API server
    // creates after startup.
    wait_for(&kube, "/readyz").await;
    tokio::spawn(serving.share(kube.clone()));
    if !flags.is("disable-controller-manager") {
        plane
            .controller_manager(&component_args(flags, "kube-controller-manager-arg"))
            .await?;
    }
    if !flags.is("disable-scheduler") {
        plane
            .scheduler(&component_args(flags, "kube-scheduler-arg"))
            .await?;
    }
    tokio::spawn(manifests::run_controller(
        layout.clone(),
        kube.clone(),
        node.name.clone(),
        cluster.clone(),
        flags.comma_separated("disable"),
    ));
    nodes::run_controller(kube, node.name, etcd, false).await;
    Ok(())
}

/// Starts etcd on a previously initialized server, and verifies the token against the bootstrap
/// data in etcd.
async fn resume(layout: &Layout, etcd: &Etcd, token: Option<&str>) -> Result<()> {
    etcd.start_existing()?;
    let Some(token) = token else { return Ok(()) };
    keys::reconcile(layout, etcd.client(), &Token::secret(token)?)
        .await
        .context("starting kubernetes: preparing server")
}

/// Returns the subject alternative names of the API certificate and of the etcd certificates.
fn sans(
    node: &Node,
    flags: &Parsed,
    advertise: Option<IpAddr>,
    cluster: &ClusterConfig,
) -> Result<(Vec<String>, Sans)> {
    let mut local_names = vec![
        "127.0.0.1".to_owned(),
        "::1".to_owned(),
        "localhost".to_owned(),
        node.name.clone(),
    ];
    local_names.extend(node.ips(cluster).iter().map(ToString::to_string));
    let mut api_names = local_names.clone();
    api_names
        .extend(["kubernetes", "kubernetes.default", "kubernetes.default.svc"].map(String::from));
    api_names.push(format!("kubernetes.default.svc.{}", cluster.domain));
    api_names.extend([LOOPBACK.to_string(), cluster.api_address()?.to_string()]);
    api_names.extend(flags.comma_separated("tls-san"));
    api_names.extend(advertise.map(|a| a.to_string()));
    Ok((api_names, Sans::new(local_names)))
}

fn prepare_directories(layout: &Layout) -> Result<()> {
    for path in ["tls/etcd", "cred", "db", "etc", "manifests", "static"] {
        directory(&layout.server(path))?;
    }
    Ok(())
}

/// Validates the cluster reset flags as k3s does. Rejects a second consecutive reset, and a restore
/// without a reset. A start without `--cluster-reset` removes the marker file of the previous
/// reset.
fn check_reset(layout: &Layout, reset: bool, flags: &Parsed) -> Result<()> {
    let marker = layout.db("reset-flag");
    let restore = flags.one("cluster-reset-restore-path");
    let url = flags.one("server");
    if restore.is_some() && !reset {
        bail!("invalid flag use; --cluster-reset required with --cluster-reset-restore-path");
    }
    if reset && url.is_some() {
        bail!(
            "cannot perform cluster-reset while server URL is set - remove server from configuration before resetting"
        );
    }
    let token_file = layout.server("token");
    // As in k3s, `--token-file` does not satisfy this check.
    if restore.is_some() && flags.one("token").is_none() && !token_file.exists() {
        bail!(
            "{} does not exist, please pass --token to complete the restoration",
            token_file.display()
        );
    }
    // With this flag, k3s treats the path as an object name. The stand-in has no S3 client.
    if flags.is("etcd-s3")
        && let Some(path) = restore
    {
        bail!("cannot download {path} from S3: no bucket is configured");
    }
    if reset && marker.exists() {
        bail!(
            "Cluster reset was successfully performed, please remove the cluster-reset flag and start k3s normally, if you need to perform another cluster reset, you must first manually delete the {} file",
            marker.display()
        );
    }
    if !reset && marker.exists() {
        std::fs::remove_file(&marker)?;
    }
    Ok(())
}

async fn bootstrap(
    layout: &Layout,
    flags: &Parsed,
    cluster: &ClusterConfig,
    token: Option<&str>,
    reset: bool,
) -> Result<Datastore> {
    if layout.etcd_initialised() || reset {
        info!("Managed etcd cluster bootstrap already complete and initialized");
        return Ok(Datastore::Existing);
    }
    // k3s uses etcd only with `--cluster-init`, or with both a server URL and a token. With a URL
    // but no token, k3s silently creates a separate cluster.
    let (url, token) = match (flags.one("server"), token) {
        (Some(url), Some(token)) => (url, token),
        _ if flags.is("cluster-init") => {
            if flags.one("server").is_some() {
                bail!("K3S_TOKEN is required to join a cluster");
            }
            info!("Managed etcd cluster initializing");
            return Ok(Datastore::New);
        }
        _ => return Ok(Datastore::Sqlite),
    };
    let remote = Remote::connect(url, token, "server", None).await?;
    info!("Managed etcd cluster not yet initialized");
    let agent_token = crate::options::settings::token(flags, "agent-token", "agent-token-file")?;
    compare_config(url, agent_token.as_deref().unwrap_or(token), cluster).await?;
    let files: BTreeMap<String, keys::SharedFile> =
        serde_json::from_slice(&remote.get("/v1-k3s/server-bootstrap", &[]).await?)?;
    for (name, path) in BOOTSTRAP {
        let Some(file) = files.get(*name) else {
            continue;
        };
        let path = layout.server(path);
        // Existing files are not overwritten, so the data directory of another cluster keeps its
        // own keys.
        if !path.exists() {
            file.write_to(&path)?;
        }
    }
    Ok(Datastore::Join(Box::new(remote)))
}

/// Refuses to join a cluster whose critical settings differ. Only the first join is checked.
async fn compare_config(url: &str, token: &str, local_config: &ClusterConfig) -> Result<()> {
    let remote = Remote::connect(url, token, "node", None).await?;
    let remote_config: ClusterConfig = match remote.get("/v1-k3s/config", &[]).await {
        Ok(text) => serde_json::from_slice(&text)?,
        Err(e) => {
            warning!("Skipping cluster configuration validation: {e:#}");
            return Ok(());
        }
    };
    let differences = local_config.critical_differences(&remote_config);
    for flag in &differences {
        warning!("critical configuration mismatched: {flag}");
    }
    if !differences.is_empty() {
        bail!(
            "failed to validate server configuration: critical configuration value mismatch between servers"
        );
    }
    Ok(())
}

async fn start_etcd(etcd: &Etcd, datastore: &Datastore) -> Result<()> {
    match datastore {
        Datastore::Existing | Datastore::Sqlite => Ok(()),
        Datastore::New => etcd.start_new(),
        Datastore::Join(remote) => {
            let join = async || {
                let members: Members = serde_json::from_slice(&remote.get("/db/info", &[]).await?)?;
                etcd.join(&members).await
            };
            // Like k3s since 2023, retry while other members are joining or have joined within the
            // last 5 s.
            let is_retryable = |e: &anyhow::Error| {
                ["too many learner", "unhealthy cluster"]
                    .iter()
                    .any(|message| format!("{e:#}").contains(message))
            };
            loop {
                match join().await {
                    Err(e) if is_retryable(&e) => {
                        info!("Waiting for other members to finish joining etcd cluster: {e:#}");
                    }
                    result => {
                        return result.map_err(|e| anyhow!("etcd cluster join failed: {e:#}"));
                    }
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

async fn reset_cluster(
    layout: &Layout,
    etcd: &mut Etcd,
    restore: Option<&str>,
    passwords: &Passwords,
) -> Result<()> {
    if let Some(path) = restore {
        snapshot::restore(layout, Path::new(path), &etcd.name, &etcd.peer_url()).await?;
    }
    if !layout.etcd_initialised() {
        bail!("cannot perform cluster-reset without an etcd data directory");
    }
    write(&layout.db("reset-flag"), b"", 0o600)?;
    etcd.start_reset()?;
    etcd.finish_reset().await?;
    keys::load(layout, etcd.client(), &passwords.server, true).await?;
    // The tokens from the flags override the tokens from the datastore.
    passwd::save(layout, passwords)?;
    info!(
        "Etcd is running, restart without --cluster-reset flag now. Backup and delete ${{datadir}}/server/db on each peer etcd server and rejoin the nodes"
    );
    // etcd has written its data, and exits with this process.
    std::process::exit(0)
}

async fn wait_for(kube: &kube::Client, path: &str) {
    info!("Waiting for API server to become available");
    let mut warn_at = tokio::time::Instant::now() + API_WARNING_INTERVAL;
    let request = async || {
        kubeconfig::with_timeout(kube.request_text(hyper::Request::get(path).body(Vec::new())?))
            .await
    };
    while let Err(e) = request().await {
        if tokio::time::Instant::now() > warn_at {
            warning!("API server is not responding yet: {e:#}");
            warn_at += API_WARNING_INTERVAL;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn write_kubeconfig(layout: &Layout, flags: &Parsed, api: &str) -> Result<()> {
    let path = Path::new(flags.one("write-kubeconfig").unwrap_or_default());
    let mode = flags.one("write-kubeconfig-mode").unwrap_or("600");
    let mode = u32::from_str_radix(mode, 8).unwrap_or_else(|_| {
        warning!("Failed to set {} to mode {mode}", path.display());
        0o600
    });
    let text = kubeconfig::embedded(
        api,
        &layout.tls("server-ca.crt"),
        &layout.tls("client-admin.crt"),
        &layout.tls("client-admin.key"),
    )?;
    // A directory for others too: a kubeconfig's mode is what protects it.
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    if let Err(e) = write(path, text.as_bytes(), mode) {
        error!("Failed to write kubeconfig: {e:#}");
        return Ok(());
    }
    // The umask does not apply to the requested mode.
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    if let Err(e) = link_kubeconfig(path, Path::new(DEFAULT_KUBECONFIG)) {
        error!("Failed to write kubeconfig symlink: {e}");
    }
    info!("Wrote kubeconfig {}", path.display());
    info!("Run: k3s kubectl");
    Ok(())
}

/// Replaces `default` with a symbolic link to `kubeconfig`, unless the paths are equal.
fn link_kubeconfig(kubeconfig: &Path, default: &Path) -> std::io::Result<()> {
    if kubeconfig == default {
        return Ok(());
    }
    if default.symlink_metadata().is_ok() {
        std::fs::remove_file(default)?;
    }
    if let Some(parent) = default.parent() {
        std::fs::create_dir_all(parent)?;
    }
    std::os::unix::fs::symlink(kubeconfig, default)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::cli::Command;

    #[test]
    fn a_custom_kubeconfig_replaces_the_default_with_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let (custom, default) = (dir.path().join("custom"), dir.path().join("k3s.yaml"));
        std::fs::write(&default, "old").unwrap();
        link_kubeconfig(&default, &default).unwrap();
        assert!(default.is_file());
        link_kubeconfig(&custom, &default).unwrap();
        assert_eq!(std::fs::read_link(&default).unwrap(), custom);
    }

    #[test]
    fn rejects_invalid_cluster_resets() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        directory(&layout.server("db")).unwrap();
        let flags = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
            Parsed::parse(Command::Server, &words, |_| None).unwrap()
        };
        let none = flags(&[]);
        let restore = ["--cluster-reset-restore-path=/x", "--token=s"];
        assert!(check_reset(&layout, false, &flags(&restore)).is_err());
        check_reset(&layout, true, &flags(&restore)).unwrap();
        let error = check_reset(&layout, true, &flags(&restore[..1])).unwrap_err();
        assert!(error.to_string().contains("please pass --token"), "{error}");
        let s3 = [restore[0], restore[1], "--etcd-s3", "--etcd-s3=false"];
        let error = check_reset(&layout, true, &flags(&s3[..3])).unwrap_err();
        assert!(error.to_string().contains("from S3"), "{error}");
        check_reset(&layout, true, &flags(&s3)).unwrap();
        check_reset(&layout, true, &none).unwrap();
        let error = check_reset(&layout, true, &flags(&["--server=https://x"])).unwrap_err();
        assert!(
            error.to_string().contains("while server URL is set"),
            "{error}"
        );
        write(&layout.db("reset-flag"), b"", 0o600).unwrap();
        let error = check_reset(&layout, true, &none).unwrap_err();
        assert!(error.to_string().contains("reset-flag"), "{error}");
        check_reset(&layout, false, &none).unwrap();
        assert!(!layout.db("reset-flag").exists());
    }
}
