//! Builds and imports the operator image, which contains only the smartup binary. smartup builds
//! the image itself, so no registry is required and the operator always has the same version as
//! smartup.

mod archive;
mod binary;
mod containerd;
mod reference;
mod step;

pub use archive::OperatorImage;
pub use binary::StaticBinary;
pub use reference::ImageReference;
pub use step::{ImageStep, JOURNAL_COMPONENT, undo_image};
