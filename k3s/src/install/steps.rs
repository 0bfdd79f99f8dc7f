//! The steps that set up a host as a server or an agent node.

use std::path::Path;

use async_trait::async_trait;
use config::{K3sConfig, K3sSource, K3sValue, NodeService, Role, SetupMode};

use system::{
    FileStep, Host, OnChange, ReloadUnitStep, RestoreFileStep, Result, Step, StepPlan, StepState,
    SymlinkStep, UndoRecord, UnitStep,
};
use tokio::time::Instant;

use crate::config_plan::{ConfigPlan, HostConfig, drop_in_text};
use crate::images::ImagesStep;
use crate::install::binary::{BinaryStep, binary_path};
use crate::install::datastore::{
    DataGuardStep, IncompleteDatastoreStep, examine_datastore, owns_data,
};
use crate::install::graceful_shutdown::GracefulShutdownStep;
use crate::install::unit::{VendorUnit, find_vendor_unit};
use crate::service::etcd_join::EtcdVoteStep;
use crate::service::lost_writes::LostWritesStep;
use crate::service::ready::{ApiStep, NodeStep};
use crate::service::start::StartStep;
use crate::settings::desired::K3sSettings;
use crate::settings::own_flags::render_environment;
use crate::{DropIn, EnvFile, Installation, K3sFlags, K3sHost, Origin, install::adopted, paths};

/// The k3s setup steps, grouped into phases so that the caller can run other steps between the
/// phases.
#[derive(Default)]
pub struct K3sSteps {
    /// Steps that install the k3s binary and configuration files. No step requires the token.
    pub files: StepPlan,
    /// Steps that prepare the k3s data directory. No step requires the token.
    pub data: StepPlan,
    /// Steps that write the token and start k3s without waiting for readiness. The firewall and the
    /// unit's drop-ins must be configured first.
    pub start: StepPlan,
    /// Steps that wait until a joining server is a voting member of etcd.
    pub vote: StepPlan,
    /// Steps that wait until the API server on this host responds. Empty on an agent node.
    pub own_api: StepPlan,
    /// Steps that make a server require its datastore at every later start. The API on this host
    /// must be ready first.
    pub data_guard: StepPlan,
    /// Steps that wait until the API responds through the VIP or the endpoint. Empty on an agent
    /// node.
    pub cluster_api: StepPlan,
    /// Steps that wait until the node is Ready, and then pin its name.
    pub node: StepPlan,
}

/// Returns the steps that make this host a server or an agent node.
///
/// # Errors
/// Fails if k3s is neither installed nor provided, if systemd does not respond, or if
/// [`K3sSettings::predict`] fails.
pub async fn plan(
    k3s: &K3sHost,
    host: &Host,
    settings: &K3sSettings,
    source: &K3sSource,
) -> Result<K3sSteps> {
    let present = HostConfig::read(k3s, settings.role)?;
    let config = present.plan(settings)?;
    let installation = present.installation;
    let unit = installation.unit.clone();
    let drop_in = installation.drop_in(DropIn::Config);

    let mut steps = match installation.origin {
        Origin::Managed => {
            managed_steps(k3s, host, settings, source, installation, &config).await?
        }
        Origin::Adopted => adopted_steps(k3s, settings, &installation, &config)?,
    };

    let files = &mut steps.files;
    if settings.mode != SetupMode::Adopt {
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
        None if settings.mode.replaces_k3s_settings() => files.push(RestoreFileStep {
            path: paths::REGISTRIES.into(),
            read_by: unit.clone(),
        }),
        None => {}
    }

    if settings.mode.replaces_k3s_settings() {
        steps.data.push(ImagesStep {
            k3s: k3s.clone(),
            archives: settings.images.archives.clone(),
            unit,
            prune: true,
        });
    }

    if settings.role == Role::Server {
        let [own, shared] = ApiStep::own_then_cluster(k3s, &settings.cluster_api(), false);
        steps.own_api.push(own);
        steps.data_guard.push(DataGuardStep::new(k3s)?);
        steps.cluster_api.push(shared);
    }

    let network = settings.cluster_network(&config.effective);
    // An adoption restarts k3s with settings that have already worked, so a fresh Lease suffices.
    let keeps_settings = settings.mode == SetupMode::Adopt && k3s.is_adopted();
    steps.node.push(NodeStep {
        k3s: k3s.clone(),
        role: settings.role,
        version: None,
        after_outage: false,
        planned_at: (settings.registered && !keeps_settings).then(Instant::now),
        external_cni: network.services.contains(&NodeService::ExternalCni),
    });
    steps.node.push(name_step(k3s, settings.role)?);

    Ok(steps)
}

/// Returns the step that pins the node name. k3s already runs with that name, and is not restarted.
fn name_step(k3s: &K3sHost, role: Role) -> Result<FileStep> {
    let mut config = K3sConfig::default();
    config.set("node-name", K3sValue::One(k3s.node_name()?.to_string()));

    let path = k3s.of_role(role).drop_in(DropIn::Name);
    Ok(FileStep::new(path, drop_in_text(&config)).with_mode(0o600))
}

/// Returns the k3s setup steps that are specific to an adopted host, on which another tool
/// installed k3s.
fn adopted_steps(
    k3s: &K3sHost,
    settings: &K3sSettings,
    installation: &Installation,
    config: &ConfigPlan,
) -> Result<K3sSteps> {
    let mut steps = K3sSteps {
        start: adopted::start_plan(k3s, settings),
        ..K3sSteps::default()
    };
    steps.files.push(installation.record_step()?);
    if settings.role == Role::Server {
        let edits = adopted::node_drop_in_plan(k3s, settings, config.node_timing)?;
        steps.files.append(edits);
    }
    Ok(steps)
}

/// Returns the k3s setup steps that are specific to a managed host, on which smartup controls the
/// k3s unit.
async fn managed_steps(
    k3s: &K3sHost,
    host: &Host,
    settings: &K3sSettings,
    source: &K3sSource,
    mut installation: Installation,
    config: &ConfigPlan,
) -> Result<K3sSteps> {
    let unit = installation.unit.clone();
    let vendor = find_vendor_unit(k3s, settings.role).await?;
    let binary = binary_path(k3s, source)?;
    // The record must equal the result of the next discovery.
    let vendor_command = match vendor {
        Some(_) => host.systemd.unit_command(&unit).await?,
        None => None,
    };
    installation.binary = vendor_command.map_or_else(|| binary.clone(), |command| command.binary);

    let mut steps = K3sSteps::default();
    let files = &mut steps.files;
    files.push(BinaryStep {
        k3s: k3s.clone(),
        source: source.clone(),
        unit: unit.clone(),
    });

    for tool in BUNDLED_TOOLS {
        let path = Path::new(paths::DEFAULT_BINARY).with_file_name(tool);
        if k3s.which(tool).is_none_or(|found| found == path) {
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
            docker: settings.host.uses_docker(),
        }
        .render()?;
        files
            .push(FileStep::new(Path::new("/etc/systemd/system").join(&unit), text).read_by(&unit));
    }

    files.push(installation.record_step()?);

    if settings.host.uses_docker() {
        steps.data.push(UnitStep {
            unit: "docker.service".into(),
            on_change: OnChange::Restart,
            wait: true,
        });
    }

    steps.data.push(DataStep { k3s: k3s.clone() });

    if settings.mode != SetupMode::Adopt {
        steps.data.push(GracefulShutdownStep {
            k3s: k3s.clone(),
            unit,
            kubelet_args: config.effective.values("kubelet-arg"),
        });
    }

    let env = env_step(k3s, settings, config.flags.clone(), vendor.as_ref());
    steps.start.push(env);

    if settings.first && settings.registered && !examine_datastore(k3s, host)?.was_ready {
        steps
            .start
            .push(IncompleteDatastoreStep { k3s: k3s.clone() });
    }

    let repair = LostWritesStep {
        k3s: k3s.clone(),
        unit: paths::unit(k3s, settings.role),
        role: settings.role,
        node_ip: settings.node_ip,
    };
    if owns_data(host) && !repair.damaged_paths().await?.is_empty() {
        steps.start.push(repair);
    }

    let mut start_unit = StartStep::new(k3s, settings.role, settings.node_ip, false);
    if settings.role == Role::Server && !settings.first {
        start_unit.joins = Some(settings.join_target());
        steps.vote.push(EtcdVoteStep { k3s: k3s.clone() });
    }

    steps.start.push(start_unit);
    Ok(steps)
}

/// The commands that the k3s binary runs if it is called through a link with that name.
const BUNDLED_TOOLS: [&str; 3] = ["kubectl", "crictl", "ctr"];

const NETWORK_MANAGER: &str = "NetworkManager.service";

/// Returns the step for the environment file of a managed unit. Flags that the vendor's unit
/// already passes are omitted.
fn env_step(
    k3s: &K3sHost,
    settings: &K3sSettings,
    mut flags: K3sFlags,
    vendor: Option<&VendorUnit>,
) -> FileStep {
    if let Some(vendor) = vendor {
        flags.remove_all(&vendor.flags);
    }

    let role = settings.role;
    let settings = settings.clone();
    EnvFile::edit_step(role, move |current| {
        render_environment(
            EnvFile::parse(current.unwrap_or_default()),
            &settings,
            &flags,
        )
        .text()
    })
    .read_by(paths::unit(k3s, role))
}

/// The step that records in the journal which paths k3s will create on this host. The step runs
/// before the first start of k3s.
struct DataStep {
    k3s: K3sHost,
}

/// The directory that the kubelet creates for its logind drop-in. A reset keeps other drop-ins.
const LOGIND_DROP_INS: &str = "/etc/systemd/logind.conf.d";

#[async_trait(?Send)]
impl Step for DataStep {
    fn name(&self) -> String {
        "k3s data".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        // smartup must not remove data that existed before the setup.
        let has_existing_data = host.fs.exists(paths::server_certificates(&self.k3s))?
            || host.fs.exists(paths::agent_ca(&self.k3s))?;
        Ok(if owns_data(host) || has_existing_data {
            StepState::InSync
        } else {
            StepState::drifted(format!(
                "let k3s create {}",
                paths::data(&self.k3s).display()
            ))
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        if !host.fs.exists(LOGIND_DROP_INS)? {
            let path = LOGIND_DROP_INS.into();
            host.journal.record(UndoRecord::Directory { path })?;
        }

        let record =
            crate::removal::remove::SetupRecord::observe(&self.k3s, &paths::CREATED_BY_K3S)?;
        host.journal.record(record.to_undo()?)
    }
}

#[cfg(test)]
mod tests {
    use system::FileContent;

    use super::*;
    use crate::settings::desired::tests::settings;

    #[test]
    fn a_flag_of_the_vendor_unit_is_not_passed_twice() {
        let vendor = VendorUnit {
            path: "/usr/lib/systemd/system/k3s-server.service".into(),
            flags: K3sFlags::parse("--https-listen-port 9443 --docker"),
        };
        let flags = K3sFlags::parse("--tls-san=10.0.0.10 --https-listen-port=9443 --docker");
        let step = env_step(
            &K3sHost::at("/"),
            &settings(Role::Server, false),
            flags,
            Some(&vendor),
        );
        let FileContent::Edited(edit) = step.content else {
            panic!("the step must keep the existing lines");
        };
        assert_eq!(
            edit(None).unwrap(),
            "K3S_TOKEN=s3cret\nK3S_URL=https://10.0.0.10:9443\nK3S_EXTRA_FLAGS=--tls-san=10.0.0.10\n"
        );
    }
}
