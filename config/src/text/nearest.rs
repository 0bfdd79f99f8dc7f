//! Suggestions for mistyped words.

/// Returns the word in `known` that is most similar to `word`, or `None` if no word is similar
/// enough.
///
/// The comparison ignores case, dashes and underscores, so `node_ip` and `nodeip` match `nodeIp`.
/// The edit distance can be at most 2, and at most half the length of the known word.
pub fn nearest_word<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = normalize_word(word);
    let (distance, suggestion) = known
        .into_iter()
        .map(|k| (strsim::damerau_levenshtein(&word, &normalize_word(k)), k))
        .min_by_key(|(d, _)| *d)?;
    (distance <= 2.min(suggestion.len() / 2)).then_some(suggestion)
}

/// Returns the word in lowercase, without dashes and underscores.
fn normalize_word(word: &str) -> String {
    word.to_ascii_lowercase().replace(['-', '_'], "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_keys() {
        let known = ["interface", "nodeIp", "vip", "role", "k3s"];
        for (key, suggestion) in [
            ("intreface", Some("interface")),
            ("node_ip", Some("nodeIp")),
            ("VIP", Some("vip")),
            ("rôle", Some("role")),
            ("vipp", Some("vip")),
            ("xyz", None),
            ("", None),
        ] {
            assert_eq!(nearest_word(key, known), suggestion, "{key}");
        }
    }
}
