//! The properties that only a release binary has. `.ci/dist` sets them at compile time.

/// Returns the operator image that the release has published, or `None` in a build from source.
pub fn released_image() -> Option<&'static str> {
    option_env!("SMARTUP_RELEASE_IMAGE").filter(|image| !image.is_empty())
}
