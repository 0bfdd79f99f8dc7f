//! Packages and live patches that can be banned or approved.

use std::str::FromStr;

use config::{InvalidInput, nearest_word};
use derive_more::Display;

use crate::{PackageId, PatchName};

/// An update that can be banned or approved: a package build or a live patch.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Display)]
pub enum UpdateItem {
    Package(PackageId),
    Patch(PatchName),
}

impl FromStr for UpdateItem {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        // Every package name contains a '=', or a '.' before the architecture.
        let patch = s.starts_with(|c: char| c.is_ascii_digit()) && !s.contains(['.', '=']);
        if patch {
            s.parse().map(Self::Patch)
        } else {
            s.parse().map(Self::Package)
        }
    }
}

/// Returns the item in `known` (the installed or available items) that the user most likely meant
/// by `text`.
///
/// Prefers an item that starts with `text`, then another build of the same package, then an item
/// that differs in up to two characters.
pub fn suggest_item<'a>(text: &str, known: &'a [UpdateItem]) -> Option<&'a UpdateItem> {
    // If both bash and bash-completion match, the longer name is the intended package.
    let longest = known
        .iter()
        .filter(|item| names_package(text, item))
        .map(|item| item_name(item).len())
        .max();
    let builds = known
        .iter()
        .filter(|item| names_package(text, item))
        .filter(|item| Some(item_name(item).len()) == longest);
    known
        .iter()
        .filter(|item| !text.is_empty() && item.to_string().starts_with(text))
        .min_by_key(|item| edit_distance(text, item))
        .or_else(|| builds.min_by_key(|item| edit_distance(text, item)))
        .or_else(|| nearest_item(text, known))
}

fn names_package(text: &str, item: &UpdateItem) -> bool {
    match item {
        UpdateItem::Package(package) => text
            .strip_prefix(package.name())
            .is_some_and(|rest| rest.is_empty() || rest.starts_with(['-', '=', ':'])),
        UpdateItem::Patch(_) => false,
    }
}

/// Returns the Damerau-Levenshtein distance between `text` and the full name of an item.
fn edit_distance(text: &str, item: &UpdateItem) -> usize {
    strsim::damerau_levenshtein(text, &item.to_string())
}

/// Returns the item of which `text` is most likely a misspelling.
fn nearest_item<'a>(text: &str, known: &'a [UpdateItem]) -> Option<&'a UpdateItem> {
    let texts: Vec<_> = known.iter().map(UpdateItem::to_string).collect();
    let nearest = nearest_word(text, texts.iter().map(String::as_str))?;
    known.get(texts.iter().position(|t| t == nearest)?)
}

fn item_name(item: &UpdateItem) -> &str {
    match item {
        UpdateItem::Package(package) => package.name(),
        UpdateItem::Patch(_) => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_the_closest_item() {
        let texts = [
            "bash-4.2.46-34.vl7.x86_64",
            "bash-completion-2.1-8.vl7.noarch",
            "vim-minimal-2:8.0.1763-19.el8_6.4.x86_64",
            "bash=5.2.15-2+b8",
            "libc6:amd64=2.36-9+deb12u10",
            "123-4-r5",
        ];
        let known = texts.map(|t| t.parse::<UpdateItem>().unwrap());
        for (text, expected) in [
            ("bash-4.2.46-34.vl7", Some(0)),
            ("bash-4.2.46-35.vl7.x86_64", Some(0)),
            ("bash-completion-3.0-1.vl7.noarch", Some(1)),
            ("bash=5.1", Some(3)),
            ("bsah=5.2.15-2+b8", Some(3)),
            ("libc6=2.36", Some(4)),
            ("vim-minimal", Some(2)),
            ("123-4-r6", Some(5)),
            ("123-4-5", Some(5)),
            ("postgresql-15.0-1.el9.x86_64", None),
            ("", None),
        ] {
            assert_eq!(
                suggest_item(text, &known).map(ToString::to_string),
                expected.map(|at: usize| texts[at].to_owned()),
                "{text}"
            );
        }
    }

    #[test]
    fn parse_errors_describe_the_item_format() {
        let error = |text: &str| text.parse::<UpdateItem>().unwrap_err().to_string();
        insta::assert_snapshot!(["bash", "123-4-5", "bash-4.2.46-34.vl7", "Bash=5"].map(error).join("\n"), @"
        invalid package 'bash': must be NAME-VERSION-RELEASE.ARCH (e.g. bash-4.2.46-34.vl7.x86_64) or NAME=VERSION (e.g. bash=5.2.15-2+b8)
        invalid live patch '123-4-5': must be X-Y-rZ, e.g. 123-4-r5
        invalid package 'bash-4.2.46-34.vl7': must end with an architecture, e.g. bash-4.2.46-34.vl7.x86_64
        invalid package 'Bash=5': 'Bash' is not a valid Debian package name
        ");
    }
}
