//! Reads the files that a user passes to smartup, up to a limit.

#![expect(
    clippy::disallowed_methods,
    reason = "the files are those of the user, and not of a host"
)]

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

/// The maximum size of a text file of the user. docs/reference/input.md states this value.
pub const MAX_INPUT_MIB: u64 = 32;

/// Reads a file as it is.
///
/// # Errors
/// Fails with `FileTooLarge` after [`MAX_INPUT_MIB`].
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    read_limited(File::open(path)?)
}

/// Reads a text file with the rules of [`decode`], and with the limit of [`read_bytes`].
pub fn read_text(path: &Path) -> io::Result<String> {
    decode(&read_bytes(path)?)
}

/// Works like [`read_text`], but a pipe without a writer does not block other tasks.
pub async fn read_text_async(path: impl Into<PathBuf>) -> io::Result<String> {
    let path = path.into();
    tokio::task::spawn_blocking(move || read_text(&path)).await?
}

/// Works like [`read_text`] for stdin.
pub fn read_stdin() -> io::Result<String> {
    decode(&read_limited(io::stdin())?)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. The result omits the byte order mark.
///
/// # Errors
/// Fails with `InvalidData` for another encoding. The error names the line, but quotes no text.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if !is_malformed {
        return Ok(text.into_owned());
    }

    let is_intact = |line: &&str| !line.contains(char::REPLACEMENT_CHARACTER);
    let line = text.lines().take_while(is_intact).count() + 1;
    let message = format!(
        "line {line} is not valid {}; save the file as UTF-8",
        encoding.name()
    );
    Err(io::Error::new(ErrorKind::InvalidData, message))
}

/// Fails with `FileTooLarge` if `bytes` exceeds [`MAX_INPUT_MIB`].
pub fn check_size(bytes: u64) -> io::Result<()> {
    if bytes <= MAX_INPUT_MIB << 20 {
        return Ok(());
    }
    let message = format!("the input exceeds the limit of {MAX_INPUT_MIB} MiB");
    Err(io::Error::new(ErrorKind::FileTooLarge, message))
}

fn read_limited(input: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut input = input.take((MAX_INPUT_MIB << 20) + 1);
    input.read_to_end(&mut bytes)?;
    check_size(u64::try_from(bytes.len()).unwrap_or(u64::MAX))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encodings_of_windows_editors_give_the_same_text() {
        let marked = "\u{feff}# München\r\n";
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();

        for bytes in [marked.as_bytes(), little.as_slice(), big.as_slice()] {
            assert_eq!(decode(bytes).unwrap(), "# München\r\n");
        }
    }

    #[test]
    fn another_encoding_is_refused_with_the_line() {
        let error = decode(b"a\nb\ns3cr\xe9t\n").unwrap_err();
        assert_eq!(
            error.to_string(),
            "line 3 is not valid UTF-8; save the file as UTF-8"
        );
    }

    #[test]
    fn an_endless_file_is_refused_with_the_limit() {
        let error = read_text(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
        assert!(error.to_string().contains("32 MiB"));

        read_limited(io::repeat(b'a').take(MAX_INPUT_MIB << 20)).unwrap();
    }
}
