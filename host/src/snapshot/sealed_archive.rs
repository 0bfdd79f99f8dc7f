//! The backup format: a tar archive that contains a snapshot and its server token, encrypted with
//! age. To extract an archive without smartup, run `age -d -i KEY FILE | tar x`.

#![allow(
    clippy::disallowed_methods,
    reason = "the callers pass real paths instead of host paths"
)]

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Cursor, Read};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use config::{AgeRecipient, JoinToken};
use system::{Context as _, Error, Result};
use tar::{Archive, Header};
use tempfile::TempDir;

use crate::age::{self, AgeIdentity};

/// The suffix that is appended to the snapshot name to name the token file in the archive.
/// `snapshot restore` searches for a token file with this suffix.
const TOKEN_SUFFIX: &str = ".token";
/// The size of a tar block, in bytes.
const BLOCK_SIZE: u64 = 512;

/// A decrypted snapshot in a private temporary directory. Dropping the value deletes the directory.
#[derive(Debug)]
pub struct OpenedSnapshot {
    /// The path of the decrypted snapshot file.
    pub path: PathBuf,
    /// The server token that the cluster had when the snapshot was saved.
    pub token: JoinToken,
    _directory: TempDir,
}

/// Writes a backup archive to `target`: a tar archive of the snapshot and its server token,
/// encrypted with age for `recipients`.
///
/// # Errors
/// Fails if the snapshot cannot be read, or if the archive cannot be written.
pub fn seal_snapshot(
    snapshot: &Path,
    token: &JoinToken,
    recipients: &[AgeRecipient],
    target: &Path,
) -> Result<()> {
    let context = format!("cannot read {}", snapshot.display());
    let name = snapshot.file_name().unwrap_or_default().to_string_lossy();
    let file = File::open(snapshot).context(&context)?;
    let size = file.metadata().context(&context)?.len();

    let text = format!("{}\n", token.expose()).into_bytes();
    let token_size = u64::try_from(text.len()).context(&context)?;
    let token_name = format!("{name}{TOKEN_SUFFIX}");

    let archive = archive_entry(&name, size, BufReader::new(file))?
        .chain(archive_entry(&token_name, token_size, Cursor::new(text))?)
        .chain(io::repeat(0).take(2 * BLOCK_SIZE));

    let context = format!("cannot write {}", target.display());
    let mut options = fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let sealed = BufWriter::new(options.open(target).context(&context)?);
    age::encrypt_stream(archive, sealed, recipients)
}

/// Returns a reader for one tar entry: the header, the content, and zero padding to the end of the
/// block.
fn archive_entry(name: &str, size: u64, content: impl Read) -> Result<impl Read> {
    let mut header = Header::new_gnu();
    header
        .set_path(name)
        .context("cannot create the snapshot archive")?;
    header.set_size(size);
    header.set_mode(0o600);
    header.set_cksum();
    let head = Cursor::new(header.as_bytes().to_vec());
    let padding = size.next_multiple_of(BLOCK_SIZE) - size;
    Ok(head
        .chain(content.take(size))
        .chain(io::repeat(0).take(padding)))
}

/// Decrypts a backup archive, and extracts the snapshot into a temporary directory that only the
/// current user can read. The server token stays in memory.
///
/// # Errors
/// Fails if the archive is corrupt, if no identity matches, or if the snapshot cannot be written.
pub fn open_snapshot(sealed: &Path, identities: &[AgeIdentity]) -> Result<OpenedSnapshot> {
    const UNPACK_FAILED: &str = "cannot unpack the snapshot archive";
    let input = File::open(sealed).context(format!("cannot open {}", sealed.display()))?;
    let mut archive = Archive::new(age::decrypt_stream(BufReader::new(input), identities)?);

    let directory = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(0o700))
        .tempdir()
        .context("cannot create a temporary directory for the snapshot")?;
    let path = directory.path().join("snapshot");

    let mut token = None;
    for entry in archive.entries().context(UNPACK_FAILED)? {
        let mut entry = entry.context(UNPACK_FAILED)?;
        if entry.path_bytes().ends_with(TOKEN_SUFFIX.as_bytes()) {
            let text = io::read_to_string(&mut entry).context(UNPACK_FAILED)?;
            token = Some(JoinToken::parse(text.trim())?);
        } else {
            let mut options = fs::OpenOptions::new();
            options.write(true).create_new(true).mode(0o600);
            let mut file = options.open(&path).context(UNPACK_FAILED)?;
            io::copy(&mut entry, &mut file).context(UNPACK_FAILED)?;
        }
    }

    // The tar reader stops at the end marker, which can precede the last chunk of the age stream.
    io::copy(&mut archive.into_inner(), &mut io::sink()).context(UNPACK_FAILED)?;

    match token {
        Some(token) if path.exists() => Ok(OpenedSnapshot {
            path,
            token,
            _directory: directory,
        }),
        _ => Err(Error::invalid(
            "the backup archive does not contain both a snapshot and its server token",
        )),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use tempfile::NamedTempFile;

    use super::*;
    use crate::age::tests::{IDENTITY, RECIPIENT};

    /// The size of a plaintext chunk in the age format, in bytes.
    const CHUNK_SIZE: usize = 64 << 10;

    /// Returns test data that spans several age chunks.
    pub(crate) fn content() -> Vec<u8> {
        (0..50_001_u32).flat_map(u32::to_le_bytes).collect()
    }

    /// Returns an encrypted test archive with a snapshot named `smartup-h1-1797964423` and the
    /// token `s3cret`.
    pub(crate) fn sealed(content: &[u8]) -> NamedTempFile {
        let directory = tempfile::tempdir().unwrap();
        let snapshot = directory.path().join("smartup-h1-1797964423");
        fs::write(&snapshot, content).unwrap();
        let token = JoinToken::parse("s3cret").unwrap();
        let archive = NamedTempFile::new().unwrap();
        let recipients = [RECIPIENT.parse().unwrap()];
        seal_snapshot(&snapshot, &token, &recipients, archive.path()).unwrap();
        archive
    }

    #[test]
    fn only_the_snapshot_is_written_and_only_the_owner_can_read_it() {
        let identities = AgeIdentity::parse_all(IDENTITY).unwrap();
        let opened = open_snapshot(sealed(&content()).path(), &identities).unwrap();
        assert_eq!(fs::read(&opened.path).unwrap(), content());
        assert_eq!(opened.token.password(), "s3cret");
        let directory = opened.path.parent().unwrap().to_owned();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&directory), mode(&opened.path)), (0o700, 0o600));
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
        drop(opened);
        assert!(!directory.exists());
    }

    #[test]
    fn truncation_after_the_tar_end_marker_is_detected() {
        // Two headers, the token and the first end marker take four blocks. The last chunk then
        // contains only the second end marker.
        let archive = sealed(&vec![7; CHUNK_SIZE - 4 * 512]);
        let identities = AgeIdentity::parse_all(IDENTITY).unwrap();
        open_snapshot(archive.path(), &identities).unwrap();
        let size = fs::metadata(archive.path()).unwrap().len();
        archive.as_file().set_len(size - 1).unwrap();
        assert!(open_snapshot(archive.path(), &identities).is_err());
    }
}

#[cfg(test)]
mod external {
    use std::fs;
    use std::process::Command;

    use super::tests::{content, sealed};
    use crate::age::tests::IDENTITY;

    #[test]
    #[ignore = "requires age and tar; `make e2e` runs this test"]
    fn the_age_binary_opens_a_multi_chunk_archive() {
        let archive = sealed(&content());
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("key"), IDENTITY).unwrap();
        let script = "age -d -i key -o archive.tar \"$1\" && tar xf archive.tar";
        let status = Command::new("sh")
            .args(["-c", script, "sh"])
            .arg(archive.path())
            .current_dir(directory.path())
            .status()
            .unwrap();
        assert!(status.success());
        let read = |name: &str| fs::read(directory.path().join(name)).unwrap();
        assert_eq!(read("smartup-h1-1797964423"), content());
        assert_eq!(read("smartup-h1-1797964423.token"), b"s3cret\n");
    }
}
