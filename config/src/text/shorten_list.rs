//! Formats lists of names for messages, and truncates long lists.

/// The maximum number of node names that a hint lists.
pub const MAX_NODES_IN_HINT: usize = 10;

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

/// Works like [`shorten_list`] for a list of which `omitted` further names are not known.
pub fn shorten_partial_list<T: AsRef<str>>(
    names: &[T],
    omitted: u32,
    max_shown: usize,
    separator: &str,
) -> String {
    if omitted == 0 {
        return shorten_list(names, max_shown, separator);
    }

    let (first, rest) = names.split_at(max_shown.min(names.len()));
    let more = omitted.saturating_add(u32::try_from(rest.len()).unwrap_or(u32::MAX));
    format!("{} and {more} more", join_names(first, separator))
}

fn join_names<T: AsRef<str>>(names: &[T], separator: &str) -> String {
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    names.join(separator)
}

/// Joins host names with commas, and truncates a long list.
pub fn shorten_names(names: &[&str]) -> String {
    shorten_list(names, 6, ", ")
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
