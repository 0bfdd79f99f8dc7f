//! Join tokens. The long form is `K10<sha256 of the CA bundle>::<credentials>`, and the short form
//! contains only the credentials. The credentials are either a bootstrap token or a password. In
//! the long form, a user name precedes the password.

use anyhow::{Result, bail};
use sha2::{Digest, Sha256};
use std::fmt::Write as _;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// The password of the user `server` or `node`.
    Password { user: String, password: String },
    /// A bootstrap token in the form `id.secret`. A bootstrap token admits agent nodes and can
    /// expire.
    Bootstrap(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The hash of the CA bundle in lowercase hexadecimal, or `None` for a token in the short form.
    pub ca_hash: Option<String>,
    /// The password or bootstrap token that the join token contains.
    pub credentials: Credentials,
}

impl Token {
    /// Parses a join token. A password is assigned to `user`, even if the long form names another
    /// user.
    ///
    /// # Errors
    /// Fails if a token in the long form contains no credentials.
    pub fn parse(text: &str, user: &str) -> Result<Self> {
        let text = text.trim();
        let (hash, rest) = match text.strip_prefix("K10") {
            Some(long) => long.split_once("::").unwrap_or(("", long)),
            None => ("", text),
        };
        let credentials = if is_bootstrap(rest) {
            Credentials::Bootstrap(rest.to_owned())
        } else {
            let password = match (text.starts_with("K10"), rest.split_once(':')) {
                (false, _) => rest,
                (true, Some((_, password))) => password,
                (true, None) => bail!("invalid token CA hash length"),
            };
            Credentials::Password {
                user: user.to_owned(),
                password: password.to_owned(),
            }
        };
        Ok(Self {
            ca_hash: (!hash.is_empty()).then(|| hash.to_owned()),
            credentials,
        })
    }

    /// Returns the password in a server token.
    ///
    /// # Errors
    /// Fails if `text` is a bootstrap token, or if [`Token::parse`] fails.
    pub fn secret(text: &str) -> Result<String> {
        match Self::parse(text, "server")?.credentials {
            Credentials::Password { password, .. } => Ok(password),
            Credentials::Bootstrap(_) => {
                bail!(
                    "failed to normalize server token; must be in format K10<CA-HASH>::<USERNAME>:<PASSWORD> or <PASSWORD>"
                )
            }
        }
    }

    /// Formats a join token in the long form, `K10<CA hash>::<user>:<password>`.
    pub fn long(user: &str, password: &str, ca_bundle: &[u8]) -> String {
        format!("K10{}::{user}:{password}", hash(ca_bundle))
    }
}

/// Returns whether `text` is a bootstrap token: 6 lowercase letters or digits, a dot, and 16
/// lowercase letters or digits.
pub fn is_bootstrap(text: &str) -> bool {
    let valid = |part: &str, length| {
        part.len() == length
            && part
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
    };
    text.split_once('.')
        .is_some_and(|(id, secret)| valid(id, 6) && valid(secret, 16))
}

/// Returns the SHA-256 hash of the given bytes in hexadecimal. For a join token, the bytes are the
/// CA bundle exactly as `/cacerts` serves the bundle.
pub fn hash(ca_bundle: &[u8]) -> String {
    hex(&Sha256::digest(ca_bundle))
}

/// Encodes `bytes` in lowercase hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
            // Writing to a String cannot fail.
            let _ = write!(text, "{byte:02x}");
            text
        })
}

/// Returns `n` random bytes in hexadecimal.
///
/// # Errors
/// Fails if the kernel cannot provide random bytes.
pub fn random_hex(n: usize) -> anyhow::Result<String> {
    let mut bytes = vec![0; n];
    getrandom::fill(&mut bytes).map_err(|e| anyhow::anyhow!("cannot get randomness: {e}"))?;
    Ok(hex(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_short_long_and_bootstrap_tokens() {
        let password = |user: &str, password: &str| Credentials::Password {
            user: user.to_owned(),
            password: password.to_owned(),
        };
        let short = Token::parse("secret", "node").unwrap();
        assert_eq!(
            short,
            Token {
                ca_hash: None,
                credentials: password("node", "secret")
            }
        );
        let long = Token::long("server", "a:b", b"bundle");
        assert_eq!(
            Token::parse(&long, "node").unwrap(),
            Token {
                ca_hash: Some(hash(b"bundle")),
                credentials: password("node", "a:b")
            }
        );
        assert!(Token::parse("K10abc", "node").is_err());
        let bootstrap = format!("K10{}::abcdef.0123456789abcdef", hash(b"bundle"));
        assert_eq!(
            Token::parse(&bootstrap, "node").unwrap().credentials,
            Credentials::Bootstrap("abcdef.0123456789abcdef".to_owned())
        );
        assert!(Token::secret(&bootstrap).is_err());
        assert_eq!(Token::secret(&long).unwrap(), "a:b");
    }
}
