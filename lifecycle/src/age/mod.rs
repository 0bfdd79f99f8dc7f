//! Files of age (age-encryption.org/v1) for X25519 recipients, as the `age` program writes and
//! reads them.
//!
//! The format is C2SP's age.md. The `age` crate would bring eighty more packages, among them an
//! elliptic curve of NIST's, a post-quantum scheme and a translation system; this needs what
//! smartup has already.

mod payload;

use std::fmt;
use std::io::{BufRead, Read, Write};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use bech32::Hrp;
use bech32::primitives::decode::CheckedHrpstring;
use cluster::AgeRecipient;
use curve25519_dalek::MontgomeryPoint;
use engine::{Context as _, Error, Result};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::{hkdf, hmac};
use secrecy::{ExposeSecret as _, SecretBox};

const VERSION: &str = "age-encryption.org/v1";
/// Limit of a header's size, in bytes: hundreds of recipients.
const HEADER: u64 = 64 << 10;

/// Identity that opens what was encrypted for its recipient: `AGE-SECRET-KEY-1…`.
pub struct AgeIdentity(SecretBox<[u8; 32]>);

impl fmt::Debug for AgeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Identity(not shown)")
    }
}

fn secret_key(text: &str) -> Option<[u8; 32]> {
    let parsed = CheckedHrpstring::new::<bech32::Bech32>(text).ok()?;
    if parsed.hrp() != Hrp::parse("age-secret-key-").ok()? {
        return None;
    }
    parsed.byte_iter().collect::<Vec<u8>>().try_into().ok()
}

impl AgeIdentity {
    /// The identities in a file as `age-keygen` writes it: one a line, comments after `#`.
    ///
    /// # Errors
    /// Invalid when there is none, or a line that is something else. Does not repeat the line.
    pub fn parse_all(text: &str) -> Result<Vec<Self>> {
        let lines = text
            .lines()
            .map(str::trim)
            .filter(|l| !l.is_empty() && !l.starts_with('#'));
        let all: Option<Vec<Self>> = lines
            .map(|l| secret_key(l).map(|k| Self(SecretBox::new(Box::new(k)))))
            .collect();
        all.filter(|all| !all.is_empty()).ok_or_else(|| {
            Error::invalid(
                "the identity file has no key, or a line that is not a key (AGE-SECRET-KEY-1…)",
            )
            .hint("give the file that age-keygen wrote")
        })
    }

    fn recipient(&self) -> AgeRecipient {
        AgeRecipient::from_public_key(MontgomeryPoint::mul_base_clamped(*self.0.expose_secret()).0)
    }
}

fn random_bytes<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|e| Error::failed("no randomness for encrypting").because(e))?;
    Ok(bytes)
}

fn crypto_error() -> Error {
    Error::failed("encrypting failed within smartup; please report this")
}

/// HKDF-SHA-256 to 32 bytes.
fn derive_key(secret: &[u8], salt: &[u8], info: &str) -> Result<[u8; 32]> {
    let mut key = [0; 32];
    let made = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(secret);
    made.expand(&[info.as_bytes()], hkdf::HKDF_SHA256)
        .and_then(|k| k.fill(&mut key))
        .map_err(|_| crypto_error())?;
    Ok(key)
}

fn build_cipher(key: &[u8; 32]) -> Result<LessSafeKey> {
    Ok(LessSafeKey::new(
        UnboundKey::new(&CHACHA20_POLY1305, key).map_err(|_| crypto_error())?,
    ))
}

/// The key that the file's key is wrapped with: from both public keys and what they share. None
/// where one of them is of low order: what they share is zero then, which everybody knows.
fn wrapping_key(
    shared: MontgomeryPoint,
    ephemeral: &[u8; 32],
    recipient: &AgeRecipient,
) -> Result<Option<LessSafeKey>> {
    if shared.0 == [0; 32] {
        return Ok(None);
    }
    let key = derive_key(
        &shared.0,
        &[ephemeral.as_slice(), recipient.public_key()].concat(),
        "age-encryption.org/v1/X25519",
    )?;
    build_cipher(&key).map(Some)
}

/// The header's authentication, over all of it to the three dashes.
fn header_key(file_key: &[u8]) -> Result<hmac::Key> {
    Ok(hmac::Key::new(
        hmac::HMAC_SHA256,
        &derive_key(file_key, &[], "header")?,
    ))
}

/// Encrypts a text.
///
/// # Errors
/// As [`encrypt_stream`].
pub fn encrypt(text: &[u8], recipients: &[AgeRecipient]) -> Result<Vec<u8>> {
    let mut file = Vec::new();
    encrypt_stream(&mut &*text, &mut file, recipients)?;
    Ok(file)
}

/// Encrypts all of the input.
///
/// # Errors
/// Invalid when a recipient is nobody's key; when the input cannot be read, the output not be
/// written, or the system has no randomness.
pub fn encrypt_stream(
    input: &mut impl Read,
    output: &mut impl Write,
    recipients: &[AgeRecipient],
) -> Result<()> {
    let file_key: [u8; 16] = random_bytes()?;
    let mut header = format!("{VERSION}\n");
    for recipient in recipients {
        let secret: [u8; 32] = random_bytes()?;
        let ephemeral = MontgomeryPoint::mul_base_clamped(secret).0;
        let shared = MontgomeryPoint(*recipient.public_key()).mul_clamped(secret);
        let key = wrapping_key(shared, &ephemeral, recipient)?.ok_or_else(|| {
            Error::invalid(format!(
                "{recipient} is not a valid public key: everybody could open what is encrypted \
                 for it"
            ))
            .hint("use a public key that age-keygen has printed")
        })?;
        let mut body = file_key.to_vec();
        // used once: its key is new
        key.seal_in_place_append_tag(
            Nonce::assume_unique_for_key([0; 12]),
            Aad::empty(),
            &mut body,
        )
        .map_err(|_| crypto_error())?;
        let (ephemeral, body) = (
            BASE64_STANDARD_NO_PAD.encode(ephemeral),
            BASE64_STANDARD_NO_PAD.encode(body),
        );
        header.extend(["-> X25519 ", &ephemeral, "\n", &body, "\n"]);
    }
    header.push_str("---");
    let mac = BASE64_STANDARD_NO_PAD.encode(hmac::sign(&header_key(&file_key)?, header.as_bytes()));
    let nonce: [u8; 16] = random_bytes()?;
    let head = [header.as_bytes(), b" ", mac.as_bytes(), b"\n", &nonce].concat();
    output
        .write_all(&head)
        .context("cannot write what was encrypted")?;
    let key = build_cipher(&derive_key(&file_key, &nonce, "payload")?)?;
    payload::seal(&key, input, output)
}

/// Decrypts what [`encrypt`] or the `age` program encrypted.
///
/// # Errors
/// As [`decrypt_stream`].
pub fn decrypt(file: &[u8], identities: &[AgeIdentity]) -> Result<Vec<u8>> {
    let mut text = Vec::new();
    decrypt_stream(&mut &*file, &mut text, identities)?;
    Ok(text)
}

fn damaged() -> Error {
    cannot_open("it is damaged, or not a file of age's")
}

fn cannot_open(why: &str) -> Error {
    Error::invalid(format!("what is encrypted cannot be opened: {why}"))
}

/// Header of a file: its text to the three dashes, and its authentication.
fn read_header(input: &mut impl BufRead) -> Result<(String, Vec<u8>)> {
    let mut text = String::new();
    let mut input = input.take(HEADER);
    loop {
        let from = text.len();
        let read = input.read_line(&mut text);
        let line = read.ok().filter(|n| *n > 0).map(|_| &text[from..]);
        let line = line.ok_or_else(damaged)?;
        if let Some(mac) = line.strip_prefix("--- ").and_then(|l| l.strip_suffix('\n')) {
            let mac = BASE64_STANDARD_NO_PAD.decode(mac).map_err(|_| damaged())?;
            text.truncate(from + 3);
            return Ok((text, mac));
        }
    }
}

/// Decrypts all of the input. What was written before an error is worth nothing.
///
/// # Errors
/// Invalid when it is no such file, is damaged, or was encrypted for nobody of these; when the
/// input cannot be read, or the output not be written.
pub fn decrypt_stream(
    input: &mut impl BufRead,
    output: &mut impl Write,
    identities: &[AgeIdentity],
) -> Result<()> {
    let (header, mac) = read_header(input)?;
    if header.lines().next() != Some(VERSION) {
        return Err(damaged());
    }
    let mut file_key = None;
    let lines: Vec<&str> = header.lines().collect();
    for pair in lines.windows(2) {
        for identity in identities {
            if file_key.is_none() {
                file_key = open_stanza(pair[0], pair[1], identity)?;
            }
        }
    }
    let file_key = file_key
        .ok_or_else(|| cannot_open("it was encrypted for others than the identities given"))?;
    hmac::verify(&header_key(&file_key)?, header.as_bytes(), &mac).map_err(|_| damaged())?;
    let mut nonce = [0; 16];
    input.read_exact(&mut nonce).map_err(|_| damaged())?;
    let key = build_cipher(&derive_key(&file_key, &nonce, "payload")?)?;
    payload::open(&key, input, output)
}

/// The file's key from one recipient's two lines, if they are this identity's.
fn open_stanza(head: &str, body: &str, identity: &AgeIdentity) -> Result<Option<Vec<u8>>> {
    let Some(ephemeral) = head
        .strip_prefix("-> X25519 ")
        .and_then(decode_base64)
        .and_then(|e| <[u8; 32]>::try_from(e).ok())
    else {
        return Ok(None);
    };
    let Some(mut body) = decode_base64(body).filter(|b| b.len() == 32) else {
        return Ok(None);
    };
    let shared = MontgomeryPoint(ephemeral).mul_clamped(*identity.0.expose_secret());
    let Some(key) = wrapping_key(shared, &ephemeral, &identity.recipient())? else {
        return Ok(None);
    };
    let opened = key.open_in_place(
        Nonce::assume_unique_for_key([0; 12]),
        Aad::empty(),
        &mut body,
    );
    Ok(opened.ok().map(|k| k.to_vec()))
}

/// Bytes of a text in base64 without padding, as a header has it.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD_NO_PAD.decode(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Made by the reference implementation (the age crate, 0.12): a key, its recipient, and
    /// "s3cret\n" for it alone and among others.
    const IDENTITY: &str =
        "AGE-SECRET-KEY-1DCJ590GLGFXSAETWN2CYCTV4JH5SKSLD0VELS8R6ZS0AZQJHGFDQEKLH00";
    const RECIPIENT: &str = "age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y";
    const FILES: [&str; 2] = [
        "6167652d656e6372797074696f6e2e6f72672f76310a2d3e20583235353139204e782f31636c71795866374b746f3064456d4839414f6459703044654b33395a4b6e7164396b636e61796b0a747554645663344e39596f4779697838634b7659444235462f52522f463472577069312f3568596d5951590a2d3e205f2d67726561736520647c4e42453a42770a6c534b7a3568474f7a7541584b6c306654577346576469354f62577941535739764849423346376c547952724a5136656f744944764976396f6a746752684d760a327270732b54674e62554176533579746b47696e574f6b4138305652426d704d6635777939686666766a64544c36733930770a2d2d2d206635656f6d6c48574c61743359782b33343946635a49446b6a737134497677634b565875485357356e65380ad264d845949654dff36eb9317706164b071c66e784ed8d306b74230d0f7172d06def06a12a3431",
        "6167652d656e6372797074696f6e2e6f72672f76310a2d3e20583235353139203958434c4d3368465677754e692f4149486376535a637145463841672f6b636c45677a596b6e6a705767550a37636f7a2f44585238537272454d71576850593551716a5178316c5545704b5632793154684b4571544e4d0a2d3e205832353531392073732f4c71325a425a6f7077463333654866696d36433079436c4f7a78544270523446494474657a51686b0a4c676351396e665a6b425a3554354d47356d44446f30755475567a566943546a4446586e646475714169510a2d3e2047634c376975333c2d677265617365203f480a4f6d377a72726b364641734c6c6e6b55783074366f47645162577a457345635a3175462f6346344e5a47707a4b376b574a576d626a2b62783449446e7432730a2d2d2d2037733078636a375369667a336b6f6d5959307454514150672f31594336337867685442526e512f4d43316b0a1bd7a852f02b2c130286feb49b70e905f25c2d69f611b6e1c4bc7be9315f4adf0868478c8c2503",
    ];

    fn bytes(hex: &str) -> Vec<u8> {
        (0..hex.len())
            .step_by(2)
            .map(|n| u8::from_str_radix(&hex[n..n + 2], 16).unwrap())
            .collect()
    }

    #[test]
    fn opens_what_age_has_encrypted() {
        let identities =
            AgeIdentity::parse_all(&format!("# created: today\n{IDENTITY}\n")).unwrap();
        assert_eq!(identities[0].recipient(), RECIPIENT.parse().unwrap());
        for file in FILES {
            assert_eq!(decrypt(&bytes(file), &identities).unwrap(), b"s3cret\n");
        }
    }

    #[test]
    fn every_recipient_opens_it_and_nobody_else() {
        let one = AgeIdentity(SecretBox::new(Box::new([7; 32])));
        let other = AgeIdentity(SecretBox::new(Box::new([8; 32])));
        let file = encrypt(b"s3cret", &[RECIPIENT.parse().unwrap(), one.recipient()]).unwrap();
        assert!(!String::from_utf8_lossy(&file).contains("s3cret"));
        for identities in [vec![one], AgeIdentity::parse_all(IDENTITY).unwrap()] {
            assert_eq!(decrypt(&file, &identities).unwrap(), b"s3cret");
        }
        let e = decrypt(&file, &[other]).unwrap_err();
        assert_eq!(
            e.what,
            "what is encrypted cannot be opened: it was encrypted for others than the identities given"
        );
    }

    #[test]
    fn long_files_are_encrypted_in_chunks() {
        let identities = AgeIdentity::parse_all(IDENTITY).unwrap();
        let recipients = [RECIPIENT.parse().unwrap()];
        let chunk = 64 << 10;
        for size in [0, 1, chunk - 1, chunk, chunk + 1, 3 * chunk] {
            let text: Vec<u8> = (0..=250).cycle().take(size).collect();
            let file = encrypt(&text, &recipients).unwrap();
            assert_eq!(decrypt(&file, &identities).unwrap(), text, "{size}");
            let sealed = chunk + 16;
            if size > chunk {
                let without_the_last = &file[..file.len() - (size - 1) % chunk - 17];
                assert!(decrypt(without_the_last, &identities).is_err(), "{size}");
                let (head, payload) = file.split_at(file.len() - size - size.div_ceil(chunk) * 16);
                let without_the_first = [head, &payload[sealed..]].concat();
                assert!(decrypt(&without_the_first, &identities).is_err(), "{size}");
            }
        }
    }

    #[test]
    fn a_changed_byte_anywhere_is_noticed() {
        let identities = AgeIdentity::parse_all(IDENTITY).unwrap();
        let file = encrypt(b"s3cret", &[RECIPIENT.parse().unwrap()]).unwrap();
        for at in 0..file.len() {
            let mut bad = file.clone();
            bad[at] ^= 1;
            assert!(decrypt(&bad, &identities).is_err(), "byte {at}");
            assert!(decrypt(&file[..at], &identities).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn nothing_is_encrypted_for_a_key_of_low_order() {
        let mut one = [0; 32];
        one[0] = 1;
        for key in [[0; 32], one] {
            let e = encrypt(b"s3cret", &[AgeRecipient::from_public_key(key)]).unwrap_err();
            assert!(e.what.contains("everybody could open"), "{}", e.what);
        }
    }

    #[test]
    fn keys_are_not_mistaken() {
        let e = AgeIdentity::parse_all(RECIPIENT).unwrap_err();
        assert!(!e.what.contains("age1"), "{}", e.what);
        assert!(AgeIdentity::parse_all("# nothing\n").is_err());
    }
}
