//! Installs and uninstalls the operator that runs smart updates.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod api;
mod deployment_status;
mod disable;
mod emergency_stop;
mod enable;
mod enable_result;
mod first_verdict;
mod installation;
mod installed_operator;
mod jobs;
mod labels;
mod manifest;
pub mod notify_secret;
pub mod overview;
mod ownership;
mod permissions;
pub mod pilot;
mod plans;
mod server;

pub use disable::{DISABLE_TIMEOUT, DisableResult, disable_updates};
pub use emergency_stop::stop_after_restore;
pub use enable::enable_updates;
pub use enable_result::EnableResult;
pub use installation::{EnablePreview, EnableRequest, preview_updates};
pub use installed_operator::InstalledOperator;
pub use jobs::{DisableUpdates, EnableUpdates};
pub use manifest::OperatorManifest;
pub use plans::PlansRequest;
pub use server::Server;

use system::{Context as _, Machine, Result};
use updates_api::names;

use crate::ManifestOptions;

/// The start of the manifests that smartup's own packages install at the vendor's paths. These
/// files exist for `kubectl apply`, and must not replace the defaults of this binary.
const PACKAGED_HEADER: &[u8] = b"# Packaged with smartup";

/// Returns the text that the user passed in `custom`, or else the vendor's manifest at
/// `vendor_path` on this host. Returns `None` if the built-in manifest applies.
fn read_custom_manifest(
    machine: &Machine,
    custom: Option<&str>,
    vendor_path: &str,
) -> Result<Option<String>> {
    if let Some(text) = custom {
        return Ok(Some(text.to_owned()));
    }
    let file = machine
        .fs
        .read_optional(vendor_path)?
        .filter(|file| !file.content.starts_with(PACKAGED_HEADER));
    file.map(|f| system::user_input::decode(&f.content))
        .transpose()
        .context(format!("cannot read {vendor_path}"))
}

/// Returns the effective operator manifest. The order of precedence is the user's manifest, the
/// vendor's manifest, and the built-in manifest with the given options and image.
fn choose_manifest(
    machine: &Machine,
    custom: Option<&str>,
    options: &ManifestOptions,
    image: impl FnOnce() -> Result<crate::image::ImageReference>,
) -> Result<OperatorManifest> {
    match read_custom_manifest(machine, custom, names::OPERATOR_MANIFEST)? {
        Some(text) => OperatorManifest::parse(&text),
        None => OperatorManifest::parse(&crate::render_manifest(&image()?, options)?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packaged_manifest_is_not_a_vendors_manifest() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            read_custom_manifest(&Machine::local(), None, file.path().to_str().unwrap()).unwrap()
        };
        let packaged = include_str!("../../../../deploy/package/update-manager.yaml");
        assert_eq!(read(packaged), None);
        let edited = read(packaged.split_once('\n').unwrap().1).unwrap();
        let manifest = OperatorManifest::parse(&edited).unwrap();
        assert_eq!(manifest.update_manager().unwrap().name, names::INSTANCE);
    }
}
