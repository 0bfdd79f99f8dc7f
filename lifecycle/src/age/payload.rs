//! The payload of a file of age's: chunks of 64 KiB, each encrypted with its number, so that none
//! can be left out, moved or added.

use std::io::{Read, Write};

use engine::{Context as _, Result};
use ring::aead::{Aad, LessSafeKey, Nonce};

use super::{crypto_error, damaged};

/// Size of a chunk in the clear, in bytes.
const CHUNK: usize = 64 << 10;
/// Size of a chunk's authentication, in bytes.
const TAG: usize = 16;

/// Nonces of the chunks: a counter of 11 bytes, and 1 for the last one.
#[derive(Default)]
struct ChunkNonces {
    next: u64,
}

impl ChunkNonces {
    fn next(&mut self, is_last: bool) -> Nonce {
        let mut nonce = [0; 12];
        nonce[3..11].copy_from_slice(&self.next.to_be_bytes());
        nonce[11] = is_last.into();
        self.next += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Reads `size` bytes, or fewer where the input ends.
fn read_chunk(input: &mut impl Read, size: usize) -> Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(size);
    input
        .take(size as u64)
        .read_to_end(&mut chunk)
        .context("cannot read what is encrypted or decrypted")?;
    Ok(chunk)
}

/// Gives each chunk of this size to `work`, and whether it is the last.
fn for_each_chunk(
    input: &mut impl Read,
    size: usize,
    mut work: impl FnMut(&mut Vec<u8>, bool) -> Result<()>,
) -> Result<()> {
    let mut chunk = read_chunk(input, size)?;
    loop {
        // only what follows tells whether it is the last
        let next = read_chunk(input, size)?;
        work(&mut chunk, next.is_empty())?;
        if next.is_empty() {
            return Ok(());
        }
        chunk = next;
    }
}

/// Encrypts all of the input.
pub(super) fn seal(
    key: &LessSafeKey,
    input: &mut impl Read,
    output: &mut impl Write,
) -> Result<()> {
    let mut nonces = ChunkNonces::default();
    for_each_chunk(input, CHUNK, |chunk, is_last| {
        key.seal_in_place_append_tag(nonces.next(is_last), Aad::empty(), chunk)
            .map_err(|_| crypto_error())?;
        output
            .write_all(chunk)
            .context("cannot write what was encrypted")
    })
}

/// Decrypts all of the input. What was written before an error is worth nothing.
pub(super) fn open(
    key: &LessSafeKey,
    input: &mut impl Read,
    output: &mut impl Write,
) -> Result<()> {
    let mut nonces = ChunkNonces::default();
    let mut is_first = true;
    for_each_chunk(input, CHUNK + TAG, |chunk, is_last| {
        let opened = key
            .open_in_place(nonces.next(is_last), Aad::empty(), chunk)
            .map_err(|_| damaged())?;
        // an empty chunk is only allowed where there is nothing else (age.md, "Payload")
        if opened.is_empty() && !is_first {
            return Err(damaged());
        }
        is_first = false;
        output
            .write_all(opened)
            .context("cannot write what was decrypted")
    })
}
