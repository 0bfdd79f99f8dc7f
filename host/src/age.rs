//! Encryption in the age format (age-encryption.org/v1) for post-quantum and classic recipients.
//!
//! This module never formats an error of the `age` crate. In a debug build, that crate loads its
//! messages from its source directory, which does not exist on other hosts.

use std::fmt;
use std::io::{self, BufRead, Read, Write};

use age::stream::StreamReader;
use age::{DecryptError, Decryptor, Encryptor, Identity, Recipient, pq, x25519};
use config::AgeRecipient;
use curve25519_dalek::MontgomeryPoint;
use system::{Context as _, Error, Result};

/// An age private key (`AGE-SECRET-KEY-PQ-1…` or `AGE-SECRET-KEY-1…`).
pub struct AgeIdentity(Box<dyn Identity + Send + Sync>);

impl fmt::Debug for AgeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Identity(redacted)")
    }
}

impl AgeIdentity {
    /// Parses an identity file from `age-keygen`, which has one key per line and `#` comments.
    ///
    /// # Errors
    /// Returns `Invalid` if the text has no key or an invalid line. The error omits the line.
    pub fn parse_all(text: &str) -> Result<Vec<Self>> {
        let all: Option<Vec<Self>> = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .map(Self::parse)
            .collect();
        all.filter(|all| !all.is_empty()).ok_or_else(|| {
            Error::invalid(
                "invalid identity file: expected one age private key (AGE-SECRET-KEY-…) per line",
            )
            .hint("use the file that `age-keygen` generated")
        })
    }

    fn parse(line: &str) -> Option<Self> {
        if let Ok(key) = line.parse::<pq::Identity>() {
            return Some(Self(Box::new(key)));
        }
        let key = line.parse::<x25519::Identity>().ok()?;
        Some(Self(Box::new(key)))
    }
}

/// Encrypts `plaintext` for the recipients.
///
/// # Errors
/// Returns `Invalid` if there is no recipient, if a recipient is not a valid public key, or if the
/// types of the keys differ.
pub fn encrypt(plaintext: &[u8], recipients: &[AgeRecipient]) -> Result<Vec<u8>> {
    let mut encrypted = Vec::new();
    encrypt_stream(plaintext, &mut encrypted, recipients)?;
    Ok(encrypted)
}

/// Encrypts `input` for the recipients, and writes the result to `output`.
pub(crate) fn encrypt_stream(
    mut input: impl Read,
    output: impl Write,
    recipients: &[AgeRecipient],
) -> Result<()> {
    const WRITE_FAILED: &str = "cannot write the encrypted data";
    AgeRecipient::check_same_type(recipients)?;
    let keys = recipients
        .iter()
        .map(public_key)
        .collect::<Result<Vec<_>>>()?;
    let encryptor = Encryptor::with_recipients(keys.iter().map(|key| &**key as &dyn Recipient))
        .map_err(|_| {
            Error::invalid("cannot encrypt without a recipient")
                .hint("add an age public key to snapshots.recipients in cluster.yaml")
        })?;
    let mut writer = encryptor.wrap_output(output).context(WRITE_FAILED)?;
    io::copy(&mut input, &mut writer).context(WRITE_FAILED)?;
    let mut output = writer.finish().context(WRITE_FAILED)?;
    output.flush().context(WRITE_FAILED)
}

#[expect(deprecated, reason = "existing clusters have classic keys")]
fn public_key(recipient: &AgeRecipient) -> Result<Box<dyn Recipient>> {
    let invalid = || {
        Error::invalid(format!("{recipient} is not a valid age public key"))
            .hint("use the public key that `age-keygen` printed")
    };
    let text = recipient.to_string();

    match recipient {
        AgeRecipient::PostQuantum(_) => {
            let key = text.parse::<pq::Recipient>().map_err(|_| invalid())?;
            Ok(Box::new(key))
        }
        AgeRecipient::Classic(point) => {
            // The shared secret with a low-order point is always zero, so such a key protects nothing.
            if MontgomeryPoint(*point).mul_clamped([1; 32]).0 == [0; 32] {
                return Err(invalid());
            }
            let key = text.parse::<x25519::Recipient>().map_err(|_| invalid())?;
            Ok(Box::new(key))
        }
    }
}

/// Decrypts the output of [`encrypt`] or of the `age` binary.
///
/// # Errors
/// Returns `Invalid` if the data is corrupt or if no identity matches a recipient.
pub fn decrypt(encrypted: &[u8], identities: &[AgeIdentity]) -> Result<Vec<u8>> {
    let mut plaintext = Vec::new();
    decrypt_stream(encrypted, identities)?
        .read_to_end(&mut plaintext)
        .map_err(|_| corrupt())?;
    Ok(plaintext)
}

/// Returns a reader of the plaintext. The caller must read to the end to detect truncation.
pub(crate) fn decrypt_stream<R: BufRead>(
    input: R,
    identities: &[AgeIdentity],
) -> Result<StreamReader<R>> {
    let decryptor = Decryptor::new_buffered(input).map_err(|_| corrupt())?;
    match decryptor.decrypt(identities.iter().map(|key| &*key.0 as &dyn Identity)) {
        Ok(reader) => Ok(reader),
        Err(DecryptError::NoMatchingKeys) => Err(Error::invalid(
            "cannot decrypt: the data was encrypted for a different age key",
        )
        .hint(
            "pass --identity with the age private key for one of the public keys in \
            `snapshots.recipients`",
        )),
        Err(_) => Err(corrupt()),
    }
}

fn corrupt() -> Error {
    Error::invalid("cannot decrypt: the data is corrupt or is not in the age format")
        .hint("use another copy of the file")
}

#[cfg(test)]
pub(crate) mod tests {
    use age::secrecy::ExposeSecret as _;

    use super::*;

    /// The private key of a key pair that was generated for tests.
    pub(crate) const IDENTITY: &str =
        "AGE-SECRET-KEY-1DCJ590GLGFXSAETWN2CYCTV4JH5SKSLD0VELS8R6ZS0AZQJHGFDQEKLH00";
    /// The public key of [`IDENTITY`].
    pub(crate) const RECIPIENT: &str =
        "age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y";
    const OTHER_IDENTITY: &str =
        "AGE-SECRET-KEY-1KWW9KHKDYS7CX7J7J8ZA4WNZQMX43MTVZT46WQWMWPKJ4EVX39TQRRFKLC";

    #[test]
    fn only_a_recipient_can_decrypt() {
        let encrypted = encrypt(b"s3cret", &[RECIPIENT.parse().unwrap()]).unwrap();
        let both = format!("# created: today\n{OTHER_IDENTITY}\n\n{IDENTITY}\n");
        let both = AgeIdentity::parse_all(&both).unwrap();
        assert_eq!(decrypt(&encrypted, &both).unwrap(), b"s3cret");
        let error = decrypt(&encrypted, &both[..1]).unwrap_err();
        assert!(error.message.contains("a different age key"), "{error}");
        let error = decrypt(&encrypted[..encrypted.len() - 1], &both).unwrap_err();
        assert!(error.message.contains("corrupt"), "{error}");
    }

    #[test]
    fn an_identity_file_can_have_both_types_of_keys_but_the_recipients_cannot() {
        let key = pq::Identity::generate();
        let file = format!("{IDENTITY}\n{}\n", key.to_string().expose_secret());
        let identities = AgeIdentity::parse_all(&file).unwrap();
        let recipients: [AgeRecipient; 2] = [
            key.to_public().to_string().parse().unwrap(),
            RECIPIENT.parse().unwrap(),
        ];

        for recipient in recipients.chunks(1) {
            let encrypted = encrypt(b"s3cret", recipient).unwrap();
            assert_eq!(decrypt(&encrypted, &identities).unwrap(), b"s3cret");
        }

        let error = encrypt(b"s3cret", &recipients).unwrap_err();
        assert!(error.message.contains("post-quantum"), "{error}");
    }

    #[test]
    fn encryption_requires_a_valid_recipient() {
        let error = encrypt(b"s3cret", &[AgeRecipient::Classic([0; 32])]).unwrap_err();
        assert!(
            error.message.contains("not a valid age public key"),
            "{error}"
        );
        assert!(encrypt(b"s3cret", &[]).is_err());
    }

    #[test]
    fn an_invalid_identity_file_is_not_printed() {
        let error = AgeIdentity::parse_all(RECIPIENT).unwrap_err();
        assert!(!error.message.contains("age1"), "{error}");
        assert!(AgeIdentity::parse_all("# nothing\n").is_err());
    }
}
