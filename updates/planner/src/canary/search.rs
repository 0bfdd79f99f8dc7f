//! Selects the part of the suspect versions that the next trial installs.
//!
//! A trial installs the first half of the candidates. A part that passes stays installed, and a part
//! that fails becomes the candidates. A ban follows if the last group of candidates fails again. The
//! versions that are no candidates get one trial at the end. With one bad package, that makes at most
//! ⌈log2(groups)⌉ + 3 trials, including one that separates the security fixes from the rest.

use updates_api::PackageName;
use updates_api::api::{AttemptResult, AvailableUpdate, Suspect, Version};

use crate::input::groups::{self, Group};
use crate::input::versions;

/// The packages of a trial. See [`updates_api::api::Retrial`] for the flags.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) packages: Vec<PackageName>,
    pub(super) repeats: bool,
    pub(super) partial: bool,
}

/// Returns the next part for a node that lacks the suspect builds `lacking`. `has_kernel` is true if
/// the node has a suspect kernel that only needs a boot.
pub(super) fn next_part(
    suspect: &Suspect,
    lacking: &[&AvailableUpdate<PackageName>],
    has_kernel: bool,
) -> Part {
    let is_candidate = |build: &AvailableUpdate<PackageName>| {
        let version = Version::Package(build.name.clone());
        suspect.candidates.contains(&version)
    };
    let groups = groups::ordered(lacking, is_candidate);

    // A part with packages does not boot a kernel that an earlier update has installed.
    let is_kernel = |v: &Version| versions::is_kernel(v) || matches!(v, Version::Kernel(_));
    let is_kernel_candidate = has_kernel && suspect.candidates.iter().any(is_kernel);
    if groups.is_empty() {
        let rest = lacking.iter().filter(|_| !is_kernel_candidate);
        let packages: Vec<_> = rest.map(|build| build.name.clone()).collect();
        return Part {
            repeats: packages.is_empty() && !suspect.candidates.is_empty(),
            partial: has_kernel && !lacking.is_empty(),
            packages,
        };
    }

    let count = if divides(suspect) {
        first_half(&groups)
    } else {
        groups.len()
    };
    let repeats = count == groups.len() && !is_kernel_candidate;
    let part = groups.into_iter().take(count);
    let mut packages: Vec<_> = part.flat_map(|group| group.packages).collect();
    packages.sort();
    Part {
        partial: has_kernel || packages.len() < lacking.len(),
        packages,
        repeats,
    }
}

/// Returns false after a result that concerns the host or an application. Only the same trial can
/// confirm such a result.
fn divides(suspect: &Suspect) -> bool {
    matches!(
        suspect.last_result(),
        Some(AttemptResult::RollbackHelped | AttemptResult::Inconclusive | AttemptResult::Passed)
    )
}

/// Returns the number of security fixes if there are other groups too, and otherwise half of all.
fn first_half(groups: &[Group]) -> usize {
    let fixes = groups.iter().filter(|group| group.is_fix).count();
    if 0 < fixes && fixes < groups.len() {
        fixes
    } else {
        groups.len().div_ceil(2)
    }
}
