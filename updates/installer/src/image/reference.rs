//! Container image references.

use std::str::FromStr;

use config::InvalidInput;
use derive_more::Display;

use crate::VERSION;

/// A container image reference. The reference names either smartup's own image, such as
/// `smartup.local/operator:0.1.0-1a2b3c4d5e6f`, or a user-supplied image in a registry.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display("{name}")]
pub struct ImageReference {
    name: String,
    is_own: bool,
}

/// The repository of smartup's own image. The host part contains a dot, so that container runtimes
/// do not resolve the name to docker.io. The `.local` domain cannot reach a registry by accident,
/// and [`ImageReference::pull_policy`] prevents any pull.
const REPOSITORY: &str = "smartup.local/operator";

impl ImageReference {
    /// Returns the reference of smartup's own image. `build` identifies the sources, so that a pod
    /// runs the code that generated its manifest, on every CPU architecture.
    pub(super) fn of_build(version: &str, build: &str) -> Self {
        Self {
            name: format!("{REPOSITORY}:{version}-{build}"),
            is_own: true,
        }
    }

    /// Returns the tag of the image reference, which is the text after the last colon, or `latest`
    /// if the reference has no colon.
    pub fn tag(&self) -> &str {
        self.name.rsplit_once(':').map_or("latest", |(_, tag)| tag)
    }

    /// Splits the reference into the chart's values `image.repository` and `image.tag`. If the
    /// reference has a digest or no tag, the repository is the whole reference and the tag is empty.
    pub(crate) fn repository_and_tag(&self) -> (&str, &str) {
        self.name
            .rsplit_once(':')
            .filter(|(repository, tag)| !repository.contains('@') && !tag.contains('/'))
            .unwrap_or((self.name.as_str(), ""))
    }

    /// Returns true if the references differ at most in their tags. A reference with a digest matches
    /// only itself.
    pub fn has_repository_of(&self, other: &Self) -> bool {
        self.repository_and_tag().0 == other.repository_and_tag().0
    }

    /// Returns the operator version. For smartup's own image, the version is the tag, which
    /// distinguishes two builds of the same release. For any other image, the version is the
    /// smartup version.
    pub fn version(&self) -> &str {
        if self.is_own { self.tag() } else { VERSION }
    }

    /// Returns the `imagePullPolicy`, which is `Never` for smartup's own image and `IfNotPresent`
    /// for an image in a registry. smartup's own image must be imported on every host. A pull
    /// attempt would only report a missing image later and less clearly.
    pub fn pull_policy(&self) -> &'static str {
        if self.is_own { "Never" } else { "IfNotPresent" }
    }
}

impl FromStr for ImageReference {
    type Err = InvalidInput;

    /// Parses an image reference. Rejects a URL, and otherwise validates only the length and the
    /// characters, because the kubelet resolves the registry.
    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        if text.len() > 400
            || !text.chars().all(is_reference_char)
            || text.contains("://")
            || !text.starts_with(|c: char| c.is_ascii_alphanumeric())
            || !text.ends_with(|c: char| c.is_ascii_alphanumeric())
        {
            let reason = "must be an image reference, for example \
                 registry.example.com/smartup/operator:0.1.0"
                .into();
            return Err(InvalidInput {
                subject: "image",
                value: format!("'{text}'"),
                reason,
            });
        }
        Ok(Self {
            name: text.to_owned(),
            is_own: text.starts_with(&format!("{REPOSITORY}:")),
        })
    }
}

fn is_reference_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "._-/:@".contains(c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tag_is_split_from_the_repository() {
        for (text, expected) in [
            ("example.com:5000/a:1.0", ("example.com:5000/a", "1.0")),
            ("example.com:5000/a", ("example.com:5000/a", "")),
            ("a:1.0@sha256:00ff", ("a:1.0@sha256:00ff", "")),
            ("a", ("a", "")),
        ] {
            let reference: ImageReference = text.parse().unwrap();
            assert_eq!(reference.repository_and_tag(), expected);
        }
    }

    #[test]
    fn accepts_only_valid_image_references() {
        let own = ImageReference::of_build("0.1.0", "1a2b3c4d5e6f");
        assert_eq!(
            (own.to_string().as_str(), own.tag()),
            (
                "smartup.local/operator:0.1.0-1a2b3c4d5e6f",
                "0.1.0-1a2b3c4d5e6f"
            )
        );
        assert_eq!(
            (own.to_string().parse(), own.pull_policy()),
            (Ok(own.clone()), "Never")
        );
        let custom: ImageReference = "registry.example.com:5000/a/b@sha256:00ff".parse().unwrap();
        assert_eq!(
            (own.version(), custom.version()),
            ("0.1.0-1a2b3c4d5e6f", VERSION)
        );
        assert_eq!(custom.pull_policy(), "IfNotPresent");
        for bad in [
            "",
            "a b",
            "a\"b",
            "a\nb: c",
            ":x",
            "x/",
            "{{ x }}",
            "https://a/b",
        ] {
            assert!(bad.parse::<ImageReference>().is_err(), "{bad}");
        }
    }
}
