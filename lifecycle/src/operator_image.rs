//! The maintenance operator's image, made of the program that runs, and how this host gets it.

use std::sync::OnceLock;
use std::time::Duration;

use cluster::ContainerRuntime;
use engine::{Error, ErrorKind, Host, Result, RunMode, StepPlan, StepRun};
use operator::image::{ImageStep, OperatorImage, StaticProgram};

use crate::lock::lock_host;
use crate::membership::Membership;

/// Time that a host may take to have the image: to write it, and to have containerd or docker
/// import it.
pub const IMPORT_TIMEOUT: Duration = Duration::from_secs(300);

static BUILD_ID: OnceLock<&str> = OnceLock::new();

/// Sets the hash of the sources of this binary. Only the first call has an effect.
pub fn set_build_id(id: &'static str) {
    BUILD_ID.get_or_init(|| id);
}

/// Returns the ID of [`set_build_id`], or `unknown` in unit tests, which set no ID.
pub fn build_id() -> &'static str {
    BUILD_ID.get().copied().unwrap_or("unknown")
}

/// Checks that this binary has the build ID of the binary that sent a job. Otherwise, the image
/// would get a tag that the operator's manifest does not use.
///
/// # Errors
/// Refuses if the IDs differ.
pub(crate) fn check_build(sender: &str) -> Result<()> {
    let own = build_id();
    if sender == own {
        return Ok(());
    }
    let arch = std::env::consts::ARCH;
    Err(Error::refused(format!(
        "the {arch} smartup binary (build {own}) has other sources than the binary that you ran \
         (build {sender})"
    ))
    .hint(format!(
        "pass `--binary {arch}=PATH` with a binary from the same release or commit"
    )))
}

/// The image of the program that runs.
///
/// # Errors
/// Refused when it is dynamically linked; failed when it cannot be read.
pub fn operator_image() -> Result<OperatorImage> {
    Ok(OperatorImage::of_program(
        StaticProgram::running_program()?,
        env!("CARGO_PKG_VERSION"),
        build_id(),
    ))
}

/// The operator's image, which a host has from its first day: one that joins later needs it at
/// once, and cannot tell. A smartup that was built for its own machine alone can be none, and gets
/// as far as it can without: `enable-updates` says so.
pub(crate) fn operator_image_if_possible() -> Result<Option<OperatorImage>> {
    match operator_image() {
        Ok(image) => Ok(Some(image)),
        Err(e) if e.kind == ErrorKind::Refused => {
            tracing::info!("skipping the installation of the operator image: {e}");
            Ok(None)
        }
        Err(e) => Err(e),
    }
}

/// Puts the operator's image on this host, with the cluster's or the host's own `runtime`; answers
/// whether it was not there.
///
/// # Errors
/// Refused when smartup cannot be an image, or another run is under way here.
pub async fn install_operator_image(
    host: &Host,
    runtime: Option<ContainerRuntime>,
) -> Result<bool> {
    let _lock = lock_host(host, false)?;
    run_image_step(host, runtime, RunMode::Apply).await
}

/// Returns true if [`install_operator_image`] would change this host.
pub(crate) async fn is_operator_image_missing(
    host: &Host,
    runtime: Option<ContainerRuntime>,
) -> Result<bool> {
    run_image_step(host, runtime, RunMode::DryRun).await
}

async fn run_image_step(
    host: &Host,
    runtime: Option<ContainerRuntime>,
    mode: RunMode,
) -> Result<bool> {
    let runtime = runtime
        .or(Membership::load()?.map(|m| m.runtime))
        .unwrap_or_default();
    let mut plan = StepPlan::default();
    plan.push(ImageStep {
        image: operator_image()?,
        runtime,
    });
    let mut run = StepRun::new(host, mode, plan.0.len());
    run.run_part(&plan).await?;
    Ok(run.summary().changed > 0)
}
