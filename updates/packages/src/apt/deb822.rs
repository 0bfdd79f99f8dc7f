//! Reads the deb822 files of apt and dpkg with `deb822_fast`.

use std::borrow::Cow;

use deb822_fast::borrowed::{BorrowedParagraph, iter_paragraphs_borrowed};
use system::{Context as _, Result};

/// Converts each paragraph of `text`. Only one parsed paragraph is in memory at a time.
pub(super) fn map_paragraphs<T>(
    text: &str,
    convert: impl Fn(&BorrowedParagraph<'_>) -> Result<T>,
) -> Result<Vec<T>> {
    // apt accepts and prints CRLF line ends, which the parser rejects between paragraphs.
    let text = if text.contains('\r') {
        Cow::Owned(text.replace("\r\n", "\n"))
    } else {
        Cow::Borrowed(text)
    };

    iter_paragraphs_borrowed(without_signature(&text))
        .map(|paragraph| convert(&paragraph.context("cannot parse Debian control data")?))
        .collect()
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
    fn an_invalid_line_is_an_error() {
        assert!(values("Key: a\n\nno field\n").is_err());
    }
}
