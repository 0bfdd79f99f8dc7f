//! Public keys of age recipients.

use std::fmt;
use std::str::FromStr;

use bech32::primitives::decode::CheckedHrpstring;
use bech32::{Bech32, Hrp};
use serde::{Deserialize, Serialize};

use crate::InvalidInput;
use crate::names::string_serde;

/// The public key of an age recipient, in the format that `age-keygen` prints: `age1…`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AgeRecipient([u8; 32]);

impl AgeRecipient {
    const PREFIX: Hrp = Hrp::parse_unchecked("age");

    pub fn from_public_key(key: [u8; 32]) -> Self {
        Self(key)
    }

    pub fn public_key(&self) -> &[u8; 32] {
        &self.0
    }
}

impl FromStr for AgeRecipient {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        let key = CheckedHrpstring::new::<Bech32>(text)
            .ok()
            .filter(|parsed| parsed.hrp() == Self::PREFIX)
            .and_then(|parsed| parsed.byte_iter().collect::<Vec<u8>>().try_into().ok());
        key.map(Self).ok_or_else(|| {
            let reason = "must be an age public key (age1...), as printed by age-keygen";
            // The user may have passed the private key by mistake, so the error must not print the
            // value.
            if text.to_ascii_lowercase().starts_with("age-secret") {
                InvalidInput::invalid_secret("recipient", reason)
            } else {
                InvalidInput::new("recipient", text, reason)
            }
        })
    }
}

impl fmt::Display for AgeRecipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        bech32::encode_to_fmt::<Bech32, _>(f, Self::PREFIX, &self.0).map_err(|_| fmt::Error)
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
}
