//! Builds the operator image from the running binary.

use system::version::Build;
use system::{BinarySet, Machine, Result};

use super::{OperatorImage, StaticBinary};

/// Returns the operator image for the running binary. The macOS client uses the Linux binary for
/// the same CPU architecture from its archive instead.
///
/// # Errors
/// Returns `Refused` if the binary is dynamically linked. Fails if the binary is missing or cannot
/// be read.
pub fn operator_image(machine: &Machine) -> Result<OperatorImage> {
    let binary = if system::platform::IS_LINUX {
        StaticBinary::running_binary(machine)?
    } else {
        let binaries = BinarySet::find(&[])?;
        StaticBinary::read(&binaries.for_arch(std::env::consts::ARCH)?.path)?
    };
    let build = Build::own();
    Ok(OperatorImage::of_binary(binary, build.version, build.id))
}
