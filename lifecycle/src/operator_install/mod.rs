//! Installation of the maintenance operator in a cluster, and its removal.

mod api;
mod deployment_status;
mod disable;
mod enable;
mod installation;
mod labels;
mod manifest;
mod ownership;
mod plans;

pub(crate) use disable::preview_disable;
pub use disable::{DisableResult, TIMEOUT, disable_updates, release_host};
pub use enable::{EnableResult, enable_updates};
pub use installation::{EnablePreview, EnableRequest, preview_updates};
pub use manifest::OperatorManifest;
pub use plans::PlansRequest;

use std::path::Path;

use engine::{Context as _, Result, read_optional};
use kube::core::GroupVersionKind;
use operator::ManifestOptions;
use updates::names;

/// The start of the manifests that smartup's own packages install at the vendor's paths. These
/// files exist for `kubectl apply`, and must not replace the defaults of this binary.
const PACKAGED_HEADER: &[u8] = b"# Packaged with smartup";

/// The manifest's text: what the user named, else a vendor's that is on this host. None = ours.
fn named_or_vendors(named: Option<&str>, vendors: &str) -> Result<Option<String>> {
    if let Some(text) = named {
        return Ok(Some(text.to_owned()));
    }
    let file = read_optional(Path::new(vendors))?;
    let file = file.filter(|file| !file.content.starts_with(PACKAGED_HEADER));
    file.map(|f| String::from_utf8(f.content).context(format!("{vendors} is not valid UTF-8")))
        .transpose()
}

/// The manifest that holds: the named one, else the vendor's, else ours with this image.
fn choose_manifest(
    named: Option<&str>,
    options: &ManifestOptions,
    image: impl FnOnce() -> Result<operator::image::ImageReference>,
) -> Result<OperatorManifest> {
    match named_or_vendors(named, names::OPERATOR_MANIFEST)? {
        Some(text) => OperatorManifest::parse(&text),
        None => OperatorManifest::parse(&operator::render_manifest(&image()?, options)?),
    }
}

/// The kind with which the API can say that an agent writes of its own node only: from Kubernetes
/// 1.30 on.
const ADMISSION_POLICY: [&str; 3] = [
    "admissionregistration.k8s.io",
    "v1",
    "ValidatingAdmissionPolicy",
];

/// True if the API has admission policies.
async fn has_admission_policies(objects: &api::ApiObjects<'_>) -> Result<bool> {
    let [group, version, kind] = ADMISSION_POLICY;
    Ok(objects
        .served_kind(&GroupVersionKind::gvk(group, version, kind))
        .await?
        .is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packaged_manifest_is_not_a_vendors_manifest() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            named_or_vendors(None, file.path().to_str().unwrap()).unwrap()
        };
        let packaged = include_str!("../../../deploy/package/update-manager.yaml");
        assert_eq!(read(packaged), None);
        let edited = read(packaged.split_once('\n').unwrap().1).unwrap();
        let manifest = OperatorManifest::parse(&edited).unwrap();
        assert_eq!(manifest.update_manager().unwrap().name, names::INSTANCE);
    }
}
