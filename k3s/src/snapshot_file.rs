//! Reading a snapshot of etcd before it is restored.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;

use cluster::JoinToken;
use engine::{Context as _, Error, Result, encode_hex, read_optional};
use prost::encoding::decode_varint;
use sha2::{Digest as _, Sha256};

use crate::paths;
use crate::shared_files::{SharedFiles, parse_secrets};

/// Bytes of bbolt's first page after its 16 bytes of head: its magic number, then the version of
/// its format (bbolt's page.go, db.go).
const MAGIC: [u8; 8] = [0xed, 0xda, 0x0c, 0xed, 2, 0, 0, 0];
/// Offset of those bytes.
const AT: usize = 16;
/// etcd's databases are whole pages, of at least this size in bytes; behind the last one a snapshot
/// has its SHA-256.
const PAGE: u64 = 512;
const HASH: u64 = 32;
/// Under this key k3s keeps the cluster's keys, encrypted with the token, and after it 12 digits of
/// the token's SHA-256 (its pkg/cluster/encrypt.go).
const KEY: &[u8] = b"/bootstrap/";
const DIGITS: usize = 12;
/// Under such keys Kubernetes keeps Secrets. What follows within this many bytes is the rest of the
/// key, etcd's numbers, and the begin of the value.
const SECRETS: &[u8] = b"/registry/secrets/";
const SECRET_HEAD: usize = 512;

/// Content of a snapshot, as far as it matters before it is restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotFile {
    /// Hashes of the tokens that encrypt the cluster's keys in it. None in those of k3s before
    /// 1.20.8.
    tokens: BTreeSet<String>,
    /// True if a Secret is encrypted in it: then k3s can only read it with `--secrets-encryption`.
    pub encrypted_secrets: bool,
    /// Offsets in bytes at which the names of those keys begin.
    keys_at: BTreeSet<u64>,
}

impl SnapshotFile {
    /// Reads a file, makes sure that it is a whole snapshot of etcd, and looks for what tells its
    /// token.
    ///
    /// # Errors
    /// Invalid when it is none, or damaged.
    pub fn read(path: &Path) -> Result<Self> {
        let shown = path.display();
        let what = format!("cannot read {shown}");
        let mut file = File::open(path).context(&what)?;
        let size = file.metadata().context(&what)?.len();
        let mut head = [0; AT + MAGIC.len()];
        let n = file.read(&mut head).context(&what)?;
        if head.starts_with(b"PK\x03\x04") {
            return Err(Error::invalid(format!("{shown} is compressed")).hint(
                "extract the snapshot with `unzip`, then pass the path of the extracted file",
            ));
        }
        if n < head.len() || head[AT..] != MAGIC {
            return Err(Error::invalid(format!("{shown} is not an etcd snapshot"))
                .hint("list the available snapshots with `smartup snapshot list`"));
        }
        if size % PAGE != HASH {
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
        let mut left = size - HASH - u64::try_from(n).unwrap_or(0);
        let mut chunk = vec![0; 1 << 20];
        while left > 0 {
            let most = usize::try_from(left).map_or(chunk.len(), |left| left.min(chunk.len()));
            let n = file.read(&mut chunk[..most]).context(&what)?;
            if n == 0 {
                return Err(Error::failed(format!(
                    "{shown} was truncated while smartup was reading it"
                )));
            }
            hash.update(&chunk[..n]);
            found.scan_piece(&chunk[..n]);
            left -= u64::try_from(n).unwrap_or(left);
        }
        let mut said = Vec::new();
        file.read_to_end(&mut said).context(&what)?;
        if said != hash.finalize().as_slice() {
            return Err(
                Error::invalid(format!("{shown} is corrupt: checksum mismatch"))
                    .hint("copy the snapshot again, or use another snapshot"),
            );
        }
        Ok(Self {
            tokens: found.tokens,
            encrypted_secrets: found.encrypted_secrets,
            keys_at: found.keys_at,
        })
    }

    /// The agents' secret that the cluster had, from a snapshot at `path` that was read to this.
    /// None in those of k3s before 1.20.8, and where the token is another one.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn agents_secret(&self, path: &Path, token: &JoinToken) -> Result<Option<JoinToken>> {
        let files = self.shared_files(path, token)?;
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
    pub fn belongs_to_this_cluster(&self, path: &Path, token: &JoinToken) -> Result<bool> {
        match read_optional(&paths::server_ca().with_extension("key"))? {
            Some(key) => self.has_server_ca_key(path, token, &key.content),
            None => Ok(false),
        }
    }

    fn has_server_ca_key(&self, path: &Path, token: &JoinToken, key: &[u8]) -> Result<bool> {
        let files = self.shared_files(path, token)?;
        Ok(files.is_some_and(|files| files.has_server_ca_key(key)))
    }

    /// Returns the newest revision of the bootstrap data that `token` decrypts.
    fn shared_files(&self, path: &Path, token: &JoinToken) -> Result<Option<SharedFiles>> {
        let what = format!("cannot read {}", path.display());
        let mut file = File::open(path).context(&what)?;
        let mut newest = None;
        for at in &self.keys_at {
            let mut entry = Vec::new();
            file.seek(SeekFrom::Start(*at)).context(&what)?;
            let mut rest = file.by_ref().take(SHARED_FILES);
            rest.read_to_end(&mut entry).context(&what)?;
            let entry = entry.get(KEY.len() + DIGITS..).and_then(StoredValue::parse);
            let Some(StoredValue { revision, value }) = entry else {
                continue;
            };
            // older ones lie there until etcd is defragmented
            let is_newer = newest.as_ref().is_none_or(|(known, _)| revision > *known);
            if let Some(files) = SharedFiles::decrypt(value, token).filter(|_| is_newer) {
                newest = Some((revision, files));
            }
        }
        Ok(newest.map(|(_, files)| files))
    }

    /// Compares a token with the one that encrypts the cluster's keys in it; None when it has no
    /// such keys, so that nobody can tell.
    pub fn accepts_token(&self, token: &JoinToken) -> Option<bool> {
        // older releases hashed the long form
        let fits = [token.password(), token.expose()]
            .into_iter()
            .any(|t| self.tokens.contains(&short_hash(t)));
        (!self.tokens.is_empty()).then_some(fits)
    }
}

/// The first digits of a token's SHA-256, by which k3s names its key in etcd.
fn short_hash(text: &str) -> String {
    encode_hex(&Sha256::digest(text.as_bytes()))
        .chars()
        .take(DIGITS)
        .collect::<String>()
}

/// Limit of the size of the cluster's keys and passwords in etcd, in bytes: some ten times theirs.
const SHARED_FILES: u64 = 256 << 10;

/// A value of etcd's, from what follows its key in the database.
#[derive(Debug, PartialEq, Eq)]
struct StoredValue<'a> {
    /// etcd's number of the change that made it.
    revision: u64,
    value: &'a [u8],
}

impl<'a> StoredValue<'a> {
    /// The rest of a `KeyValue` (etcd's kv.proto) behind its first field, the key.
    fn parse(mut rest: &'a [u8]) -> Option<Self> {
        let mut revision = 0;
        loop {
            let field = decode_varint(&mut rest).ok()?;
            match field {
                // create_revision, version, lease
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

/// Looks for k3s's key, and for Secrets, in pieces of a file.
#[derive(Default)]
struct KeyScan {
    tokens: BTreeSet<String>,
    keys_at: BTreeSet<u64>,
    /// Offset of `rest` in the file.
    offset: u64,
    encrypted_secrets: bool,
    /// The end of the last piece, in which a key may have begun.
    rest: Vec<u8>,
}

impl KeyScan {
    fn scan_piece(&mut self, piece: &[u8]) {
        let mut text = std::mem::take(&mut self.rest);
        text.extend_from_slice(piece);
        let whole = KEY.len() + DIGITS;
        for (at, _) in text.iter().enumerate().filter(|(_, b)| **b == KEY[0]) {
            let digits = text
                .get(at..at + whole)
                .filter(|t| t.starts_with(KEY))
                .map(|t| &t[KEY.len()..]);
            if let Some(digits) =
                digits.filter(|d| d.iter().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')))
            {
                self.tokens
                    .insert(String::from_utf8_lossy(digits).into_owned());
                self.keys_at.insert(self.offset + as_offset(at));
            }
            let head = &text[at..text.len().min(at + SECRET_HEAD)];
            self.encrypted_secrets |= head.starts_with(SECRETS) && is_encrypted(head);
        }
        let scanned = text.len().saturating_sub(SECRET_HEAD.max(whole) - 1);
        self.rest = text.split_off(scanned);
        self.offset += as_offset(scanned);
    }
}

/// Position in a piece of a file that is read into memory.
fn as_offset(position: usize) -> u64 {
    u64::try_from(position).unwrap_or(u64::MAX)
}

/// True if the first value there is encrypted: kube-apiserver begins it with `k8s:enc:` then, and
/// with `k8s` and a zero otherwise.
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
    use crate::shared_files::tests::encrypted;

    fn snapshot(with: &[u8]) -> Vec<u8> {
        let mut text = vec![0; AT];
        text.extend(MAGIC);
        text.extend(with);
        text.resize(text.len().next_multiple_of(512), 0);
        let hash = Sha256::digest(&text);
        text.extend(hash.as_slice());
        text
    }

    fn read(content: &[u8]) -> Result<SnapshotFile> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), content).unwrap();
        SnapshotFile::read(file.path()).map_err(|mut e| {
            e.what = e.what.replace(&file.path().display().to_string(), "FILE");
            e
        })
    }

    #[test]
    fn tells_whether_secrets_are_encrypted() {
        let secret = |name: &str, value: &str| {
            format!("\n\u{20}/registry/secrets/default/{name}\u{10}\u{7}*\u{9}{value}")
        };
        let plain = secret("k8s-a", "k8s\0\n\u{c}v1 k8s:enc:");
        let sealed = secret("b", "k8s:enc:aescbc:v1:aescbckey:...");
        let tell = |text: &str| read(&snapshot(text.as_bytes())).unwrap().encrypted_secrets;
        assert!(!tell(&plain) && tell(&sealed));
        assert!(tell(&format!("{plain}{sealed}")));
        assert!(!tell("/registry/configmaps/a/b k8s:enc:aescbc"));
    }

    #[test]
    fn tells_the_token() {
        // sha256("s3cret") begins with 1ec1c26b50d5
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
            let read = SnapshotFile::read(file.path()).unwrap();
            read.has_server_ca_key(file.path(), &token, b"own").unwrap()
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
    fn the_agents_secret_is_the_newest_that_the_token_opens() {
        let entry = |revision: u8, token: &str, agents: &str| {
            let passwords =
                format!("{agents},node,node,k3s:agent\n{token},server,server,k3s:server\n");
            bootstrap_entry(revision, token, "PasswdFile", &passwords)
        };
        // further apart than what is read at once
        let content = [
            entry(9, "s3cret", "newest"),
            vec![b'/'; 3 << 20],
            entry(3, "s3cret", "old"),
            entry(12, "another", "theirs"),
        ];
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), snapshot(&content.concat())).unwrap();
        let read = SnapshotFile::read(file.path()).unwrap();
        let secret = |token: &str| {
            let token = JoinToken::parse(token).unwrap();
            let secret = read.agents_secret(file.path(), &token).unwrap();
            secret.map(|secret| secret.password().to_owned())
        };
        assert_eq!(secret("s3cret").as_deref(), Some("newest"));
        assert_eq!(secret("nobodys"), None);
    }

    #[test]
    fn takes_nothing_else_for_a_snapshot() {
        let good = snapshot(b"x");
        let says = |content: &[u8]| read(content).unwrap_err().what;
        assert_eq!(says(b""), "FILE is not an etcd snapshot");
        assert_eq!(says(&[b'x'; 1000]), "FILE is not an etcd snapshot");
        assert_eq!(
            says(&[b"PK\x03\x04".as_slice(), &[0; 100]].concat()),
            "FILE is compressed"
        );
        assert_eq!(
            says(&good[..good.len() - 1]),
            "FILE is not a complete etcd snapshot: the checksum at the end is missing"
        );
        assert_eq!(
            says(&good[..good.len() - 32]),
            "FILE is not a complete etcd snapshot: the checksum at the end is missing"
        );
        let mut bad = good.clone();
        bad[100] ^= 1;
        assert_eq!(says(&bad), "FILE is corrupt: checksum mismatch");
    }

    proptest! {
        #[test]
        fn a_key_is_found_however_the_file_is_cut(before in 0_usize..40, cuts in prop::collection::vec(1_usize..20, 0..20)) {
            let text = [&vec![b'/'; before][..], b"/bootstrap/0123456789ab", b"/bootstrap"].concat();
            let mut scan = KeyScan::default();
            let mut rest = text.as_slice();
            for cut in cuts {
                let (piece, more) = rest.split_at(cut.min(rest.len()));
                scan.scan_piece(piece);
                rest = more;
            }
            scan.scan_piece(rest);
            prop_assert_eq!(scan.tokens.into_iter().collect::<Vec<_>>(), ["0123456789ab"]);
        }
    }
}
