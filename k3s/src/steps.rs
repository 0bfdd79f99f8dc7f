//! The steps that make a host a server or an agent.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use cluster::{ContainerRuntime, K3sSource, NodeService, Role};

use engine::{
    Error, FileStep, Host, OnChange, ReloadUnitStep, RestoreFileStep, Result, Step, StepPlan,
    StepState, SymlinkStep, UndoRecord, UnitStep,
};

use crate::binary::{BinaryStep, binary_path};
use crate::config_plan::{ConfigPlan, HostConfig, drop_in_text};
use crate::etcd::{self, MemberState};
use crate::etcd_join::{EtcdVoteStep, wait_for_etcd_turn};
use crate::images::ImagesStep;
use crate::own_flags::render_environment;
use crate::quorum::Quorum;
use crate::ready::{ApiStep, NodeStep};
use crate::settings::K3sSettings;
use crate::unit::{VendorUnit, find_vendor_unit};
use crate::{DropIn, EnvFile, Installation, JoinTarget, K3sFlags, Origin, adopted, paths};

/// k3s's steps, in parts so that others can come between them.
#[derive(Default)]
pub struct K3sSteps {
    /// Steps that put files in place; nothing of it needs the token.
    pub files: StepPlan,
    /// Steps for what k3s finds in its data folder; nothing of it needs the token.
    pub data: StepPlan,
    /// The token and the start, which does not wait. The firewall and the unit's drop-ins must be
    /// there by then.
    pub start: StepPlan,
    /// A joining server gets its vote in etcd.
    pub vote: StepPlan,
    /// A server's API answers on this host.
    pub own_api: StepPlan,
    /// A server waits until the API responds through the VIP or the endpoint.
    pub cluster_api: StepPlan,
    /// The node is Ready.
    pub node: StepPlan,
}

/// Returns the steps that make this host a server or an agent node.
///
/// # Errors
/// Fails if k3s is neither installed nor provided, if systemd does not respond, or if
/// [`K3sSettings::predict`] fails.
pub async fn plan(host: &Host, settings: &K3sSettings, source: &K3sSource) -> Result<K3sSteps> {
    let present = HostConfig::read(settings.role)?;
    let config = present.plan(settings)?;
    let installation = present.installation;
    let unit = installation.unit.clone();
    let drop_in = installation.drop_in(DropIn::Config);
    let mut steps = match installation.origin {
        Origin::Managed => managed_steps(host, settings, source, installation, &config).await?,
        Origin::Adopted => adopted_steps(settings, &installation, &config)?,
    };

    let files = &mut steps.files;
    if !settings.adopts {
        if config.drop_in.is_empty() {
            files.push(RestoreFileStep {
                path: drop_in,
                read_by: unit.clone(),
            });
        } else {
            let step = FileStep::new(drop_in, drop_in_text(&config.drop_in));
            files.push(step.with_mode(0o600).read_by(&unit));
        }
    }
    match &settings.images.registries {
        Some(registries) => {
            files.push(
                FileStep::new(paths::REGISTRIES, registries.expose())
                    .with_mode(0o600)
                    .with_hidden_diff()
                    .read_by(&unit),
            );
        }
        None if settings.declarative => files.push(RestoreFileStep {
            path: paths::REGISTRIES.into(),
            read_by: unit.clone(),
        }),
        None => {}
    }
    if settings.declarative {
        steps.data.push(ImagesStep {
            archives: settings.images.archives.clone(),
            unit,
        });
    }
    if settings.role == Role::Server {
        let [own, shared] = ApiStep::own_then_cluster(&settings.cluster_api(), false);
        steps.own_api.push(own);
        steps.cluster_api.push(shared);
    }
    let network = settings.cluster_network(&config.effective);
    // An adoption restarts k3s with settings that have already worked, so a fresh Lease suffices.
    let keeps_settings = settings.adopts && Installation::is_adopted();
    steps.node.push(NodeStep {
        role: settings.role,
        version: None,
        after_outage: false,
        planned_at: (settings.registered && !keeps_settings).then(Instant::now),
        external_cni: network.services.contains(&NodeService::ExternalCni),
    });
    Ok(steps)
}

/// Returns the steps that only an adopted host has.
fn adopted_steps(
    settings: &K3sSettings,
    installation: &Installation,
    config: &ConfigPlan,
) -> Result<K3sSteps> {
    let mut steps = K3sSteps {
        start: adopted::start_plan(settings),
        ..K3sSteps::default()
    };
    steps.files.push(installation.record_step()?);
    if settings.role == Role::Server {
        let edits = adopted::node_drop_in_plan(settings, config.node_timing);
        steps.files.append(edits);
    }
    Ok(steps)
}

/// Returns the steps that only a managed host has.
async fn managed_steps(
    host: &Host,
    settings: &K3sSettings,
    source: &K3sSource,
    mut installation: Installation,
    config: &ConfigPlan,
) -> Result<K3sSteps> {
    let unit = installation.unit.clone();
    let vendor = find_vendor_unit(host, settings.role).await?;
    let binary = binary_path(source)?;
    // The record must equal the result of the next discovery.
    let vendor_command = match vendor {
        Some(_) => host.systemd.unit_command(&unit).await?,
        None => None,
    };
    installation.binary = vendor_command.map_or_else(|| binary.clone(), |command| command.program);

    let mut steps = K3sSteps::default();
    let files = &mut steps.files;
    files.push(BinaryStep {
        source: source.clone(),
        unit: unit.clone(),
    });
    for tool in BUNDLED_TOOLS {
        let path = Path::new(paths::DEFAULT_BINARY).with_file_name(tool);
        if which::which(tool).ok().is_none_or(|found| found == path) {
            files.push(SymlinkStep {
                path,
                target: binary.clone(),
            });
        }
    }
    if host.systemd.is_running(NETWORK_MANAGER).await? {
        let text = templates::k3s::NetworkManagerDropIn {}.render()?;
        files.push(
            FileStep::new("/etc/NetworkManager/conf.d/90-smartup.conf", text)
                .read_by(NETWORK_MANAGER),
        );
        files.push(ReloadUnitStep {
            unit: NETWORK_MANAGER.into(),
        });
    }
    if vendor.is_none() {
        let env = paths::env(settings.role);
        let text = templates::k3s::K3sUnit {
            role: settings.role.as_str(),
            binary: &binary.to_string_lossy(),
            env: &env.to_string_lossy(),
            docker: settings.runtime == ContainerRuntime::Docker,
        }
        .render()?;
        files
            .push(FileStep::new(Path::new("/etc/systemd/system").join(&unit), text).read_by(&unit));
    }
    files.push(installation.record_step()?);

    if settings.runtime == ContainerRuntime::Docker {
        steps.data.push(UnitStep {
            unit: "docker.service".into(),
            on_change: OnChange::Restart,
            wait: true,
        });
    }
    steps.data.push(DataStep);

    let env = env_step(settings, config.flags.clone(), vendor.as_ref());
    steps.start.push(env);
    let mut start_unit = StartStep::new(settings.role, settings.node_ip, false);
    if settings.role == Role::Server && !settings.first {
        start_unit.joins = Some(settings.join_target());
        steps.vote.push(EtcdVoteStep);
    }
    steps.start.push(start_unit);
    Ok(steps)
}

/// The commands that the k3s binary runs if it is called through a link with that name.
const BUNDLED_TOOLS: [&str; 3] = ["kubectl", "crictl", "ctr"];

/// Variable of the agents' secret, which all servers must have alike. Without it the servers'
/// secret lets in agents, and so each of them has it.
pub const AGENT_TOKEN: &str = "K3S_AGENT_TOKEN";

const NETWORK_MANAGER: &str = "NetworkManager.service";

/// Returns the step for the environment file of a managed unit. Flags that the vendor's unit
/// already passes are omitted.
fn env_step(settings: &K3sSettings, mut flags: K3sFlags, vendor: Option<&VendorUnit>) -> FileStep {
    if let Some(vendor) = vendor {
        flags.remove_all(&vendor.flags);
    }
    let (role, settings) = (settings.role, settings.clone());
    EnvFile::edit_step(role, move |now| {
        render_environment(EnvFile::parse(now.unwrap_or_default()), &settings, &flags).text()
    })
    .read_by(paths::unit(role))
}

/// Checks that etcd bears it that this server, with this address, stops for a while.
///
/// # Errors
/// Refused, with the sum.
pub async fn may_stop_here(host: &Host, node_ip: IpAddr) -> Result<()> {
    // where etcd does not answer, this server is no part of a quorum that could be lost
    match etcd::etcd_members().await {
        Ok(members) => check_quorum(host, node_ip, &members),
        Err(_) => Ok(()),
    }
}

pub(crate) fn check_quorum(host: &Host, node_ip: IpAddr, members: &[MemberState]) -> Result<()> {
    // The etcd of an adopted or dual-stack server can use another address of the host.
    let is_local = |member: &MemberState| {
        let address = member.address.trim_matches(['[', ']']).parse::<IpAddr>();
        address.is_ok_and(|address| address == node_ip || host.facts.has_address(address))
    };
    let healthy = members
        .iter()
        .any(|m| is_local(m) && !m.learner && m.is_healthy());
    Quorum::of(members).may_stop(crate::node_name(&host.facts)?.as_str(), healthy)
}

/// Time that an etcd has to answer that is busy.
const BUSY: Duration = Duration::from_secs(10);

/// Checks that etcd bears it that this server, with this address, goes for good. Unlike a restart,
/// which may be its repair, that wants an answer: an etcd that is only slow has its vote.
///
/// # Errors
/// Refused, with the sum, or when k3s runs here and its etcd does not answer.
pub async fn may_depart(host: &Host, node_ip: IpAddr) -> Result<()> {
    let began = Instant::now();
    loop {
        let error = match etcd::etcd_members().await {
            Ok(members) => {
                // During the alarm no member counts as healthy, although the cluster is intact.
                crate::no_space_error(&members).map_or(Ok(()), Err)?;
                return check_quorum(host, node_ip, &members);
            }
            Err(error) => error,
        };
        let unit = host.systemd.unit_state(&paths::unit(Role::Server)).await?;
        if !unit.is_running() || !paths::etcd().exists() {
            return Ok(());
        }
        if began.elapsed() > BUSY {
            return Err(Error::refused(format!(
                "cannot verify that etcd keeps quorum without this server: {}",
                error.chain()
            )));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// k3s's unit. A server is restarted only if etcd bears it.
pub(crate) struct StartStep {
    unit: UnitStep,
    role: Role,
    node_ip: IpAddr,
    /// The cluster that a server joins; it waits for its turn there.
    joins: Option<JoinTarget>,
}

impl StartStep {
    /// `wait`: until k3s says that it runs, which on a joiner may be never.
    pub(crate) fn new(role: Role, node_ip: IpAddr, wait: bool) -> Self {
        Self {
            unit: UnitStep {
                unit: paths::unit(role),
                on_change: OnChange::Restart,
                wait,
            },
            role,
            node_ip,
            joins: None,
        }
    }
}

#[async_trait(?Send)]
impl Step for StartStep {
    fn affected_unit(&self) -> Option<&str> {
        self.unit.affected_unit()
    }

    fn name(&self) -> String {
        self.unit.name()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        self.unit.check(host).await
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let runs = host.systemd.active_state(&self.unit.unit).await? == "active";
        if self.role == Role::Server && runs {
            may_stop_here(host, self.node_ip).await?;
        } else if let Some(cluster) = &self.joins {
            wait_for_etcd_turn(host, &self.name(), cluster).await?;
        }
        self.unit.apply(host).await
    }
}

/// Writes down what k3s will make on this host, before it is started for the first time.
struct DataStep;

/// Paths that k3s and its containers leave behind, from the innermost to the outermost.
const MADE_BY_K3S: [&str; 15] = [
    "/etc/rancher/k3s/k3s.yaml",
    "/etc/rancher/k3s",
    "/etc/rancher/node",
    "/etc/rancher",
    "/etc/cni",
    paths::DEFAULT_DATA,
    "/var/lib/rancher",
    paths::KUBELET,
    "/var/lib/cni",
    "/var/log/pods",
    "/var/log/containers",
    "/run/k3s",
    "/run/flannel",
    "/opt/cni",
    "/usr/libexec/kubernetes",
];

#[async_trait(?Send)]
impl Step for DataStep {
    fn name(&self) -> String {
        "k3s data".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let known =
            host.journal.entries().iter().any(
                |e| matches!(&e.undo, UndoRecord::Other { component, .. } if component == "k3s"),
            );
        // data that was there before smartup is not smartup's to remove
        let theirs = paths::data().join("server/tls").exists() || paths::agent_ca().exists();
        Ok(if known || theirs {
            StepState::InSync
        } else {
            StepState::drifted(format!("let k3s create {}", paths::data().display()))
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let data_dir = paths::data().display().to_string();
        let custom = Some(data_dir.as_str()).filter(|dir| *dir != paths::DEFAULT_DATA);
        let absent: Vec<&str> = custom
            .into_iter()
            .chain(MADE_BY_K3S)
            .filter(|p| !Path::new(p).exists())
            .collect();
        // a folder of the kubelet's that is there already, such as a mount point, stays, but not
        // what k3s puts into it
        let kubelet: Vec<String> = std::fs::read_dir(paths::KUBELET)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|e| e.file_name().into_string().ok())
            .collect();
        let present = crate::remove::folder_leaves(&paths::data())?;
        let data = serde_json::json!({
            "absent": absent,
            "data_dir": data_dir,
            "kubelet": kubelet,
            "present": present,
        });
        host.journal.record(UndoRecord::Other {
            component: "k3s".into(),
            data,
        })
    }
}

#[cfg(test)]
mod tests {
    use engine::FileContent;

    use super::*;
    use crate::settings::tests::settings;

    #[test]
    fn a_flag_of_the_vendor_unit_is_not_passed_twice() {
        let vendor = VendorUnit {
            path: "/usr/lib/systemd/system/k3s-server.service".into(),
            flags: K3sFlags::parse("--https-listen-port 9443 --docker"),
        };
        let flags = K3sFlags::parse("--tls-san=10.0.0.10 --https-listen-port=9443 --docker");
        let step = env_step(&settings(Role::Server, false), flags, Some(&vendor));
        let FileContent::Edited(edit) = step.content else {
            panic!("the step must keep the existing lines");
        };
        assert_eq!(
            edit(None).unwrap(),
            "K3S_TOKEN=s3cret\nK3S_URL=https://10.0.0.10:9443\nK3S_EXTRA_FLAGS=--tls-san=10.0.0.10\n"
        );
    }
}
