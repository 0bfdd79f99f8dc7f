//! References of images.

use std::fmt;
use std::str::FromStr;

use cluster::InvalidInput;

use crate::VERSION;

/// Reference of an image: `smartup.local/operator:0.1.0-1a2b3c4d5e6f`, or a name of the user's own
/// in a registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageReference {
    name: String,
    ours: bool,
}

/// The host part has a dot, so that no runtime takes it for something of docker.io; nobody can be
/// reached under `.local` by accident, and nobody is asked: see [`ImageReference::pull_policy`].
const NAME: &str = "smartup.local/operator";

impl ImageReference {
    /// Returns the reference of smartup's own image. `build` identifies the sources, so that a pod
    /// runs the code that generated its manifest, on every CPU architecture.
    pub(super) fn of_build(version: &str, build: &str) -> Self {
        Self {
            name: format!("{NAME}:{version}-{build}"),
            ours: true,
        }
    }

    /// The part behind the last colon.
    pub(super) fn tag(&self) -> &str {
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

    /// The version of what is in it: of smartup's own image the tag, which tells two builds of one
    /// version apart, of another one smartup's.
    pub fn version(&self) -> &str {
        if self.ours { self.tag() } else { VERSION }
    }

    /// `Never` for smartup's own image: every host has it, or must be given it; a kubelet that
    /// asked a registry for it would only say so later and less clearly. `IfNotPresent` for one in
    /// a registry.
    pub fn pull_policy(&self) -> &'static str {
        if self.ours { "Never" } else { "IfNotPresent" }
    }
}

impl fmt::Display for ImageReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl FromStr for ImageReference {
    type Err = InvalidInput;

    /// A reference in a registry, by the characters that image references have; which registry it
    /// is, the kubelet finds out.
    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        if text.len() > 400
            || !text.chars().all(is_reference_char)
            || !text.starts_with(|c: char| c.is_ascii_alphanumeric())
            || !text.ends_with(|c: char| c.is_ascii_alphanumeric())
        {
            let why = "must be an image reference, for example \
                 registry.example.com/smartup/operator:0.1.0"
                .into();
            return Err(InvalidInput {
                what: "image",
                value: format!("'{text}'"),
                why,
            });
        }
        Ok(Self {
            name: text.to_owned(),
            ours: text.starts_with(&format!("{NAME}:")),
        })
    }
}

/// True if an image reference may have this character.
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
    fn names_that_break_nothing() {
        let ours = ImageReference::of_build("0.1.0", "1a2b3c4d5e6f");
        assert_eq!(
            (ours.to_string().as_str(), ours.tag()),
            (
                "smartup.local/operator:0.1.0-1a2b3c4d5e6f",
                "0.1.0-1a2b3c4d5e6f"
            )
        );
        assert_eq!(
            (ours.to_string().parse(), ours.pull_policy()),
            (Ok(ours.clone()), "Never")
        );
        let theirs: ImageReference = "registry.example.com:5000/a/b@sha256:00ff".parse().unwrap();
        assert_eq!(
            (ours.version(), theirs.version()),
            ("0.1.0-1a2b3c4d5e6f", VERSION)
        );
        assert_eq!(theirs.pull_policy(), "IfNotPresent");
        for bad in ["", "a b", "a\"b", "a\nb: c", ":x", "x/", "{{ x }}"] {
            assert!(bad.parse::<ImageReference>().is_err(), "{bad}");
        }
    }
}
