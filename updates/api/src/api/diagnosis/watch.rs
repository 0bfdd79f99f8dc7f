//! The watch, during which the controller keeps checking a node that serves again after its update.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use config::InvalidInput;
use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::{Baseline, Version};
use crate::schema;
use crate::values::string_enum::choice;
use crate::values::string_type::text_type;
use crate::{BootId, TransactionId, WindowDuration};

/// The checks of a node after an update. A watch holds no update slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Watch {
    /// ID of the update attempt or the boot in `spec.evidence` that has started the watch.
    pub transaction: TransactionId,
    /// Kind of change that is watched.
    #[serde(default)]
    pub subject: WatchSubject,
    /// Start of the watch.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// End of the watch.
    #[schemars(schema_with = "schema::time_schema")]
    pub until: Time,
    /// The wait of the other nodes, if this node is their canary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CanaryHold")]
    pub hold: Option<CanaryHold>,
    /// Node checks that passed before the update. If unset, the node is not probed, and only its outages count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Baseline")]
    pub baseline: Option<Baseline>,
    /// Last boot ID that the watch has seen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "BootId")]
    pub boot_id: Option<BootId>,
    /// Start of a period in which the node was not ready, until the cause of that period is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub down_since: Option<Time>,
    /// End of the last crash or period of not Ready. The next one fails the watch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub outage_at: Option<Time>,
    /// Time since which a probe has failed in every sample.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub failing_since: Option<Time>,
    /// Time since which no sample has passed completely.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub degraded_since: Option<Time>,
    /// Checks that did not pass in the last sample.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub message: Option<String>,
    /// True if a failure has ended the watch. `spec.evidence` has the details.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
}

impl Watch {
    /// Returns true if the samples can cause neither a rollback nor a wait.
    pub fn only_reports(&self) -> bool {
        self.subject == WatchSubject::Report
    }

    /// Returns true if the node is down or fails a probe.
    pub fn is_disturbed(&self) -> bool {
        self.down_since.is_some() || self.failing_since.is_some() || self.has_failed
    }
}

/// Versions that other nodes install only after the first part of the canary's watch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CanaryHold {
    /// Versions that only the canary runs.
    #[schemars(with = "Vec<Version>")]
    pub versions: BTreeSet<Version>,
    /// Time after which one more sample ends the wait.
    #[schemars(schema_with = "schema::time_schema")]
    pub until: Time,
}

choice! {
    /// The kind of change that a watch follows.
    WatchSubject, "watch subject", "Kind of change that is watched." {
        /// An ordinary update.
        #[default]
        Update = "Update",
        /// A trial of versions whose fault needs time. The versions stay suspect until the watch ends.
        Trial = "Trial",
        /// The rollback of such versions. The trial starts after the node has worked without them.
        Rollback = "Rollback",
        /// The rest of the day after any change, and the time until a failing check passes. A failure is only reported.
        Report = "Report",
    }
}

impl WatchSubject {
    /// Returns true if the result decides about suspect versions.
    pub fn is_experiment(self) -> bool {
        matches!(self, Self::Trial | Self::Rollback)
    }
}

/// Length of the watch after an update: a [`WindowDuration`], or `0m` to only report failures. Defaults to 24 hours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchTime(Option<WindowDuration>);

impl WatchTime {
    /// Returns zero if the watch is turned off.
    pub fn get(self) -> SignedDuration {
        self.0.map_or(SignedDuration::ZERO, WindowDuration::get)
    }
}

impl Default for WatchTime {
    fn default() -> Self {
        Self(Some(WindowDuration::minutes::<1440>()))
    }
}

impl FromStr for WatchTime {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        if config::parse_span(text).is_some_and(jiff::Span::is_zero) {
            return Ok(Self(None));
        }
        Ok(Self(Some(text.parse()?)))
    }
}

impl fmt::Display for WatchTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(duration) => duration.fmt(f),
            None => f.write_str("0m"),
        }
    }
}

text_type!(
    WatchTime,
    pattern: format!("^0[hms]$|{}", WindowDuration::PATTERN),
    max: 10,
    "Duration, e.g. 1h30m, 90s or 0m. The maximum is 168h."
);
