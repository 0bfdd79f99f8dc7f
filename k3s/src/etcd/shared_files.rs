//! The bootstrap data that k3s servers share, which contains the cluster's keys and passwords. A
//! server returns the data to a joining server, and etcd stores the data encrypted with the server
//! token.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use config::JoinToken;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::pbkdf2;
use serde::Deserialize;

const PBKDF2_ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).unwrap();

/// The passwords of the k3s users `server` and `node`.
#[derive(PartialEq, Eq)]
pub(crate) struct ClusterSecrets {
    /// The password of the k3s user `server`, which is part of the server token.
    pub(crate) server: String,
    /// The password of the k3s user `node`, which is part of the agent token.
    pub(crate) node: String,
}

/// A file in the bootstrap data (`pkg/bootstrap` in k3s). Releases before 1.23 store the content
/// without a timestamp.
#[derive(Deserialize)]
#[serde(untagged)]
enum SharedFile {
    Plain(String),
    Timed {
        #[serde(rename = "Content")]
        content: String,
    },
}

/// The files in the bootstrap data, indexed by the names that k3s uses.
#[derive(Default)]
pub(crate) struct SharedFiles(BTreeMap<String, SharedFile>);

impl SharedFiles {
    /// Parses the bootstrap data from JSON. The result is empty if the format is unknown.
    pub(crate) fn parse(json: &[u8]) -> Self {
        Self(serde_json::from_slice(json).unwrap_or_default())
    }

    /// Returns true if a server that joins now would generate its own encryption key for Secrets,
    /// because the existing servers run with `--secrets-encryption` but share no key.
    pub(crate) fn lack_secrets_key(&self, encrypts: Option<bool>) -> bool {
        let known = self.read("EncryptionConfig").is_some();
        encrypts == Some(true) && !self.0.is_empty() && !known
    }

    /// Decrypts the bootstrap data that k3s stores in etcd (`pkg/cluster/encrypt.go`). The format
    /// is a salt, a colon, and the base64 encoding of the nonce and the encrypted files. Returns
    /// `None` if the data was encrypted with another token.
    pub(crate) fn decrypt(sealed: &[u8], token: &JoinToken) -> Option<Self> {
        let (salt, sealed) = std::str::from_utf8(sealed).ok()?.split_once(':')?;

        let mut key = [0; 32];
        let salt = salt.as_bytes();
        let secret = token.password().as_bytes();
        pbkdf2::derive(
            pbkdf2::PBKDF2_HMAC_SHA1,
            PBKDF2_ITERATIONS,
            salt,
            secret,
            &mut key,
        );
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).ok()?);

        let sealed = STANDARD.decode(sealed).ok()?;
        let (nonce, sealed) = sealed.split_first_chunk()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let mut files = sealed.to_vec();
        let files = key.open_in_place(nonce, Aad::empty(), &mut files).ok()?;
        Some(Self::parse(files))
    }

    pub(crate) fn has_server_ca_key(&self, key: &[u8]) -> bool {
        self.read("ServerCAKey")
            .is_some_and(|stored| !stored.is_empty() && stored.trim_ascii() == key.trim_ascii())
    }

    fn read(&self, name: &str) -> Option<Vec<u8>> {
        let (SharedFile::Plain(text) | SharedFile::Timed { content: text }) = self.0.get(name)?;
        STANDARD.decode(text).ok()
    }
}

/// Extracts the server and agent passwords from the bootstrap file `PasswdFile`.
pub(crate) fn parse_secrets(shared: &SharedFiles) -> Option<ClusterSecrets> {
    let text = String::from_utf8(shared.read("PasswdFile")?).ok()?;
    Some(ClusterSecrets {
        server: password_of(&text, "server")?.to_owned(),
        node: password_of(&text, "node")?.to_owned(),
    })
}

/// Returns the password of `user` in the `passwd` file of k3s. Each line has the format
/// `password,user,uid,group`.
fn password_of<'a>(text: &'a str, user: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        let mut fields = line.split(',');
        let password = fields.next()?;
        (fields.next()? == user).then_some(password)
    })
}

/// Returns the text of the `passwd` file of k3s with the password of `user` replaced.
pub(crate) fn with_password(text: &str, user: &str, password: &str) -> String {
    text.lines()
        .map(|line| match line.split_once(',') {
            Some((_, rest)) if rest.split(',').next() == Some(user) => {
                format!("{password},{rest}\n")
            }
            _ => format!("{line}\n"),
        })
        .collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the bootstrap data that k3s stores in etcd for a single file.
    pub(crate) fn encrypted(token: &str, name: &str, content: &str) -> Vec<u8> {
        let files = json!({ name: { "Timestamp": "2026-01-01T00:00:00Z", "Content": STANDARD.encode(content) } });
        let (mut key, nonce) = ([0; 32], [7; 12]);
        pbkdf2::derive(
            pbkdf2::PBKDF2_HMAC_SHA1,
            PBKDF2_ITERATIONS,
            b"a1b2",
            token.as_bytes(),
            &mut key,
        );
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).unwrap());
        let mut sealed = files.to_string().into_bytes();
        let used = Nonce::assume_unique_for_key(nonce);
        key.seal_in_place_append_tag(used, Aad::empty(), &mut sealed)
            .unwrap();
        let sealed = [nonce.as_slice(), &sealed].concat();
        format!("a1b2:{}", STANDARD.encode(sealed)).into_bytes()
    }

    #[test]
    fn parses_the_passwords_from_the_bootstrap_data() {
        let passwords = STANDARD.encode("a1,node,node,k3s:agent\ns2,server,server,k3s:server\n");
        for file in [
            format!("\"{passwords}\""),
            format!("{{\"Timestamp\":\"2026-01-01T00:00:00Z\",\"Content\":\"{passwords}\"}}"),
        ] {
            let shared = format!("{{\"ServerCA\":\"eA==\",\"PasswdFile\":{file}}}");
            let secrets = parse_secrets(&SharedFiles::parse(shared.as_bytes())).unwrap();
            assert_eq!(
                (secrets.node.as_str(), secrets.server.as_str()),
                ("a1", "s2")
            );
        }
        assert!(parse_secrets(&SharedFiles::default()).is_none());
    }

    #[test]
    fn detects_that_the_servers_share_no_encryption_key() {
        let shared = |name: &str| {
            let files = json!({ name: STANDARD.encode("{}") });
            SharedFiles::parse(files.to_string().as_bytes())
        };
        assert!(shared("PasswdFile").lack_secrets_key(Some(true)));
        assert!(!shared("EncryptionConfig").lack_secrets_key(Some(true)));
        assert!(!shared("PasswdFile").lack_secrets_key(Some(false)));
        assert!(!SharedFiles::parse(b"of another form").lack_secrets_key(Some(true)));
    }

    #[test]
    fn replaces_only_the_agent_password() {
        let before = "a1,node,node,k3s:agent\ns2,server,server,k3s:server\n";
        let after = with_password(before, "node", "b3");
        assert_eq!(
            after,
            "b3,node,node,k3s:agent\ns2,server,server,k3s:server\n"
        );
    }
}
