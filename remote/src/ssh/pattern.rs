//! OpenSSH pattern matching (`ssh_config(5)`, PATTERNS), with the wildcards `*` and `?`, and with
//! `!` for negation in lists.

use wildmatch::WildMatch;

/// Returns true if `text` matches at least one pattern of the list and no pattern that is negated
/// with `!`.
pub(super) fn list_matches<'a>(patterns: impl IntoIterator<Item = &'a str>, text: &str) -> bool {
    let mut found = false;
    for pattern in patterns {
        match pattern.strip_prefix('!') {
            Some(excluded) if WildMatch::new(excluded).matches(text) => return false,
            None if WildMatch::new(pattern).matches(text) => found = true,
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_follow_the_ssh_config_man_page() {
        for (pattern, text) in [
            ("*.co.uk", "a.co.uk"),
            ("192.168.0.?", "192.168.0.7"),
            ("*", ""),
            ("a*b*c", "aXbbYc"),
            ("[h]:*", "[h]:22"),
        ] {
            assert!(list_matches([pattern], text), "{pattern} {text}");
        }
        for (pattern, text) in [
            ("192.168.0.?", "192.168.0.17"),
            ("?", ""),
            ("a*b", "ac"),
            ("", "a"),
            ("a", "A"),
        ] {
            assert!(!list_matches([pattern], text), "{pattern} {text}");
        }
    }

    #[test]
    fn a_negation_takes_precedence_and_never_matches_alone() {
        assert!(list_matches(["*.example", "!bad.example"], "good.example"));
        assert!(!list_matches(["*.example", "!bad.example"], "bad.example"));
        assert!(!list_matches(["!bad.example", "*.example"], "bad.example"));
        assert!(!list_matches(["!bad.example"], "good.example"));
    }
}
