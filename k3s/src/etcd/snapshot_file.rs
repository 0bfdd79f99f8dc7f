//! Validates and inspects an etcd snapshot before a restore.

use std::collections::BTreeSet;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;

use config::JoinToken;
use memchr::memmem::Finder;
use prost::encoding::decode_varint;
use sha2::{Digest as _, Sha256};
use system::{Context as _, Error, Machine, Result, encode_hex};

use crate::etcd::shared_files::{SharedFiles, parse_secrets};
use crate::{K3sHost, paths};

/// The magic number and the format version of bbolt, which follow the 16-byte header of the first
/// page (`page.go` and `db.go` in bbolt).
const MAGIC: [u8; 8] = [0xed, 0xda, 0x0c, 0xed, 2, 0, 0, 0];
/// The offset of the bbolt magic number ([`MAGIC`]) in an etcd snapshot file, in bytes.
const MAGIC_OFFSET: usize = 16;
/// The minimum page size of an etcd database, in bytes. A snapshot consists of complete pages,
/// followed by a SHA-256 checksum.
const MIN_PAGE_SIZE: u64 = 512;
const CHECKSUM_SIZE: u64 = 32;
/// The prefix of the etcd key under which k3s stores the bootstrap data, encrypted with the token.
/// The prefix is followed by 12 hex digits of the token's SHA-256 hash (`pkg/cluster/encrypt.go` in
/// k3s).
const BOOTSTRAP_PREFIX: &[u8] = b"/bootstrap/";
const HASH_DIGITS: usize = 12;
/// The prefix of the etcd keys under which Kubernetes stores Secrets.
const SECRETS_PREFIX: &[u8] = b"/registry/secrets/";
/// The number of snapshot bytes that are examined to detect whether a Secret is encrypted. These
/// bytes cover the etcd key of the Secret, the revision fields and the start of the value.
const SECRET_HEAD_SIZE: usize = 512;

/// The properties of an etcd snapshot that are relevant for a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotFile {
    /// The short hashes of the tokens that encrypt the bootstrap data in the snapshot. Empty for
    /// snapshots from k3s before 1.20.8.
    tokens: BTreeSet<String>,
    /// True if the snapshot contains an encrypted Secret, which k3s can read only with
    /// `--secrets-encryption`.
    pub encrypted_secrets: bool,
    /// The byte offsets of the etcd keys of the k3s bootstrap data in the snapshot file.
    key_offsets: BTreeSet<u64>,
}

impl SnapshotFile {
    /// Reads a file, verifies that the file is a complete etcd snapshot, and collects the token
    /// hashes in the snapshot.
    ///
    /// # Errors
    /// Returns `Invalid` if the file is not an etcd snapshot, or is compressed, truncated or
    /// corrupt.
    pub fn read(machine: &Machine, path: &Path) -> Result<Self> {
        let shown = path.display();
        let context = format!("cannot read {shown}");
        let mut file = machine.fs.open(path).context(&context)?;
        let size = file.metadata().context(&context)?.len();

        let mut head = [0; MAGIC_OFFSET + MAGIC.len()];
        let n = file.read(&mut head).context(&context)?;

        if head.starts_with(b"PK\x03\x04") {
            return Err(Error::invalid(format!("{shown} is compressed")).hint(
                "extract the snapshot with `unzip`, then pass the path of the extracted file",
            ));
        }
        if n < head.len() || head[MAGIC_OFFSET..] != MAGIC {
            return Err(Error::invalid(format!("{shown} is not an etcd snapshot"))
                .hint("list the available snapshots with `smartup snapshot list`"));
        }
        if size % MIN_PAGE_SIZE != CHECKSUM_SIZE {
            return Err(Error::invalid(format!(
                "{shown} is not a complete etcd snapshot: the checksum at the end is missing"
            ))
            .hint(
                "use another snapshot. The file may be truncated, or may be a copy of the etcd \
                 database instead of a snapshot",
            ));
        }

        let mut found = KeyScan {
            offset: as_offset(head.len()),
            ..KeyScan::default()
        };
        let mut hash = Sha256::new_with_prefix(head);
        let mut left = size - CHECKSUM_SIZE - u64::try_from(n).unwrap_or(0);
        let mut chunk = vec![0; 1 << 20];
        while left > 0 {
            let max_len = usize::try_from(left).map_or(chunk.len(), |left| left.min(chunk.len()));
            let n = file.read(&mut chunk[..max_len]).context(&context)?;
            if n == 0 {
                return Err(Error::failed(format!(
                    "{shown} was truncated while smartup was reading it"
                )));
            }

            hash.update(&chunk[..n]);
            found.scan_chunk(&chunk[..n]);
            left -= u64::try_from(n).unwrap_or(left);
        }

        let mut checksum = Vec::new();
        file.read_to_end(&mut checksum).context(&context)?;
        if checksum != hash.finalize().as_slice() {
            return Err(
                Error::invalid(format!("{shown} is corrupt: checksum mismatch"))
                    .hint("copy the snapshot again, or use another snapshot"),
            );
        }

        Ok(Self {
            tokens: found.tokens,
            encrypted_secrets: found.encrypted_secrets,
            key_offsets: found.key_offsets,
        })
    }

    /// Returns the agent token that is stored in the snapshot. `path` must be the file from which
    /// `self` was read. Returns `None` for snapshots from k3s before 1.20.8, and if `token` does
    /// not decrypt the bootstrap data.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn stored_agent_token(
        &self,
        machine: &Machine,
        path: &Path,
        token: &JoinToken,
    ) -> Result<Option<JoinToken>> {
        let files = self.shared_files(machine, path, token)?;
        let secrets = files.as_ref().and_then(parse_secrets);
        secrets
            .map(|secrets| JoinToken::parse(&secrets.node))
            .transpose()
            .map_err(Into::into)
    }

    /// Returns true if the snapshot at `path` contains the private key of this server's server CA.
    /// The CA certificate is public, so a matching certificate would prove nothing. Returns false
    /// if `token` does not decrypt the bootstrap data or if this server has no CA.
    ///
    /// # Errors
    /// Fails if the snapshot or the key cannot be read.
    pub fn belongs_to_this_cluster(
        &self,
        k3s: &K3sHost,
        path: &Path,
        token: &JoinToken,
    ) -> Result<bool> {
        match k3s
            .fs
            .read_optional(paths::server_ca(k3s).with_extension("key"))?
        {
            Some(key) => self.has_server_ca_key(k3s, path, token, &key.content),
            None => Ok(false),
        }
    }

    fn has_server_ca_key(
        &self,
        machine: &Machine,
        path: &Path,
        token: &JoinToken,
        key: &[u8],
    ) -> Result<bool> {
        let files = self.shared_files(machine, path, token)?;
        Ok(files.is_some_and(|files| files.has_server_ca_key(key)))
    }

    /// Returns the newest revision of the k3s bootstrap data in the snapshot that `token` decrypts,
    /// or `None` if `token` decrypts no revision.
    fn shared_files(
        &self,
        machine: &Machine,
        path: &Path,
        token: &JoinToken,
    ) -> Result<Option<SharedFiles>> {
        let context = format!("cannot read {}", path.display());
        let mut file = machine.fs.open(path).context(&context)?;

        let mut newest = None;
        for at in &self.key_offsets {
            let mut entry = Vec::new();
            file.seek(SeekFrom::Start(*at)).context(&context)?;
            let mut rest = file.by_ref().take(MAX_BOOTSTRAP_SIZE);
            rest.read_to_end(&mut entry).context(&context)?;
            let entry = entry
                .get(BOOTSTRAP_PREFIX.len() + HASH_DIGITS..)
                .and_then(StoredValue::parse);
            let Some(StoredValue { revision, value }) = entry else {
                continue;
            };

            // Older revisions remain in the file until etcd is defragmented.
            let is_newer = newest.as_ref().is_none_or(|(known, _)| revision > *known);
            if is_newer && let Some(files) = SharedFiles::decrypt(value, token) {
                newest = Some((revision, files));
            }
        }

        Ok(newest.map(|(_, files)| files))
    }

    /// Returns whether `token` is the token that encrypts the bootstrap data in the snapshot.
    /// Returns `None` if the snapshot contains no token hash to compare with.
    pub fn accepts_token(&self, token: &JoinToken) -> Option<bool> {
        // Older k3s releases hashed the full token instead of only the password.
        let is_match = [token.password(), token.expose()]
            .into_iter()
            .any(|t| self.tokens.contains(&short_hash(t)));
        (!self.tokens.is_empty()).then_some(is_match)
    }
}

/// Returns the first 12 hex digits of the SHA-256 hash of a token. k3s uses these digits in the
/// etcd key of the bootstrap data.
fn short_hash(text: &str) -> String {
    encode_hex(&Sha256::digest(text.as_bytes()))
        .chars()
        .take(HASH_DIGITS)
        .collect::<String>()
}

/// The maximum number of bytes to read from a snapshot for one revision of the k3s bootstrap data.
/// The limit is about ten times the usual size.
const MAX_BOOTSTRAP_SIZE: u64 = 256 << 10;

/// An etcd value with its revision, parsed from the bytes that follow the key in the database.
#[derive(Debug, PartialEq, Eq)]
struct StoredValue<'a> {
    /// The etcd revision that last modified the value (`mod_revision`).
    revision: u64,
    value: &'a [u8],
}

impl<'a> StoredValue<'a> {
    /// Parses the fields of a `KeyValue` message (`kv.proto` in etcd) that follow the first field,
    /// which is the key.
    fn parse(mut rest: &'a [u8]) -> Option<Self> {
        let mut revision = 0;
        loop {
            let field = decode_varint(&mut rest).ok()?;
            match field {
                // Skip the fields create_revision, version and lease.
                0x10 | 0x20 | 0x30 => {
                    decode_varint(&mut rest).ok()?;
                }
                0x18 => revision = decode_varint(&mut rest).ok()?,
                0x2a => {
                    let size = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                    let value = rest.get(..size)?;
                    return Some(Self { revision, value });
                }
                _ => return None,
            }
        }
    }
}

/// The state of a scan that searches a snapshot in chunks for the etcd keys of the bootstrap data
/// and for encrypted Secrets.
#[derive(Default)]
struct KeyScan {
    tokens: BTreeSet<String>,
    key_offsets: BTreeSet<u64>,
    /// The offset in the snapshot file at which `rest`, the tail of the previous chunk, starts, in
    /// bytes.
    offset: u64,
    encrypted_secrets: bool,
    /// The tail of the previous chunk, which may contain the start of an etcd key.
    rest: Vec<u8>,
}

impl KeyScan {
    fn scan_chunk(&mut self, chunk: &[u8]) {
        let mut text = std::mem::take(&mut self.rest);
        text.extend_from_slice(chunk);

        let key_len = BOOTSTRAP_PREFIX.len() + HASH_DIGITS;
        for at in find_all(&text, BOOTSTRAP_PREFIX) {
            let digits = text.get(at + BOOTSTRAP_PREFIX.len()..at + key_len);
            if let Some(digits) =
                digits.filter(|d| d.iter().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')))
            {
                self.tokens
                    .insert(String::from_utf8_lossy(digits).into_owned());
                self.key_offsets.insert(self.offset + as_offset(at));
            }
        }

        for at in find_all(&text, SECRETS_PREFIX) {
            let head = &text[at..text.len().min(at + SECRET_HEAD_SIZE)];
            self.encrypted_secrets |= is_encrypted(head);
        }

        let scanned = text.len().saturating_sub(SECRET_HEAD_SIZE.max(key_len) - 1);
        self.rest = text.split_off(scanned);
        self.offset += as_offset(scanned);
    }
}

/// Returns the positions of all occurrences of `needle` in `text`, including overlapping ones.
///
/// The release profile optimizes memchr but not this crate, so a loop over the bytes would be slow.
fn find_all(text: &[u8], needle: &[u8]) -> Vec<usize> {
    let finder = Finder::new(needle);
    let find_from = |start: usize| Some(start + finder.find(text.get(start..)?)?);
    std::iter::successors(find_from(0), |at| find_from(*at + 1)).collect()
}

/// Converts a position in an in-memory chunk to a `u64` for use in a file offset.
fn as_offset(position: usize) -> u64 {
    u64::try_from(position).unwrap_or(u64::MAX)
}

/// Returns true if the first Kubernetes value in `head` is encrypted. kube-apiserver prefixes an
/// encrypted value with `k8s:enc:`, and an unencrypted value with `k8s` and a zero byte.
fn is_encrypted(head: &[u8]) -> bool {
    const ENCRYPTED: &[u8] = b"k8s:enc:";
    head.windows(ENCRYPTED.len())
        .find(|text| *text == ENCRYPTED || text.starts_with(b"k8s\0"))
        == Some(ENCRYPTED)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::etcd::shared_files::tests::encrypted;

    fn snapshot(content: &[u8]) -> Vec<u8> {
        let mut text = vec![0; MAGIC_OFFSET];
        text.extend(MAGIC);
        text.extend(content);
        text.resize(text.len().next_multiple_of(512), 0);
        let hash = Sha256::digest(&text);
        text.extend(hash.as_slice());
        text
    }

    fn read(content: &[u8]) -> Result<SnapshotFile> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), content).unwrap();
        SnapshotFile::read(&Machine::at("/"), file.path()).map_err(|mut e| {
            e.message = e
                .message
                .replace(&file.path().display().to_string(), "FILE");
            e
        })
    }

    #[test]
    fn finds_overlapping_occurrences() {
        assert_eq!(find_all(b"/a/a/b/a/", b"/a/"), [0, 2, 6]);
        assert_eq!(find_all(b"/a", b"/a/"), [0_usize; 0]);
    }

    #[test]
    fn detects_encrypted_secrets() {
        let secret = |name: &str, value: &str| {
            format!("\n\u{20}/registry/secrets/default/{name}\u{10}\u{7}*\u{9}{value}")
        };
        let plain = secret("k8s-a", "k8s\0\n\u{c}v1 k8s:enc:");
        let sealed = secret("b", "k8s:enc:aescbc:v1:aescbckey:...");
        let is_detected = |text: &str| read(&snapshot(text.as_bytes())).unwrap().encrypted_secrets;
        assert!(!is_detected(&plain) && is_detected(&sealed));
        assert!(is_detected(&format!("{plain}{sealed}")));
        assert!(!is_detected("/registry/configmaps/a/b k8s:enc:aescbc"));
    }

    #[test]
    fn recognizes_the_token_by_its_hash() {
        // The SHA-256 hash of "s3cret" starts with 1ec1c26b50d5.
        let token = JoinToken::parse("s3cret").unwrap();
        let file = read(&snapshot(b"..../bootstrap/1ec1c26b50d5...")).unwrap();
        assert_eq!(file.accepts_token(&token), Some(true));
        assert_eq!(
            file.accepts_token(&JoinToken::parse("another").unwrap()),
            Some(false)
        );
        let long = JoinToken::parse(&format!("K10{}::server:s3cret", "ab".repeat(32))).unwrap();
        assert_eq!(file.accepts_token(&long), Some(true));
        assert_eq!(read(&snapshot(b"")).unwrap().accepts_token(&token), None);
        assert_eq!(
            read(&snapshot(b"/bootstrap/tokens-are-no"))
                .unwrap()
                .accepts_token(&token),
            None
        );
    }

    /// Returns an etcd entry with bootstrap data that consists of a single file.
    fn bootstrap_entry(revision: u8, token: &str, name: &str, content: &str) -> Vec<u8> {
        let value = encrypted(token, name, content);
        let mut entry = b"\x0a\x17/bootstrap/1ec1c26b50d5\x10\x01\x18".to_vec();
        entry.extend([revision, 0x20, 1, 0x2a]);
        prost::encoding::encode_varint(u64::try_from(value.len()).unwrap(), &mut entry);
        [entry, value].concat()
    }

    #[test]
    fn only_the_private_key_of_the_server_ca_identifies_the_cluster() {
        let belongs = |entries: &[Vec<u8>]| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), snapshot(&entries.concat())).unwrap();
            let token = JoinToken::parse("s3cret").unwrap();
            let read = SnapshotFile::read(&Machine::at("/"), file.path()).unwrap();
            read.has_server_ca_key(&Machine::at("/"), file.path(), &token, b"own")
                .unwrap()
        };
        let own = || bootstrap_entry(3, "s3cret", "ServerCAKey", "own");
        let other = || bootstrap_entry(9, "s3cret", "ServerCAKey", "other");
        assert!(belongs(&[own()]));
        assert!(!belongs(&[other()]));
        assert!(!belongs(&[other(), own()]), "the newest revision counts");
        assert!(!belongs(&[bootstrap_entry(3, "s3cret", "ServerCA", "own")]));
        assert!(!belongs(&[bootstrap_entry(
            3,
            "another",
            "ServerCAKey",
            "own"
        )]));
        assert!(!belongs(&[]));
    }

    #[test]
    fn the_agent_token_comes_from_the_newest_decryptable_revision() {
        let entry = |revision: u8, token: &str, agents: &str| {
            let passwords =
                format!("{agents},node,node,k3s:agent\n{token},server,server,k3s:server\n");
            bootstrap_entry(revision, token, "PasswdFile", &passwords)
        };
        // The padding places the entries in different read chunks.
        let content = [
            entry(9, "s3cret", "newest"),
            vec![b'/'; 3 << 20],
            entry(3, "s3cret", "old"),
            entry(12, "another", "theirs"),
        ];
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), snapshot(&content.concat())).unwrap();
        let read = SnapshotFile::read(&Machine::at("/"), file.path()).unwrap();
        let secret = |token: &str| {
            let token = JoinToken::parse(token).unwrap();
            let secret = read
                .stored_agent_token(&Machine::at("/"), file.path(), &token)
                .unwrap();
            secret.map(|secret| secret.password().to_owned())
        };
        assert_eq!(secret("s3cret").as_deref(), Some("newest"));
        assert_eq!(secret("nobodys"), None);
    }

    #[test]
    fn rejects_files_that_are_not_intact_snapshots() {
        let good = snapshot(b"x");
        let error_message = |content: &[u8]| read(content).unwrap_err().message;
        assert_eq!(error_message(b""), "FILE is not an etcd snapshot");
        assert_eq!(error_message(&[b'x'; 1000]), "FILE is not an etcd snapshot");
        assert_eq!(
            error_message(&[b"PK\x03\x04".as_slice(), &[0; 100]].concat()),
            "FILE is compressed"
        );
        assert_eq!(
            error_message(&good[..good.len() - 1]),
            "FILE is not a complete etcd snapshot: the checksum at the end is missing"
        );
        assert_eq!(
            error_message(&good[..good.len() - 32]),
            "FILE is not a complete etcd snapshot: the checksum at the end is missing"
        );
        let mut bad = good.clone();
        bad[100] ^= 1;
        assert_eq!(error_message(&bad), "FILE is corrupt: checksum mismatch");
    }

    proptest! {
        #[test]
        fn finds_a_key_across_chunk_boundaries(before in 0_usize..40, cuts in prop::collection::vec(1_usize..20, 0..20)) {
            let text = [&vec![b'/'; before][..], b"/bootstrap/0123456789ab", b"/bootstrap"].concat();
            let mut scan = KeyScan::default();
            let mut rest = text.as_slice();
            for cut in cuts {
                let (piece, more) = rest.split_at(cut.min(rest.len()));
                scan.scan_chunk(piece);
                rest = more;
            }
            scan.scan_chunk(rest);
            prop_assert_eq!(scan.tokens.into_iter().collect::<Vec<_>>(), ["0123456789ab"]);
        }
    }
}
