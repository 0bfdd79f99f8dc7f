//! Distinguishes the packages of other vendors from those of the distribution.

use std::collections::BTreeSet;

/// Returns the packages with another vendor than the C library. `installed` has the name and the vendor
/// of each package.
pub(super) fn vendor_packages<'a>(installed: &[(&'a str, &str)]) -> BTreeSet<&'a str> {
    let Some((_, own)) = installed.iter().find(|(name, _)| *name == "glibc") else {
        return BTreeSet::new();
    };
    installed
        .iter()
        .filter(|(_, vendor)| !is_same_vendor(vendor, own))
        .map(|(name, _)| *name)
        .collect()
}

/// A distribution can omit the last words of its name. openSUSE Leap also has packages from SUSE.
fn is_same_vendor(left: &str, right: &str) -> bool {
    let left = left.trim_start_matches("open").split(' ');
    let right = right.trim_start_matches("open").split(' ');
    left.zip(right).all(|(left, right)| left == right)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_c_library_identifies_the_distribution() {
        let rocky = "Rocky Enterprise Software Foundation";
        for (own, other, is_vendor) in [
            (rocky, "Rocky", false),
            (rocky, "Grafana Labs", true),
            (rocky, "(none)", true),
            (rocky, "", true),
            ("(none)", "(none)", false),
            ("SUSE LLC", "openSUSE", false),
            ("Fedora Project", "Fedora Copr - user someone", true),
        ] {
            let found = vendor_packages(&[("glibc", own), ("tool", other)]);
            assert_eq!(
                Vec::from_iter(found),
                Vec::from_iter(is_vendor.then_some("tool")),
                "{other}"
            );
        }

        assert!(vendor_packages(&[("chrony", "Rocky"), ("loki", "Grafana Labs")]).is_empty());
    }
}
