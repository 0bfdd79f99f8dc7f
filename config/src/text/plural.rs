//! Formats counts with a singular or plural noun.

/// Returns the count followed by the noun, for example `1 host` or `2 live patches`. The noun must
/// have a regular plural.
pub fn pluralize(count: impl std::fmt::Display + Copy, noun: &str) -> String {
    let number = count.to_string();
    let suffix = match number.as_str() {
        "1" => "",
        _ if noun.ends_with("ch") => "es",
        _ => "s",
    };
    format!("{number} {noun}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        assert_eq!(
            [0, 1, 11].map(|count| pluralize(count, "host")),
            ["0 hosts", "1 host", "11 hosts"]
        );
        assert_eq!(pluralize(2, "live patch"), "2 live patches");
    }
}
