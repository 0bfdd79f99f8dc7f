//! Patterns in which `*` matches any text.

/// Returns true if `pattern` matches all of `text`. A `*` matches any text, including an empty
/// text. Every other character matches only itself.
pub fn matches_wildcard(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = parts.next().and_then(|prefix| text.strip_prefix(prefix)) else {
        return false;
    };
    let Some(suffix) = parts.next_back() else {
        return rest.is_empty();
    };
    for part in parts {
        match rest.split_once(part) {
            Some((_, after)) => rest = after,
            None => return false,
        }
    }
    rest.ends_with(suffix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_must_match_the_whole_text() {
        for (pattern, text, expected) in [
            ("zfs", "zfs", true),
            ("zfs", "zfs-zed", false),
            ("zfs-*", "zfs-zed", true),
            ("zfs-*", "zfs-", true),
            ("zfs-*", "zfs", false),
            ("zfs-*", "libzfs-dev", false),
            ("*-dkms", "zfs-dkms", true),
            ("*-dkms", "zfs-dkms-doc", false),
            ("lib*nvidia*", "libglx-nvidia0", true),
            ("a*b*c", "acb", false),
            ("ab*ba", "aba", false),
            ("a**b", "ab", true),
            ("*", "", true),
        ] {
            assert_eq!(
                matches_wildcard(pattern, text),
                expected,
                "{pattern} {text}"
            );
        }
    }
}
