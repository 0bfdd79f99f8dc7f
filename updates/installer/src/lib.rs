//! The operator's container image, manifest and Helm chart.

pub mod image;
mod manifest;
mod supported;

pub use manifest::{ManifestOptions, render_chart, render_manifest, render_plans_manifest};
pub use supported::require_operator_support;

/// The smartup version, which is the prefix of the operator version.
const VERSION: &str = env!("CARGO_PKG_VERSION");
