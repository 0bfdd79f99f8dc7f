//! Builds the description of a node from the running system, the settings and the stored description.

use std::path::Path;

use system::{ErrorKind, Machine, Result};
use updates_api::names::NODE_SETTINGS_FILE;

use super::container_runtime::{self, is_container_runtime};
use super::k3s_node::{self, K3sHost, reconnect};
use super::kubelet::KubeletProcess;
use super::process::{Process, flag};
use super::settings::NodeSettings;
use super::value::{Datastore, Kubelet, NodeRuntime};
use super::{certificates, datastore, listeners};
use crate::state_dir::StateDir;

const STATE_FILE: &str = "node-runtime.json";
const DEFAULT_KUBELET_DIRECTORY: &str = "/var/lib/kubelet";
/// The processes that are part of a node if they run as host services, whatever their ports are.
const NODE_SERVICES: [&str; 8] = [
    "etcd",
    "haproxy",
    "keepalived",
    "kube-apiserver",
    "kube-controller",
    "kube-proxy",
    "kube-scheduler",
    "kube-vip",
];

/// Describes the node. If the discovery fails, returns the description that the host has stored.
pub async fn describe_node(host: &K3sHost) -> NodeRuntime {
    // An update may have restarted D-Bus.
    let host = &reconnect(host);
    let stored = StateDir::of(host).read_or_quarantine::<NodeRuntime>(STATE_FILE);
    let stored = stored.unwrap_or_else(|e| {
        tracing::warn!("{}", e.chain());
        None
    });
    let (settings, invalid_settings) = match NodeSettings::read(host) {
        Err(e) if e.kind == ErrorKind::Invalid => (Ok(NodeSettings::default()), Some(e.chain())),
        settings => (settings, None),
    };

    let discovered = async { Box::pin(discover(host, &settings?, stored.as_ref())).await };
    let mut runtime = match discovered.await {
        Ok(runtime) => runtime,
        Err(e) => {
            let message = format!("cannot inspect the kubelet: {}", e.chain());
            tracing::warn!("{message}");
            stored.unwrap_or_else(|| NodeRuntime {
                missing_fact: Some(message),
                ..NodeRuntime::default()
            })
        }
    };
    runtime.missing_fact = invalid_settings.or(runtime.missing_fact);
    runtime
}

/// Stores the description for the time when the kubelet, etcd or D-Bus is down.
///
/// # Errors
/// Fails if the file cannot be written.
pub(super) fn store(host: &Machine, runtime: &NodeRuntime) -> Result<()> {
    let state_dir = StateDir::of(host);
    if runtime.missing_fact.is_some()
        || state_dir.read_or_quarantine(STATE_FILE)?.as_ref() == Some(runtime)
    {
        return Ok(());
    }
    state_dir.write_json(STATE_FILE, runtime)
}

async fn discover(
    host: &K3sHost,
    settings: &NodeSettings,
    stored: Option<&NodeRuntime>,
) -> Result<NodeRuntime> {
    let processes = Process::on_host_network(host)?;
    let services: Vec<_> = (processes.iter())
        .filter(|process| !process.is_in_container(host))
        .collect();
    let running = KubeletProcess::find(host, &services).await?;

    let last = stored;
    // The files of a node that has been reset are gone.
    let stored = stored.filter(|stored| {
        let kubeconfig = stored.kubelet.as_ref().map(|kubelet| &kubelet.kubeconfig);
        stored.has_upgrade_tool() && kubeconfig.is_some_and(|path| !is_gone(host, path))
    });
    // A host can keep the files of an earlier k3s.
    let may_be_k3s = match &running {
        Some(kubelet) => kubelet.supervisor.is_some(),
        None => stored.is_none(),
    };
    if may_be_k3s
        && let Some(k3s) = k3s_node::describe(host, last).await?
        && (running.as_ref().and_then(|kubelet| kubelet.unit.as_ref()))
            .is_none_or(|unit| k3s.own_units.contains(unit))
    {
        return Ok(k3s);
    }

    let stored_kubelet = stored.and_then(|stored| stored.kubelet.clone());
    let kubelet = match (running, stored_kubelet) {
        (None, Some(stored)) => Ok(Kubelet {
            unit: settings.kubelet_unit.clone().unwrap_or(stored.unit),
            kubeconfig: settings.kubeconfig().unwrap_or(stored.kubeconfig),
            ..stored
        }),
        (running, _) => running.unwrap_or_default().identify(settings),
    };
    let kubelet = match kubelet {
        Ok(kubelet) => match wrong_fact(host, settings, &kubelet).await? {
            Some(fact) => Err(fact),
            None => Ok(kubelet),
        },
        Err(fact) => Err(fact),
    };

    // A service that has crashed stays a part of the node.
    let mut runtime = stored.cloned().unwrap_or_default();
    let mut parts: Vec<_> = (services.iter().copied())
        .filter(|process| {
            NODE_SERVICES.contains(&process.name.as_str()) || is_container_runtime(process)
        })
        .collect();
    let mut directories = Vec::new();
    if let Ok(kubelet) = &kubelet {
        let used = container_runtime::used_by(host, kubelet, &services).await?;
        directories.extend(used.directories);
        if !used.units.is_empty() {
            runtime.boot_units = used.units;
        } else if let Some(earlier) = &runtime.kubelet {
            runtime.boot_units.remove(&earlier.unit);
        }
        runtime.boot_units.insert(kubelet.unit.clone());

        parts.extend(listeners::of_api_address(
            host,
            &kubelet.kubeconfig,
            &services,
        )?);
        runtime.units.insert(kubelet.unit.clone());
        let root = flag(&kubelet.arguments, "root-dir").unwrap_or(DEFAULT_KUBELET_DIRECTORY);
        directories.push(root.into());
        directories.extend(kubelet.kubeconfig.parent().map(Path::to_owned));
    }
    for process in parts {
        if let Some(unit) = process.service(host).await? {
            runtime.units.insert(unit);
            runtime.binaries.extend(process.binary(host));
        }
    }

    let found = datastore::find(host, &processes, &runtime.datastore);
    if kubelet.as_ref().is_ok_and(|kubelet| !kubelet.is_supervised) {
        let member = found.member.as_ref().map(|options| options.process);
        (runtime.certificates).extend(certificates::in_use(host, &processes, member));
    }
    for files in runtime.certificates.values_mut() {
        files.retain(|file| !is_gone(host, &file.path));
    }

    directories.extend(found.member.and_then(|options| options.data_dir));
    runtime.data_directories.extend(directories);
    (runtime.data_directories).retain(|path| path.is_absolute() && !is_gone(host, path));
    runtime.datastore = match &settings.etcd {
        Some(etcd) => Datastore::Etcd(etcd.access()),
        None => with_stopped_member(host, found.datastore, runtime.datastore),
    };

    match kubelet {
        Ok(kubelet) => runtime.kubelet = Some(kubelet),
        Err(fact) => runtime.missing_fact = Some(fact),
    }
    Ok(runtime)
}

/// Returns the fact about the `kubelet` that the host contradicts, with the remedy.
async fn wrong_fact(
    host: &Machine,
    settings: &NodeSettings,
    kubelet: &Kubelet,
) -> Result<Option<String>> {
    if is_gone(host, &kubelet.kubeconfig) {
        let path = kubelet.kubeconfig.display();
        return Ok(Some(format!(
            "the kubelet's kubeconfig {path} does not exist; set kubeletKubeconfig in \
             {NODE_SETTINGS_FILE} on the host"
        )));
    }
    let Some(unit) = &settings.kubelet_unit else {
        return Ok(None);
    };

    let existing = host.systemd.existing_units(&[unit.as_str()]).await?;
    Ok(existing.is_empty().then(|| {
        format!("the unit {unit} does not exist; correct kubeletUnit in {NODE_SETTINGS_FILE} on the host")
    }))
}

/// Completes the datastore with the `stored` facts about an etcd member or an API server that is down.
fn with_stopped_member(host: &Machine, found: Datastore, stored: Datastore) -> Datastore {
    let Datastore::Etcd(stored) = stored else {
        return found;
    };
    if (stored.tls.as_ref()).is_some_and(|tls| is_gone(host, &tls.cert_file)) {
        return found;
    }

    match found {
        Datastore::NotFound => Datastore::Etcd(stored),
        // An API server can reach the member through a Unix socket.
        Datastore::Database if stored.local.is_some() => Datastore::Etcd(stored),
        Datastore::Etcd(mut found) => {
            if found.local.as_ref().is_none_or(|own| own.name.is_none()) {
                // A proxy that is down looks like a member that is down.
                if stored.local.is_some() || found.endpoints == stored.endpoints {
                    found.local = stored.local;
                }
            }
            if found.endpoints.is_empty() && !stored.endpoints.is_empty() {
                (found.endpoints, found.tls) = (stored.endpoints, stored.tls);
            }
            Datastore::Etcd(found)
        }
        other => other,
    }
}

/// Returns true only if the path is known not to exist.
fn is_gone(host: &Machine, path: &Path) -> bool {
    matches!(host.fs.exists(path), Ok(false))
}
