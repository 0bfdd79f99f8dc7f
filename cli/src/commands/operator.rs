//! `smartup operator`: generates the manifest, the Helm chart and the image of the operator, and
//! provides the entry points of the operator's pods.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap::{Args, Subcommand, ValueEnum};
use system::version::Build;
use system::{Context as _, Error, Machine, Result};
use updates_api::PlanNamespace;
use updates_controller::{Controller, HttpSender};
use updates_installer::ManifestOptions;
use updates_installer::image::{ImageReference, operator_image};
use updates_runtime::{ClusterClients, PodContext};

use crate::output;
use crate::signals::stop_on_signal;

/// Generate the manifest, the Helm chart or the image of the operator
///
/// The operator keeps the nodes patched. Use these commands to install the operator with kubectl,
/// Helm or a GitOps tool. To install the operator directly, run `smartup enable-updates`.
#[derive(Debug, Args)]
pub struct OperatorCommand {
    #[command(subcommand)]
    command: OperatorAction,
}

#[derive(Debug, Subcommand)]
enum OperatorAction {
    /// Print the Kubernetes manifest of the operator
    #[command(after_help = "\
Examples:
  # Install the operator
  smartup operator manifest | kubectl apply -f -

  # Write a manifest that uses an image from your registry
  smartup operator manifest --image registry.example.com/operator:0.1.0 > operator.yaml")]
    Manifest {
        /// Container image to pull from a registry. If omitted, the operator uses the local image
        /// that smartup installs on each host
        #[arg(long, value_name = "IMAGE")]
        image: Option<ImageReference>,
        /// Allow the operator to delete pods. Required for the update setting
        /// `drain.disableEviction`
        #[arg(long)]
        pod_deletion: bool,
        /// Allow the operator to create Jobs in its namespace. Required for the update settings
        /// `hooks.preDrainJob` and `hooks.postUpdateJob`
        #[arg(long)]
        job_hooks: bool,
        /// Also run the Plan resources of Rancher's system-upgrade-controller that are in this
        /// namespace. Plans run as root on the nodes
        #[arg(long = "upgrade-plans", value_name = "NAMESPACE")]
        plans: Option<PlanNamespace>,
    },
    /// Write the Helm chart of the operator to a new directory
    #[command(after_help = "\
Examples:
  # Generate the chart and install the operator
  smartup operator chart ./chart --image registry.example.com/operator:0.1.0
  helm install smartup-operator ./chart")]
    Chart {
        /// Directory to create for the chart
        #[arg(value_name = "DIRECTORY")]
        directory: PathBuf,
        /// Container image to pull from a registry. If omitted, the operator uses the local image
        /// that smartup installs on each host
        #[arg(long, value_name = "IMAGE")]
        image: Option<ImageReference>,
    },
    /// Save the container image of the operator to a tar archive
    ///
    /// The image contains only the smartup binary. k3s, `ctr images import`, `podman load` and
    /// `docker load` can import the archive.
    ///
    /// You need the archive only to publish the image in your own registry, or to import the image
    /// manually. `smartup enable-updates --server HOST`, `smartup apply`, `smartup init` and
    /// `smartup join` already install the image on each host.
    #[command(after_help = "\
Examples:
  # Save the image to a file
  smartup operator image operator.tar

  # Load the image into Docker
  smartup operator image - | docker load")]
    Image {
        /// Path of the archive, or '-' for stdout
        file: PathBuf,
    },
    /// Run the controller (inside its pod)
    #[command(hide = true)]
    Controller {
        #[command(flatten)]
        pod: PodArgs,
        /// Also run the upgrade Plans in this namespace
        #[arg(long = "upgrade-plans", value_name = "NAMESPACE")]
        plans: Option<PlanNamespace>,
    },
    /// Run the update agent (inside its pod)
    #[command(hide = true)]
    Agent(PodArgs),
    /// Wait until the operator is ready (inside the deployment Job)
    #[command(hide = true)]
    WaitReady {
        /// Operator version to wait for
        #[arg(long, env)]
        operator_version: String,
    },
    /// Check the pod network (inside a probe pod)
    #[command(hide = true)]
    Probe {
        /// Probes to run, as JSON
        request: updates_health::ProbeRequest,
    },
    /// Watch an unverified update (inside a systemd unit on the host)
    #[command(hide = true)]
    Guard,
    /// Exit with 0 only if a trial boot must outlast its time limit (inside a systemd unit on the
    /// host)
    #[command(hide = true)]
    ExtendTrialBoot,
    /// Run a task of the update agent (inside a systemd unit on the host)
    #[command(hide = true)]
    RunTask {
        /// Unit whose pending task to run
        unit: TaskUnitArg,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum TaskUnitArg {
    Update,
    Check,
}

#[derive(Debug, Args)]
struct PodArgs {
    /// Name of this pod
    #[arg(long, env)]
    pod_name: String,
    /// Name of the node that runs this pod
    #[arg(long, env)]
    node_name: String,
    /// Version of the operator
    #[arg(long, env)]
    operator_version: String,
}

impl From<PodArgs> for PodContext {
    fn from(args: PodArgs) -> Self {
        Self {
            name: args.pod_name,
            node: args.node_name,
            version: args.operator_version,
        }
    }
}

/// Returns the reference of the operator's container image: the value of `--image`, or by default
/// the image that smartup builds from its own binary.
fn image_or_default(requested: Option<ImageReference>) -> Result<ImageReference> {
    requested.map_or_else(
        || operator_image(&Machine::local()).map(|image| image.reference().clone()),
        Ok,
    )
}

/// Creates `directory` and writes the operator's Helm chart into the new directory. Fails if the
/// directory already exists.
fn write_chart(directory: &Path, image: &ImageReference) -> Result<()> {
    let files = updates_installer::render_chart(image)?;
    let message = format!("cannot write the chart to {}", directory.display());
    std::fs::create_dir(directory).context(&message)?;
    for name in ["crds", "templates"] {
        std::fs::create_dir(directory.join(name)).context(&message)?;
    }
    for (path, text) in files {
        std::fs::write(directory.join(path), text).context(&message)?;
    }
    Ok(())
}

/// Writes the archive of the operator's image to `file`, and prints the reference and the digest.
fn write_image(file: &Path) -> Result<()> {
    let image = operator_image(&Machine::local())?;
    let message = format!("cannot write the image to {}", file.display());
    let digest = if file == Path::new("-") {
        image
            .write_archive(std::io::stdout().lock())
            .context(&message)?
    } else {
        let mut writer = std::io::BufWriter::new(std::fs::File::create(file).context(&message)?);
        image
            .write_archive(&mut writer)
            .and_then(|digest| writer.flush().map(|()| digest))
            .context(&message)?
    };
    anstream::eprintln!("{} ({digest})", image.reference());
    Ok(())
}

impl OperatorCommand {
    /// Returns true for the entry points of the operator, and false for the commands that only
    /// generate files.
    pub fn runs_operator(&self) -> bool {
        !matches!(
            self.command,
            OperatorAction::Manifest { .. }
                | OperatorAction::Chart { .. }
                | OperatorAction::Image { .. }
        )
    }

    pub async fn run(self, machine: &Machine) -> Result<ExitCode> {
        match self.command {
            OperatorAction::Manifest {
                image,
                pod_deletion,
                job_hooks,
                plans,
            } => {
                let image = image_or_default(image)?;
                let options = ManifestOptions {
                    pod_deletion,
                    job_hooks,
                    plans,
                };
                if let Some(namespace) = &options.plans {
                    let manifest = updates_installer::render_plans_manifest(namespace)?;
                    output::print_line(format!("{manifest}---"))?;
                }
                output::print_text(&updates_installer::render_manifest(&image, &options)?)?;
            }
            OperatorAction::Chart { directory, image } => {
                write_chart(&directory, &image_or_default(image)?)?;
            }
            OperatorAction::Image { file } => write_image(&file)?,
            OperatorAction::Controller { pod, plans } => {
                let stop = stop_on_signal()?;
                let clients = ClusterClients::in_cluster()?;
                let controller = Controller::new(clients, Arc::new(HttpSender), pod.into())
                    .with_release_channels();
                Box::pin(controller.listen().await?.run(plans.as_ref(), &stop)).await?;
            }
            OperatorAction::Agent(pod) => run_agent(&pod.into()).await?,
            OperatorAction::Guard => {
                let host = crate::local::undiscovered_host(machine);
                Box::pin(updates_agent::run_guard(&host, &updates_packages::detect)).await?;
            }
            OperatorAction::ExtendTrialBoot => {
                let host = crate::local::undiscovered_host(machine);
                Box::pin(updates_agent::extend_trial_boot(&host)).await?;
            }
            OperatorAction::Probe { request } => updates_health::run_probe(&request).await?,
            OperatorAction::WaitReady { operator_version } => {
                require_version(&operator_version)?;
                updates_controller::run_job(&operator_version, &stop_on_signal()?).await?;
            }
            OperatorAction::RunTask {
                unit: TaskUnitArg::Update,
            } => Box::pin(run_task(machine, updates_agent::TaskUnit::Update)).await?,
            OperatorAction::RunTask {
                unit: TaskUnitArg::Check,
            } => Box::pin(run_task(machine, updates_agent::TaskUnit::Check)).await?,
        }

        Ok(ExitCode::SUCCESS)
    }
}

async fn run_agent(pod: &PodContext) -> Result<()> {
    let stop = stop_on_signal()?;
    let clients = updates_runtime::ClusterClients::in_cluster()?;
    let health = updates_agent::AgentHealth::new(&pod.version);

    // The pod shares the PID namespace of the host.
    let host = k3s::K3sHost::new(
        Machine::at("/proc/1/root"),
        std::sync::Arc::new(kubernetes::HostNetworkConnector::default()),
    );
    updates_health::serve_probes(host.fs.clone()).await?;
    health.heartbeat.serve().await?;

    Box::pin(updates_agent::run_agent(
        &host, clients, pod, &health, &stop,
    ))
    .await
}

async fn run_task(machine: &Machine, unit: updates_agent::TaskUnit) -> Result<()> {
    let host = crate::local::undiscovered_host(machine);
    host::run_update_task(host, &updates_packages::detect, unit).await
}

/// Fails unless this binary has the version of the manifest, whose CRDs and permissions fit no other version.
fn require_version(manifest: &str) -> Result<()> {
    let (expected, own) = (Build::parse(manifest).version, Build::own().version);
    if own == expected {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the image contains smartup {own}, but the manifest is for smartup {expected}"
    ))
    .hint(format!(
        "pass `--image` with an image of smartup {expected}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_of_another_version_is_invalid() {
        let own = Build::own().version;
        require_version(own).unwrap();
        require_version(&format!("{own}-1a2b3c4d5e6f")).unwrap();

        // The Job's podFailurePolicy names this exit code.
        assert_eq!(require_version("0.0.1").unwrap_err().kind.exit_code(), 2);
    }
}
