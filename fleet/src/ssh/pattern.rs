//! OpenSSH pattern matching (`ssh_config(5)`, PATTERNS), with the wildcards `*` and `?`, and with
//! `!` for negation in lists.

/// Returns true if `pattern` matches all of `text`. `*` matches any number of characters, and `?`
/// matches a single character.
pub(super) fn pattern_matches(pattern: &str, text: &str) -> bool {
    let (pattern, text): (Vec<char>, Vec<char>) =
        (pattern.chars().collect(), text.chars().collect());
    let (mut p, mut t) = (0, 0);
    // If the pattern after the last `*` does not match, matching backtracks to these positions,
    // where the `*` consumes one more character.
    let mut retry: Option<(usize, usize)> = None;
    while t < text.len() {
        match pattern.get(p) {
            Some('*') => {
                retry = Some((p + 1, t + 1));
                p += 1;
            }
            Some(c) if *c == '?' || *c == text[t] => {
                p += 1;
                t += 1;
            }
            _ => {
                let Some((after_star, next)) = retry else {
                    return false;
                };
                retry = Some((after_star, next + 1));
                p = after_star;
                t = next;
            }
        }
    }
    pattern[p..].iter().all(|c| *c == '*')
}

/// Returns true if `text` matches at least one pattern of the list and no pattern that is negated
/// with `!`.
pub(super) fn list_matches<'a>(patterns: impl IntoIterator<Item = &'a str>, text: &str) -> bool {
    let mut found = false;
    for pattern in patterns {
        match pattern.strip_prefix('!') {
            Some(excluded) if pattern_matches(excluded, text) => return false,
            None if pattern_matches(pattern, text) => found = true,
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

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
            assert!(pattern_matches(pattern, text), "{pattern} {text}");
        }
        for (pattern, text) in [
            ("192.168.0.?", "192.168.0.17"),
            ("?", ""),
            ("a*b", "ac"),
            ("", "a"),
            ("a", "A"),
        ] {
            assert!(!pattern_matches(pattern, text), "{pattern} {text}");
        }
    }

    #[test]
    fn a_negation_takes_precedence_and_never_matches_alone() {
        assert!(list_matches(["*.example", "!bad.example"], "good.example"));
        assert!(!list_matches(["*.example", "!bad.example"], "bad.example"));
        assert!(!list_matches(["!bad.example", "*.example"], "bad.example"));
        assert!(!list_matches(["!bad.example"], "good.example"));
    }

    /// A simple recursive reference implementation of pattern matching.
    fn naive(pattern: &[char], text: &[char]) -> bool {
        match pattern.split_first() {
            None => text.is_empty(),
            Some(('*', rest)) => (0..=text.len()).any(|n| naive(rest, &text[n..])),
            Some((c, rest)) => text
                .split_first()
                .is_some_and(|(t, remaining)| (*c == '?' || c == t) && naive(rest, remaining)),
        }
    }

    proptest! {
        #[test]
        fn matches_like_the_reference_implementation(pattern in "[ab*?]{0,8}", text in "[ab]{0,8}") {
            let (p, t): (Vec<char>, Vec<char>) = (pattern.chars().collect(), text.chars().collect());
            prop_assert_eq!(pattern_matches(&pattern, &text), naive(&p, &t));
        }
    }
}
