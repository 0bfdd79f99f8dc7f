//! Converts unquoted YAML scalars to the text that k3s passes as a flag value.
//!
//! k3s decodes a scalar as YAML 1.1 (`gopkg.in/yaml.v2`) and prints the result with Go's default
//! format. The text can therefore change: `0644` becomes `420`.

/// Returns the text that k3s derives from an unquoted YAML scalar, for example `true` for `yes`.
/// Returns `None` for a YAML null.
pub(super) fn resolve(scalar: &str) -> Option<String> {
    let text = match scalar {
        "" | "~" | "null" | "Null" | "NULL" => return None,
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "True" | "TRUE" => "true",
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "False" | "FALSE" => "false",
        ".nan" | ".NaN" | ".NAN" => "NaN",
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => "+Inf",
        "-.inf" | "-.Inf" | "-.INF" => "-Inf",
        other => return Some(number(other).unwrap_or_else(|| other.to_owned())),
    };
    Some(text.to_owned())
}

fn number(scalar: &str) -> Option<String> {
    if !scalar.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) {
        return None;
    }
    let compact = scalar.replace('_', "").to_ascii_lowercase();
    integer(&compact).or_else(|| float(&compact))
}

/// Converts a YAML integer to decimal text. A leading zero means octal. Returns `None` if `text` is
/// not an integer that fits in 64 bits.
fn integer(text: &str) -> Option<String> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (digits, radix) = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)]
        .into_iter()
        .find_map(|(prefix, radix)| Some((unsigned.strip_prefix(prefix)?, radix)))
        .filter(|(digits, _)| !digits.is_empty())
        .unwrap_or((unsigned, 10));
    if digits.starts_with('+') {
        return None;
    }
    let magnitude = u64::from_str_radix(digits, radix).ok()?;
    if text.starts_with('-') {
        Some(0_i64.checked_sub_unsigned(magnitude)?.to_string())
    } else {
        Some(magnitude.to_string())
    }
}

/// Formats a YAML float as Go does, with an exponent if the magnitude is below 0.0001 or at
/// least 1000000. Returns `None` if `text` is not a finite number.
fn float(text: &str) -> Option<String> {
    let value = text.parse::<f64>().ok().filter(|value| value.is_finite())?;
    let scientific = format!("{value:e}");
    let (mantissa, exponent) = scientific.split_once('e')?;
    let exponent: i32 = exponent.parse().ok()?;
    Some(if (-4..6).contains(&exponent) {
        value.to_string()
    } else {
        format!("{mantissa}e{exponent:+03}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_booleans_are_converted() {
        for (scalar, text) in [
            ("0644", "420"),
            ("0o644", "420"),
            ("0x1F", "31"),
            ("0b101", "5"),
            ("0", "0"),
            ("-012", "-10"),
            ("+7", "7"),
            ("1_000", "1000"),
            ("089", "89"),
            ("5.0", "5"),
            ("1.10", "1.1"),
            (".5", "0.5"),
            ("1e3", "1000"),
            ("1234567.0", "1.234567e+06"),
            ("0.00001", "1e-05"),
            ("18446744073709551616", "1.8446744073709552e+19"),
            ("Yes", "true"),
            ("off", "false"),
        ] {
            assert_eq!(resolve(scalar).as_deref(), Some(text), "{scalar}");
        }
    }

    #[test]
    fn other_text_is_unchanged() {
        for scalar in [
            "10.0.0.1",
            "2026-01-02",
            "1:30",
            "5m",
            "0x",
            "0+1",
            "-",
            "-inf",
            "1e999",
            "yEs",
            "_1",
            "true",
        ] {
            assert_eq!(resolve(scalar).as_deref(), Some(scalar));
        }
        assert_eq!(resolve("~"), None);
    }
}
