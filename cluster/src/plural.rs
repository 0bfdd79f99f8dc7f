//! Numbers of things for people, in the singular or the plural.

/// The number with its noun, which has a regular plural: `1 host`, `2 live patches`.
pub fn pluralize(count: impl std::fmt::Display + Copy, noun: &str) -> String {
    let number = count.to_string();
    let ending = match number.as_str() {
        "1" => "",
        _ if noun.ends_with("ch") => "es",
        _ => "s",
    };
    format!("{number} {noun}{ending}")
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
