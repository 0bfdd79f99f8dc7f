//! Reads the bans in the spec of an `UpdateManager`.

use serde::Deserialize;

use config::json::lenient_list;

/// The bans in the spec of an `UpdateManager`, including invalid entries.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct BanLists {
    #[serde(rename = "bannedPackages", deserialize_with = "lenient_list")]
    pub packages: Vec<String>,
    #[serde(rename = "bannedPatches", deserialize_with = "lenient_list")]
    pub patches: Vec<String>,
}
