//! Imports the operator image on this host.

mod containerd;
mod image_store;
mod step;
mod store_step;

use std::time::Duration;

use system::version::Build;
use system::{Error, ErrorKind, Machine, Result};
use updates_installer::image::{OperatorImage, operator_image};

pub(crate) use self::image_store::ImageStore;
pub(crate) use self::step::{ImageStep, JOURNAL_COMPONENT, undo_image};
pub(crate) use self::store_step::ImageStoreStep;

/// The timeout for a host to write the operator image and import the image into its container
/// runtime.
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
