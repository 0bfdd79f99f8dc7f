//! The k3s token and the VRRP password.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use secrecy::{ExposeSecret, SecretString};
use sha2::{Digest, Sha256};

use crate::InvalidInput;

/// A k3s token, with which a node joins a cluster.
///
/// The short format is only a password. The secure format
/// `K10<sha256 of the CA bundle>::<user>:<password>` also pins the CA. A bootstrap token can
/// replace the user and the password.
///
/// The password of the user `server` lets a host join as a server, and therefore gives access to
/// all keys of the cluster. The password of the user `node` and bootstrap tokens admit only agent
/// nodes (docs.k3s.io/cli/token).
///
/// `Debug` redacts the token, and the type does not implement `Display`. Use [`JoinToken::expose`]
/// to read the value.
///
/// # Examples
/// ```
/// use config::JoinToken;
///
/// let ca_hash = "ab".repeat(32);
/// let token = JoinToken::parse(&format!("K10{ca_hash}::server:s3cret"))?;
/// assert_eq!(token.ca_hash(), Some(ca_hash));
/// assert_eq!(token.password(), "s3cret");
/// assert!(!format!("{token:?}").contains("s3cret"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct JoinToken(SecretString);

impl JoinToken {
    /// Parses the content of a token file, which is a single line. Ignores surrounding whitespace.
    ///
    /// # Errors
    /// Fails if the token is empty, because k3s would then start a new cluster. Fails if the token
    /// contains whitespace, quotes, control characters or other characters that are unsafe in an
    /// environment file. Fails if the token is an incomplete token in the secure format.
    pub fn parse(text: &str) -> Result<Self, InvalidInput> {
        let bad = |reason: &str| Err(InvalidInput::invalid_secret("token", reason));
        let text = text.trim();
        if text.is_empty() {
            return bad("must not be empty");
        }
        if text
            .chars()
            .any(|c| c.is_whitespace() || c.is_control() || "\"'\\`$#".contains(c))
        {
            return bad(
                "must not contain whitespace, quotes, '\\', '`', '$' or '#', which are unsafe in \
                 an environment file",
            );
        }

        let token = Self(text.to_owned().into());
        if text.starts_with("K10") {
            if token.ca_hash().is_none() {
                return bad(
                    "a token that starts with K10 must have the form K10<sha256>::<user>:<secret> \
                     or K10<sha256>::<id>.<secret>; check whether the token is truncated",
                );
            }
        } else if text.contains("::") {
            return bad(
                "a token that contains '::' must start with K10; check whether the token is \
                 truncated",
            );
        }

        Ok(token)
    }

    /// Generates a random 128-bit token, encoded as 32 hexadecimal digits.
    ///
    /// # Errors
    /// Fails if the random number generator of the operating system is unavailable.
    pub fn generate() -> Result<Self, getrandom::Error> {
        let mut bytes = [0_u8; 16];
        getrandom::fill(&mut bytes)?;
        Ok(Self(encode_hex(&bytes).into()))
    }

    /// Returns the k3s token in plain text. Use the value only in requests and in files with
    /// mode 0600.
    pub fn expose(&self) -> &str {
        self.0.expose_secret()
    }

    /// Returns the CA hash of a token in the secure format, in lowercase. Returns `None` for a
    /// token in the short format.
    pub fn ca_hash(&self) -> Option<String> {
        let (hash, rest) = self.expose().strip_prefix("K10")?.split_once("::")?;
        let has_password = rest
            .split_once(':')
            .is_some_and(|(user, secret)| !user.is_empty() && !secret.is_empty());
        let is_valid = hash.len() == 64
            && hash.bytes().all(|b| b.is_ascii_hexdigit())
            && (has_password || bootstrap_id(rest).is_some());
        is_valid.then(|| hash.to_ascii_lowercase())
    }

    /// Returns the part of the token that k3s authenticates: the password, or the complete
    /// bootstrap token.
    pub fn password(&self) -> &str {
        let credentials = match self.ca_hash() {
            Some(_) => self.expose().split_once("::").map_or("", |(_, rest)| rest),
            None => return self.expose(),
        };
        match credentials.split_once(':') {
            Some((_, password)) => password,
            None => credentials,
        }
    }

    /// Returns the ID of a bootstrap token, or `None` for any other token. The ID is not a secret.
    pub fn bootstrap_id(&self) -> Option<&str> {
        bootstrap_id(self.password())
    }

    /// Returns an agent token with the password `secret`. If this token pins a CA, the agent token
    /// uses the secure format and pins the same CA.
    ///
    /// # Errors
    /// Fails if [`JoinToken::parse`] rejects the resulting token.
    pub fn to_agent_token(&self, secret: &str) -> Result<Self, InvalidInput> {
        match self.ca_hash() {
            Some(hash) => Self::parse(&format!("K10{hash}::node:{secret}")),
            None => Self::parse(secret),
        }
    }

    /// Returns the part of `ca_bundle` that matches the CA hash in the token, in PEM format. Returns
    /// `None` if nothing matches or the token has no hash. `ca_bundle` must be the exact response
    /// body of `/cacerts`.
    ///
    /// For a rotated or custom CA, k3s hashes only the DER encoding of the root certificate (`hashCA`
    /// in `pkg/clientaccess/token.go`). The other certificates in such a bundle must not be trusted.
    pub fn pinned_ca(&self, ca_bundle: &[u8]) -> Option<Vec<u8>> {
        const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
        const END: &str = "-----END CERTIFICATE-----";

        let hash = self.ca_hash()?;
        let is_pinned = |bytes: &[u8]| hash == encode_hex(&Sha256::digest(bytes));
        if is_pinned(ca_bundle) {
            return Some(ca_bundle.to_vec());
        }

        str::from_utf8(ca_bundle)
            .ok()?
            .split(BEGIN)
            .find_map(|block| {
                let body: String = block.split_once(END)?.0.split_whitespace().collect();
                let der = BASE64_STANDARD.decode(&body).ok()?;
                is_pinned(&der).then(|| format!("{BEGIN}\n{body}\n{END}\n").into_bytes())
            })
    }
}

/// Returns the token ID if `text` is a bootstrap token, which consists of 6 letters or digits, a
/// dot, and 16 letters or digits
/// (kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens).
fn bootstrap_id(text: &str) -> Option<&str> {
    let (id, secret) = text.split_once('.')?;
    (is_bootstrap_part(id, 6) && is_bootstrap_part(secret, 16)).then_some(id)
}

/// Returns true if `part` consists of exactly `length` lowercase letters and digits.
fn is_bootstrap_part(part: &str, length: usize) -> bool {
    part.len() == length
        && part
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
}

fn encode_hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    bytes
        .iter()
        .flat_map(|b| [b >> 4, b & 15])
        .map(|n| char::from(DIGITS[usize::from(n)]))
        .collect()
}

/// The password for VRRP version 2, which is sent in plain text. The password has at most 8
/// characters, because keepalived truncates longer passwords.
///
/// # Examples
/// ```
/// use config::AuthPass;
///
/// assert_eq!(AuthPass::parse("s3cret")?.expose(), "s3cret");
///
/// // The error does not contain the rejected password.
/// let error = AuthPass::parse("longer-than-8-characters").unwrap_err();
/// assert_eq!(error.value, "(redacted)");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct AuthPass(SecretString);

impl AuthPass {
    /// Parses the content of a VRRP password file, which is a single line. Ignores surrounding
    /// whitespace.
    ///
    /// # Errors
    /// Fails if the password is empty, is longer than 8 characters, or contains a character that is
    /// unsafe in the keepalived config.
    pub fn parse(text: &str) -> Result<Self, InvalidInput> {
        let bad = |reason: &str| Err(InvalidInput::invalid_secret("VRRP password", reason));
        let text = text.trim();
        if text.is_empty() {
            return bad("must not be empty");
        }
        if text.len() > 8 {
            return bad(
                "must be at most 8 characters long, because keepalived truncates longer passwords",
            );
        }
        if !text.bytes().all(|b| b.is_ascii_graphic())
            || text.contains(['"', '#', '!', '{', '}', '$', '@', '\\', '~'])
        {
            return bad("must be printable ASCII without spaces or any of \" # ! { } $ @ \\ ~");
        }
        Ok(Self(text.to_owned().into()))
    }

    /// Returns the VRRP password in plain text.
    pub fn expose(&self) -> &str {
        self.0.expose_secret()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn the_secure_token_format_pins_the_ca() {
        let t = JoinToken::parse(&format!("K10{HASH}::server:s3cret\n")).unwrap();
        assert_eq!(t.ca_hash().unwrap(), HASH);
        assert_eq!(t.password(), "s3cret");
        assert_eq!(t.pinned_ca(b""), Some(Vec::new()));
        assert_eq!(t.pinned_ca(b"x"), None);
        let t = JoinToken::parse("mysecret").unwrap();
        assert_eq!(
            (t.ca_hash(), t.password(), t.pinned_ca(b"")),
            (None, "mysecret", None)
        );
    }

    #[test]
    fn only_the_pinned_root_of_a_bundle_is_trusted() {
        let pem = |der: &str| {
            let body = BASE64_STANDARD.encode(der);
            format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n")
        };
        let hash = encode_hex(&Sha256::digest("root"));
        let token = JoinToken::parse(&format!("K10{hash}::server:s3cret")).unwrap();

        let bundle = ["intermediate", "root", "foreign"].map(pem).concat();
        assert_eq!(
            token.pinned_ca(bundle.as_bytes()),
            Some(pem("root").into_bytes())
        );
        assert_eq!(token.pinned_ca(pem("foreign").as_bytes()), None);
    }

    #[test]
    fn bootstrap_tokens_have_an_id() {
        let bare = "abcdef.0123456789abcdef";
        let t = JoinToken::parse(&format!("K10{HASH}::{bare}")).unwrap();
        assert_eq!(
            (t.ca_hash().as_deref(), t.password(), t.bootstrap_id()),
            (Some(HASH), bare, Some("abcdef"))
        );
        let bare = JoinToken::parse(bare).unwrap();
        assert_eq!(bare.bootstrap_id(), Some("abcdef"));
        let password = JoinToken::parse("abcdef.0123456789abcdeX").unwrap();
        assert_eq!(password.bootstrap_id(), None);
        let agent_token = t.to_agent_token("s3cret").unwrap();
        assert_eq!(agent_token.expose(), format!("K10{HASH}::node:s3cret"));
    }

    #[test]
    fn rejects_malformed_tokens_and_passwords() {
        for bad in [
            "",
            "  \n",
            "two words",
            "two\nlines",
            "quo\"te",
            "K10abc",
            &format!("K10{HASH}"),
            &format!("K10{HASH}::server:"),
            &format!("K10{HASH}::abcdef.0123"),
            "x::server:y",
            "a$b",
        ] {
            assert!(JoinToken::parse(bad).is_err(), "{bad}");
        }
        for bad in ["", "123456789", "a b", "a\"b", "pass{", "ä"] {
            assert!(AuthPass::parse(bad).is_err(), "{bad}");
        }
        assert_eq!(AuthPass::parse("mypasswd\n").unwrap().expose(), "mypasswd");
    }

    #[test]
    fn debug_output_and_errors_redact_secrets() {
        let debug = format!(
            "{:?} {:?}",
            JoinToken::parse("mysecret").unwrap(),
            AuthPass::parse("mypasswd").unwrap()
        );
        assert!(
            !debug.contains("mysecret") && !debug.contains("mypasswd"),
            "{debug}"
        );
        let e = JoinToken::parse("my secret").unwrap_err().to_string();
        assert!(!e.contains("my secret"), "{e}");
    }

    #[test]
    fn generated_tokens_differ() {
        let (a, b) = (
            JoinToken::generate().unwrap(),
            JoinToken::generate().unwrap(),
        );
        assert_eq!(a.expose().len(), 32);
        assert_ne!(a.expose(), b.expose());
        assert!(JoinToken::parse(a.expose()).is_ok());
    }
}
