//! `k3s server`.

use crate::cli::{DEFAULT_KUBECONFIG, Parsed};
use crate::client::Remote;
use crate::cluster_config::ClusterConfig;
use crate::control_plane::{ControlPlane, LOOPBACK};
use crate::etcd::{self, Etcd, Members};
use crate::identity::{Verifier, server_tls};
use crate::layout::{Layout, folder, write};
use crate::loadbalancer::{self, LoadBalancer};
use crate::passwd::Passwords;
use crate::pki::{BOOTSTRAP, Sans, ensure_server};
use crate::proxy::Proxy;
use crate::serving::ServingCertificate;
use crate::settings::{Node, component_args, token};
use crate::supervisor::{Supervisor, listen};
use crate::token::Token;
use crate::{
    agent, bootstrap as keys, encryption, error, info, kine, kubeconfig, manifests, nodes, notify,
    passwd, snapshot, warning,
};
use anyhow::{Context as _, Result, anyhow, bail};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

/// After which kube-apiserver's silence is worth a line, each time.
const PATIENCE: Duration = Duration::from_secs(10);

/// Where the data is to come from.
enum Datastore {
    /// etcd has been up here before: no cluster flag counts.
    Existing,
    /// A new cluster of etcd's.
    New,
    /// A member of another one's.
    Join(Box<Remote>),
    /// No etcd cluster asked for: sqlite, which nobody can join.
    Sqlite,
}

/// Runs a server until the process ends.
///
/// # Errors
/// What makes a real one log `level=fatal` and exit 1.
pub async fn run(flags: &Parsed, args: &[String]) -> Result<()> {
    let node = Node::new(flags).await?;
    let layout = &node.layout;
    let cluster = ClusterConfig::new(flags, node.ip)?;
    let port = cluster.port;
    let given = token(flags, "token", "token-file")?;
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
    prepare_folders(layout)?;
    let reset = flags.is("cluster-reset");
    check_reset(layout, reset, flags)?;

    let datastore = bootstrap(layout, flags, &cluster, given.as_deref(), reset)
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
        resume(layout, etcd, given.as_deref()).await?;
    }
    let passwords = passwd::ensure(layout, given.as_deref(), agent_token.as_deref())?;
    passwd::write_tokens(layout, &passwords)?;
    if let Some(etcd) = etcd.as_mut().filter(|_| reset) {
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
    // a witness has no API of its own: what asks one goes to the others, as on an agent
    let others = if flags.is("disable-apiserver") {
        let url = flags
            .one("server")
            .context("--server is required with --disable-apiserver")?;
        Some((LoadBalancer::start(layout, url).await?, url.to_owned()))
    } else {
        None
    };
    let witness = others.is_some();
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
    let supervisor = Arc::new(Supervisor {
        layout: layout.clone(),
        passwords: RwLock::new(passwords.clone()),
        encryption: flags
            .one("secrets-encryption-provider")
            .unwrap_or_default()
            .to_owned(),
        proxy: Proxy::new(layout, format!("{LOOPBACK}:{port}"))?,
        etcd: etcd.clone(),
        config: serde_json::to_value(&cluster)?,
        node: node.name.clone(),
        ready: AtomicBool::new(false),
        kube: kube.clone(),
        verifier,
    });
    tokio::spawn(supervisor.clone().serve(listen(bind, port)?, tls));

    if !flags.is("disable-agent") {
        let (node, args, secret) = (node.clone(), args.to_vec(), passwords.node.clone());
        let long = Token::long(
            "node",
            &secret,
            &std::fs::read(layout.tls("server-ca.crt"))?,
        );
        tokio::spawn(async move {
            if let Err(e) = agent::run(node, &api, others, &long, &args, || {}).await {
                crate::log::fatal(&format!("{e:#}"));
            }
        });
    }
    // the other servers get it with the keys that are saved below
    let encryption = encryption::arguments(layout, flags)?;
    if let Some(etcd) = &etcd {
        start_etcd(etcd, &datastore).await?;
        etcd.wait_until_voter().await;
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
        nodes::keep(kube, node.name, etcd, true).await;
        return Ok(());
    }
    plane
        .api_server(&[encryption, component_args(flags, "kube-apiserver-arg")].concat())
        .await?;
    wait_for(&kube, "/livez/ping").await;
    supervisor.ready.store(true, Ordering::Relaxed);
    // As with a real k3s, systemd hears of it 1.5 to 2 s before /readyz is ok.
    info!("k3s is up and running");
    notify::ready().context("cannot notify systemd")?;
    // The two need roles that the API makes for itself after its start, and end without them.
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
    tokio::spawn(manifests::keep(
        layout.clone(),
        kube.clone(),
        node.name.clone(),
        flags.comma_separated("disable"),
    ));
    tokio::spawn(encryption::announce(
        layout.clone(),
        kube.clone(),
        node.name.clone(),
    ));
    nodes::keep(kube, node.name, etcd, false).await;
    Ok(())
}

/// Starts the etcd of a server that has been up before, and proves the token with what it holds.
async fn resume(layout: &Layout, etcd: &Etcd, token: Option<&str>) -> Result<()> {
    etcd.start_existing()?;
    let Some(token) = token else { return Ok(()) };
    keys::reconcile(layout, etcd.client(), &Token::secret(token)?)
        .await
        .context("starting kubernetes: preparing server")
}

/// The names of the API's certificate, and of etcd's.
fn sans(
    node: &Node,
    flags: &Parsed,
    advertise: Option<IpAddr>,
    cluster: &ClusterConfig,
) -> Result<(Vec<String>, Sans)> {
    let mut own = vec![
        "127.0.0.1".to_owned(),
        "::1".to_owned(),
        "localhost".to_owned(),
        node.name.clone(),
    ];
    own.extend(node.ips(cluster).iter().map(ToString::to_string));
    let mut all = own.clone();
    all.extend(["kubernetes", "kubernetes.default", "kubernetes.default.svc"].map(String::from));
    all.push(format!("kubernetes.default.svc.{}", cluster.domain));
    all.extend([LOOPBACK.to_string(), cluster.api_address()?.to_string()]);
    all.extend(flags.comma_separated("tls-san"));
    all.extend(advertise.map(|a| a.to_string()));
    Ok((all, Sans::new(own)))
}

fn prepare_folders(layout: &Layout) -> Result<()> {
    for path in ["tls/etcd", "cred", "db", "etc", "manifests", "static"] {
        folder(&layout.server(path))?;
    }
    Ok(())
}

/// A second reset in a row, and a restore without reset, are refused as in k3s; a start without
/// the flag clears the mark of the first.
fn check_reset(layout: &Layout, reset: bool, flags: &Parsed) -> Result<()> {
    let mark = layout.db("reset-flag");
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
    let kept = layout.server("token");
    // `--token-file` does not count
    if restore.is_some() && flags.one("token").is_none() && !kept.exists() {
        bail!(
            "{} does not exist, please pass --token to complete the restoration",
            kept.display()
        );
    }
    // With this flag, k3s treats the path as an object name. The stand-in has no S3 client.
    if let Some(path) = restore.filter(|_| flags.is("etcd-s3")) {
        bail!("cannot download {path} from S3: no bucket is configured");
    }
    if reset && mark.exists() {
        bail!(
            "Cluster reset was successfully performed, please remove the cluster-reset flag and start k3s normally, if you need to perform another cluster reset, you must first manually delete the {} file",
            mark.display()
        );
    }
    if !reset && mark.exists() {
        std::fs::remove_file(&mark)?;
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
    // k3s takes etcd only if asked to, or if it has all it needs to join: a URL without a token
    // quietly makes a cluster of its own.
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
    let agent_token = crate::settings::token(flags, "agent-token", "agent-token-file")?;
    compare_config(url, agent_token.as_deref().unwrap_or(token), cluster).await?;
    let answer: BTreeMap<String, keys::SharedFile> =
        serde_json::from_slice(&remote.get("/v1-k3s/server-bootstrap", &[]).await?)?;
    for (name, path) in BOOTSTRAP {
        let Some(file) = answer.get(*name) else {
            continue;
        };
        let path = layout.server(path);
        // What is here already stays: a folder of another cluster goes on with its own keys.
        if !path.exists() {
            file.write_to(&path)?;
        }
    }
    Ok(Datastore::Join(Box::new(remote)))
}

/// Refuses to join a cluster whose critical settings differ. Only the first join is checked.
async fn compare_config(url: &str, token: &str, own: &ClusterConfig) -> Result<()> {
    let remote = Remote::connect(url, token, "node", None).await?;
    let theirs: ClusterConfig = match remote.get("/v1-k3s/config", &[]).await {
        Ok(text) => serde_json::from_slice(&text)?,
        Err(e) => {
            warning!("Skipping cluster configuration validation: {e:#}");
            return Ok(());
        }
    };
    let differences = own.critical_differences(&theirs);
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
                let known: Members = serde_json::from_slice(&remote.get("/db/info", &[]).await?)?;
                etcd.join(&known).await
            };
            // As k3s does since 2023; others are joining, or have joined within the last 5 s.
            let waits = |e: &anyhow::Error| {
                ["too many learner", "unhealthy cluster"]
                    .iter()
                    .any(|why| format!("{e:#}").contains(why))
            };
            loop {
                match join().await {
                    Err(e) if waits(&e) => {
                        info!("Waiting for other members to finish joining etcd cluster: {e:#}");
                    }
                    done => return done.map_err(|e| anyhow!("etcd cluster join failed: {e:#}")),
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
    // what the flags say goes before what the datastore had
    passwd::save(layout, passwords)?;
    info!(
        "Etcd is running, restart without --cluster-reset flag now. Backup and delete ${{datadir}}/server/db on each peer etcd server and rejoin the nodes"
    );
    // etcd has written its data; it ends with us.
    std::process::exit(0)
}

async fn wait_for(kube: &kube::Client, path: &str) {
    info!("Waiting for API server to become available");
    let mut warn_at = tokio::time::Instant::now() + PATIENCE;
    let ask = async || {
        kubeconfig::soon(kube.request_text(hyper::Request::get(path).body(Vec::new())?)).await
    };
    while let Err(e) = ask().await {
        if tokio::time::Instant::now() > warn_at {
            warning!("API server is not responding yet: {e:#}");
            warn_at += PATIENCE;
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
    // A folder for others too: a kubeconfig's mode is what protects it.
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
    use crate::cli::Command;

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
    fn resets_are_guarded() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        folder(&layout.server("db")).unwrap();
        let flags = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
            Parsed::parse(Command::Server, &words, |_| None).unwrap()
        };
        let none = flags(&[]);
        let restore = ["--cluster-reset-restore-path=/x", "--token=s"];
        assert!(check_reset(&layout, false, &flags(&restore)).is_err());
        check_reset(&layout, true, &flags(&restore)).unwrap();
        let why = check_reset(&layout, true, &flags(&restore[..1])).unwrap_err();
        assert!(why.to_string().contains("please pass --token"), "{why}");
        let s3 = [restore[0], restore[1], "--etcd-s3", "--etcd-s3=false"];
        let why = check_reset(&layout, true, &flags(&s3[..3])).unwrap_err();
        assert!(why.to_string().contains("from S3"), "{why}");
        check_reset(&layout, true, &flags(&s3)).unwrap();
        check_reset(&layout, true, &none).unwrap();
        let why = check_reset(&layout, true, &flags(&["--server=https://x"])).unwrap_err();
        assert!(why.to_string().contains("while server URL is set"), "{why}");
        write(&layout.db("reset-flag"), b"", 0o600).unwrap();
        let why = check_reset(&layout, true, &none).unwrap_err();
        assert!(why.to_string().contains("reset-flag"), "{why}");
        check_reset(&layout, false, &none).unwrap();
        assert!(!layout.db("reset-flag").exists());
    }
}
