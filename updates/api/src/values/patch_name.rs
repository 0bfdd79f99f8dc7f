//! Names of `ReadyKernel`'s live patches.

use std::fmt;
use std::str::FromStr;

use config::InvalidInput;

use crate::values::string_type::text_type;

/// Name of a `ReadyKernel` live patch in the format `X-Y-rZ`, e.g. `123-4-r5` (Virtuozzo's manual,
/// section 7.4.4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PatchName([u32; 3]);

impl FromStr for PatchName {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        parse_numbers(s)
            .map(Self)
            .filter(|p| p.to_string() == s)
            .ok_or_else(|| InvalidInput::new("live patch", s, "must be X-Y-rZ, e.g. 123-4-r5"))
    }
}

/// Parses the three numbers of a live patch name in the format `X-Y-rZ`.
fn parse_numbers(text: &str) -> Option<[u32; 3]> {
    let (x, rest) = text.split_once('-')?;
    let (y, z) = rest.split_once("-r")?;
    let numbers: [u32; 3] = [x.parse().ok()?, y.parse().ok()?, z.parse().ok()?];
    numbers
        .iter()
        .all(|n| *n < 1_000_000_000)
        .then_some(numbers)
}

impl fmt::Display for PatchName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self([x, y, z]) = self;
        write!(f, "{x}-{y}-r{z}")
    }
}

text_type!(
    PatchName,
    pattern: "^(0|[1-9][0-9]{0,8})-(0|[1-9][0-9]{0,8})-r(0|[1-9][0-9]{0,8})$",
    max: 32,
    "ReadyKernel live patch in the format X-Y-rZ, e.g. 123-4-r5."
);
