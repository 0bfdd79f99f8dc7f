//! Matches rpm dependencies, such as `bash >= 5.2`, against the capabilities of a build.

use std::cmp::Ordering;

use rpm_version::rpm_evr_compare;

/// Returns the name in a capability such as `bash >= 5.2`.
pub(super) fn name_of(capability: &str) -> &str {
    capability.split(' ').next().unwrap_or_default()
}

/// Returns true if the builds of a package that provides `capability` are installed side by side.
/// The capabilities are the defaults of `installonlypkgs` in dnf.conf(5) and of `multiversion` in
/// zypp.conf.
pub(super) fn marks_install_only(capability: &str) -> bool {
    capability.starts_with("installonlypkg(")
        || capability.starts_with("multiversion(")
        || name_of(capability) == "kernel"
}

/// Returns the operator and the version of a capability.
fn bound_of(capability: &str) -> Option<(&str, &str)> {
    capability.split_once(' ')?.1.split_once(' ')
}

/// Returns true if the capability `provided` satisfies `required`. Like rpm, ignores a version or a
/// release that only one side has.
pub(super) fn satisfies(provided: &str, required: &str) -> bool {
    if name_of(provided) != name_of(required) {
        return false;
    }
    let (Some(("=", version)), Some((operator, bound))) = (bound_of(provided), bound_of(required))
    else {
        return true;
    };

    let (version, bound) = match (version.split_once('-'), bound.split_once('-')) {
        (Some((version, _)), None) => (version, bound),
        (None, Some((bound, _))) => (version, bound),
        _ => (version, bound),
    };
    let version = version.trim_start_matches("0:");
    let bound = bound.trim_start_matches("0:");
    operator.contains(match rpm_evr_compare(version, bound) {
        Ordering::Less => '<',
        Ordering::Equal => '=',
        Ordering::Greater => '>',
    })
}

/// A dependency that a single build can satisfy.
pub(super) struct Dependency<'a> {
    /// A provider must satisfy all capabilities of one alternative.
    pub alternatives: Vec<Vec<&'a str>>,
    /// The dependency applies only if this capability is installed.
    pub condition: Option<&'a str>,
}

impl<'a> Dependency<'a> {
    /// Parses a capability, or a Boolean dependency with `or`, `with` or `if`. Returns `None` for a
    /// file and for other expressions, which only the package manager can resolve.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let inner = text.strip_prefix('(').and_then(|t| t.strip_suffix(')'));
        let text = inner.unwrap_or(text);
        let is_unsupported = |word: &str| {
            word.starts_with(['(', '/']) || ["and", "else", "unless", "without"].contains(&word)
        };
        if text.split(' ').any(is_unsupported) {
            return None;
        }

        let mut parts = text.split(" if ");
        let alternatives = parts.next()?.split(" or ");
        Some(Self {
            alternatives: alternatives.map(|a| a.split(" with ").collect()).collect(),
            condition: parts.next(),
        })
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &'a str> {
        self.alternatives.iter().flatten().copied().map(name_of)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compares_like_rpm() {
        for (provided, required, expected) in [
            ("a = 2-1", "a = 2", true),
            ("a = 2-1", "a > 2", false),
            ("a = 2", "a >= 2-5", true),
            ("a = 0:2-1", "a = 2-1", true),
            ("a = 1:1-1", "a >= 9", true),
            ("a = 10-1", "a < 9", false),
            ("a = 2~rc1-1", "a >= 2", false),
            ("a", "a >= 2", true),
            ("ab = 2-1", "a", false),
        ] {
            assert_eq!(
                satisfies(provided, required),
                expected,
                "{provided}, {required}"
            );
        }
    }
}
