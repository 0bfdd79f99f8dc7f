//! `smartup operator`: its manifest, and what runs in its pods.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};
use engine::{Context as _, Result};
use lifecycle::operator_image::operator_image;
use operator::image::ImageReference;
use operator::{ManifestOptions, PodContext};
use updates::PlanNamespace;

use crate::signals::stop_on_signal;

/// The maintenance operator, which keeps the nodes of a cluster patched
#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  smartup operator manifest --admission-policy | kubectl apply -f -"
)]
pub struct OperatorCommand {
    #[command(subcommand)]
    command: OperatorAction,
}

#[derive(Debug, Subcommand)]
enum OperatorAction {
    /// Print all that is to be applied to a cluster
    Manifest {
        /// Run this image, from a registry, in the place of the one that smartup puts on every host
        #[arg(long, value_name = "REF")]
        image: Option<ImageReference>,
        /// For Kubernetes 1.30 or newer: a node has no say in the updates of others
        #[arg(long)]
        admission_policy: bool,
        /// For drain.disableEviction: the controller can delete pods, and not only evict them
        #[arg(long)]
        pod_deletion: bool,
        /// For drainJob and releaseJob: the controller can make Jobs in its namespace
        #[arg(long)]
        job_hooks: bool,
        /// Carry out the Plans of system-upgrade-controller in this namespace: they are root on the
        /// nodes
        #[arg(long, value_name = "NAMESPACE")]
        plans: Option<PlanNamespace>,
    },
    /// Write the operator's Helm chart to a new directory
    Chart {
        /// Directory to create for the chart
        folder: PathBuf,
        /// The image that the chart names, in the place of the one that smartup puts on every host
        #[arg(long, value_name = "REF")]
        image: Option<ImageReference>,
    },
    /// Be the controller (in a pod)
    #[command(hide = true)]
    Controller {
        #[command(flatten)]
        pod: PodArgs,
        /// Carry out the Plans in this namespace, too
        #[arg(long)]
        plans: Option<PlanNamespace>,
    },
    /// Be a node's agent (in a pod)
    #[command(hide = true)]
    Agent(PodArgs),
    /// Wait until the operator works (in a pod)
    #[command(hide = true)]
    Job {
        /// The version of the operator that is awaited
        #[arg(long, env)]
        operator_version: String,
    },
    /// Carry out what this host's agent has ordered (on the host)
    #[command(hide = true)]
    Work { seat: TaskUnitArg },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum TaskUnitArg {
    Update,
    Look,
}

#[derive(Debug, Args)]
struct PodArgs {
    /// The pod's name
    #[arg(long, env)]
    pod_name: String,
    /// The node that it is on
    #[arg(long, env)]
    node_name: String,
    /// The operator's version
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

/// The image that the user names, else the one that smartup makes of itself.
fn image_or_own(named: Option<ImageReference>) -> Result<ImageReference> {
    named.map_or_else(|| operator_image().map(|own| own.reference().clone()), Ok)
}

/// Writes the operator's chart into a folder that is not there yet.
fn write_chart(folder: &Path, image: &ImageReference) -> Result<()> {
    let files = operator::render_chart(image)?;
    let what = format!("cannot write the chart to {}", folder.display());
    std::fs::create_dir(folder).context(&what)?;
    std::fs::create_dir(folder.join("templates")).context(&what)?;
    for (path, text) in files {
        std::fs::write(folder.join(path), text).context(&what)?;
    }
    Ok(())
}

impl OperatorCommand {
    pub async fn run(self) -> Result<ExitCode> {
        match self.command {
            OperatorAction::Manifest {
                image,
                admission_policy,
                pod_deletion,
                job_hooks,
                plans,
            } => {
                let image = image_or_own(image)?;
                let options = ManifestOptions {
                    admission_policy,
                    pod_deletion,
                    job_hooks,
                    plans,
                };
                if let Some(namespace) = &options.plans {
                    anstream::println!("{}---", operator::render_plans_manifest(namespace)?);
                }
                anstream::print!("{}", operator::render_manifest(&image, &options)?);
            }
            OperatorAction::Chart { folder, image } => {
                write_chart(&folder, &image_or_own(image)?)?;
            }
            OperatorAction::Controller { pod, plans } => {
                operator::run_controller(&pod.into(), plans.as_ref(), &stop_on_signal()?).await?;
            }
            OperatorAction::Agent(pod) => {
                operator::run_agent(&pod.into(), &stop_on_signal()?).await?;
            }
            OperatorAction::Job { operator_version } => {
                operator::run_job(&operator_version, &stop_on_signal()?).await?;
            }
            OperatorAction::Work {
                seat: TaskUnitArg::Update,
            } => operator::run_task(operator::TaskUnit::Update, lifecycle::change_k3s).await?,
            OperatorAction::Work {
                seat: TaskUnitArg::Look,
            } => operator::run_task(operator::TaskUnit::Look, lifecycle::change_k3s).await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}
