//! Builds the operator image, which contains only the smartup binary. smartup builds
//! the image itself, so no registry is required and the operator always has the same version as
//! smartup.

mod archive;
mod binary;
mod own;
mod reference;

pub use archive::{OperatorImage, archived_digest};
pub use binary::StaticBinary;
pub use own::operator_image;
pub use reference::ImageReference;
