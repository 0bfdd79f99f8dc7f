//! Reads the deb822 files of apt and dpkg with `deb822_fast`.

use deb822_fast::borrowed::{BorrowedParagraph, iter_paragraphs_borrowed};
use system::{Context as _, Result};

/// Converts each paragraph of `text`. Only one parsed paragraph is in memory at a time.
pub(super) fn map_paragraphs<T>(
    text: &str,
    convert: impl Fn(&BorrowedParagraph<'_>) -> Result<T>,
) -> Result<Vec<T>> {
    iter_paragraphs_borrowed(&normalized(without_signature(text)))
        .map(|paragraph| convert(&paragraph.context("cannot parse Debian control data")?))
        .collect()
}

/// Removes two things that apt accepts and prints, but that the parser rejects: CRLF line ends, and
/// a line of a paragraph that is neither a field nor indented, as in a vendor's faulty description.
fn normalized(text: &str) -> String {
    let mut result = String::with_capacity(text.len());
    let mut is_in_paragraph = false;

    for line in text.lines() {
        let is_field = line.find(':').is_some_and(|colon| colon > 0);
        let is_stray = !is_field && line.starts_with(|c: char| !c.is_whitespace());
        if !(is_stray && is_in_paragraph) {
            result.push_str(line);
            result.push('\n');
        }
        is_in_paragraph = !line.is_empty();
    }
    result
}

/// Returns the value of a field as one line. The name is case-insensitive.
pub(super) fn field(paragraph: &BorrowedParagraph<'_>, name: &str) -> Option<String> {
    Some(paragraph.get(name)?.join(" ").trim().to_owned())
}

/// Returns the content of a signed file such as `InRelease` (RFC 9580, section 7), and any other text
/// unchanged. apt has already verified the signature.
fn without_signature(text: &str) -> &str {
    if text.starts_with("-----BEGIN PGP SIGNED MESSAGE-----")
        && let Some((_headers, rest)) = text.split_once("\n\n")
        && let Some((content, _signature)) = rest.split_once("\n-----BEGIN PGP SIGNATURE-----")
    {
        return content;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(text: &str) -> Result<Vec<String>> {
        map_paragraphs(text, |paragraph| {
            Ok(field(paragraph, "Key").unwrap_or_else(|| "absent".into()))
        })
    }

    #[test]
    fn reads_folded_and_empty_values() {
        let text = "KEY: a,\n\tb \n# comment\n\n \nKey:\n\n\nOther: a\n \n Key: b";
        assert_eq!(values(text).unwrap(), ["a, b", "", "absent"]);
    }

    #[test]
    fn an_empty_line_with_crlf_separates_paragraphs() {
        assert_eq!(values("Key: a\r\n\r\nKey: b\n").unwrap(), ["a", "b"]);
    }

    #[test]
    fn reads_only_the_content_of_a_signed_file() {
        let text = "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\nKey: a\n\
                    -----BEGIN PGP SIGNATURE-----\n\nabcd\n-----END PGP SIGNATURE-----\n";
        assert_eq!(values(text).unwrap(), ["a"]);
    }

    #[test]
    fn a_description_without_indentation_does_not_hide_any_record() {
        let text = "Description: a\nnot indented\n- nor this\nKey: a\n\nKey: b\n";
        assert_eq!(values(text).unwrap(), ["a", "b"]);
    }

    #[test]
    fn an_invalid_line_is_an_error() {
        assert!(values("Key: a\n\nno field\n").is_err());
    }
}
