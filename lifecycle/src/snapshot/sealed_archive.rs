//! A snapshot on its way to a store: with its token in an archive of tar's, encrypted with age.
//! Without smartup: `age -d -i KEY FILE | tar x`.

use std::fs::{self, File};
use std::io::{BufReader, BufWriter, Cursor, Read, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use cluster::{AgeRecipient, JoinToken};
use engine::{Context as _, Error, Result};
use tar::{Archive, Header};

use crate::age::{self, AgeIdentity};

/// Name of the token in the archive: that of the snapshot with this at its end, as
/// `snapshot restore` looks for it.
const TOKEN: &str = ".token";
/// Size of a block of tar's, in bytes.
const BLOCK: u64 = 512;

/// Snapshot that was taken out of an archive.
pub struct OpenedSnapshot {
    /// File of the snapshot.
    pub path: PathBuf,
    /// The token that it was taken with.
    pub token: JoinToken,
}

/// Writes a snapshot and its token, encrypted for the recipients, to `target`.
///
/// # Errors
/// When something cannot be read or written.
pub fn seal_snapshot(
    snapshot: &Path,
    token: &JoinToken,
    recipients: &[AgeRecipient],
    target: &Path,
) -> Result<()> {
    let what = format!("cannot read {}", snapshot.display());
    let name = snapshot.file_name().unwrap_or_default().to_string_lossy();
    let file = File::open(snapshot).context(&what)?;
    let size = file.metadata().context(&what)?.len();
    let text = format!("{}\n", token.expose()).into_bytes();
    let token_size = u64::try_from(text.len()).context(&what)?;
    let token_name = format!("{name}{TOKEN}");
    let mut archive = archive_entry(&name, size, BufReader::new(file))?
        .chain(archive_entry(&token_name, token_size, Cursor::new(text))?)
        .chain(std::io::repeat(0).take(2 * BLOCK));
    let what = format!("cannot write {}", target.display());
    let mut options = fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut sealed = BufWriter::new(options.open(target).context(&what)?);
    age::encrypt_stream(&mut archive, &mut sealed, recipients)?;
    sealed.flush().context(&what)
}

/// A file as it is in an archive: its header, its content, and zeros to the end of a block.
fn archive_entry(name: &str, size: u64, content: impl Read) -> Result<impl Read> {
    let mut header = Header::new_gnu();
    header
        .set_path(name)
        .context("cannot make an archive of the snapshot")?;
    header.set_size(size);
    header.set_mode(0o600);
    header.set_cksum();
    let head = Cursor::new(header.as_bytes().to_vec());
    let padding = size.next_multiple_of(BLOCK) - size;
    Ok(head
        .chain(content.take(size))
        .chain(std::io::repeat(0).take(padding)))
}

/// Takes a snapshot and its token out of an archive, into a folder that only its owner can read.
///
/// # Errors
/// Invalid when it is damaged, is something else, or was encrypted for others.
pub fn open_snapshot(
    sealed: &Path,
    identities: &[AgeIdentity],
    folder: &Path,
) -> Result<OpenedSnapshot> {
    let what = format!("cannot open {}", sealed.display());
    let archive = folder.join("archive.tar");
    let mut input = BufReader::new(File::open(sealed).context(&what)?);
    let mut output = BufWriter::new(File::create(&archive).context(&what)?);
    age::decrypt_stream(&mut input, &mut output, identities)?;
    output.flush().context(&what)?;
    let mut found = None;
    let mut token = None;
    let mut entries = Archive::new(File::open(&archive).context(&what)?);
    for entry in entries.entries().context(&what)? {
        let mut entry = entry.context(&what)?;
        let name = entry.path().context(&what)?.into_owned();
        // only a name: whoever could write the archive could name any file
        let name = name.file_name().unwrap_or_default().to_string_lossy();
        if name.ends_with(TOKEN) {
            let mut text = String::new();
            entry.read_to_string(&mut text).context(&what)?;
            token = Some(JoinToken::parse(text.trim())?);
        } else {
            let path = folder.join(&*name);
            let mut file = File::create(&path).context(&what)?;
            std::io::copy(&mut entry, &mut file).context(&what)?;
            found = Some(path);
        }
    }
    engine::remove_file(&archive)?;
    match (found, token) {
        (Some(path), Some(token)) => Ok(OpenedSnapshot { path, token }),
        _ => Err(Error::invalid(format!(
            "{} has no snapshot with its token",
            sealed.display()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDENTITY: &str =
        "AGE-SECRET-KEY-1DCJ590GLGFXSAETWN2CYCTV4JH5SKSLD0VELS8R6ZS0AZQJHGFDQEKLH00";
    const RECIPIENT: &str = "age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y";

    #[test]
    fn a_snapshot_comes_back_with_its_token() {
        let folder = tempfile::tempdir().unwrap();
        let snapshot = folder.path().join("smartup-h1-1797964423");
        let content: Vec<u8> = (0..200_001_u32).flat_map(u32::to_le_bytes).collect();
        fs::write(&snapshot, &content).unwrap();
        let token = JoinToken::parse("s3cret").unwrap();
        let sealed = folder.path().join("sealed");
        seal_snapshot(&snapshot, &token, &[RECIPIENT.parse().unwrap()], &sealed).unwrap();

        let identities = AgeIdentity::parse_all(IDENTITY).unwrap();
        let target = tempfile::tempdir().unwrap();
        let opened = open_snapshot(&sealed, &identities, target.path()).unwrap();
        assert_eq!(opened.path, target.path().join("smartup-h1-1797964423"));
        assert_eq!(fs::read(&opened.path).unwrap(), content);
        assert_eq!(opened.token.password(), "s3cret");
        assert_eq!(fs::read_dir(target.path()).unwrap().count(), 1);
    }
}
