//! Builds the operator image from the running binary, and imports the image on this host.

use std::time::Duration;

use cluster::ContainerRuntime;
use engine::{Error, ErrorKind, Host, Machine, Result, RunMode, StepPlan, StepRun};
use fleet::upload::BinarySet;
use k3s::K3sHost;
use maintenance::image::{ImageStep, OperatorImage, StaticBinary};

use crate::lock::lock_host;
use crate::membership::Membership;
use crate::version::Build;

/// The timeout for a host to write the operator image and import the image into containerd or
/// Docker.
pub const IMPORT_TIMEOUT: Duration = Duration::from_secs(300);

/// Checks that this binary has the build ID of the binary that sent a job. Otherwise, the image
/// would get a tag that the operator's manifest does not use.
///
/// # Errors
/// Refuses if the IDs differ.
pub(crate) fn check_build(sender: &str) -> Result<()> {
    let own = Build::own().id;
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

/// Returns the operator image for the running binary. The macOS client uses the Linux binary for
/// the same CPU architecture from its archive instead.
///
/// # Errors
/// Returns `Refused` if the binary is dynamically linked. Fails if the binary is missing or cannot
/// be read.
pub fn operator_image(machine: &Machine) -> Result<OperatorImage> {
    let binary = if engine::platform::IS_LINUX {
        StaticBinary::running_binary(machine)?
    } else {
        let binaries = BinarySet::find(&[])?;
        StaticBinary::read(&binaries.for_arch(std::env::consts::ARCH)?.path)?
    };
    let build = Build::own();
    Ok(OperatorImage::of_binary(binary, build.version, build.id))
}

/// Returns the operator image that every setup imports. A joining host may need the image
/// immediately, and cannot determine whether the cluster runs the operator.
///
/// Returns `None` if this binary is dynamically linked. The setup then continues without the image,
/// and `enable-updates` reports the problem.
pub(crate) fn operator_image_if_possible(machine: &Machine) -> Result<Option<OperatorImage>> {
    match operator_image(machine) {
        Ok(image) => Ok(Some(image)),
        Err(e) if e.kind == ErrorKind::Refused => {
            tracing::info!("skipping the installation of the operator image: {e}");
            Ok(None)
        }
        Err(e) => Err(e),
    }
}

/// Imports the operator image on this host, and returns true if the host changed. If `runtime` is
/// `None`, the container runtime from the membership of this host is used.
///
/// # Errors
/// Returns `Refused` if this binary is dynamically linked, or if another smartup run is in progress
/// on this host.
pub async fn install_operator_image(
    k3s: &K3sHost,
    host: &Host,
    runtime: Option<ContainerRuntime>,
) -> Result<bool> {
    let _lock = lock_host(host, false)?;

    let runtime = runtime
        .or(Membership::load(k3s)?.and_then(|m| m.settings.runtime))
        .unwrap_or_default();
    let mut plan = StepPlan::default();
    plan.push(ImageStep {
        k3s: k3s.clone(),
        image: operator_image(host)?,
        runtime,
    });
    let mut run = StepRun::new(host, RunMode::Apply, plan.0.len());
    run.run_part(&plan).await?;

    Ok(run.summary().changed > 0 && !host.dry_run.skips("install the operator image"))
}
