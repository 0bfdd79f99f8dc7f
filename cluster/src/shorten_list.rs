//! Lists of names for people, with long ones cut short.

/// The names with `between` between them; of many only the first `shown`, and how many more there
/// are. One more takes no more room than its number, and is named.
pub fn shorten_list<T: AsRef<str>>(names: &[T], shown: usize, between: &str) -> String {
    match names.split_at_checked(shown) {
        Some((first, rest)) if rest.len() > 1 => {
            format!("{} and {} more", join_names(first, between), rest.len())
        }
        _ => join_names(names, between),
    }
}

/// All of the names in one text.
fn join_names<T: AsRef<str>>(names: &[T], between: &str) -> String {
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    names.join(between)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_are_cut_short_and_one_more_is_named() {
        let names = ["a", "b", "c", "d"];
        assert_eq!(shorten_list(&names[..0], 2, ", "), "");
        assert_eq!(shorten_list(&names[..3], 2, ", "), "a, b, c");
        assert_eq!(shorten_list(&names, 2, "; "), "a; b and 2 more");
    }
}
