//! The operator's container image, manifest and Helm chart, and its life cycle through the
//! Kubernetes API.

pub mod api_installer;
pub mod image;
pub mod life_cycle;
pub mod manager_spec;
mod manifest;
pub mod outcome;
pub mod schedule;
mod supported;
pub mod takeovers;

pub use manifest::{ManifestOptions, render_chart, render_manifest, render_plans_manifest};
pub use supported::{OLDEST_FOR_OPERATOR, require_controller_node};

/// The smartup version, which is the prefix of the operator version.
const VERSION: &str = env!("CARGO_PKG_VERSION");
