//! Public keys of age recipients.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use bech32::primitives::decode::CheckedHrpstring;
use bech32::{Bech32, Checksum, Fe1024, Hrp};
use serde::{Deserialize, Serialize};

use crate::InvalidInput;
use crate::names::string_serde;

const CLASSIC_PREFIX: Hrp = Hrp::parse_unchecked("age");
const POST_QUANTUM_PREFIX: Hrp = Hrp::parse_unchecked("age1pq");
/// The number of characters that an error shows of an invalid key.
const SHOWN_LENGTH: usize = 70;

/// The public key of an age recipient, in the format that `age-keygen` prints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum AgeRecipient {
    /// An X25519 key: `age1…`.
    Classic([u8; 32]),
    /// An ML-KEM-768 key followed by an X25519 key: `age1pq1…`.
    PostQuantum(Box<[u8; 1216]>),
}

impl AgeRecipient {
    /// Checks that age can encrypt one file for all `recipients`.
    ///
    /// # Errors
    /// Fails if classic and post-quantum keys are mixed.
    pub fn check_same_type(recipients: &[Self]) -> Result<(), InvalidInput> {
        let has_post_quantum = recipients
            .iter()
            .any(|key| matches!(key, Self::PostQuantum(_)));
        let classic = recipients
            .iter()
            .find(|key| matches!(key, Self::Classic(_)));

        match classic {
            Some(classic) if has_post_quantum => Err(InvalidInput::new(
                "recipient",
                classic,
                "age does not combine a classic key with post-quantum keys (age1pq1...). Replace \
                 this key with one from `age-keygen -pq`, and keep its private key for older backups",
            )),
            _ => Ok(()),
        }
    }

    fn decode(text: &str) -> Option<Self> {
        let parsed = CheckedHrpstring::new::<LongBech32>(text).ok()?;
        let key: Vec<u8> = parsed.byte_iter().collect();

        if parsed.hrp() == CLASSIC_PREFIX {
            key.try_into().ok().map(Self::Classic)
        } else if parsed.hrp() == POST_QUANTUM_PREFIX {
            key.try_into().ok().map(Self::PostQuantum)
        } else {
            None
        }
    }
}

/// Bech32 without its limit of 1,023 characters, which a post-quantum key exceeds.
struct LongBech32;

impl Checksum for LongBech32 {
    type MidstateRepr = u32;
    type CorrectionField = Fe1024;

    const CODE_LENGTH: usize = 4096;
    const CHECKSUM_LENGTH: usize = Bech32::CHECKSUM_LENGTH;
    const GENERATOR_SH: [u32; 5] = Bech32::GENERATOR_SH;
    const TARGET_RESIDUE: u32 = Bech32::TARGET_RESIDUE;
    const ROOT_GENERATOR: Fe1024 = Bech32::ROOT_GENERATOR;
    const ROOT_EXPONENTS: RangeInclusive<usize> = Bech32::ROOT_EXPONENTS;
}

impl FromStr for AgeRecipient {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        Self::decode(text).ok_or_else(|| {
            let reason = "must be an age public key (age1...), as printed by age-keygen";
            // The user may have passed the private key by mistake, so the error must not print the
            // value.
            if text.to_ascii_lowercase().starts_with("age-secret") {
                return InvalidInput::invalid_secret("recipient", reason);
            }

            match text.char_indices().nth(SHOWN_LENGTH) {
                Some((end, _)) => {
                    InvalidInput::new("recipient", format!("{}…", &text[..end]), reason)
                }
                None => InvalidInput::new("recipient", text, reason),
            }
        })
    }
}

impl fmt::Display for AgeRecipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (prefix, key) = match self {
            Self::Classic(key) => (CLASSIC_PREFIX, key.as_slice()),
            Self::PostQuantum(key) => (POST_QUANTUM_PREFIX, key.as_slice()),
        };
        bech32::encode_to_fmt::<LongBech32, _>(f, prefix, key).map_err(|_| fmt::Error)
    }
}

string_serde!(AgeRecipient);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_key_round_trips_and_a_private_key_is_rejected() {
        let text = "age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y";
        assert_eq!(text.parse::<AgeRecipient>().unwrap().to_string(), text);
        let secret = "AGE-SECRET-KEY-1DCJ590GLGFXSAETWN2CYCTV4JH5SKSLD0VELS8R6ZS0AZQJHGFDQEKLH00";
        for invalid in [
            "",
            "age1x",
            &text.replace("dwz", "dwy"),
            "ssh-ed25519 AAAA",
            secret,
        ] {
            let e = invalid.parse::<AgeRecipient>().unwrap_err().to_string();
            assert!(e.contains("age-keygen") && !e.contains("DCJ590"), "{e}");
        }
    }

    #[test]
    fn a_post_quantum_key_round_trips_and_an_incomplete_key_is_not_printed_in_full() {
        let key = AgeRecipient::PostQuantum(Box::new([7; 1216]));
        let text = key.to_string();
        assert!(text.starts_with("age1pq1") && text.len() == 1959, "{text}");
        assert_eq!(text.parse::<AgeRecipient>().unwrap(), key);

        let error = text[..1900].parse::<AgeRecipient>().unwrap_err();
        assert!(error.to_string().len() < 200, "{error}");
    }
}
