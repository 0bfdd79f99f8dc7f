//! A bounded buffer for command output.

use std::collections::VecDeque;

use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::{Error, Result};

/// A buffer that keeps only the last bytes of a command's output, so that endless output cannot
/// exhaust memory.
#[derive(Debug)]
pub struct OutputTail {
    bytes: VecDeque<u8>,
    limit: usize,
    /// True if earlier output was discarded because the buffer exceeded its size limit.
    truncated: bool,
}

impl OutputTail {
    /// Creates an empty buffer that keeps at most `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self {
            bytes: VecDeque::new(),
            limit,
            truncated: false,
        }
    }

    /// Appends output, and discards the oldest bytes that exceed the limit.
    pub fn push(&mut self, written: &[u8]) {
        self.bytes.extend(written);
        let surplus = self.bytes.len().saturating_sub(self.limit);
        self.bytes.drain(..surplus);
        self.truncated |= surplus > 0;
    }

    /// Reads `reader` to the end into the buffer, and passes each chunk to `on_chunk`.
    ///
    /// # Errors
    /// Fails if a read fails.
    pub async fn read_from(
        &mut self,
        mut reader: impl AsyncRead + Unpin,
        mut on_chunk: impl FnMut(&[u8]),
    ) -> std::io::Result<()> {
        let mut buffer = vec![0; 8192];
        loop {
            let n = reader.read(&mut buffer).await?;
            if n == 0 {
                return Ok(());
            }
            on_chunk(&buffer[..n]);
            self.push(&buffer[..n]);
        }
    }

    /// Returns the buffered output as text. Replaces invalid UTF-8 sequences.
    pub fn text(&mut self) -> String {
        String::from_utf8_lossy(self.bytes.make_contiguous()).into_owned()
    }

    /// Returns the complete output as text. `command` names the command in the error message.
    ///
    /// # Errors
    /// Fails if the output exceeded the limit and was truncated.
    pub fn complete_text(&mut self, command: &str) -> Result<String> {
        if self.truncated {
            return Err(Error::failed(format!(
                "the output of {command} exceeds {} MiB",
                self.limit >> 20
            ))
            .hint("run the command manually to inspect its output"));
        }
        Ok(self.text())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_tail_and_detects_truncation() {
        let mut tail = OutputTail::new(4);
        tail.push(b"abcd");
        assert_eq!(tail.complete_text("x").unwrap(), "abcd");
        tail.push(b"ef");
        assert_eq!(tail.text(), "cdef");
        assert!(tail.complete_text("x").is_err());
        tail.push(b"0123456789");
        assert_eq!(tail.text(), "6789");
    }
}
