//! The known word that a mistyped one was meant for.

/// The known word that was most likely meant: `node_ip` and `nodeip` are `nodeIp`, and up to two
/// letters may be wrong.
pub fn nearest_word<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = normalize_word(word);
    let (distance, near) = known
        .into_iter()
        .map(|k| (strsim::damerau_levenshtein(&word, &normalize_word(k)), k))
        .min_by_key(|(d, _)| *d)?;
    (distance <= 2.min(near.len() / 2)).then_some(near)
}

/// The word in lower case, without dashes and underscores.
fn normalize_word(word: &str) -> String {
    word.to_ascii_lowercase().replace(['-', '_'], "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_keys() {
        let known = ["interface", "nodeIp", "vip", "role", "k3s"];
        for (key, near) in [
            ("intreface", Some("interface")),
            ("node_ip", Some("nodeIp")),
            ("VIP", Some("vip")),
            ("rôle", Some("role")),
            ("vipp", Some("vip")),
            ("xyz", None),
            ("", None),
        ] {
            assert_eq!(nearest_word(key, known), near, "{key}");
        }
    }
}
