//! Formats lists of names for messages, and truncates long lists.

/// Joins the first `max_shown` names with `separator`, and appends the number of omitted names, for
/// example `a, b and 2 more`.
///
/// A single extra name is listed instead of counted, because the count would not be shorter.
pub fn shorten_list<T: AsRef<str>>(names: &[T], max_shown: usize, separator: &str) -> String {
    match names.split_at_checked(max_shown) {
        Some((first, rest)) if rest.len() > 1 => {
            format!("{} and {} more", join_names(first, separator), rest.len())
        }
        _ => join_names(names, separator),
    }
}

fn join_names<T: AsRef<str>>(names: &[T], separator: &str) -> String {
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    names.join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_only_if_two_or_more_names_are_omitted() {
        let names = ["a", "b", "c", "d"];
        assert_eq!(shorten_list(&names[..0], 2, ", "), "");
        assert_eq!(shorten_list(&names[..3], 2, ", "), "a, b, c");
        assert_eq!(shorten_list(&names, 2, "; "), "a; b and 2 more");
    }
}
