//! Reads the bans of an `UpdateManager`, and the notes on its automatic bans.

use std::collections::BTreeMap;

use config::json::{lenient, lenient_list, metadata_of, spec_of};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::names::BANS_ANNOTATION;

/// The part of an `UpdateManager`'s metadata that contains the annotations.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ManagerMetadata {
    #[serde(deserialize_with = "lenient")]
    annotations: Map<String, Value>,
}

/// The bans in the spec of an `UpdateManager`, including invalid entries.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct BanLists {
    /// The entries of `bannedPackages`.
    #[serde(rename = "bannedPackages", deserialize_with = "lenient_list")]
    pub packages: Vec<String>,
    /// The entries of `bannedPatches`.
    #[serde(rename = "bannedPatches", deserialize_with = "lenient_list")]
    pub patches: Vec<String>,
}

/// Returns the notes of the bans that still exist, by item. A note records the author, time and
/// reason of a ban.
pub fn ban_notes(manager: &Value) -> Map<String, Value> {
    let ManagerMetadata { annotations } = metadata_of(manager);
    let bans: BanLists = spec_of(manager);
    let text = annotations.get(BANS_ANNOTATION).and_then(Value::as_str);
    let mut notes: Map<String, Value> = text
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default();
    notes.retain(|item, _| bans.packages.contains(item) || bans.patches.contains(item));
    notes
}

/// The time, node and evidence of an automatic ban or of a suspect.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct BanNote {
    /// Time of the ban or of the failure.
    pub at: Timestamp,
    /// Name of the node on which the version failed.
    pub node: String,
    /// Evidence against the version.
    pub reason: String,
}

impl BanNote {
    /// Returns the notes on the automatic bans of an `UpdateManager`, by item. Skips notes that
    /// cannot be parsed.
    pub fn all_of(manager: &Value) -> BTreeMap<String, Self> {
        let notes = ban_notes(manager).into_iter();
        notes
            .filter_map(|(item, note)| Some((item, Self::deserialize(note).ok()?)))
            .collect()
    }
}
