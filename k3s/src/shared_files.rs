//! Files that k3s's servers share: the cluster's keys and passwords, as a server hands them out,
//! and as they lie in etcd, encrypted with the cluster's token.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cluster::JoinToken;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::pbkdf2;
use serde::Deserialize;

use crate::secrets_encryption::is_joining;

const ROUNDS: NonZeroU32 = NonZeroU32::new(4096).unwrap();

/// The passwords of k3s's two users.
#[derive(PartialEq, Eq)]
pub(crate) struct ClusterSecrets {
    /// The servers'.
    pub(crate) server: String,
    /// The agents'.
    pub(crate) node: String,
}

/// A file among those that servers share (k3s's pkg/bootstrap); before 1.23 there was no time with
/// it.
#[derive(Deserialize)]
#[serde(untagged)]
enum SharedFile {
    Plain(String),
    Timed {
        #[serde(rename = "Content")]
        content: String,
    },
}

/// The files that servers share, by k3s's names for them.
#[derive(Default)]
pub(crate) struct SharedFiles(BTreeMap<String, SharedFile>);

impl SharedFiles {
    /// None of them where their form is not known.
    pub(crate) fn parse(answer: &[u8]) -> Self {
        Self(serde_json::from_slice(answer).unwrap_or_default())
    }

    /// True if whoever joins now would make a key for Secrets of its own: the servers have one that
    /// is not in use yet. What they share comes from etcd, where it is not before, or from their
    /// disks.
    pub(crate) fn lack_secrets_key(&self, encrypts: Option<bool>) -> bool {
        let known = self.read("EncryptionConfig").is_some()
            && !self
                .read("EncryptionHash")
                .is_some_and(|state| is_joining(&state));
        encrypts == Some(true) && !self.0.is_empty() && !known
    }

    /// Decrypts what k3s has in etcd (its pkg/cluster/encrypt.go): a salt, a colon, and in base64 a
    /// nonce and the files. None where it was encrypted with another token.
    pub(crate) fn decrypt(sealed: &[u8], token: &JoinToken) -> Option<Self> {
        let (salt, sealed) = std::str::from_utf8(sealed).ok()?.split_once(':')?;
        let mut key = [0; 32];
        let (salt, secret) = (salt.as_bytes(), token.password().as_bytes());
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA1, ROUNDS, salt, secret, &mut key);
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).ok()?);
        let sealed = STANDARD.decode(sealed).ok()?;
        let (nonce, sealed) = sealed.split_first_chunk()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let mut files = sealed.to_vec();
        let files = key.open_in_place(nonce, Aad::empty(), &mut files).ok()?;
        Some(Self::parse(files))
    }

    /// Returns true if `key` is the private key of the server CA in these files.
    pub(crate) fn has_server_ca_key(&self, key: &[u8]) -> bool {
        self.read("ServerCAKey")
            .is_some_and(|stored| !stored.is_empty() && stored.trim_ascii() == key.trim_ascii())
    }

    fn read(&self, name: &str) -> Option<Vec<u8>> {
        let (SharedFile::Plain(text) | SharedFile::Timed { content: text }) = self.0.get(name)?;
        STANDARD.decode(text).ok()
    }
}

/// From the file `PasswdFile`.
pub(crate) fn parse_secrets(shared: &SharedFiles) -> Option<ClusterSecrets> {
    let text = String::from_utf8(shared.read("PasswdFile")?).ok()?;
    Some(ClusterSecrets {
        server: password_of(&text, "server")?.to_owned(),
        node: password_of(&text, "node")?.to_owned(),
    })
}

/// Password of a user in k3s's `passwd`: `password,user,uid,group` a line.
fn password_of<'a>(text: &'a str, user: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        let mut fields = line.split(',');
        let password = fields.next()?;
        (fields.next()? == user).then_some(password)
    })
}

/// The same text with another password for the agents.
pub(crate) fn with_agents_password(text: &str, password: &str) -> String {
    let lines = text.lines().map(|line| match line.split_once(',') {
        Some((_, rest)) if rest.starts_with("node,") => format!("{password},{rest}\n"),
        _ => format!("{line}\n"),
    });
    lines.collect()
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
            ROUNDS,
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
    fn the_agents_secret_is_among_what_servers_share() {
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
    fn nobody_joins_while_the_key_for_secrets_is_handed_out() {
        let shared = |state: Option<&str>| {
            let mut files = json!({"PasswdFile": ""});
            if let Some(state) = state {
                files["EncryptionConfig"] = STANDARD.encode("{}").into();
                files["EncryptionHash"] = STANDARD.encode(state).into();
            }
            SharedFiles::parse(files.to_string().as_bytes())
        };
        assert!(shared(None).lack_secrets_key(Some(true)));
        assert!(shared(Some("smartup-ab")).lack_secrets_key(Some(true)));
        assert!(!shared(Some("start-ab")).lack_secrets_key(Some(true)));
        assert!(!shared(None).lack_secrets_key(Some(false)));
        assert!(!SharedFiles::parse(b"of another form").lack_secrets_key(Some(true)));
    }

    #[test]
    fn the_agents_password_is_replaced_and_nothing_else() {
        let before = "a1,node,node,k3s:agent\ns2,server,server,k3s:server\n";
        let after = with_agents_password(before, "b3");
        assert_eq!(
            after,
            "b3,node,node,k3s:agent\ns2,server,server,k3s:server\n"
        );
    }
}
